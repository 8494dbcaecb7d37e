//! `ctl vm connect` as a process: bytes both ways through pipes, and each way to end.

use std::io::{Read, Write};
use std::process::{Child, ChildStdin, ChildStdout, Stdio};

use drover_proto::{ApiError, Code};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::fake::Fake;

fn connected(fake: &Fake) -> (Child, ChildStdin, ChildStdout) {
    let mut child = fake
        .ctl("vm connect vm1 7")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let (stdin, stdout) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
    (child, stdin, stdout)
}

#[test]
fn what_is_sent_comes_back_byte_by_byte_and_the_end_of_input_ends_it_well() {
    let fake = Fake::start();
    let (mut child, mut stdin, mut stdout) = connected(&fake);
    let sent: Vec<u8> = (0..300_000_u32).flat_map(u32::to_le_bytes).collect();
    let sender = std::thread::spawn({
        let sent = sent.clone();
        move || stdin.write_all(&sent).unwrap()
    });
    let mut back = Vec::new();
    stdout.read_to_end(&mut back).unwrap();
    sender.join().unwrap();
    assert!(back == sent, "{} bytes came back of {}", back.len(), sent.len());
    assert_eq!(child.wait().unwrap().code(), Some(0));
    assert_eq!(fake.state().ports, [("vm1".to_owned(), 7)]);
}

#[test]
fn a_port_that_nobody_listens_on_is_refused_by_its_code() {
    let fake = Fake::start();
    let ended = fake.run("vm connect vm1 8");
    assert_eq!((ended.code, ended.stdout.as_str()), (Some(4), ""), "{ended:?}");
    assert!(ended.stderr.contains("[port_closed]"), "{ended:?}");
}

#[test]
fn who_waits_is_connected_once_the_guest_has_booted_and_else_hears_why_not() {
    let fake = Fake::start();
    fake.state().boots_for = 2;
    let early = fake.run("vm connect vm1 7");
    assert!(early.stderr.contains("[no_driver]"), "{early:?}");
    let connected = fake.run("vm connect --wait 60s vm1 7");
    assert_eq!(connected.code, Some(0), "{connected:?}");
    assert_eq!(fake.state().ports.len(), 3);
    let nobody = fake.run("vm connect --wait 1ms vm1 8");
    assert!(nobody.stderr.contains("[port_closed]"), "{nobody:?}");
}

#[test]
fn a_connection_that_ends_in_the_middle_says_why() {
    let fake = Fake::start();
    fake.state().connection_ends = Some(ApiError::new(Code::VmMoved, "the VM has moved"));
    let ended = fake.run("vm connect vm1 7");
    assert_eq!(ended.code, Some(1), "{ended:?}");
    assert_eq!(ended.stderr, "error: the VM has moved [vm_moved]\n");
}

#[test]
fn ctrl_c_ends_it_though_both_sides_are_silent() {
    let fake = Fake::start();
    let (mut child, mut stdin, mut stdout) = connected(&fake);
    stdin.write_all(b"hello").unwrap();
    let mut back = [0; 5];
    stdout.read_exact(&mut back).unwrap();
    assert_eq!(&back, b"hello");
    let process = Pid::from_raw(i32::try_from(child.id()).unwrap());
    kill(process, Signal::SIGINT).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(130));
}

#[test]
fn a_tcp_port_is_never_taken_for_a_vsock_port() {
    let fake = Fake::start();
    fake.state().feature_level = 2;
    assert!(
        fake.run("vm connect --tcp vm1 22")
            .stderr
            .contains("needs feature level 3")
    );
    fake.state().feature_level = 3;
    for (port, code) in [(22, 0), (7, 4), (0, 2), (65_536, 2)] {
        let ended = fake.run(&format!("vm connect --tcp vm1 {port}"));
        assert_eq!(ended.code, Some(code), "{port}: {ended:?}");
    }
}
