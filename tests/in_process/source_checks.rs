//! Checks the rules for the source tree that rustfmt and Clippy do not enforce: layers, file headers, size
//! limits and a target for each long test. The checks work on the text of formatted code. Each check is also
//! tested on a deliberate violation, to prove that it can fail.

use std::fs;
use std::path::Path;

/// The source directories that have several layers, each with its modules, bottom layer first. A module may
/// import only from the modules before it. Cargo enforces the order between crates.
const LAYERS: &[(&str, &str)] = &[
    ("crates/aikv-db/src/", "handle client_id budget resp value keyspace search command stats propagation"),
    ("crates/aikv-persistence/src/", "history progress_bar rdb aof contains replication manager"),
    ("crates/aikv-clients/src/", "pattern_index tracking pubsub acl client"),
    ("src/", "scripting memory rejection lifecycle environment cluster server relay net startup testing"),
];

const MAX_COLUMNS: usize = 110;
const MAX_FILE_LINES: usize = 1_000;

/// The directories that contain the server's source code.
const SOURCE_ROOTS: &[&str] = &["src", "crates"];

/// The directories whose contents are not under version control.
const SKIPPED: &[&str] = &[
    ".git",
    "data",
    "packaging/compose/secrets",
    "target",
    "tests/fixtures/stored",
    "tests/fuzz/guided/target",
];

pub(crate) struct File {
    /// The path relative to the repository root.
    pub(crate) path: String,
    pub(crate) text: String,
}

pub(crate) struct Violation {
    /// The line number, starting at 1.
    line: usize,
    message: String,
}

pub(crate) type Check = fn(&File) -> Vec<Violation>;

impl File {
    fn new(path: &str, text: &str) -> File {
        File { path: path.to_owned(), text: text.to_owned() }
    }

    /// Returns the path of the file's module in the crate at `root`, such as `["server", "exec"]`. Returns an
    /// empty path for the crate root and for files outside `root`.
    fn module_path(&self, root: &str) -> Vec<&str> {
        match self.path.strip_prefix(root).and_then(|path| path.strip_suffix(".rs")) {
            None | Some("lib" | "main") => vec![],
            Some(path) => path.split('/').filter(|name| *name != "mod").collect(),
        }
    }
}

// ---- checks ----

fn check_layers(file: &File) -> Vec<Violation> {
    let Some((root, layers)) = LAYERS.iter().find(|(root, _)| file.path.starts_with(root)) else {
        return vec![];
    };
    let layers: Vec<&str> = layers.split(' ').collect();
    let module_path = file.module_path(root);
    let Some(module) = module_path.first() else {
        return vec![];
    };
    let Some(layer) = layers.iter().position(|name| name == module) else {
        return vec![Violation { line: 1, message: format!("add `{module}` to LAYERS") }];
    };
    let code = strip_comments_and_literals(&file.text);
    let mut violations = relative_imports_of_root(&code, module_path.len());
    for (offset, name) in crate_imports(&code) {
        let is_test = module_path.contains(&"tests") || code[..offset].contains("mod tests {");
        if !(layers[..=layer].contains(&name) || (is_test && name == "testing")) {
            let line = code[..offset].matches('\n').count() + 1;
            violations.push(Violation { line, message: format!("`{module}` must not import `{name}`") });
        }
    }
    violations
}

/// Finds the `super::` chains that reach the crate root from a module `file_depth` levels below it. Such
/// chains would bypass the check of `crate::` paths.
fn relative_imports_of_root(code: &str, file_depth: usize) -> Vec<Violation> {
    let mut in_inline_module = false;
    check_lines(code, |line| {
        if line.ends_with('{') && words(line).take(3).any(|word| word == "mod") {
            in_inline_module = true;
        } else if line == "}" {
            in_inline_module = false;
        }
        let path_to_root = "super::".repeat(file_depth + usize::from(in_inline_module));
        line.contains(&path_to_root).then(|| "import other layers through `crate::`".to_owned())
    })
}

fn check_mio(file: &File) -> Vec<Violation> {
    if file.path.starts_with("src/net/") {
        return vec![];
    }
    check_lines(&strip_comments_and_literals(&file.text), |line| {
        words(line).any(|word| word == "mio").then(|| "only `net` may use mio".to_owned())
    })
}

