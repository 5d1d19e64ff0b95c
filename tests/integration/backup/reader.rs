//! Follows a guide as its reader would, but in a temporary directory and on free ports.

use super::Shell;
use crate::shown_output::{assert_shown, output_after};
use aikv_testkit::port::free_port;
use aikv_testkit::{ServerProcess, read_log, wait_until};
use regex::{Captures, Regex};

pub(super) struct Reader {
    pub(super) shell: Shell,
    /// Takes the place of port 6379.
    pub(super) port: u16,
    page: &'static str,
    /// Texts of the page, each with its local replacement. The first match applies.
    replacements: Vec<(&'static str, String)>,
}

impl Reader {
    /// Prepares a directory like a built checkout, with the shipped `config.toml`.
    pub(super) fn new(page: &'static str) -> Reader {
        let port = free_port();
        let mut reader = Reader { shell: Shell::new(), port, page, replacements: Vec::new() };
        reader.replace("6379", port);
        reader.replace("8379", free_port());
        reader.replace("db-1", "127.0.0.1");
        reader.replace("/backup/", "backup/");
        reader.replace("/etc/aikv/", "./");
        reader.replace("/var/tmp/", "./");
        reader.replace("/var/lib/aikv", format!("data/{port}"));
        reader.replace("aikv undo", format!("aikv undo 127.0.0.1:{port} --work-dir ."));
        // The tests start and stop the servers.
        reader.replace("systemctl", "true");
        reader.write("config.toml", include_str!("../../../config.toml"));
        reader.shell.run(&format!("ln -s '{}' aikv", crate::AIKV));
        reader
    }

    /// Continues with another guide, on the same installation.
    pub(super) fn turn_to(&mut self, page: &'static str) {
        self.page = page;
    }

    /// Replaces `text` in all later commands and files. This takes precedence over earlier replacements.
    pub(super) fn replace(&mut self, text: &'static str, local: impl std::fmt::Display) {
        self.replacements.insert(0, (text, local.to_string()));
    }

    /// Makes one pass, because a free port can contain the digits of another replacement.
    fn localize(&self, text: &str) -> String {
        let patterns: Vec<String> = self.replacements.iter().map(|(text, _)| regex::escape(text)).collect();
        let local = |found: &Captures<'_>| {
            self.replacements.iter().find(|(text, _)| *text == &found[0]).unwrap().1.clone()
        };
        Regex::new(&patterns.join("|")).unwrap().replace_all(text, local).into_owned()
    }

    pub(super) fn write(&self, name: &str, text: &str) {
        std::fs::write(self.shell.dir.path().join(name), self.localize(text)).unwrap();
    }

    /// Starts `./aikv` with the directory's `config.toml`.
    pub(super) fn start(&self) -> ServerProcess {
        let dir = self.shell.dir.path();
        let log_start = read_log(dir).len();
        let line = format!("exec ./aikv --host 127.0.0.1 --port {}", self.port);
        let mut server = ServerProcess::spawn(&mut self.shell.command(&line), dir, self.port);
        wait_until("the server", || {
            assert!(server.child.try_wait().unwrap().is_none(), "{}", server.log());
            server.log()[log_start..].contains("Ready to accept")
        });
        server
    }

    /// Runs `script`, and returns what a terminal would show.
    #[track_caller]
    fn run_script(&self, script: &str) -> String {
        let setup = r#"exec 2>&1; redis-cli() { command redis-cli --no-raw -p 6379 "$@"; }"#;
        self.shell.run(&self.localize(&format!("{setup}\n{script}")))
    }

    /// Runs the block that contains `fragment`.
    #[track_caller]
    pub(super) fn run(&self, fragment: &str) -> String {
        self.run_script(block(self.page, fragment))
    }

    /// Runs the block that contains `fragment`, and compares the output with the page. If the page shows a
    /// confirmation, the command gets `--yes`, because there is no terminal.
    #[track_caller]
    pub(super) fn follow(&self, fragment: &str) -> String {
        let shown = output_after(self.page, fragment);
        let consent = if shown.contains("[yes/no] yes") { " --yes" } else { "" };
        let output = self.run_script(&format!("{}{consent}", block(self.page, fragment)));
        assert_shown(&stable_parts(shown), &stable_parts(&output));
        output
    }

    /// Repeats `line`, which may fail, until it prints `text`.
    #[track_caller]
    pub(super) fn wait_for(&self, line: &str, text: &str) {
        wait_until(text, || self.run_script(&format!("{line} || true")).contains(text));
    }
}

/// Returns the first code block of `page` that contains `fragment`, and is not output.
#[track_caller]
pub(super) fn block<'a>(page: &'a str, fragment: &str) -> &'a str {
    let mut blocks = page.split("```").skip(1).step_by(2);
    let block = blocks.find(|block| !block.starts_with("text") && block.contains(fragment));
    block.expect(fragment).split_once('\n').unwrap().1.trim_end()
}

/// Removes questions, the random end of a backup's name, and which node has won an election.
fn stable_parts(output: &str) -> String {
    let varying = Regex::new(r".*\[yes/no\] yes|-[\da-f]{8}-[\da-f]{4}\b| (leader|follower) ").unwrap();
    varying.replace_all(output, "").into_owned()
}
