//! `ctl`: Drover's command line. It owns nothing: everything it shows and changes is the cluster's, except for
//! `ctl dev`, which runs a whole cluster on this machine, and `setup`, which makes this machine a member of one.
//!
//! ```text
//! args ──→ commands / dev ──→ client ──→ any controller
//!              │
//!              └─→ view ──→ output (standard output)      failure ──→ standard error, exit code
//! ```

mod args;
mod client;
mod commands;
mod context;
mod dev;
mod failure;
mod output;
mod setup;
mod support;
mod text;
mod units;
mod view;
mod wait;

use std::io;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser};
use drover_emulated_host::inside::{SERVE, serve};

use crate::args::{
    CaCommand, Cli, ClusterCommand, Command, Format, HostCommand, MaintenanceCommand, Shell, VmCommand,
};
use crate::commands::{
    Session, audit, backup, ca, controller, drain, events, host, host_check, image, maintenance, migrate,
    network, objects, placement, pool, token, user, vm, volume,
};
use crate::failure::{CliError, Exit, Result};
use crate::output::Output;

fn main() -> ExitCode {
    // In an emulated machine of `ctl dev` this program is what runs the others.
    if std::env::args_os().nth(1).is_some_and(|word| word == SERVE) {
        return match serve() {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => end(&CliError::io("cannot serve an emulated host", &error), false),
        };
    }
    drover_pki::install_provider();
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return wrong_usage(&error),
    };
    let json = cli.global.output == Format::Json;
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return end(&CliError::io("cannot start", &error), json),
    };
    let outcome = runtime.block_on(run(&cli));
    // A thread may still wait in a read of standard input.
    runtime.shutdown_background();
    match outcome {
        Ok(()) => ExitCode::from(Exit::Ok as u8),
        Err(failure) => end(&failure, json),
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

async fn run(cli: &Cli) -> Result<()> {
    let out = Output {
        format: cli.global.output,
        quiet: cli.global.quiet,
    };
    match &cli.command {
        Command::Dev(command) => return dev::run(command, out).await,
        Command::Ca(CaCommand::Entrust { dir }) => {
            return ca::entrust(&Session::open(&cli.global).await?, dir).await;
        }
        Command::Ca(command) => return ca::run(command, out),
        Command::Host(HostCommand::EnableTunnels { address }) => {
            return setup::enable_tunnels(*address, out).await;
        }
        Command::Pool(command) => return pool::run(command, out),
        Command::Completion { shell } => return completion(*shell),
        Command::Man { dir } => return manual(dir),
        Command::Cluster(ClusterCommand::Init(args)) => return setup::init(args, out).await,
        Command::Join(args) => return setup::join(args, out).await,
        Command::SupportBundle { file } => return support::bundle(&cli.global, file, out).await,
        _ => {}
    }
    let session = Session::open(&cli.global).await?;
    match &cli.command {
        Command::Cluster(ClusterCommand::Status) => objects::cluster_status(&session).await,
        Command::Cluster(ClusterCommand::Set(command)) => placement::set_policy(&session, command).await,
        Command::Cluster(ClusterCommand::JoinToken(args)) => token::create_join_token(&session, args).await,
        Command::Controller(command) => controller::run(&session, command).await,
        Command::Cluster(ClusterCommand::Backup { file, stale }) => {
            backup::backup(&session, file, *stale).await
        }
        Command::Cluster(ClusterCommand::Restore { file, .. }) => match file {
            Some(file) => backup::restore(&session, file).await,
            None => backup::end_recovery(&session).await,
        },
        Command::Placement(command) => placement::run(&session, command).await,
        Command::Balance { apply } => placement::balance(&session, *apply).await,
        Command::Host(HostCommand::Set(args)) => host::set(&session, args).await,
        Command::Host(HostCommand::Remove { host }) => host::remove(&session, host).await,
        Command::Host(HostCommand::Check { host, all }) => {
            host_check::run(&session, host.as_deref(), *all).await
        }
        Command::Host(HostCommand::List) => objects::host_list(&session).await,
        Command::Host(HostCommand::Show { host }) => objects::host_show(&session, host).await,
        Command::Host(HostCommand::ConfirmOff { host, yes }) => host::confirm_off(&session, host, *yes).await,
        Command::Maintenance(MaintenanceCommand::Run(args)) => maintenance::run(session, args).await,
        Command::Host(HostCommand::Cordon { host, reason }) => {
            drain::cordon(&session, host, reason.as_deref()).await
        }
        Command::Host(HostCommand::Uncordon { host }) => drain::uncordon(&session, host).await,
        Command::Host(HostCommand::Drain(args)) => drain::drain(&session, args).await,
        Command::Host(HostCommand::Restore {
            host,
            only,
            none,
            no_wait,
        }) => drain::restore(&session, host, only, *none, *no_wait).await,
        Command::Host(HostCommand::Release { host }) => host::release(&session, host).await,
        Command::Image(command) => image::run(&session, command).await,
        Command::Vm(command) => {
            dev::warn_if_unbootable(command, cli.global.context.as_deref(), out);
            vm::run(&session, command).await
        }
        Command::Ps => vm::run(&session, &VmCommand::List).await,
        Command::Volume(command) => volume::run(&session, command).await,
        Command::Network(command) => network::run(&session, command).await,
        Command::Migrate(args) => migrate::migrate(&session, args).await,
        Command::Migration(command) => migrate::run(&session, command).await,
        Command::Events(args) => events::run(&session, args).await,
        Command::User(command) => user::run(&session, command).await,
        Command::Token(command) => token::run(&session, command).await,
        Command::Whoami => user::who_am_i(&session).await,
        Command::Audit(args) => audit::run(&session, args).await,
        Command::Dev(_)
        | Command::Ca(_)
        | Command::Pool(_)
        | Command::Host(HostCommand::EnableTunnels { .. })
        | Command::Completion { .. }
        | Command::Man { .. }
        | Command::Cluster(ClusterCommand::Init(_))
        | Command::Join(_)
        | Command::SupportBundle { .. } => Ok(()),
    }
}

fn completion(shell: Shell) -> Result<()> {
    let shell = match shell {
        Shell::Bash => clap_complete::Shell::Bash,
        Shell::Zsh => clap_complete::Shell::Zsh,
        Shell::Fish => clap_complete::Shell::Fish,
    };
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "ctl", &mut script);
    io::Write::write_all(&mut io::stdout(), &script).map_err(|error| CliError::output(&error))
}

fn manual(dir: &std::path::Path) -> Result<()> {
    std::fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), dir))
        .map_err(|error| CliError::io(dir.display(), &error))
}
