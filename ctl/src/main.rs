//! `ctl`: Drover's command line. It owns nothing: everything it shows and changes is the cluster's, except for
//! `ctl dev`, which runs a whole cluster on this machine, `setup`, which makes this machine a member of one, and
//! `ctl local`, which talks to the VMMs and the keeper of this host.
//!
//! ```text
//! args ──→ commands / dev / setup ──→ client ──→ any controller
//!              │
//!              └─→ view ──→ output (standard output)      failure ──→ standard error, exit code
//! ```

mod args;
mod bar;
mod client;
mod commands;
mod confirm;
mod context;
mod dev;
mod download;
mod dry_run;
mod failure;
mod help;
mod interrupt;
mod name;
mod option_names;
mod output;
mod setup;
mod side_effects;
mod support;
mod terminal;
mod text;
mod text_file;
mod units;
mod view;
mod wait;

use std::process::ExitCode;

use clap::error::ErrorKind;
use drover_emulated_host::inside::{SERVE, serve};

use crate::args::Cli;
use crate::failure::{CliError, Exit};
use crate::output::Format;

fn main() -> ExitCode {
    // In an emulated machine of `ctl dev` this program is what runs the others.
    if std::env::args_os().nth(1).is_some_and(|word| word == SERVE) {
        return match serve() {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => end(&CliError::io("cannot serve an emulated host", &error), false),
        };
    }
    drover_pki::install_provider();
    let mut cli = match Cli::from_process() {
        Ok(cli) => cli,
        Err(error) => return wrong_usage(&error),
    };
    if cli.command.asks_for_json() {
        cli.global.output = Format::Json;
    }
    let json = cli.global.output == Format::Json;
    side_effects::set_json(json);
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return end(&CliError::io("cannot start", &error), json),
    };
    let outcome = runtime.block_on(args::run(cli));
    // A thread may still wait in a read of standard input.
    runtime.shutdown_background();
    match outcome {
        Ok(()) => ExitCode::from(Exit::Ok as u8),
        Err(mut failure) => {
            let words: Vec<String> = std::env::args_os()
                .filter_map(|word| word.into_string().ok())
                .collect();
            option_names::reword(&mut failure, &words, json);
            end(&failure, json)
        }
    }
}

fn end(failure: &CliError, json: bool) -> ExitCode {
    failure.print(json);
    ExitCode::from(failure.exit as u8)
}

/// Help and version go to standard output; a wrong command line is an error as any other, in JSON too.
fn wrong_usage(error: &clap::Error) -> ExitCode {
    let asked = matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion);
    let words: Vec<_> = std::env::args_os().collect();
    let json = words
        .iter()
        .any(|word| word == "-ojson" || word == "--output=json")
        || words
            .windows(2)
            .any(|pair| (pair[0] == "-o" || pair[0] == "--output") && pair[1] == "json");
    if json && !asked {
        let text = error.render().to_string();
        let message = text.trim().trim_start_matches("error: ");
        return end(&CliError::usage(message), true);
    }
    // A closed pipe leaves nobody to tell.
    let _ = error.print();
    ExitCode::from(if asked { Exit::Ok } else { Exit::Usage } as u8)
}
