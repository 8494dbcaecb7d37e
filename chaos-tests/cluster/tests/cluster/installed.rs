//! deploy/INSTALL.md, done word for word on five machines with systemd: what units, folders and rights allow shows nowhere else.
//!
//! The page's commands are read out of the page.

use std::fs;
use std::process::Command;
use std::time::Duration;

use drover_chaos_cluster::await_some;
use serde_json::{Value, json};

use crate::lab::{Lab, repository};

const MACHINES: [(&str, &str); 5] = [
    ("c1", "10.0.0.1"),
    ("c2", "10.0.0.2"),
    ("c3", "10.0.0.3"),
    ("host1", "10.0.0.11"),
    ("host2", "10.0.0.12"),
];
/// Three default leases.
const OUTAGE: Duration = Duration::from_secs(15);
/// Starts of a unit within ten seconds that systemd allows unless it is told otherwise.
const STARTS: u32 = 5;

/// The fenced blocks below a heading of the page.
fn blocks(page: &str, heading: &str) -> Vec<String> {
    let section = page.split("\n## ").find(|section| section.starts_with(heading));
    let section = section.unwrap_or_else(|| panic!("INSTALL.md has no section {heading:?}"));
    let fenced = section.split("```").skip(1).step_by(2);
    fenced
        .map(|block| block.split_once('\n').map_or("", |(_, text)| text).to_owned())
        .collect()
}

/// The blocks' first that has `word`.
fn block(page: &str, heading: &str, word: &str) -> String {
    let found = blocks(page, heading)
        .into_iter()
        .find(|block| block.contains(word));
    found.unwrap_or_else(|| panic!("INSTALL.md, {heading}: no block has {word:?}"))
}

fn json_of(text: &str) -> Value {
    serde_json::from_str(text).expect("the page's JSON")
}

/// Does what the page says, up to `ctl host list`.
fn install(lab: &Lab, page: &str) {
    let mut copy = Command::new("cp");
    copy.arg("-r")
        .args([repository().join("deploy"), lab.working_dir()]);
    assert!(copy.status().is_ok_and(|status| status.success()), "{copy:?}");
    let installs = block(page, "1. Build and copy", "install -m 755");
    let installs: String = installs
        .lines()
        .filter(|line| !line.starts_with("cargo build"))
        .map(|line| format!("{line}\n"))
        .collect();
    for (machine, _) in MACHINES {
        lab.on(machine, &installs);
    }
    let certificates = block(page, "2. Certificates", "ctl ca create");
    lab.on("c1", &format!("cd /mnt/shared; {certificates}"));
    for (machine, _) in MACHINES {
        let user = if machine.starts_with('c') {
            "drover-controller"
        } else {
            "drover"
        };
        lab.on(
            machine,
            &format!("cp /mnt/shared/out/{machine}/* /etc/drover/; chown {user} /etc/drover/*.key"),
        );
    }
    let controller = json_of(&block(page, "3. Controllers", "cluster_id"));
    let agent = json_of(&block(page, "4. Hosts", "images_dir"));
    for (number, (machine, address)) in MACHINES.iter().enumerate() {
        let own = |mut config: Value, port: u32| {
            config["name"] = json!(machine);
            config["advertise"] = json!(format!("{address}:{port}"));
            config["tls"]["cert"] = json!(format!("{machine}.pem"));
            config["tls"]["key"] = json!(format!("{machine}.key"));
            config
        };
        if machine.starts_with('c') {
            let mut config = own(controller.clone(), 7001);
            config["id"] = json!(number + 1);
            lab.write(machine, "/etc/drover/controller.json", &config.to_string());
            lab.on(machine, "systemctl enable --now drover-controller");
        } else {
            let mut config = own(agent.clone(), 7101);
            config["migration_ip"] = json!(address);
            config["pools"] = json!({"default": "/mnt/shared/drover"});
            lab.write(machine, "/etc/drover/agent.json", &config.to_string());
            lab.on(machine, "install -d -o drover /mnt/shared/drover");
            let mark = "ctl pool init /mnt/shared/drover --name default --cluster prod";
            lab.on(machine, mark);
            lab.on(
                machine,
                &block(page, "4. Hosts", "systemctl enable --now drover-agent"),
            );
            lab.on(machine, "cp target/release/probe /var/lib/drover/images/");
        }
    }
    lab.write(
        "c1",
        "/root/.config/drover/prod.json",
        &block(page, "5. Set up ctl", "cluster_id"),
    );
    lab.on("c1", "cp /mnt/shared/out/alice/* /root/.config/drover/");
    lab.export("c1", "DROVER_CONTEXT=/root/.config/drover/prod.json");
}

/// The VM as `ctl` shows it.
fn vm(lab: &Lab) -> Value {
    let said = lab.await_on("c1", "ctl vm show web -o json 2> /dev/null", |said| {
        !said.is_empty()
    });
    json_of(&said)
}

