//! The program `drover-backup`, which serves one request; see `drover_backup_protocol::worker`.
//!
//! The work runs on its own thread. The main thread alone writes events, and ends the process when the work has ended or
//! stalled, or when nobody reads the events any more.

use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::process::ExitCode;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use drover_backup::{Progress, Timing};
use drover_backup_protocol::worker::{self, PROGRAM, write_message};
use drover_proto::v1::worker_event::Event;
use drover_proto::v1::worker_request::Work;
use drover_proto::v1::{WorkerEvent, WorkerRequest};
use drover_proto::{ApiError, Code};

const HELP: &str = "\
Writes and reads the backups of Drover's VMs; started by drover-agent and drover-controller

Usage: drover-backup [--help | --version]

It reads one request from its standard input. To manage backups, use `ctl backup`.";
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout without progress. Exceeds a store's retry time and the time to skip a long range of zeros.
const STALL_MAX: Duration = Duration::from_secs(3600);

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    match &arguments[..] {
        [] if !io::stdin().is_terminal() => return run(),
        [flag] if flag == "--version" || flag == "-V" => {
            println!("{PROGRAM} {}", drover_proto::program_version!())
        }
        [flag] if flag == "--help" || flag == "-h" => println!("{HELP}"),
        _ => {
            eprintln!("{HELP}");
            return ExitCode::from(2);
        }
    }
    ExitCode::SUCCESS
}

fn run() -> ExitCode {
    share_one_heap();
    let (mut socket, request) = match read_request() {
        Ok(read) => read,
        Err(error) => {
            let message = format!("{PROGRAM} cannot read its request: {error}");
            let _ = send(failure(Code::InvalidArgument, message));
            return ExitCode::FAILURE;
        }
    };
    // Maintenance reports no progress and has its own timeout for restic.
    let can_stall = !matches!(request.work, Some(Work::Maintain(_)));
    let (sender, events) = mpsc::channel();
    let progress = Progress::default();
    let shared = progress.clone();
    thread::spawn(move || {
        let ready = |ready| drop(sender.send(Event::Ready(ready)));
        let outcome = drover_backup::serve(&request, &mut socket, Timing::default(), &shared, ready);
        let _ = sender.send(outcome.map_or_else(|error| Event::Failure(error.into()), Event::Result));
    });
    let (mut steps, mut last_step) = (0, Instant::now());
    loop {
        if progress.steps() != steps {
            (steps, last_step) = (progress.steps(), Instant::now());
        }
        let event = match events.recv_timeout(PROGRESS_INTERVAL) {
            Ok(event) => event,
            Err(mpsc::RecvTimeoutError::Disconnected) => {
                failure(Code::Internal, format!("{PROGRAM} has panicked"))
            }
            Err(_) if !can_stall || last_step.elapsed() < STALL_MAX => Event::Progress(progress.bytes()),
            Err(_) => failure(
                Code::BackupInterrupted,
                format!("{PROGRAM} has made no progress for {} s", STALL_MAX.as_secs()),
            ),
        };
        let end = match event {
            Event::Result(_) => Some(ExitCode::SUCCESS),
            Event::Failure(_) => Some(ExitCode::FAILURE),
            Event::Ready(_) | Event::Progress(_) => None,
        };
        if send(event).is_err() {
            return ExitCode::FAILURE;
        }
        if let Some(code) = end {
            return code;
        }
    }
}

/// Limits glibc to one malloc arena, because per-thread arenas would retain freed buffers.
#[allow(unsafe_code)]
fn share_one_heap() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes only numbers, and no other thread exists yet.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
    }
}

fn read_request() -> io::Result<(File, WorkerRequest)> {
    let mut socket = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let request = worker::read_request(&mut socket)?;
    Ok((socket, request))
}

fn send(event: Event) -> io::Result<()> {
    write_message(&mut io::stdout(), &WorkerEvent { event: Some(event) })
}

fn failure(code: Code, message: String) -> Event {
    Event::Failure(ApiError::new(code, message).into())
}
