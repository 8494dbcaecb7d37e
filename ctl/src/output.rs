//! Results on standard output: tables for people, JSON for scripts, names alone for `--quiet`.
//!
//! Notes about what was done are results of the table form too; in JSON the object itself tells.
//!
//! Results quote users, guests and hosts. A row of a list and an item of a stream are therefore always one line, and the further
//! lines of a field stay in the column of the values.

use std::io::{self, IsTerminal, Write};

use clap::ValueEnum;
use comfy_table::{ContentArrangement, Table, presets};
use serde::Serialize;

use crate::failure::{CliError, Result};
use crate::side_effects;
use crate::text::{escaped, labelled, one_line, readable};

/// Something that is a row in a list.
pub trait Tabular: Serialize {
    /// The columns' headings.
    const HEAD: &'static [&'static str];
    /// The name or id, all that `--quiet` prints.
    fn id(&self) -> &str;
    /// A cell for each heading.
    fn row(&self) -> Vec<String>;
}

/// Something that is shown alone, a line a field.
pub trait Detailed: Serialize {
    /// Label and value, in order.
    fn fields(&self) -> Vec<(&'static str, String)>;
}

/// Something that happens, a line each.
pub trait Streamed: Serialize {
    /// The line.
    fn line(&self) -> String;
}

/// The output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Tables and sentences, for people
    #[default]
    Table,
    /// JSON, for scripts
    Json,
}

/// Where results go, and in which form.
#[derive(Clone, Copy, Debug)]
pub struct Output {
    /// The form.
    pub format: Format,
    /// Names only.
    pub quiet: bool,
}

impl Output {
    /// Whether output is JSON.
    pub fn json(self) -> bool {
        self.format == Format::Json
    }

    /// Whether a person watches: progress and hints make sense.
    pub fn is_verbose(self) -> bool {
        !self.json() && !self.quiet
    }

    /// Prints a list.
    pub fn list<T: Tabular>(self, items: &[T]) -> Result<()> {
        if self.json() {
            return print(&pretty(&items)?);
        }
        if self.quiet {
            return items.iter().try_for_each(|item| print(&one_line(item.id())));
        }
        print(&list_text(items))
    }

    /// Prints a list of the views of `items`.
    pub fn list_as<T, V: Tabular>(self, items: Vec<T>, view: fn(T) -> V) -> Result<()> {
        self.list(&items.into_iter().map(view).collect::<Vec<_>>())
    }

    /// Prints one thing in full.
    pub fn show<T: Detailed>(self, item: &T) -> Result<()> {
        if self.json() {
            return print(&pretty(item)?);
        }
        print(&table(
            None,
            item.fields()
                .into_iter()
                .map(|(label, value)| vec![label.to_owned(), value]),
        ))
    }

    /// Prints what an action led to: the object in JSON, else `sentence`, and nothing when quiet.
    pub fn done<T: Serialize>(self, item: &T, sentence: &str) -> Result<()> {
        if self.json() {
            return print(&pretty(item)?);
        }
        if self.quiet {
            Ok(())
        } else {
            print(&readable(sentence))
        }
    }

    /// Prints one item of a stream: a JSON object on one line, or `line`.
    pub fn stream<T: Serialize>(self, item: &T, line: &str) -> Result<()> {
        if self.json() {
            let text =
                serde_json::to_string(item).map_err(|error| CliError::output(&io::Error::other(error)))?;
            return print(&text);
        }
        print(&one_line(line))
    }

    /// A note for people, on standard error.
    pub fn note(self, text: &str) {
        if self.is_verbose() {
            let (blank_lines, note) = text.split_at(text.len() - text.trim_start_matches('\n').len());
            eprintln!("{blank_lines}{}", labelled(note));
        }
    }

    /// A warning that data may be lost. Unlike a note, it is also printed for scripts.
    pub fn warn(text: &str) {
        eprintln!("warning: {}", labelled(text));
    }

