//! Checks that the generated files are up to date. With `AIKV_UPDATE_DOCS=1`, the tests regenerate them
//! instead of failing.

use aikv::testing::server::command_table;
use aikv_config::{CommandLine, Config, Engine, completion, docs};
use aikv_db::command::docs::commands_markdown;
use aikv_testkit::plot;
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
fn package_files_are_up_to_date() {
    assert_up_to_date("packaging/aikv.bash", &completion::bash());
    assert_up_to_date("packaging/_aikv", &completion::zsh());
}

#[test]
fn performance_charts_are_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference/performance.md");
    let results = std::fs::read_to_string(path).expect("read the results");
    for chart in plot::CHARTS {
        assert_up_to_date(&format!("docs/reference/{}", chart.file), &chart.render(&results));
    }
}

#[test]
fn config_markdown_is_up_to_date() {
    assert_up_to_date("docs/reference/config.md", &docs::config_markdown());
}

#[test]
fn commands_markdown_is_up_to_date() {
    let table = command_table();
    assert_up_to_date(
        "docs/reference/commands.md",
        &commands_markdown(table.commands().iter().map(|command| command.spec)),
    );
}

const SHIPPED: &str = include_str!("../../config.toml");
const PACKAGED: &str = include_str!("../../packaging/config.toml");

/// Loads `text` as `config.toml`, which must produce no warnings.
fn load(text: &str) -> Result<Config, String> {
    let directory = tempfile::TempDir::new().expect("a directory");
    std::fs::write(directory.path().join("config.toml"), text).expect("a file");
    let line = CommandLine::parse(std::iter::once(OsString::from("aikv"))).expect("no arguments are fine");
    let (config, warnings) = Config::load(&line, directory.path()).map_err(|error| error.to_string())?;
    assert_eq!(warnings, []);
    Ok(config)
}

#[test]
fn shipped_configs_change_only_the_listed_defaults() {
    let defaults = load("").unwrap().get(b"*");
    let changed = |text: &str| {
        let config = load(text).unwrap();
        assert_eq!(config.bind, ["127.0.0.1", "-::1"]);
        assert_eq!((config.storage_engine, config.metrics_port), (Engine::Aidb, 8379));
        let options = config.get(b"*").into_iter().filter(|option| !defaults.contains(option));
        // Leave out `appendonly`, which the `storage-engine` setting implies.
        options.map(|(name, _)| name).filter(|name| *name != "appendonly").collect::<Vec<_>>()
    };
    assert_eq!(changed(SHIPPED), ["bind", "storage-engine", "dir", "metrics-port"]);
    assert_eq!(changed(PACKAGED), ["bind", "storage-engine", "dir", "logfile", "metrics-port"]);
}

#[test]
fn examples_in_shipped_configs_are_valid() {
    let uncomment = |line: &'static str| match line.strip_prefix("# ") {
        Some(example) if example.split(' ').nth(1) == Some("=") => example,
        _ => line,
    };
    for text in [SHIPPED, PACKAGED] {
        let config = load(&text.lines().map(uncomment).collect::<Vec<_>>().join("\n")).unwrap();
        assert_eq!((config.maxmemory, config.tls_port), (2 << 30, 6380));
    }
}

#[test]
fn troubleshooting_guide_edits_work_on_shipped_configs() {
    let edits =
        [r#"host = "0.0.0.0""#, r#"engine = "aidb""#, r#"data_dir = "/data/aikv""#, r#"level = "debug""#];
    let edit = |line: &'static str| {
        edits.into_iter().find(|edit| edit.split(' ').next() == line.split(' ').next()).unwrap_or(line)
    };
    for text in [SHIPPED, PACKAGED] {
        let config = load(&text.lines().map(edit).collect::<Vec<_>>().join("\n")).unwrap();
        assert_eq!(config.bind, ["0.0.0.0"]);
        assert_eq!(config.dir, Path::new("/data/aikv"));
        assert_eq!(config.get(b"loglevel")[0].1, "debug");
    }
}

#[test]
fn pasted_duplicate_names_the_key_and_both_lines() {
    let line_of = |start: &str| 1 + SHIPPED.lines().position(|line| line.starts_with(start)).unwrap();
    let error = load(&format!("{SHIPPED}[logging]\nlevel = \"debug\"\n")).unwrap_err();
    let (first, second) = (line_of("[logging]"), SHIPPED.lines().count() + 1);
    let expected = format!("config.toml:{second}: section [logging] is already defined on line {first}");
    assert!(error.contains(&expected), "{error}");
    let error = load(&SHIPPED.replace("port = 8379\n", "port = 8379\nport = 1\n")).unwrap_err();
    let first = line_of("port = 8379");
    let expected = format!("config.toml:{}: key 'port' is already defined on line {first}", first + 1);
    assert!(error.contains(&expected), "{error}");
}
