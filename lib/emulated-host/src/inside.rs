//! The service in the emulated host: runs programs, stores files, switches the host off.

use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, BufReader, PipeReader, Read};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use crate::Token;
use crate::wire::{Call, FRAME_BYTES_MAX, Frame, PORT, Request};

/// The argument by which a program is asked to be this service.
pub const SERVE: &str = "serve-emulated-host";
/// What the console shows once programs can be run.
pub(crate) const READY: &str = "emulated host: ready";
/// Where the host's secret lies.
const TOKEN: &str = "/token";
/// Between two looks whether a program has ended that has closed its output, or left it to others.
const POLL_MS: u16 = 20;

/// Serves until the host ends.
///
/// # Errors
/// It is not in an emulated host, or its port is taken.
pub fn serve() -> io::Result<()> {
    let token = Token::from_text(&fs::read_to_string(TOKEN)?);
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))?;
    println!("{READY}");
    for stream in listener.incoming() {
        let (stream, token) = (stream?, token.clone());
        std::thread::spawn(move || {
            if let Err(error) = answer(stream, &token) {
                println!("emulated host: a connection ended: {error}");
            }
        });
    }
    Ok(())
}

fn answer(mut stream: TcpStream, token: &Token) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut reader = BufReader::new(stream.try_clone()?);
    let call = Call::read(&mut reader)?;
    if !call.token.matches(token) {
        return Frame::Failed("wrong token".to_owned()).write(&mut stream);
    }
    let done = match call.request {
        Request::Run { program, arguments } => run(&program, &arguments, &mut stream),
        Request::Store { path, mode, bytes } => store(&path, mode, bytes, &mut reader).map(|()| 0),
        Request::PowerOff => {
            Frame::Done(0).write(&mut stream)?;
            return power_off();
        }
    };
    match done {
        Ok(status) => Frame::Done(status),
        Err(error) => Frame::Failed(error.to_string()),
    }
    .write(&mut stream)
}

/// Writes the file beside its place, then renames it.
fn store(path: &Path, mode: u32, bytes: u64, content: &mut impl BufRead) -> io::Result<()> {
    let failed = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
    let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(failed(io::ErrorKind::InvalidFilename.into()));
    };
    fs::create_dir_all(folder).map_err(failed)?;
    let staged = folder.join(format!(".{}.new", name.to_string_lossy()));
    let mut write = || {
        let mut file = File::create(&staged)?;
        file.set_permissions(Permissions::from_mode(mode))?;
        let copied = io::copy(&mut content.take(bytes), &mut file)?;
        if copied < bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        fs::rename(&staged, path)
    };
    write().map_err(|error| {
        let _ = fs::remove_file(&staged);
        failed(error)
    })
}

/// Runs a program in a process group of its own, which is killed when the outside hangs up.
fn run(program: &Path, arguments: &[String], stream: &mut TcpStream) -> io::Result<i32> {
    let (output, input) = io::pipe()?;
    let mut command = Command::new(program);
    command
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(input.try_clone()?)
        .stderr(input)
        .process_group(0);
    let mut child = command
        .spawn()
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", program.display())))?;
    // It holds the pipe's other ends: the output ends only when they are closed.
    drop(command);
    let ended = relay(&mut child, output, stream);
    if ended.is_err()
        && let Ok(group) = i32::try_from(child.id())
    {
        let _ = killpg(Pid::from_raw(group), Signal::SIGKILL);
        let _ = child.wait();
    }
    ended.map(exit_code)
}

