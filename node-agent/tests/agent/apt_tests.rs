//! Tests the shipped update script with the real apt and dpkg, in the private root folder of `apt_root.sh`.

use std::fs::File;
use std::process::Output;

use drover_capabilities::{Capability, require};
use nix::fcntl::{FcntlArg, fcntl};
use tempfile::TempDir;
use tokio::process::Command;

use crate::update_service::until;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/update/apt.sh");
const ROOT: &str = include_str!("apt_root.sh");

struct Machine(TempDir);

impl Machine {
    /// Runs the commands that install and offer packages. Returns `None` if apt is not available.
    async fn with(packages: &str) -> Option<Self> {
        if !require(&[Capability::Dpkg]) {
            return None;
        }
        let machine = Self(tempfile::tempdir().unwrap());
        machine.run(packages).await;
        Some(machine)
    }

    async fn output(&self, commands: &str) -> Output {
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(format!("{ROOT}\n{commands}"));
        shell.current_dir(self.0.path()).env("UPDATE_PROGRAM", SCRIPT);
        shell.stdin(std::process::Stdio::null()).output().await.unwrap()
    }

    async fn run(&self, commands: &str) -> String {
        let output = self.output(commands).await;
        assert!(output.status.success(), "{commands}: {output:?}");
        String::from_utf8_lossy(&output.stdout).trim().replace('\n', " ")
    }

    async fn fails(&self, commands: &str, expected: &str) {
        let output = self.output(commands).await;
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && said.contains(expected),
            "{commands}: {output:?}"
        );
    }

    /// The numbers of other packages and of Drover's packages, without a refresh.
    async fn counts(&self) -> String {
        self.run("update check --no-refresh > counts; sed -n 's/.*packages=//p' counts")
            .await
    }
}

pub async fn install_does_what_check_has_counted() {
    let packages = "have tool kernel held pinned rival drover-agent
        offer tool 2; offer kernel 2 'Depends: kernel-2'; offer kernel-2 2; offer drover-agent 2
        offer held 2; offer pinned 2; offer rival 2 'Conflicts: held'
        echo held hold | dpkg --set-selections
        printf 'Package: pinned\\nPin: version 1\\nPin-Priority: 900\\n' > root/etc/apt/preferences
        echo changed > root/etc/tool.conf";
    let Some(machine) = Machine::with(packages).await else {
        return;
    };
    assert_eq!(machine.counts().await, "3 1");
    machine
        .run("update download; mv repository away; update install")
        .await;
    assert_eq!(
        machine
            .run("installed; cat root/etc/tool.conf; ls root/etc/apt/preferences.d")
            .await,
        "drover-agent=1 held=1 kernel=2 kernel-2=2 pinned=1 rival=1 tool=2 changed"
    );
    assert_eq!(machine.counts().await, "0 1");
    assert!(!machine.0.path().join("root/var/lib/apt/lists").exists());
}

pub async fn drover_is_upgraded_on_a_controller_only_after_a_backup() {
    let packages = "have drover-controller; offer drover-controller 2; touch is-controller no-leader
        mkdir -p root/var/backups/drover
        for year in $(seq 2001 2010); do touch root/var/backups/drover/before-upgrade-$year.backup; done";
    let Some(machine) = Machine::with(packages).await else {
        return;
    };
    machine
        .fails("update install --with-drover", "backup failed")
        .await;
    assert_eq!(machine.run("installed").await, "drover-controller=1");
    machine.run("rm no-leader; update install --with-drover").await;
    let found = "installed; cd root/var/backups/drover; stat -c %a .; cat *; ls | wc -l; ls | head -n 1";
    assert_eq!(
        machine.run(found).await,
        "drover-controller=2 700 state 10 before-upgrade-2002.backup"
    );
}

pub async fn missing_mirror_and_another_release_are_failures() {
    let Some(machine) = Machine::with("have base-files; offer base-files 2+deb2u1; mv repository away").await
    else {
        return;
    };
    for action in ["update check --no-refresh", "update download"] {
        machine.fails(action, "Failed to fetch").await;
    }
    machine
        .fails("mv away repository; update install", "another release")
        .await;
    assert_eq!(machine.run("installed").await, "base-files=1");
}

pub async fn failed_postinst_stays_pending_and_is_finished_later() {
    let packages = r#"have tool; offer tool 2 '' "[ ! -e $PWD/broken ]"; touch broken"#;
    let Some(machine) = Machine::with(packages).await else {
        return;
    };
    machine.fails("update install", "dpkg returned an error").await;
    assert_eq!(machine.counts().await, "1 0");
    // An entry in dpkg's journal tells apt that dpkg was interrupted.
    machine
        .run("rm broken; touch root/var/lib/dpkg/updates/0000; update install")
        .await;
    assert_eq!(machine.counts().await, "0 0");
}

pub async fn only_install_waits_for_the_lock_of_dpkg() {
    let Some(machine) = Machine::with("have tool; offer tool 2").await else {
        return;
    };
    let lock = File::create(machine.0.path().join("root/var/lib/dpkg/lock-frontend")).unwrap();
    let whole_file = libc::flock {
        l_type: libc::F_WRLCK as _,
        l_whence: 0,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    fcntl(&lock, FcntlArg::F_SETLK(&whole_file)).unwrap();
    machine.run("update download; stand_in sleep 'touch waits'").await;
    let release = async {
        until("a wait for the lock", || machine.0.path().join("waits").exists()).await;
        drop(lock);
    };
    tokio::join!(machine.run("update install"), release);
    assert_eq!(machine.run("installed").await, "tool=2");
}

pub async fn reboot_is_needed_for_a_newer_kernel_of_the_same_flavour_or_on_request() {
    let Some(machine) = Machine::with("offer tool 2").await else {
        return;
    };
    for (change, expected) in [
        ("true", "no"),
        (
            "touch root/boot/vmlinuz-6.1.0-8-amd64 root/boot/vmlinuz-6.1.0-9-amd64 root/boot/vmlinuz-6.1.0-10-rt-amd64",
            "no",
        ),
        ("touch root/boot/vmlinuz-6.1.0-10-amd64", "yes"),
        ("rm root/boot/*; touch root/run/reboot-required", "yes"),
    ] {
        let said = machine.run(&format!("{change}; update check --no-refresh")).await;
        assert!(
            said.contains(&format!("reboot_needed={expected}")),
            "{change}: {said}"
        );
    }
}
