//! A VMM's sandbox: the VMM gives up its privileges, and all of its functions still work.
//!
//! Real processes. Attempts to leave the sandbox are in `sandbox_attempts.rs`.

use std::fs;
use std::process::Command;

use drover_capabilities::{Capability, require};
use drover_proto::fd_passing::Kind;
use drover_proto::v1::{
    AttachDiskRequest, MigrationOptions, OutcomeRequest, SetMemoryRequest, VmmState, WatchInfoRequest,
    WriteConsoleRequest,
};
use drover_proto::{ApiError, Code, LOCAL_PREFIX};

use crate::cage::{UID, hand_disk, hand_in, hand_peer};
use crate::common;
use crate::common::{World, flat_out, has_seconds, incoming, seconds, slow_link};
use crate::inside::{Caged, hand_host_way};
use crate::running::{Process, watch};

/// Whether a VMM can get its own user and namespaces; otherwise the rest of the test is skipped.
fn is_root() -> bool {
    require(&[Capability::Namespaces])
}

fn field<'a>(status: &'a str, name: &str) -> Vec<&'a str> {
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    line.unwrap_or_else(|| panic!("no {name} in {status}"))
        .split_whitespace()
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_runs_inside_and_every_thread_has_given_everything_up() {
    needs_kvm!();
    if !is_root() {
        return;
    }
    let world = World::new();
    let mut caged = Caged::start(&world, "host1", 1, |config| config["rng"] = true.into()).await;
    // Before the first grant, so before the guest's first instruction.
    caged.state(VmmState::Waiting).await;
    let threads = caged.status();
    assert!(threads.len() >= 4, "{threads:?}");
    let uid = UID.to_string();
    for status in &threads {
        for name in ["Uid", "Gid"] {
            assert_eq!(field(status, name), vec![&uid[..]; 4], "{status}");
        }
        for name in ["CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb"] {
            assert_eq!(field(status, name), ["0000000000000000"], "{name} of {status}");
        }
        assert!(field(status, "Groups").is_empty(), "{status}");
        assert_eq!(field(status, "NoNewPrivs"), ["1"], "{status}");
        assert_eq!(field(status, "Seccomp"), ["2"], "{status}");
    }
    let pid = caged.process.child.id();
    for namespace in ["mnt", "net", "ipc", "uts"] {
        let of = |process: &str| fs::read_link(format!("/proc/{process}/ns/{namespace}")).unwrap();
        assert_ne!(of(&pid.to_string()), of("self"), "{namespace}");
    }
    let root = fs::read_dir(format!("/proc/{pid}/root")).unwrap();
    assert_eq!(root.count(), 0, "its root folder is not empty");
    let devices = fs::read_to_string(format!("/proc/{pid}/net/dev")).unwrap();
    assert_eq!(
        devices.lines().count(),
        3,
        "its networks have more than a loopback: {devices}"
    );
    let limits = fs::read_to_string(format!("/proc/{pid}/limits")).unwrap();
    let limit = |name: &str| {
        limits
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .unwrap()
            .trim()
            .to_owned()
    };
    assert!(limit("Max core file size").starts_with('0'), "{limits}");
    let files: u32 = limit("Max open files")
        .split(' ')
        .next()
        .unwrap()
        .parse()
        .unwrap();
    assert!((1024..=2048).contains(&files), "{limits}");
    caged.grant().await;
    caged.console("lines", has_seconds(2)).await;
    caged
        .vmm
        .destroy(drover_proto::v1::DestroyRequest::default())
        .await
        .unwrap();
    assert!(caged.process.child.wait().unwrap().success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_moves_between_two_sandboxes() {
    needs_kvm!();
    let world = World::new();
    let mut source = Caged::start(&world, "host1", 1, |_| {}).await;
    source.grant().await;
    source.console("lines", has_seconds(1)).await;
    let mut target = Caged::start(&world, "host2", 2, |config| incoming(config, "host1")).await;
    let info = watch(&mut target.vmm, "address", |info| !info.listen_addr.is_empty()).await;
    // Its agent has handed nothing in yet.
    source.send("m1", info.listen_addr.clone(), None).await;
    let failed = |info: &drover_proto::v1::VmmInfo| info.migration.clone()?.failure;
    let info_failed = watch(&mut source.vmm, "failure", |info| failed(info).is_some()).await;
    assert_eq!(failed(&info_failed).unwrap().code, Code::Denied.as_str());
    let aborted = OutcomeRequest {
        migration: "m1".into(),
        committed: false,
    };
    source.vmm.outcome(aborted).await.unwrap();
    source.more_seconds().await;
    drop(target);

    let mut target = Caged::start(&world, "host2", 2, |config| {
        common::incoming_by(config, "m2", "host1")
    })
    .await;
    let info = watch(&mut target.vmm, "address", |info| !info.listen_addr.is_empty()).await;
    hand_host_way(&world, &source.folder, "m2");
    source.send("m2", info.listen_addr, None).await;
    target.state(VmmState::Ready).await;
    target.grant().await;
    source.committed("m2").await;
    target.more_seconds().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_moves_by_post_copy_between_two_sandboxes() {
    if !require(&[Capability::Kvm, Capability::Userfaultfd]) {
        return;
    }
    let world = World::new();
    let mut source = Caged::start(&world, "host1", 1, flat_out).await;
    source.grant().await;
    source.console("lines", has_seconds(2)).await;
    let mut target = Caged::start(&world, "host2", 2, |config| {
        flat_out(config);
        incoming(config, "host1");
    })
    .await;
    let info = watch(&mut target.vmm, "address", |info| !info.listen_addr.is_empty()).await;
    hand_host_way(&world, &source.folder, "m1");
    let options = MigrationOptions {
        allow_postcopy: true,
        ..slow_link(0).unwrap()
    };
    source.send("m1", info.listen_addr, Some(options)).await;
    target.state(VmmState::Ready).await;
    target.grant().await;
    source.committed("m1").await;
    let info = watch(&mut target.vmm, "receipt", |info| {
        info.migration
            .as_ref()
            .is_some_and(|migration| migration.receipt.is_some())
    })
    .await;
    let receipt = info.migration.unwrap().receipt.unwrap();
    assert!(receipt.post_copy.is_some(), "{receipt:?}");
    target.more_seconds().await;
    assert!(
        source.process.child.wait().unwrap().success(),
        "it is over when the target has all"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vmm_in_its_sandbox_is_replaced_by_another_one() {
    needs_kvm!();
    let world = World::new();
    let mut source = Caged::start(&world, "host1", 1, |_| {}).await;
    source.grant().await;
    source.console("lines", has_seconds(1)).await;
    let mut target = Caged::start(&world, "host1", 2, |config| {
        incoming(config, "host1");
        config["incoming"]["local"] = true.into();
    })
    .await;
    watch(&mut target.vmm, "address", |info| !info.listen_addr.is_empty()).await;
    let waits_at = target.folder.join("handover.sock");
    hand_peer(&source.folder, &waits_at);
    source
        .send("m1", format!("{LOCAL_PREFIX}{}", waits_at.display()), None)
        .await;
    target.state(VmmState::Ready).await;
    target.grant().await;
    source.committed("m1").await;
    target.more_seconds().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_comes_to_a_running_guest_if_the_agent_hands_it_in() {
    needs_kvm!();
    let world = World::new();
    let path = world.path().join("late.raw");
    fs::File::create(&path).unwrap().set_len(4 << 20).unwrap();
    let mut caged = Caged::start(&world, "host1", 1, |config| {
        config["cmdline"] = "own=16M hot=4M rate=20000 disk=hot-plug".into();
    })
    .await;
    caged.grant().await;
    caged.console("lines", has_seconds(1)).await;
    let request = AttachDiskRequest {
        revision: 1,
        slot: 5,
        path: path.to_str().unwrap().to_owned(),
        ..AttachDiskRequest::default()
    };
    let refused = caged.vmm.attach_disk(request.clone()).await.unwrap_err();
    let refused = ApiError::from(&refused);
    assert_eq!(refused.code, Code::DiskUnusable, "{refused}");
    assert!(refused.message.contains("has not passed the file"), "{refused}");
    hand_disk(&caged.folder, &path);
    caged.vmm.attach_disk(request).await.unwrap();
    caged
        .console("use of the disk", |text| {
            seconds(text, "disk_seq").last().is_some_and(|seq| *seq > 8)
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_gives_memory_up_from_inside_and_its_host_has_it_back() {
    needs_kvm!();
    let world = World::new();
    let mut caged = Caged::start(&world, "host1", 1, |config| {
        config["memory_mib"] = 192.into();
        config["cmdline"] = "own=16M hot=1M rate=2000 spare=written balloon=quiet".into();
        config["balloon"] = serde_json::json!({"slot": 31});
    })
    .await;
    let shared_kib = |caged: &Caged| -> u64 { field(&caged.status()[0], "RssShmem")[0].parse().unwrap() };
    caged.grant().await;
    caged.console("line", has_seconds(1)).await;
    let before = shared_kib(&caged);
    for (revision, target_mib, held_mib) in [(1, 128, 64), (2, 184, 8), (3, 64, 128)] {
        let request = SetMemoryRequest { revision, target_mib };
        caged.vmm.set_memory(request).await.unwrap();
        let holds = |text: &str| seconds(text, "balloon").last() == Some(&(held_mib * 256));
        let seen = caged.console("what its balloon is to hold", holds).await;
        assert!(
            seconds(&seen, "balloon_lost").iter().all(|&lost| lost == 0),
            "{seen}"
        );
    }
    let after = shared_kib(&caged);
    assert!(
        after + (96 << 10) < before,
        "{before} KiB before, {after} KiB after"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_speaks_and_hears_by_a_virtio_console_from_inside_and_after_a_move() {
    needs_kvm!();
    let world = World::new();
    let with_console = |config: &mut serde_json::Value| {
        config["cmdline"] = "own=16M hot=1M rate=2000 console=virtio".into();
        config["console"] = serde_json::json!({"slot": 29});
    };
    let mut source = Caged::start(&world, "host1", 1, with_console).await;
    source.grant().await;
    source.console("line", has_seconds(1)).await;
    ask(&mut source, "before").await;
    let mut target = Caged::start(&world, "host2", 2, |config| {
        with_console(config);
        incoming(config, "host1");
    })
    .await;
    let info = watch(&mut target.vmm, "address", |info| !info.listen_addr.is_empty()).await;
    hand_host_way(&world, &source.folder, "m1");
    source.send("m1", info.listen_addr, None).await;
    target.state(VmmState::Ready).await;
    target.grant().await;
    source.committed("m1").await;
    let seen = ask(&mut target, "after").await;
    let lines = seconds(&seen, "t").len();
    let seen = target.console("a line after it", has_seconds(lines + 1)).await;
    assert_eq!(
        seconds(&seen, "console_typed").last(),
        Some(&23),
        "bytes of both words"
    );
}

/// Types a word and waits for the guest's answer.
async fn ask(caged: &mut Caged, word: &str) -> String {
    let mut data = format!("ping {word}\n").into_bytes();
    while !data.is_empty() {
        let request = WriteConsoleRequest {
            data: data.clone(),
            ..WriteConsoleRequest::default()
        };
        let accepted = caged
            .vmm
            .write_console(request)
            .await
            .unwrap()
            .into_inner()
            .accepted;
        data.drain(..usize::try_from(accepted).unwrap());
    }
    caged
        .console("an answer", |text| text.contains(&format!("probe pong {word}")))
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_no_use_is_refused_and_nobody_else_is_heard() {
    needs_kvm!();
    let world = World::new();
    let caged = Caged::start(&world, "host1", 1, |_| {}).await;
    let one = || vec![fs::File::open("/dev/null").unwrap().into()];
    assert_eq!(hand_in(&caged.folder, Kind::File, "/pool/a", &one()), "ok");
    if !require(&[Capability::Namespaces, Capability::Python]) {
        return;
    }
    // Another user gets no further than the folder; one who got there is told apart by the kernel.
    let socket = caged.folder.join("descriptors.sock");
    for folder in [world.path(), &caged.folder] {
        fs::set_permissions(folder, std::os::unix::fs::PermissionsExt::from_mode(0o777)).unwrap();
    }
    fs::set_permissions(&socket, std::os::unix::fs::PermissionsExt::from_mode(0o777)).unwrap();
    // Who it is, it is told by the kernel before anything is sent, which may come too late then.
    let script = format!(
        "import os,socket\nos.setuid({UID})\ns=socket.socket(socket.AF_UNIX)\ns.connect({:?})\n\
         try: socket.send_fds(s,[b'DRVFD\\x01n'],[0])\nexcept OSError: pass\nprint(s.recv(1000).decode())",
        socket.to_str().unwrap()
    );
    let said = Command::new("python3").arg("-c").arg(script).output().unwrap();
    let said = String::from_utf8_lossy(&said.stdout);
    assert!(said.contains("is not the user of this VMM's agent"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_agents_vmm_has_no_sandbox_and_a_required_one_that_is_none_does_not_start() {
    needs_kvm!();
    let world = World::new();
    let config = world.write("host1", 1, |_| {});
    let process = Process::start(&config);
    let mut vmm = process.client().await;
    vmm.watch_info(WatchInfoRequest::default()).await.unwrap();
    assert!(!config.with_file_name("descriptors.sock").exists());
    if !is_root() {
        return;
    }
    let config = world.write("host1", 2, |config| {
        config["sandbox"] = serde_json::json!({"required": true})
    });
    let refused = Command::new(env!("CARGO_BIN_EXE_drover-vmm"))
        .arg("--config")
        .arg(config)
        .output()
        .unwrap();
    assert!(!refused.status.success());
    let log = String::from_utf8_lossy(&refused.stderr);
    assert!(
        log.contains("requires a sandbox") && log.contains("own user (the agent configured no user)"),
        "{log}"
    );
}

#[test]
fn the_program_says_what_its_sandbox_would_lack() {
    let ask = |question: &str| {
        let said = Command::new(env!("CARGO_BIN_EXE_drover-vmm"))
            .arg(question)
            .output()
            .unwrap();
        String::from_utf8(said.stdout).unwrap()
    };
    if is_root() {
        assert_eq!(ask(&format!("--sandbox={UID}:{UID}")), "ok\n");
        assert_eq!(
            ask("--sandbox"),
            "no sandbox: own user (the agent configured no user)\n"
        );
    }
}