    /// A note while a console is attached. The terminal is raw then, and does not return the carriage by itself.
    pub fn console_note(self, text: &str) {
        if self.is_verbose() {
            let line_end = if io::stderr().is_terminal() { "\r\n" } else { "\n" };
            eprint!("{}{line_end}", readable(text).replace('\n', line_end));
        }
    }
}

/// A list as a table with headings.
pub fn list_text<T: Tabular>(items: &[T]) -> String {
    let cell = |text: String| one_word(one_line(&text).into_owned());
    let row = |item: &T| item.row().into_iter().map(cell).collect();
    table(Some(T::HEAD), items.iter().map(row))
}

/// A quantity in a list's cell without the blank before its unit, so that awk(1) finds as many columns as there are headings.
fn one_word(cell: String) -> String {
    let quantity = cell
        .split_once(' ')
        .filter(|(number, unit)| number.parse::<f64>().is_ok() && unit.chars().all(char::is_alphabetic));
    match quantity {
        Some((number, unit)) => format!("{number}{unit}"),
        None => cell,
    }
}

/// Prints a line. Unsafe characters that are left, as in JSON, become escapes.
pub fn print(text: &str) -> Result<()> {
    let mut stdout = io::stdout().lock();
    writeln!(stdout, "{}", escaped(text))
        .and_then(|()| stdout.flush())
        .map_err(|error| CliError::output(&error))
}

fn pretty<T: Serialize>(value: &T) -> Result<String> {
    let text = match side_effects::added_to(value) {
        Some(result) => serde_json::to_string_pretty(&result),
        None => serde_json::to_string_pretty(value),
    };
    text.map_err(|error| CliError::output(&io::Error::other(error)))
}

/// A table without lines. Cells are wrapped only on a terminal that says how wide it is: into a pipe a row stays a line, and a serial console
/// says 0 columns, which means that it does not know.
fn table(head: Option<&[&str]>, rows: impl Iterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    let arrangement = match table.width() {
        None | Some(0) => ContentArrangement::Disabled,
        Some(_) => ContentArrangement::Dynamic,
    };
    table.set_content_arrangement(arrangement);
    if let Some(head) = head {
        table.set_header(head);
    }
    for row in rows {
        table.add_row(row.iter().map(|cell| readable(cell)));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.trim_fmt()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_has_aligned_columns_and_no_lines() {
        let rows = [
            vec!["vm1".to_owned(), "running".to_owned()],
            vec!["a-long-name".to_owned(), "x".to_owned()],
        ];
        let text = table(Some(&["NAME", "STATE"]), rows.into_iter());
        assert_eq!(text, "NAME         STATE\nvm1          running\na-long-name  x");
    }

    #[test]
    fn no_word_of_a_guest_commands_a_terminal() {
        let row = vec!["vm1".to_owned(), "failed: \u{1b}]0;x\u{7}\u{9b}2J".to_owned()];
        let text = table(None, [row].into_iter());
        assert!(!text.contains(char::is_control), "{text:?}");
        assert_eq!(readable("größe\tja\n"), "größe\tja\n");
    }

    #[test]
    fn further_lines_of_a_field_stay_in_the_column_of_the_values() {
        let row = vec!["note".to_owned(), "ours\nstate  running".to_owned()];
        assert_eq!(table(None, [row].into_iter()), "note  ours\n      state  running");
    }

    #[test]
    fn a_quantity_is_one_word_and_a_sentence_stays_one() {
        let cells = ["64.0 MiB", "12 µs", "running", "2 disks, 1 NIC", "", "no room"];
        let words = cells.map(|cell| one_word(cell.to_owned()));
        assert_eq!(
            words,
            ["64.0MiB", "12µs", "running", "2 disks, 1 NIC", "", "no room"]
        );
    }

    #[test]
    fn an_empty_list_still_shows_its_headings() {
        assert_eq!(table(Some(&["NAME", "STATE"]), std::iter::empty()), "NAME  STATE");
    }
}
