//! Searches the machines' network for the writers' data.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::process::Stdio;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::shell::{await_state, log};
use super::site::{Site, address};
use super::writer::MARKER;

/// Sent in plaintext after the writes. It shows that the capture sees the machines' traffic, and has caught up.
const END: &str = "end-of-capture";

impl Site {
    /// Captures all packets on the bridge while each writer flushes new blocks, and counts the blocks' markers in them.
    pub fn count_markers(&self) -> usize {
        let path = self.lab.folder().join("capture");
        let mut tcpdump = self
            .lab
            .on_bridge()
            .args([
                "tcpdump", "-i", "lan", "-B", "65536", "-U", "-Z", "root", "-w", "-",
            ])
            .stdout(File::create(&path).expect("a file"))
            .stderr(Stdio::piped())
            .spawn()
            .expect("setpriv of util-linux");
        let mut messages = BufReader::new(tcpdump.stderr.take().expect("it is piped"));
        let mut first = String::new();
        messages.read_line(&mut first).expect("a line");
        assert!(first.contains("listening on lan"), "{first}");

        self.await_writes();
        let send_end = format!("echo {END} > /dev/udp/{}/9", address("node2"));
        self.lab.on("node1", &send_end);
        let captured = await_state("the end of the capture", || {
            let bytes = fs::read(&path).map_err(|error| error.to_string())?;
            let text = String::from_utf8_lossy(&bytes).into_owned();
            let has_ended = text.contains(END);
            has_ended.then_some(text).ok_or(format!("{} bytes", bytes.len()))
        });
        kill(Pid::from_raw(tcpdump.id().cast_signed()), Signal::SIGINT).expect("tcpdump runs");
        let counts = io::read_to_string(messages).expect("text");
        tcpdump.wait().expect("it is a child");
        assert!(counts.contains("\n0 packets dropped by kernel"), "{counts}");

        let markers = captured.matches(MARKER).count();
        log(&format!(
            "{markers} markers have crossed the network in plaintext"
        ));
        markers
    }
}
