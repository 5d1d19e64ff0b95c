//! Checks that the generated files are up to date. With `AIKV_UPDATE_DOCS=1`, the tests regenerate them
//! instead of failing.

use crate::plot;
use aikv::testing::command::docs::commands_markdown;
use aikv::testing::config::{CommandLine, Config, Engine, completion, docs};
use aikv::testing::server::command_table;
use std::ffi::OsString;
use std::path::Path;

/// Fails if the repository file `path` differs from `wanted`, or rewrites it if `AIKV_UPDATE_DOCS` is set.
fn assert_up_to_date(path: &str, wanted: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    if std::fs::read_to_string(&path).is_ok_and(|present| present == wanted) {
        return;
    }
    assert!(std::env::var_os("AIKV_UPDATE_DOCS").is_some(), "{} is stale: run make docs", path.display());
    std::fs::create_dir_all(path.parent().expect("a file has a directory")).expect("create directory");
    std::fs::write(&path, wanted).expect("write generated file");
}

#[test]
fn config_toml_is_up_to_date() {
    assert_up_to_date("config.toml", &docs::config_toml());
}

#[test]
fn package_files_are_up_to_date() {
    assert_up_to_date("packaging/config.toml", &docs::package_toml());
    assert_up_to_date("packaging/aikv.bash", &completion::bash());
    assert_up_to_date("packaging/_aikv", &completion::zsh());
}

#[test]
fn performance_svg_is_up_to_date() {
    let table = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/performance.md");
    assert_up_to_date(
        "docs/performance.svg",
        &plot::plot(&std::fs::read_to_string(table).expect("read table")),
    );
}

#[test]
fn config_markdown_is_up_to_date() {
    assert_up_to_date("docs/config.md", &docs::config_markdown());
}

#[test]
fn commands_markdown_is_up_to_date() {
    let table = command_table();
    assert_up_to_date(
        "docs/commands.md",
        &commands_markdown(table.commands().iter().map(|command| command.spec)),
    );
}

/// Loads `text` as `config.toml` and returns the configuration and the number of warnings.
fn load(text: &str) -> (Config, usize) {
    let directory = tempfile::TempDir::new().expect("a directory");
    std::fs::write(directory.path().join("config.toml"), text).expect("a file");
    let line = CommandLine::parse(std::iter::once(OsString::from("aikv"))).expect("no arguments are fine");
    let (mut config, warnings) = Config::load(&line, directory.path()).expect("the shipped file is valid");
    config.config_file = None;
    config.dir = config.dir.strip_prefix(&config.start_dir).expect("dir is inside start_dir").to_owned();
    config.start_dir = Default::default();
    (config, warnings.len())
}

#[test]
fn shipped_config_is_valid_and_lists_defaults() {
    let text = docs::config_toml();
    let (mut defaults, _) = load("");
    // The shipped file overrides three defaults: it binds to loopback, persists data and enables the
    // dashboard.
    defaults.bind = vec!["127.0.0.1".to_owned(), "-::1".to_owned()];
    defaults.storage_engine = Engine::Aidb;
    defaults.metrics_port = 9121;
    assert!(load(&text) == (defaults.clone(), 0), "the shipped file shows the defaults");
    // Uncommenting every option must change nothing, because the commented values are the defaults.
    let is_option = |line: &str| line.starts_with("# ") && line.contains(" = ") && !line.contains(". ");
    let all: String = text
        .lines()
        .map(|line| if is_option(line) { format!("{}\n", &line[2..]) } else { format!("{line}\n") })
        .collect();
    assert!(all.lines().filter(|line| line.contains(" = ")).count() > 170);
    assert_eq!(load(&all), (defaults, 0));
}