fn check_header(file: &File) -> Vec<Violation> {
    if file.text.starts_with("//!") {
        return vec![];
    }
    vec![Violation { line: 1, message: "start the file with a `//!` comment".to_owned() }]
}

fn check_file_length(file: &File) -> Vec<Violation> {
    let lines = file.text.lines().count();
    if lines <= MAX_FILE_LINES {
        return vec![];
    }
    vec![Violation { line: lines, message: format!("more than {MAX_FILE_LINES} lines; split the file") }]
}

fn check_line_length(file: &File) -> Vec<Violation> {
    check_lines(&file.text, |line| {
        (line.chars().count() > MAX_COLUMNS).then(|| format!("more than {MAX_COLUMNS} columns"))
    })
}

/// Behavior that is specific to a command belongs in its spec or its handler. Only the command table looks
/// commands up by name.
fn check_command_names(file: &File) -> Vec<Violation> {
    if file.path == "crates/aikv-db/src/command/table.rs" {
        return vec![];
    }
    check_lines(&strip_comments_and_literals(&file.text), |line| {
        let comparisons = ["spec.name ==", "spec.name !=", "match spec.name"];
        let is_comparison = comparisons.iter().any(|comparison| line.contains(comparison));
        is_comparison.then(|| "do not compare command names; use a flag in the command spec".to_owned())
    })
}

/// `scripts/run-tests` runs the ignored tests that declare needs. The Makefile must run all the others.
fn check_ignored_tests(file: &File) -> Vec<Violation> {
    let makefile = include_str!("../../Makefile");
    let mut is_long_run = false;
    check_lines(&file.text, |line| {
        let line = line.trim_start();
        is_long_run |= line.starts_with("#[ignore") && !line.starts_with("#[ignore = \"needs ");
        let name = line.strip_prefix("fn ")?.split('(').next()?;
        let has_no_target = std::mem::take(&mut is_long_run)
            && !makefile.lines().any(|recipe| runs_ignored_test(recipe, file, name));
        has_no_target.then(|| format!("no target of the Makefile runs the ignored test `{name}`"))
    })
}

/// Returns true if a line of the Makefile runs the ignored test `name` of `file`.
fn runs_ignored_test(recipe: &str, file: &File, name: &str) -> bool {
    let Some((cargo_args, test_args)) = recipe.strip_prefix('\t').and_then(|line| line.split_once(" -- "))
    else {
        return false;
    };
    // The paths have the forms `tests/BINARY.rs`, `tests/BINARY/...`, `crates/PACKAGE/src/...` and `src/...`.
    let path = file.module_path("");
    if let ["tests", "fuzz", fuzzer, ..] = path[..] {
        // A fuzzer is a binary or a module with a name like `fuzz_rdb`.
        return test_args.contains("-ignored") && recipe.contains(&format!(" fuzz_{fuzzer} "));
    }
    let (owner, modules) = if path[0] == "src" { ("aikv-server", &path[1..]) } else { (path[1], &path[2..]) };
    let full_name = format!("{}::{name}", modules.join("::"));
    let cargo_args: Vec<&str> = cargo_args.split(' ').collect();
    let selectors = cargo_args.windows(2).filter(|pair| ["--test", "-p"].contains(&pair[0]));
    let owners: Vec<&str> = selectors.map(|pair| pair[1]).collect();
    let filters: Vec<&str> =
        test_args.split(' ').filter(|arg| arg.starts_with(char::is_alphabetic)).collect();
    let is_named = filters.iter().any(|filter| full_name.contains(filter));
    test_args.contains("-ignored")
        && if owners.is_empty() {
            filters.first() == Some(&name)
        } else {
            owners.contains(&owner) && (filters.is_empty() || is_named)
        }
}

// ---- text scanning ----

/// Reports each line for which `check` returns a message.
pub(crate) fn check_lines(text: &str, mut check: impl FnMut(&str) -> Option<String>) -> Vec<Violation> {
    let lines = text.lines().zip(1..);
    lines.filter_map(|(text, line)| Some(Violation { line, message: check(text)? })).collect()
}

fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

fn words(line: &str) -> impl Iterator<Item = &str> {
    line.split(|c| !is_word_char(c)).filter(|word| !word.is_empty())
}

