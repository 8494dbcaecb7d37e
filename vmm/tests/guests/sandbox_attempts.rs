//! What a VMM cannot do from inside its sandbox, whichever thread tries.
//!
//! The VMM makes each attempt itself, as it would after a guest has taken it over. Only builds with the feature `chaos`
//! can do that.

use std::fs;
use std::os::unix::net::UnixListener;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use drover_capabilities::{Capability, require};
use nix::libc;

use crate::cage::{caged, stranger};
use crate::common::{PATIENCE, World, incoming};
use crate::running::Process;
use crate::servers;

/// What came of an attempt.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    /// The process was ended by its list of system calls.
    Killed,
    /// An error was the answer.
    Refused(String),
    /// It was done.
    Done(i64),
}

/// A VMM whose thread of kind `thread` tries `what`, with these layers alone, or with all.
fn attempt(world: &World, only: Option<&str>, thread: &str, what: &str) -> Outcome {
    static NUMBER: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(1);
    let epoch = NUMBER.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
    let server = (thread == "export").then(|| servers::Server::start(1 << 20));
    let config = world.write("host2", epoch, |config| {
        config["rng"] = true.into();
        if let Some(server) = &server {
            config["disks"] = serde_json::json!([{"path": server.uri()}]);
        }
        config["memory_mib"] = 16.into();
        config["cmdline"] = "own=1M".into();
        caged(config);
        config["sandbox"]["required"] = only.is_none().into();
        if thread == "migration" {
            incoming(config, "host1");
        }
    });
    let log = config.with_file_name("vmm.log");
    let file = fs::File::create(&log).unwrap();
    let mut process = Process::start_with(&config, |command| {
        if let Some(only) = only {
            command.env("DROVER_SANDBOX_ONLY", only);
        }
        command
            .env("DROVER_ATTEMPT", format!("{thread}:{what}"))
            .stdout(Stdio::null())
            .stderr(file)
    });
    let began = Instant::now();
    loop {
        let ended = process.child.try_wait().unwrap();
        let text = fs::read_to_string(&log).unwrap();
        if let Some(line) = text.lines().find(|line| line.contains("attempt: ")) {
            let said = line.split("attempt: ").nth(1).unwrap();
            if let Some((_, why)) = said.split_once(": refused, ") {
                return Outcome::Refused(why.to_owned());
            }
            let (_, value) = said.split_once(": done, ").unwrap();
            return Outcome::Done(value.trim().parse().unwrap());
        }
        if let Some(status) = ended {
            assert!(text.contains("attempt begins"), "it ended before:\n{text}");
            assert_eq!(status.signal(), Some(libc::SIGSYS), "{status}\n{text}");
            return Outcome::Killed;
        }
        assert!(began.elapsed() < PATIENCE, "no attempt:\n{text}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Somebody else's process.
struct Bystander(std::process::Child);

impl Bystander {
    fn new() -> Self {
        Self(Command::new("sleep").arg("600").spawn().unwrap())
    }
}

impl Drop for Bystander {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn whatever_leads_out_ends_the_process_whichever_thread_tries_it() {
    needs_kvm!();
    let (world, other) = (World::new(), Bystander::new());
    let (_listener, addr) = stranger();
    let pid = other.0.id();
    let of = |what: &str| format!("{what}={pid}");
    let tcp = format!("tcp={}", addr.port());
    let all = [
        "exec=/bin/true".to_owned(),
        "fork".into(),
        of("kill"),
        of("tgkill"),
        of("ptrace"),
        of("peek"),
        of("pidfd"),
        "mount=/tmp".into(),
        "root".into(),
        "unshare".into(),
        "bpf".into(),
        "keyctl".into(),
        "socket".into(),
        "executable".into(),
        "terminal".into(),
        tcp.clone(),
    ];
    for what in &all {
        assert_eq!(attempt(&world, None, "vcpu", what), Outcome::Killed, "{what}");
    }
    for thread in ["device", "watch", "migration", "offers", "export"] {
        for what in ["exec=/bin/true", &of("kill"), "fork", &tcp] {
            assert_eq!(
                attempt(&world, None, thread, what),
                Outcome::Killed,
                "{thread} {what}"
            );
        }
    }
    // What libraries try by themselves is answered.
    let answered = |what: &str| match attempt(&world, None, "vcpu", what) {
        Outcome::Refused(why) => why,
        other => panic!("{what}: {other:?}"),
    };
    let key = world.path().join("host1.key");
    for what in [
        "open=/etc/shadow",
        "list=/",
        "create=/tmp/drover-attempt",
        &format!("open={}", key.display()),
    ] {
        let why = answered(what);
        assert!(
            why.contains("Permission denied") || why.contains("No such file"),
            "{what}: {why}"
        );
    }
    assert!(answered("fork3").contains("not implemented"));
    assert!(!Path::new("/tmp/drover-attempt").exists());
}

#[test]
fn each_layer_holds_by_itself() {
    if !require(&[Capability::Kvm, Capability::Namespaces]) {
        return;
    }
    let (world, other) = (World::new(), Bystander::new());
    let (_listener, addr) = stranger();
    let socket = world.path().join("others.sock");
    let _theirs = UnixListener::bind(&socket).unwrap();
    let of = |what: &str| format!("{what}={}", other.0.id());
    let (tcp, unix) = (
        format!("tcp={}", addr.port()),
        format!("unix={}", socket.display()),
    );
    // Signals are tried by `tgkill`, which hits nobody where it is refused.
    let cases: [(&str, &[(&str, &str)]); 5] = [
        (
            "Landlock",
            &[
                ("open=/etc/shadow", "Permission denied"),
                ("create=/tmp/drover-attempt", "Permission denied"),
                ("list=/", "Permission denied"),
                (&of("kill"), "Operation not permitted"),
                (&of("ptrace"), "Operation not permitted"),
            ],
        ),
        (
            "namespaces,empty root",
            &[
                ("open=/etc/shadow", "No such file"),
                ("create=/drover-attempt", "Read-only"),
                ("exec=/bin/true", "No such file"),
                (&tcp, "unreachable"),
                (&unix, "No such file"),
            ],
        ),
        (
            "own user",
            &[
                ("open=/etc/shadow", "Permission denied"),
                ("root", "Operation not permitted"),
                ("mount=/tmp", "Operation not permitted"),
                (&of("kill"), "Operation not permitted"),
                (&of("ptrace"), "Operation not permitted"),
                (&unix, "Permission denied"),
            ],
        ),
        (
            "no capabilities",
            &[
                ("mount=/tmp", "Operation not permitted"),
                (&of("ptrace"), "Operation not permitted"),
            ],
        ),
        ("system calls", &[("open=/etc/shadow", "Permission denied")]),
    ];
    for (only, tries) in cases {
        for (what, why) in tries {
            match attempt(&world, Some(only), "vcpu", what) {
                Outcome::Refused(said) => assert!(said.contains(why), "{only}: {what}: {said}"),
                done => panic!("{only}: {what}: {done:?}"),
            }
        }
    }
    assert_eq!(
        attempt(&world, Some("namespaces,empty root"), "vcpu", "list=/"),
        Outcome::Done(0)
    );
    for what in ["exec=/bin/true", "mount=/tmp", &tcp, &unix, &of("kill")] {
        assert_eq!(
            attempt(&world, Some("system calls"), "vcpu", what),
            Outcome::Killed,
            "{what}"
        );
    }
    // Without any layer all of it is there to be had: the attempts are real ones.
    for what in ["open=/etc/shadow", &tcp, &unix, "root"] {
        let outcome = attempt(&world, Some("none"), "vcpu", what);
        assert!(matches!(outcome, Outcome::Done(_)), "{what}: {outcome:?}");
    }
}
