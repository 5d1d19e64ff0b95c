//! The operator's consent to a command that deletes data, overwrites it or pauses a server.

use crate::command_line::flag;
use crate::{ToolResult, warn};
use aikv::write_ignoring_errors;
use clap::{Arg, ArgMatches};
use std::io::{self, IsTerminal};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Consent {
    Ask,
    /// `--yes`.
    Given,
    DryRun,
}

impl Consent {
    pub(crate) fn yes_arg() -> Arg {
        flag("yes").help("Do not ask for confirmation")
    }

    pub(crate) fn dry_run_arg() -> Arg {
        flag("dry-run").help("Print the plan, and change nothing")
    }

    pub(crate) fn parse(matches: &ArgMatches) -> Consent {
        if matches!(matches.try_get_one("dry-run"), Ok(Some(true))) {
            Consent::DryRun
        } else if matches.get_flag("yes") {
            Consent::Given
        } else {
            Consent::Ask
        }
    }

    /// Fails if a confirmation is needed and standard input is not a terminal.
    pub(crate) fn check_terminal(self) -> ToolResult<()> {
        if self == Consent::Ask && !io::stdin().is_terminal() {
            return Err("Nothing was changed, because there is no terminal to ask on. Add --yes".to_owned());
        }
        Ok(())
    }

    /// Passes on the result of a check for a missing option. In a dry run, that is only a warning.
    pub(crate) fn require(self, checked: ToolResult<()>) -> ToolResult<()> {
        match checked {
            Err(obstacle) if self == Consent::DryRun => warn(&obstacle),
            Err(obstacle) => return Err(format!("{obstacle}. Nothing was changed")),
            Ok(()) => {}
        }
        Ok(())
    }

    /// Fails unless the operator agrees.
    pub(crate) fn confirm(self, question: &str) -> ToolResult<()> {
        if self.ask(question)? { Ok(()) } else { Err(CANCELED.to_owned()) }
    }

    /// Returns true if the operator agrees. Fails without a terminal, and at the end of the input.
    pub(crate) fn ask(self, question: &str) -> ToolResult<bool> {
        debug_assert!(self != Consent::DryRun);
        if self == Consent::Given {
            return Ok(true);
        }
        self.check_terminal()?;
        prompt(&format!("{question} [yes/no]"), |answer| match answer.to_ascii_lowercase().as_str() {
            "y" | "yes" => Some(true),
            "n" | "no" => Some(false),
            _ => None,
        })
    }
}

/// Repeats the question until `parse` accepts the answer, so that a stray key does not discard a long
/// preparation. Fails at the end of the input.
pub(crate) fn prompt<T>(question: &str, parse: impl Fn(&str) -> Option<T>) -> ToolResult<T> {
    loop {
        write_ignoring_errors(&mut io::stderr(), &format!("{question} "));
        let line = io::stdin().lines().next().and_then(Result::ok).ok_or(CANCELED)?;
        if let Some(answer) = parse(line.trim()) {
            return Ok(answer);
        }
    }
}

const CANCELED: &str = "Canceled";
/// The last line of `--dry-run`.
pub(crate) const DRY_RUN_RESULT: &str = "Nothing was changed, because this was a dry run.";