/// Passes on what the program prints until it has ended.
fn relay(child: &mut Child, mut output: PipeReader, stream: &mut TcpStream) -> io::Result<ExitStatus> {
    let mut buffer = vec![0; FRAME_BYTES_MAX];
    let mut open = true;
    loop {
        let mut watched = vec![PollFd::new(stream.as_fd(), PollFlags::POLLIN)];
        if open {
            watched.push(PollFd::new(output.as_fd(), PollFlags::POLLIN));
        }
        // The program is asked before its pipe: what it wrote before its end is there then.
        let ended = child.try_wait()?;
        let timeout = if ended.is_some() { 0 } else { POLL_MS };
        poll(&mut watched, PollTimeout::from(timeout))?;
        let is_ready = |index: usize| {
            let events = watched.get(index).and_then(PollFd::revents);
            events.is_some_and(|events| !events.is_empty())
        };
        let (hung_up, has_output) = (is_ready(0), is_ready(1));
        if hung_up {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        if has_output {
            match output.read(&mut buffer)? {
                0 => open = false,
                length => Frame::Output(buffer[..length].to_vec()).write(stream)?,
            }
        } else if let Some(status) = ended {
            return Ok(status);
        }
    }
}

/// As a shell tells it.
fn exit_code(status: ExitStatus) -> i32 {
    status
        .code()
        .or_else(|| status.signal().map(|signal| 128 + signal))
        .unwrap_or(-1)
}

fn power_off() -> io::Result<()> {
    for applet in [["umount", "-a", "-r"].as_slice(), &["poweroff", "-f"]] {
        Command::new("/bin/busybox").args(applet).status()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// What comes back of a program that is run over a connection, and its end.
    fn run_by_shell(script: &str) -> (String, io::Result<i32>) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let mut outside = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let mut inside = listener.accept().unwrap().0;
        let status = run(
            Path::new("/bin/sh"),
            &["-c".to_owned(), script.to_owned()],
            &mut inside,
        );
        drop(inside);
        let mut text = Vec::new();
        while let Ok(Frame::Output(bytes)) = Frame::read(&mut outside) {
            text.extend(bytes);
        }
        (String::from_utf8(text).unwrap(), status)
    }

    #[test]
    fn a_program_is_heard_whole_and_its_end_is_told() {
        let (text, status) = run_by_shell("seq 20000; echo wrong >&2; exit 7");
        assert_eq!(text.lines().count(), 20_001);
        assert!(text.ends_with("20000\nwrong\n"));
        assert_eq!(status.unwrap(), 7);
        assert_eq!(run_by_shell("kill -TERM $$").1.unwrap(), 128 + 15);
    }

    #[test]
    fn a_program_that_leaves_its_output_to_a_child_has_ended() {
        let (text, status) = run_by_shell("sleep 1000 & echo $!");
        assert_eq!(status.unwrap(), 0);
        let left: i32 = text.trim().parse().unwrap();
        nix::sys::signal::kill(Pid::from_raw(left), Signal::SIGKILL).unwrap();
    }

    #[test]
    fn a_program_is_killed_when_the_outside_hangs_up() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let mut outside = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let mut inside = listener.accept().unwrap().0;
        let service = std::thread::spawn(move || {
            let script = ["-c", "sleep 1000 & echo $!; wait"].map(str::to_owned);
            run(Path::new("/bin/sh"), &script, &mut inside)
        });
        let Frame::Output(child) = Frame::read(&mut outside).unwrap() else {
            panic!("the process id comes first");
        };
        let child: i32 = String::from_utf8(child).unwrap().trim().parse().unwrap();
        drop(outside);
        assert!(service.join().unwrap().is_err());
        let state = || fs::read_to_string(format!("/proc/{child}/stat"));
        // The kernel tells of a killed process until somebody has reaped it.
        while state().is_ok_and(|stat| !stat.contains(") Z ")) {
            std::thread::yield_now();
        }
    }

    #[test]
    fn a_file_is_stored_whole_or_not_at_all() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a/b");
        store(&path, 0o600, 5, &mut b"hello, and more".as_slice()).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"hello");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let cut_short = store(&path, 0o600, 50, &mut b"hel".as_slice()).unwrap_err();
        assert_eq!(cut_short.kind(), io::ErrorKind::UnexpectedEof);
        assert_eq!(fs::read(&path).unwrap(), b"hello");
        assert_eq!(fs::read_dir(folder.path().join("a")).unwrap().count(), 1);
    }
}
