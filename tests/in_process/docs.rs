//! Checks the links in the documentation, and that the generated files are up to date. With
//! `AIKV_UPDATE_DOCS=1`, the tests regenerate those files instead of failing.

use crate::source_checks::{File, Violation, assert_passes, check_lines, read_files, reported};
use aikv::testing::server::command_table;
use aikv_config::{CommandLine, Config, Engine, docs};
use aikv_db::command::docs::commands_markdown;
use aikv_testkit::plot;
use regex::Regex;
use std::ffi::OsString;
use std::path::Path;
use std::sync::LazyLock;

/// Fails if the repository file `path` differs from `wanted`, or rewrites it if `AIKV_UPDATE_DOCS` is set.
pub(crate) fn assert_up_to_date(path: &str, wanted: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    if std::fs::read_to_string(&path).is_ok_and(|present| present == wanted) {
        return;
    }
    assert!(std::env::var_os("AIKV_UPDATE_DOCS").is_some(), "{} is stale: run make docs", path.display());
    std::fs::create_dir_all(path.parent().expect("a file has a directory")).expect("create directory");
    std::fs::write(&path, wanted).expect("write generated file");
}

#[test]
fn performance_page_and_charts_are_up_to_date() {
    for (path, content) in plot::render_documents(Path::new(env!("CARGO_MANIFEST_DIR"))) {
        assert_up_to_date(&path, &content);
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
        assert_eq!(config.appendfsync, aikv_config::Appendfsync::Always);
        let options = config.get(b"*").into_iter().filter(|option| !defaults.contains(option));
        options.map(|(name, _)| name).collect::<Vec<_>>()
    };
    assert_eq!(changed(SHIPPED), ["bind", "dir", "aof-timestamp-enabled", "metrics-port"]);
    assert_eq!(changed(PACKAGED), ["bind", "dir", "aof-timestamp-enabled", "logfile", "metrics-port"]);
}

#[test]
fn examples_in_shipped_configs_are_valid() {
    let uncomment = |line: &'static str| match line.strip_prefix("# ") {
        Some(example) if example.split(' ').nth(1) == Some("=") => example,
        _ => line,
    };
    for text in [SHIPPED, PACKAGED] {
        let config = load(&text.lines().map(uncomment).collect::<Vec<_>>().join("\n")).unwrap();
        assert_eq!((config.maxmemory.bytes(), config.tls_port), (2 << 30, 6380));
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
fn port_in_the_tls_section_suggests_tls_port() {
    let error = load("[tls]\nport = 6380\n").unwrap_err();
    assert!(error.ends_with("unknown option 'port', did you mean 'tls_port'?"), "{error}");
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

/// Empties the lines of fenced code blocks, which contain neither links nor headings.
fn without_code_blocks(page: &str) -> String {
    let mut in_block = false;
    let lines = page.lines().map(|line| {
        in_block ^= line.trim_start().starts_with("```");
        if in_block { "" } else { line }
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Returns the anchors that GitHub derives from the headings of `page`.
fn anchors(page: &str) -> Vec<String> {
    let anchor = |heading: &str| {
        let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
    };
    without_code_blocks(page).lines().filter(|line| line.starts_with('#')).map(anchor).collect()
}

/// Checks a link that is relative to the repository file `from`. External links are not fetched.
fn link_error(from: &str, link: &str) -> Option<String> {
    if link.contains(':') {
        return None;
    }
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let from = Path::new(env!("CARGO_MANIFEST_DIR")).join(from);
    let path = if file.is_empty() { from } else { from.with_file_name(file) };
    if path.metadata().is_err() {
        return Some(format!("{link}: no such file"));
    }
    let has_anchor = |page: String| anchors(&page).iter().any(|known| known == anchor);
    let is_valid = anchor.is_empty() || std::fs::read_to_string(path).is_ok_and(has_anchor);
    (!is_valid).then(|| format!("{link}: no such heading"))
}

fn check_links(page: &File) -> Vec<Violation> {
    static LINK: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r#"(?:\]\(|^\[[^\]]+\]: |src="|href=")([^)" ]+)"#).unwrap());
    check_lines(&without_code_blocks(&page.text), |line| {
        LINK.captures_iter(line).find_map(|link| link_error(&page.path, &link[1]))
    })
}

fn check_cited_pages(file: &File) -> Vec<Violation> {
    static PAGE: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"docs/[\w./-]+\.md(#[\w-]+)?").unwrap());
    check_lines(&file.text, |line| {
        PAGE.find_iter(line).find_map(|page| link_error("README.md", page.as_str()))
    })
}

#[test]
fn links_in_markdown_files_resolve() {
    let planted = "[a](../README.md#aikv)\n![b](absent.png)\n[c](#absent)\n```\n[d](absent.md)\n```";
    assert_eq!(reported(check_links, "docs/README.md", planted), [2, 3]);
    assert_eq!(anchors("## `a --b`, C\n```\n# d\n```"), ["a---b-c"]);
    assert_passes(check_links, &read_files(&[""], &["md"]));
}

#[test]
fn links_in_sources_and_packaging_resolve() {
    assert_eq!(reported(check_cited_pages, "a.rs", concat!("docs/README.md\ndocs/", "absent.md")), [2]);
    let extensions: Vec<_> =
        "rs md toml yaml yml json tpl txt service 1 tcl js html py sh".split(' ').collect();
    assert_passes(check_cited_pages, &read_files(&[""], &extensions));
    let scripts = ["Makefile", "Dockerfile", "benches", "packaging", "scripts"];
    assert_passes(check_cited_pages, &read_files(&scripts, &[""]));
}

#[test]
fn links_in_the_index_cover_every_page() {
    let index = read_files(&["docs/README.md"], &["md"]).remove(0);
    let mut pages: Vec<_> = read_files(&["docs"], &["md"]).into_iter().map(|page| page.path).collect();
    pages.retain(|path| *path != index.path && !index.text.contains(&path.replacen("docs/", "](", 1)));
    assert!(pages.is_empty(), "add {pages:?} to docs/README.md");
}