/// Returns the offset and name of each top-level module in a `crate::name` path or a `crate::{...}` group.
fn crate_imports(code: &str) -> Vec<(usize, &str)> {
    let mut imports = vec![];
    for (offset, prefix) in code.match_indices("crate::") {
        let start = offset + prefix.len();
        let mut depth = 0;
        let mut expects_name = true;
        for (index, c) in code[start..].char_indices() {
            match c {
                '{' => depth += 1,
                '}' => depth -= 1,
                ',' if depth == 1 => expects_name = true,
                _ if expects_name && is_word_char(c) => {
                    imports.extend(words(&code[start + index..]).next().map(|name| (start + index, name)));
                    expects_name = false;
                }
                _ => {}
            }
            if depth == 0 {
                break;
            }
        }
    }
    imports
}

/// Removes comments, string literals and character literals, but keeps their line breaks.
fn strip_comments_and_literals(text: &str) -> String {
    let mut code = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(c) = rest.chars().next() {
        if let Some(len) = comment_or_literal_len(rest) {
            code.extend(rest[..len].matches('\n'));
            rest = &rest[len..];
        } else {
            code.push(c);
            rest = &rest[c.len_utf8()..];
        }
    }
    code
}

/// Returns the length in bytes of the comment or literal at the start of `text`, if there is one.
fn comment_or_literal_len(text: &str) -> Option<usize> {
    let end_of = |close: &str, from: usize| text[from..].find(close).map(|at| from + at + close.len());
    match text.as_bytes() {
        [b'/', b'/', ..] => end_of("\n", 2),
        [b'/', b'*', ..] => end_of("*/", 2),
        [b'r', b'"' | b'#', ..] => {
            let hashes = text[1..].bytes().take_while(|byte| *byte == b'#').count();
            // Without a quote, this is a raw identifier.
            text[1 + hashes..].strip_prefix('"')?;
            end_of(&format!("\"{}", "#".repeat(hashes)), hashes + 2)
        }
        [quote @ b'"', ..] | [quote @ b'\'', b'\\', ..] | [quote @ b'\'', _, b'\'', ..] => {
            let mut at = 1;
            while text.as_bytes().get(at)? != quote {
                at += if text.as_bytes()[at] == b'\\' { 2 } else { 1 };
            }
            Some(at + 1)
        }
        _ => None,
    }
}

// ---- tests ----

const NO_LINES: [usize; 0] = [];

