//! `--help` of commands with many subcommands, which clap would list in one column: grouped by what people do with them.
//!
//! Every help text, as users see it, is in `tests/help.txt`, so that a change of one is read in a diff.

use clap::Subcommand;

/// A heading and the names of its commands.
pub type Group = (&'static str, &'static [&'static str]);

/// A help template that lists the commands of `C` by `groups`, each with its own help text.
pub fn grouped<C: Subcommand>(groups: &[Group]) -> String {
    let command = C::augment_subcommands(clap::Command::new(""));
    let (header, literal) = (
        *command.get_styles().get_header(),
        *command.get_styles().get_literal(),
    );
    let names = groups.iter().flat_map(|(_, names)| *names);
    let width = names.map(|name| name.len()).max().unwrap_or_default();
    let mut template = "{about-with-newline}{usage-heading} {usage}\n".to_owned();
    for (heading, names) in groups {
        template += &format!("{header}{heading}:{header:#}\n");
        for name in *names {
            let about = command.find_subcommand(name).and_then(clap::Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            template += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
    }
    template + &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}")
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::args::{COMMAND_GROUPS, Cli, Command};
    use crate::commands::vm::{VM_GROUPS, VmCommand};

    /// Columns and lines of the terminal that the texts are written for.
    const SCREEN: (usize, usize) = (100, 50);

    /// What `ctl … --help` prints.
    fn help(path: &[&str]) -> String {
        let words = path.iter().copied().chain(["--help"]);
        let printed = Cli::grammar().term_width(SCREEN.0).try_get_matches_from(words);
        printed.unwrap_err().render().to_string()
    }

    /// The help of the command at `path` and of all below it.
    fn help_texts(command: &clap::Command, path: &[&str]) -> String {
        let help = help(path);
        let help: Vec<&str> = help.trim_end().lines().map(str::trim_end).collect();
        let mut text = format!("$ {} --help\n{}\n\n", path.join(" "), help.join("\n"));
        for command in command.get_subcommands().filter(|command| !command.is_hide_set()) {
            text += &help_texts(command, &[path, &[command.get_name()]].concat());
        }
        text
    }

    #[test]
    fn the_help_texts_are_those_of_the_file() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/help.txt");
        let texts = help_texts(&Cli::grammar(), &["ctl"]);
        if std::env::var_os("DROVER_WRITE_HELP").is_some() {
            std::fs::write(&path, &texts).unwrap();
        }
        let file = std::fs::read_to_string(&path).unwrap_or_default();
        let lines = texts.lines().count().max(file.lines().count());
        let differs = (0..lines).find(|&line| texts.lines().nth(line) != file.lines().nth(line));
        assert!(
            differs.is_none() && texts == file,
            "{}:{} is {:?}, but the help text is {:?}. If it is meant to change:\n\
             DROVER_WRITE_HELP=1 cargo xtask test --only the_help_texts_are_those_of_the_file",
            path.display(),
            differs.unwrap_or(lines) + 1,
            differs.and_then(|line| file.lines().nth(line)),
            differs.and_then(|line| texts.lines().nth(line)),
        );
    }

    /// Each way to type a subcommand, option or value of the command at `path`, including the hidden ones.
    fn spellings(command: &clap::Command, path: &str) -> Vec<String> {
        let mut words = Vec::new();
        for option in command.get_arguments() {
            let long = option
                .get_long()
                .into_iter()
                .chain(option.get_all_aliases().unwrap_or_default());
            let short = option.get_short().map(|name| format!("-{name}"));
            for name in long.map(|name| format!("--{name}")).chain(short) {
                if option.get_action().takes_values() {
                    let values = option.get_possible_values();
                    words.extend(values.iter().map(|value| format!("{name} {}", value.get_name())));
                    words.push(format!("{name} VALUE"));
                } else {
                    words.push(name);
                }
            }
        }
        words.extend((1..=command.get_positionals().count()).map(|number| format!("ARGUMENT{number}")));
        for below in command.get_subcommands() {
            for name in below.get_all_aliases().chain([below.get_name()]) {
                words.push(name.to_owned());
                words.extend(spellings(below, name));
            }
        }
        words.iter().map(|word| format!("{path} {word}")).collect()
    }

    #[test]
    fn ctl_keeps_its_released_commands_and_options() {
        drover_interfaces::assert_nothing_removed("ctl", spellings(&Cli::grammar(), "ctl"));
    }

    #[test]
    fn the_groups_hold_every_command_once() {
        fn check<C: Subcommand>(groups: &[Group]) {
            let command = C::augment_subcommands(clap::Command::new(""));
            let shown = command.get_subcommands().filter(|command| !command.is_hide_set());
            let mut shown: Vec<_> = shown.map(clap::Command::get_name).collect();
            let mut grouped: Vec<_> = groups
                .iter()
                .flat_map(|(_, names)| names.iter().copied())
                .collect();
            shown.sort_unstable();
            grouped.sort_unstable();
            assert_eq!(grouped, shown);
        }
        check::<Command>(COMMAND_GROUPS);
        check::<VmCommand>(VM_GROUPS);
    }

    #[test]
    fn the_first_help_that_people_read_fits_a_screen() {
        for path in [&["ctl"][..], &["ctl", "vm"]] {
            let text = help(path);
            assert!(text.lines().count() <= SCREEN.1, "{text}");
            assert!(
                text.lines().all(|line| line.chars().count() <= SCREEN.0),
                "{text}"
            );
        }
    }
}
