//! Checks the help, and generates the completions, the manual page and the reference page from the clap tree.
//! The generators are here so that the server does not link them.

use crate::docs::assert_up_to_date;
use aikv_config::{ValueCount, docs};
use clap::{Arg, Command};
use clap_complete::Shell;
use clap_mangen::Man;

const REFERENCE_HEADER: &str = "\
# The command line

Only the first argument can name a command, so a configuration file with such a name needs `./`. Without a
command, `aikv` runs the server with its [options](config.md). Under the names `redis-server`,
`redis-check-aof` and `redis-check-rdb`, and those of Valkey, the binary is only that program.

A command exits with 0 after a checked success, with 1 after a failure, and with 2 if its arguments are wrong.
Results go to standard output, and progress to standard error.

`make docs` generates this page from the help of the commands.
";

/// Returns `aikv`, and then all of its commands, in the order of the help.
fn all_commands() -> Vec<Command> {
    fn flatten(command: &Command) -> Vec<Command> {
        let subcommands = command.get_subcommands().filter(|command| command.get_name() != "help");
        std::iter::once(command.clone()).chain(subcommands.flat_map(flatten)).collect()
    }
    let mut tree = aikv_tools::command();
    tree.build();
    flatten(&tree)
}

#[test]
fn each_help_ends_with_valid_examples() {
    for mut command in all_commands().into_iter().skip(1) {
        let help = command.render_help().to_string();
        for example in help.split_once("\nExamples:\n").expect(&help).1.lines() {
            let parsed = aikv_tools::command().try_get_matches_from(example.split_whitespace());
            assert!(parsed.is_ok_and(|matches| matches.subcommand().is_some()), "{example}");
        }
    }
}

#[test]
fn help_fits_a_screen_and_names_only_existing_options() {
    let help = aikv_tools::command().render_help().to_string();
    assert!(help.lines().count() <= 42, "{help}");
    for name in aikv_tools::command().get_arguments().filter_map(Arg::get_long) {
        assert!(ValueCount::of(name).is_some() || ["config", "version"].contains(&name), "{name}");
    }
}

#[test]
fn entrypoint_of_the_image_knows_every_command() {
    let script = include_str!("../../packaging/docker/docker-entrypoint.sh");
    for command in aikv_tools::command().get_subcommands() {
        assert!(script.contains(&format!(" {command}:*")), "{command}");
    }
}

#[test]
fn completions_are_up_to_date() {
    // In zsh, an optional positional argument would take the place of the command.
    let declared = aikv_tools::command();
    let mut tree = Command::new("aikv")
        .args(declared.get_arguments().filter(|arg| !arg.is_positional()))
        .subcommands(declared.get_subcommands().cloned());
    for option in docs::options() {
        let choices: Vec<&str> = docs::choices(option).into_iter().map(|choice| &*choice.leak()).collect();
        for name in option.flag.into_iter().chain([option.name]) {
            if !tree.get_arguments().any(|arg| arg.get_id() == name) {
                tree = tree.arg(Arg::new(name).long(name).help(option.doc[0].trim()));
            }
            if !choices.is_empty() {
                tree = tree.mut_arg(name, |arg| arg.value_parser(choices.clone()));
            }
        }
    }
    for (shell, path) in [(Shell::Bash, "packaging/aikv.bash"), (Shell::Zsh, "packaging/_aikv")] {
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut tree, "aikv", &mut script);
        assert_up_to_date(path, &String::from_utf8(script).unwrap());
    }
}

#[test]
fn manual_page_is_up_to_date() {
    let render = |command: &Command| {
        let mut roff = Vec::new();
        Man::new(command.clone()).title("AIKV").source("AiKv").render(&mut roff).unwrap();
        String::from_utf8(roff).unwrap()
    };
    let commands = all_commands();
    // clap_mangen refers to a page for each command. Those become sections of the one page instead.
    let mut page = render(&commands[0]).split_once(".SH SUBCOMMANDS").unwrap().0.to_owned();
    for command in commands.iter().filter(|command| !command.has_subcommands()) {
        let roff = render(command).replace(".SH EXTRA", ".PP\n.nf").replace(".SH ", ".SS ");
        let title = command.get_bin_name().unwrap().to_uppercase();
        page += &format!(".SH \"{title}\"{}.fi\n", roff.split_once(".SS SYNOPSIS").unwrap().1);
    }
    assert_up_to_date("packaging/aikv.1", &(page + include_str!("../../packaging/manual-end.roff")));
}

#[test]
fn reference_page_is_up_to_date() {
    let mut page = REFERENCE_HEADER.to_owned();
    for mut command in all_commands() {
        let help = command.render_help();
        page += &format!("\n## {}\n\n```text\n{help}```\n", command.get_bin_name().unwrap());
    }
    assert_up_to_date("docs/reference/command-line.md", &page);
}