/// Reads the files under `roots` that have one of `extensions`. The extension `""` matches files without one.
pub(crate) fn read_files(roots: &[&str], extensions: &[&str]) -> Vec<File> {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut pending: Vec<_> = roots.iter().map(|root| repository.join(root)).collect();
    let mut files = vec![];
    while let Some(path) = pending.pop() {
        if SKIPPED.iter().any(|skipped| path == repository.join(skipped)) {
            continue;
        }
        if aikv_sys::file::is_dir(&path).unwrap() {
            pending.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else if extensions.iter().any(|extension| path.extension().unwrap_or_default() == *extension) {
            let relative = path.strip_prefix(repository).unwrap().to_string_lossy();
            files.push(File::new(&relative, &fs::read_to_string(&path).unwrap()));
        }
    }
    assert!(!files.is_empty(), "no files found in {roots:?}");
    files.sort_by(|a, b| a.path.cmp(&b.path));
    files
}

fn rust_sources() -> Vec<File> {
    read_files(SOURCE_ROOTS, &["rs"])
}

#[track_caller]
pub(crate) fn assert_passes(check: Check, files: &[File]) {
    let mut report = vec![];
    for file in files {
        for Violation { line, message } in check(file) {
            report.push(format!("{}:{line}: {message}", file.path));
        }
    }
    assert!(report.is_empty(), "\n{}\n", report.join("\n"));
}

/// Returns the numbers of the lines that `check` reports in a file with the given contents.
pub(crate) fn reported(check: Check, path: &str, text: &str) -> Vec<usize> {
    check(&File::new(path, text)).iter().map(|violation| violation.line).collect()
}

#[test]
fn modules_import_only_from_lower_layers() {
    let in_value = |text| reported(check_layers, "crates/aikv-db/src/value/a.rs", text);
    assert_eq!(in_value("use crate::keyspace::Db;"), [1]);
    assert_eq!(in_value("fn f() -> crate::net::X {}"), [1]);
    assert_eq!(in_value("use crate::{\n    resp::{a, b},\n    server::{self, resp},\n};"), [3]);
    assert_eq!(in_value("use crate::value::b;\nuse crate::{budget, resp::x};"), NO_LINES);
    assert_eq!(in_value("use super::b;\nuse super::super::net;"), [2]);
    assert_eq!(in_value("mod tests {\n    use super::super::b;\n}\nuse super::super::net;"), [4]);
    assert_eq!(reported(check_layers, "crates/aikv-db/src/value/mod.rs", "mod tests;\nuse super::net;"), [2]);
    assert_eq!(reported(check_layers, "crates/aikv-db/src/client_id.rs", "use crate::client;"), [1]);
    assert_eq!(reported(check_layers, "src/unknown/a.rs", ""), [1]);
    assert_passes(check_layers, &rust_sources());
}

#[test]
fn only_net_uses_mio() {
    assert_eq!(reported(check_mio, "src/server/a.rs", "// mio\nuse mio::Token;"), [2]);
    assert_eq!(reported(check_mio, "crates/aikv-sys/src/net.rs", "use mio::Token;"), [1]);
    assert_eq!(reported(check_mio, "src/net/a.rs", "use mio::Token;"), NO_LINES);
    assert_passes(check_mio, &rust_sources());
}

#[test]
fn files_start_with_a_module_comment() {
    assert_eq!(reported(check_header, "src/a.rs", "use x;"), [1]);
    assert_passes(check_header, &rust_sources());
}

#[test]
fn files_are_short() {
    assert_eq!(reported(check_file_length, "src/a.rs", &"\n".repeat(1_000)), NO_LINES);
    assert_eq!(reported(check_file_length, "src/a.rs", &"\n".repeat(1_001)), [1_001]);
    assert_passes(check_file_length, &rust_sources());
}

#[test]
fn lines_are_short() {
    let text = format!("{}\n{}", "µ".repeat(110), "x".repeat(111));
    assert_eq!(reported(check_line_length, "src/a.rs", &text), [2]);
    assert_passes(check_line_length, &rust_sources());
}

#[test]
fn command_names_are_not_compared() {
    let text = "if spec.name == a {}\nif spec.name != a {}\nmatch spec.name {}\nlog(spec.name);";
    assert_eq!(reported(check_command_names, "src/a.rs", text), [1, 2, 3]);
    assert_passes(check_command_names, &rust_sources());
}

#[test]
fn every_ignored_test_has_a_target() {
    let unrun =
        |path, attribute| reported(check_ignored_tests, path, &format!("{attribute}\nfn slow() {{}}"));
    assert_eq!(unrun("tests/integration/tls.rs", "#[ignore = \"takes minutes; run with make fuzz\"]"), [2]);
    assert_eq!(unrun("tests/new_binary.rs", "#[ignore]"), [2]);
    assert_eq!(unrun("tests/fuzz/new_fuzzer.rs", "#[ignore]"), [2]);
    assert_eq!(unrun("crates/aikv-cluster/src/wal/tests.rs", "#[ignore]"), [2]);
    assert_eq!(unrun("src/server/mod.rs", "#[ignore]"), [2]);
    assert_eq!(unrun("tests/integration/crash.rs", "#[ignore]"), NO_LINES);
    assert_eq!(unrun("tests/integration/tls.rs", "#[ignore = \"needs openssl\"]"), NO_LINES);
    assert_passes(check_ignored_tests, &read_files(&["src", "crates", "tests"], &["rs"]));
}

#[test]
fn comments_and_literals_are_stripped() {
    let cases = [
        ("a // b\nc /* d\n */ e", "a \nc \n e"),
        (r#"a('"', b'\'', "\" b", c)"#, "a(, b, , c)"),
        (r##"a(r#"b" c"#, r"\", r#type)"##, "a(, , r#type)"),
        ("&'a str, &'b str", "&'a str, &'b str"),
    ];
    for (text, code) in cases {
        assert_eq!(strip_comments_and_literals(text), code);
    }
}
