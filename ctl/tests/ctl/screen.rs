//! `ctl vm screen`, `screenshot` and `send-keys` as processes.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Stdio};

use drover_proto::{ApiError, Code, v1};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::fake::{Fake, vm};

/// A running `ctl vm screen`, which is killed at the end of the test.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn first_line(output: impl Read) -> String {
    BufReader::new(output).lines().next().unwrap().unwrap()
}

/// The server, and the address that it prints.
fn serve(fake: &Fake, options: &str) -> (Server, String) {
    let mut command = fake.ctl(&format!("-o json vm screen vm1 {options}"));
    let mut server = Server(
        command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap(),
    );
    let printed: Value = serde_json::from_str(&first_line(server.0.stdout.take().unwrap())).unwrap();
    (server, printed["address"].as_str().unwrap().to_owned())
}

/// The fake controller sends back what it gets.
fn assert_echoes(viewer: &mut TcpStream, sent: &[u8]) {
    viewer.write_all(sent).unwrap();
    let mut back = vec![0; sent.len()];
    viewer.read_exact(&mut back).unwrap();
    assert_eq!(back, sent);
}

#[test]
fn several_viewers_are_served_on_loopback_until_ctrl_c() {
    let fake = Fake::start();
    let (mut server, address) = serve(&fake, "--layout de");
    assert!(address.starts_with("127.0.0.1:"), "{address}");
    let [mut one, mut two] = [(); 2].map(|()| TcpStream::connect(&address).unwrap());
    assert_echoes(&mut two, b"second");
    assert_echoes(&mut one, b"first");
    drop(one);
    assert_echoes(&mut two, b"still there");
    let opened = fake.state().screens.pop().unwrap();
    assert_eq!(
        (opened.vm.as_str(), opened.layout()),
        ("vm1", v1::KeyboardLayout::De)
    );

    kill(Pid::from_raw(server.0.id().try_into().unwrap()), Signal::SIGINT).unwrap();
    assert_eq!(server.0.wait().unwrap().code(), Some(130));
}

#[test]
fn the_reason_why_a_viewer_was_disconnected_is_printed_and_the_next_one_is_served() {
    let fake = Fake::start();
    let (mut server, address) = serve(&fake, "");
    fake.state().refuse_all = Some(ApiError::new(Code::VmState, "vm1 is stopped"));
    assert_eq!(TcpStream::connect(&address).unwrap().read(&mut [0]).unwrap(), 0);
    let printed = first_line(server.0.stderr.as_mut().unwrap());
    assert!(
        printed.contains("a viewer was disconnected: vm1 is stopped"),
        "{printed}"
    );
    fake.state().refuse_all = None;
    assert_echoes(&mut TcpStream::connect(&address).unwrap(), b"again");
}

#[test]
fn an_address_beyond_loopback_gets_a_warning() {
    let fake = Fake::start();
    let (mut server, _) = serve(&fake, "--listen 0.0.0.0:0");
    let printed = first_line(server.0.stderr.as_mut().unwrap());
    assert!(printed.contains("no password"), "{printed}");
}

#[test]
fn a_vm_without_a_screen_gets_no_port() {
    let fake = Fake::start();
    fake.state().refuse_all = Some(ApiError::new(Code::DeviceMissing, "vm1 has no screen"));
    let ended = fake.run("vm screen vm1");
    assert_eq!((ended.code, ended.stdout.as_str()), (Some(4), ""), "{ended:?}");
}

#[test]
fn a_screenshot_replaces_a_png_file_but_no_other() {
    let fake = Fake::start();
    let file = fake.dir.path().join("vm1.png");
    std::fs::write(&file, b"\x89PNG, older").unwrap();
    let taken = fake
        .ctl("vm screenshot vm1")
        .current_dir(fake.dir.path())
        .output()
        .unwrap();
    assert!(taken.status.success(), "{taken:?}");
    assert_eq!(std::fs::read(&file).unwrap(), b"\x89PNG of vm1");

    std::fs::write(&file, "notes").unwrap();
    let refused = fake.run(&format!("vm screenshot vm1 {}", file.display()));
    assert_eq!(refused.code, Some(4), "{refused:?}");
    assert_eq!(std::fs::read(&file).unwrap(), b"notes");
}

#[test]
fn keys_are_sent_once_even_if_the_answer_is_lost() {
    let fake = Fake::start();
    let running = (vm("vm1", v1::VmState::Running), Vec::new());
    fake.state().vms.insert("vm1".into(), running);
    let sent = fake.run("-o json vm send-keys vm1 --text -l ctrl-c enter --layout fr --delay 1s");
    assert_eq!(sent.json(), json!({"keystrokes": 4}));
    let requests = fake.state().keys.clone();
    let expected = v1::SendKeysRequest {
        request_id: requests[0].request_id.clone(),
        vm: "vm1".into(),
        text: "-l".into(),
        keys: vec!["ctrl-c".into(), "enter".into()],
        layout: v1::KeyboardLayout::Fr.into(),
        delay_ms: 1000,
    };
    assert_eq!(requests, [expected]);

    fake.state().lose_answers = 1;
    let lost = fake.run("vm send-keys vm1 enter");
    assert_eq!((lost.code, fake.calls("send_keys")), (Some(5), 2), "{lost:?}");
    assert!(lost.stderr.contains("look at the screen"), "{lost:?}");
    for wrong in ["vm send-keys vm1", "vm send-keys vm1 a --layout xx"] {
        assert_eq!(fake.run(wrong).code, Some(2), "{wrong}");
    }
}