/// The witness processes outlive their units, keep the guest of host2 running, and are adopted by the next controllers.
fn stop_all_controllers(lab: &Lab) {
    let controllers = ["c1", "c2", "c3"];
    let witnesses = || controllers.map(|machine| lab.await_witness(machine));
    let freezes = || {
        lab.on("host2", "cat /var/lib/drover/agent/vms/web/*/vmm.log")
            .matches("VMM_STATE_FROZEN")
            .count()
    };
    lab.await_on("c1", "ctl cluster status -o json", |said| {
        said.contains(r#""hosts_with_witnesses": 2"#)
    });
    let before = (witnesses(), freezes());
    for machine in controllers {
        lab.on(machine, "systemctl stop drover-controller");
    }
    std::thread::sleep(OUTAGE);
    for machine in controllers {
        lab.on(machine, "systemctl start drover-controller");
    }
    lab.await_on("c1", "ctl cluster status", |said| {
        said.matches("follower").count() == 2
    });
    assert_eq!((witnesses(), freezes()), before);
}

#[test]
fn what_the_page_says_makes_a_cluster_whose_vms_outlive_restarts_of_daemons_and_hosts() {
    let Some(lab) = Lab::or_skip(&MACHINES) else {
        return;
    };
    let page = fs::read_to_string(repository().join("deploy/INSTALL.md")).expect("the page");
    install(&lab, &page);
    lab.await_on("c1", "ctl host list", |said| said.matches(" up ").count() == 2);

    // The unit keeps the agent from the pool until it is named, and the log says so.
    lab.await_on("host2", "journalctl --no-pager -u drover-agent", |said| {
        said.contains("cannot write to this pool") && said.contains("ReadWritePaths=")
    });
    let pool = block(&page, "4. Hosts", "ReadWritePaths=");
    for host in ["host1", "host2"] {
        lab.write(
            host,
            "/etc/systemd/system/drover-agent.service.d/override.conf",
            &pool,
        );
        // The image was copied after the agent's start.
        lab.on(host, "systemctl daemon-reload; systemctl restart drover-agent");
    }
    lab.on("c1", "ctl volume create data --size 16MiB");
    let create = "ctl vm create web --image probe --memory 64MiB --disk data --restart on-failure --host host2 \
                  --cmdline 'own=16M hot=4M rate=2000 disk=journal' --start --wait";
    lab.await_on("c1", "ctl image list", |said| said.contains("host1,host2"));
    lab.on("c1", create);
    let began = vm(&lab)["placement"].clone();
    assert_eq!(began["host"], "host2");
    let spared = lab.on("host2", "cat /proc/$(pgrep drover-vmm)/oom_score_adj");
    assert_eq!(spared.trim(), "0", "a VMM is not spared as its agent is");
    for (machine, program, priorities) in [
        ("c1", "drover-controll", "0 realtime"),
        ("host2", "drover-agent", "-10 realtime"),
        ("host2", "drover-vmm", "0 none"),
    ] {
        let said = lab.on(
            machine,
            &format!("p=$(pgrep -o {program}); echo $(ps -o nice= $p) $(ionice -p $p)"),
        );
        assert!(said.starts_with(priorities), "{program}: {said}");
    }

    stop_all_controllers(&lab);

    // An agent that fails again and again is started again for as long as it takes, under its VM.
    lab.on(
        "host1",
        "mv /etc/drover/host1.key /root/; systemctl restart drover-agent || true",
    );
    let restarts = |said: &str| said.trim().parse::<u32>().is_ok_and(|restarts| restarts > STARTS);
    lab.await_on(
        "host1",
        "systemctl show drover-agent --property NRestarts --value",
        restarts,
    );
    lab.on("host1", "mv /root/host1.key /etc/drover/");
    lab.await_on("c1", "ctl host list", |said| said.matches(" up ").count() == 2);
    lab.on("host2", "systemctl restart drover-agent");
    lab.await_on("c1", "ctl host show host2", |said| said.contains("up"));
    assert_eq!(vm(&lab)["placement"], began, "the VM has run on");

    // The watchdog replaces an agent that hangs, and nothing else.
    let others = "pgrep -x drover-vmm; pgrep -x drover-keeper";
    let before = lab.await_on("host2", others, |said| said.lines().count() == 2);
    let show = |property: &str| format!("systemctl show drover-agent --property {property} --value");
    assert_eq!(lab.on("host2", &show("WatchdogUSec")).trim(), "30s");
    assert_eq!(lab.on("host2", &show("NRestarts")).trim(), "0");
    lab.on("host2", &format!("kill -STOP $({})", show("MainPID")));
    lab.await_on("host2", &show("NRestarts"), |said| said.trim() == "1");
    lab.await_on("c1", "ctl host list", |said| said.matches(" up ").count() == 2);
    assert_eq!(lab.on("host2", others), before);
    assert_eq!(vm(&lab)["placement"], began, "the VM has run on");

    // A host that is switched off has its VMs moved away first.
    lab.on("host2", "systemctl enable --now drover-leave");
    lab.on("c1", "ctl vm set web --any-host");
    lab.on("host2", "systemctl poweroff");
    await_some("the VM on the other host", || {
        let vm = vm(&lab);
        let exists_at = vm["placement"]["host"] == "host1" && vm["state"] == "running";
        if exists_at { Ok(()) } else { Err(vm.to_string()) }
    });
    let console = lab.on("c1", "ctl vm console web --no-follow");
    assert_eq!(
        console.matches("probe up").count(),
        1,
        "it was started anew: {console}"
    );
    assert!(!console.contains("LOST"), "{console}");
}

#[test]
fn the_pages_blocks_are_found_by_their_headings() {
    let page = "# A\n## 1. One\n```\nfirst\n```\ntext\n```json\n{}\n```\n## 2. Two\n```\nother\n```\n";
    assert_eq!(blocks(page, "1. One"), ["first\n", "{}\n"]);
    assert_eq!(block(page, "2. Two", "oth"), "other\n");
}
