//! `ctl volume` and the disks of `ctl vm`.

use drover_proto::v1;
use serde_json::json;

use crate::fake::{Fake, vm};

fn volume(name: &str, vms: &[&str]) -> v1::Volume {
    v1::Volume {
        name: name.to_owned(),
        pool: "default".to_owned(),
        size_bytes: 10 << 30,
        vms: vms.iter().map(|vm| (*vm).to_owned()).collect(),
        ..Default::default()
    }
}

#[test]
fn data_that_a_scan_lists_is_adopted_under_a_new_name() {
    let fake = Fake::start();
    let scan = fake.run("pool scan default");
    let row: Vec<&str> = scan.stdout.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(row[..3], ["db.7", "unused", "db"], "{scan:?}");
    assert!(scan.stderr.contains("old.raw: in the pool's folder"), "{scan:?}");
    let adopted = fake.run("-o json volume adopt default db.7 --name old --team team=web");
    let volume: serde_json::Value = serde_json::from_str(&adopted.stdout).unwrap();
    assert_eq!(
        (&volume["name"], &volume["kept_for"]),
        (&json!("old"), &json!(["team=web"]))
    );
}

#[test]
fn a_volume_is_created_with_its_size_in_bytes_and_one_request_id() {
    let fake = Fake::start();
    fake.state().lose_answers = 1;
    let ended = fake.run("volume create data --size 10G");
    assert_eq!(
        (ended.code, ended.stdout.as_str()),
        (Some(0), "data created: 10.0 GiB in pool default\n"),
        "{ended:?}"
    );
    let state = fake.state();
    let asked = &state.volumes[0];
    assert_eq!((asked.pool.as_str(), asked.size_bytes), ("default", 10 << 30));
    let changes = state.calls.iter().filter(|(_, id)| !id.is_empty());
    let ids: Vec<_> = changes.map(|(_, id)| id).collect();
    assert!(
        ids.len() == 2 && ids[0] == ids[1] && !ids[0].is_empty(),
        "{ids:?}"
    );
}

#[test]
fn a_volume_on_an_export_has_neither_size_nor_pool_and_deleting_it_removes_nothing() {
    let fake = Fake::start();
    let ended = fake.run("volume create data --nbd nbd://san/data");
    assert!(
        ended.code == Some(0) && ended.stdout.contains("on nbd://san/data"),
        "{ended:?}"
    );
    {
        let state = fake.state();
        let asked = &state.volumes[0];
        assert_eq!((asked.pool.as_str(), asked.size_bytes), ("", 0));
    }
    assert!(fake.run("volume list").stdout.contains("nbd://san/data"));
    let more = "volume create more --nbd nbd://san/x --size 1G";
    assert_eq!(fake.run(more).code, Some(2), "its server has its size");
    let ended = fake.run("volume delete data");
    assert!(
        ended.code == Some(0) && ended.stdout.contains("stays on the NBD server"),
        "{ended:?}"
    );
}

#[test]
fn volumes_are_listed_with_the_vms_that_have_them() {
    let fake = Fake::start();
    fake.state().volumes = vec![volume("base", &["vm1", "vm2"]), volume("data", &[])];
    let ended = fake.run("volume list");
    assert!(
        ended.stdout.contains("vm1,vm2") && ended.stdout.contains("10.0GiB"),
        "{ended:?}"
    );
    assert_eq!(fake.run("volume list -q").stdout, "base\ndata\n");
    let json = fake.run("volume list -o json").json();
    assert_eq!(json[0]["vms"], json!(["vm1", "vm2"]));
    assert_eq!(json[1]["size_bytes"], json!(10_u64 << 30));
}

#[test]
fn a_vm_that_boots_from_a_disk_and_is_being_deleted_has_one_word_in_each_column() {
    let fake = Fake::start();
    let mut web = vm("web", v1::VmState::Running);
    web.status = crate::status::status("being deleted", &["deleting"], &[]);
    let spec = web.spec.as_mut().unwrap();
    spec.kernel.clear();
    spec.disks = vec![v1::VmDisk {
        volume: "root".into(),
        ..Default::default()
    }];
    fake.state().vms.insert("web".into(), (web, vec![]));
    let listed = fake.run("vm list").stdout;
    let row: Vec<_> = listed.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(
        row,
        [
            "web",
            "running,deleting",
            "host1",
            "1",
            "1",
            "256MiB",
            "disk:root",
            "-"
        ]
    );
}

#[test]
fn promising_more_than_a_pool_has_is_warned_of_and_the_list_shows_its_space() {
    let fake = Fake::start();
    let pool = v1::PoolStatus {
        name: "default".into(),
        size_bytes: 40 << 30,
        free_bytes: 12 << 30,
        ..Default::default()
    };
    fake.state().hosts = vec![v1::Host {
        pools: vec![pool],
        ..crate::cluster::host("host1")
    }];
    let fits = fake.run("volume create a --size 40G");
    assert!(
        fits.code == Some(0) && !fits.stderr.contains("warning"),
        "{fits:?}"
    );
    let more = fake.run("volume create b --size 1G");
    let warning =
        "warning: the volumes in pool default may grow to 41.0 GiB, but it has 12.0 GiB of 40.0 GiB free";
    assert!(more.code == Some(0) && more.stderr.contains(warning), "{more:?}");
    let listed = fake.run("volume list");
    assert_eq!(
        listed.stderr,
        "pool default: 12.0 GiB of 40.0 GiB free, its volumes may grow to 41.0 GiB\n"
    );
    let json = fake.run("volume list -o json").json();
    assert_eq!(json[0]["pool_free_bytes"], json!(12_u64 << 30));
}

#[test]
fn a_volume_of_an_image_is_waited_for_and_what_goes_wrong_is_the_commands_failure() {
    let fake = Fake::start();
    assert_eq!(
        fake.run("volume create data").code,
        Some(2),
        "neither size nor image"
    );
    fake.state().fills = vec![v1::Volume::default(), v1::Volume::default()];
    let ended = fake.run("volume create root --image debian");
    assert_eq!(
        (ended.code, ended.stdout.as_str()),
        (
            Some(0),
            "root created: 2.0 GiB in pool default, from image debian\n"
        ),
        "{ended:?}"
    );
    assert_eq!(fake.state().volumes[0].image, "debian");
    fake.state().fills = vec![v1::Volume {
        reason: Some(v1::Reason {
            code: "image_unusable".into(),
            message: "it is cut short".into(),
            details: Vec::new(),
        }),
        ..v1::Volume::default()
    }];
    let ended = fake.run("volume create other --image debian -o json");
    assert_eq!(ended.code, Some(1), "{ended:?}");
    assert!(
        ended.stderr.contains("image_unusable") && ended.stderr.contains("it is cut short"),
        "{ended:?}"
    );
    let listed = fake.run("volume list -o json").json();
    assert_eq!(
        (&listed[0]["state"], &listed[1]["state"]),
        (&json!("ready"), &json!("failed"))
    );
    fake.state().fills = vec![v1::Volume::default(); 9];
    let ended = fake.run("volume create third --image debian --no-wait -o json");
    assert_eq!(ended.json()["state"], json!("filling"));
}

#[test]
fn deleting_a_volume_tells_what_becomes_of_its_file_and_a_refusal_has_its_exit_code() {
    let fake = Fake::start();
    fake.state().volumes = vec![volume("base", &["vm1"]), volume("data", &[]), volume("more", &[])];
    fake.state().volumes[1].initialized = true;
    let ended = fake.run("volume delete base -o json");
    assert_eq!(ended.code, Some(4), "{ended:?}");
    assert!(ended.stderr.contains("volume_in_use"), "{ended:?}");
    assert_eq!(fake.run("volume delete none").code, Some(3));
    let ended = fake.run("volume delete data --keep-data");
    assert!(
        ended.code == Some(0) && ended.stdout.contains("data/data.raw"),
        "{ended:?}"
    );
    let ended = fake.run("volume delete more");
    assert!(
        ended.code == Some(0) && ended.stdout.contains("removes"),
        "{ended:?}"
    );
    assert_eq!(fake.state().kept, ["data"]);
}

#[test]
fn a_vm_gets_a_balloon_by_default_and_its_memory_is_set() {
    let fake = Fake::start();
    let balloon = |name: &str| {
        let state = fake.state();
        state.vms[name].0.spec.as_ref().unwrap().balloon()
    };
    for (name, more, want) in [
        ("vm1", "", v1::Balloon::On),
        ("vm2", "--balloon", v1::Balloon::On),
        ("vm3", "--balloon=off", v1::Balloon::Off),
    ] {
        let ended = fake.run(&format!("vm create {name} --image probe {more}"));
        assert_eq!((ended.code, balloon(name)), (Some(0), want), "{name}: {ended:?}");
    }
    let ended = fake.run("vm set vm1 --memory 128MiB");
    assert_eq!(
        (ended.code, ended.stdout.as_str()),
        (Some(0), "vm1: memory 256 MiB, balloon target 128 MiB\n"),
        "{ended:?}"
    );
    assert_eq!(fake.run("vm set vm1 --memory-size 64").code, Some(0));
    let shrunk = fake.state().updates.pop().unwrap();
    assert_eq!((shrunk.memory_mib, shrunk.memory_target_mib), (64, None));
    fake.state()
        .vms
        .get_mut("vm1")
        .unwrap()
        .0
        .set_state(v1::VmState::Running);
    let grown = fake.run("vm set vm1 --memory 1GiB");
    assert_eq!(grown.code, Some(2));
    assert!(grown.stderr.contains("stop it first"), "{}", grown.stderr);
    assert_eq!(fake.run("vm set vm9 --memory 128MiB").code, Some(3));
}

#[test]
fn what_becomes_of_a_vm_that_fails_is_said_when_it_is_created_and_changed_later() {
    let fake = Fake::start();
    let of = |command: &str| {
        let spec = fake.run(&format!("{command} -o json")).json()["spec"].clone();
        [spec["restart"].clone(), spec["priority"].clone()].map(|word| word.as_str().unwrap_or("").to_owned())
    };
    assert_eq!(of("vm create vm1 --image probe"), ["never", "normal"]);
    assert_eq!(of("vm set vm1 --restart on-failure"), ["on-failure", "normal"]);
    assert_eq!(of("vm set vm1 --priority high"), ["on-failure", "high"]);
    let set = fake.run("vm set vm1 --cpu-profile host --vcpus 2 --apart db:should -o json");
    let spec = &set.json()["spec"];
    assert_eq!(
        (&spec["cpu_profile"], &spec["vcpus"]),
        (&json!("host"), &json!(2))
    );
    assert_eq!(spec["rules"], json!(["apart db (preferred)"]));
    let ended = fake.run("vm set vm1");
    assert_eq!(ended.code, Some(2), "{ended:?}");
    assert!(ended.stderr.contains("--priority"), "{ended:?}");
}

#[test]
fn a_vm_is_created_with_a_virtio_console_if_that_is_asked_for_and_shows_it() {
    let fake = Fake::start();
    for (name, more, shown) in [
        ("vm1", "", "serial port\n"),
        ("vm2", "--virtio-console", "serial port, virtio\n"),
    ] {
        let ended = fake.run(&format!("vm create {name} --image probe {more}"));
        assert_eq!(ended.code, Some(0), "{ended:?}");
        let json = fake.run(&format!("vm show {name} -o json")).json();
        assert_eq!(json["spec"]["virtio_console"], !more.is_empty());
        let show = fake.run(&format!("vm show {name}"));
        let line = show.stdout.lines().find(|line| line.starts_with("console"));
        assert_eq!(
            line.map(|line| line.trim_start_matches("console").trim()),
            Some(shown.trim()),
            "{show:?}"
        );
    }
}

#[test]
fn a_vm_is_created_with_a_vsock_device_if_that_is_asked_for_and_shows_it() {
    let fake = Fake::start();
    for (name, more, shown) in [("vm1", "", "no"), ("vm2", "--vsock", "yes")] {
        let ended = fake.run(&format!("vm create {name} --image probe {more}"));
        assert_eq!(ended.code, Some(0), "{ended:?}");
        let json = fake.run(&format!("vm show {name} -o json")).json();
        assert_eq!(json["spec"]["vsock"], !more.is_empty());
        let show = fake.run(&format!("vm show {name}"));
        let line = show.stdout.lines().find_map(|line| line.strip_prefix("vsock"));
        assert_eq!(line.map(str::trim), Some(shown), "{show:?}");
    }
}

#[test]
fn a_vm_has_a_guest_agent_unless_that_is_switched_off_and_shows_its_report() {
    let fake = Fake::start();
    fake.state().feature_level = 3;
    for (name, more) in [("vm1", ""), ("vm2", "--no-guest-agent")] {
        let ended = fake.run(&format!("vm create {name} --image probe --start --wait {more}"));
        assert_eq!(ended.code, Some(0), "{ended:?}");
        let json = fake.run(&format!("vm show {name} -o json")).json();
        assert_eq!(json["spec"]["guest_agent"], more.is_empty());
        assert_eq!(
            json["guest"]["addresses"][0]["address"] == "192.0.2.7",
            more.is_empty()
        );
    }
    assert!(fake.run("vm show vm1").stdout.contains("192.0.2.7/24 on eth0"));
    assert!(
        fake.run("vm set vm1 --guest-agent off")
            .stdout
            .contains("guest agent: no")
    );
    assert_eq!(fake.run("vm snapshot create vm1 --freeze require").code, Some(2));
}

#[test]
fn a_vm_is_created_with_its_disks_and_shows_them() {
    let fake = Fake::start();
    let ended = fake.run("vm create vm1 --image probe --disk data --disk base:ro");
    assert_eq!(ended.code, Some(0), "{ended:?}");
    let shown = fake.run("vm show vm1");
    assert!(shown.stdout.contains("data, base (read-only)"), "{shown:?}");
    let json = fake.run("vm show vm1 -o json").json();
    assert_eq!(
        json["spec"]["disks"],
        json!([
            {"volume": "data", "read_only": false, "serial": null, "error": null, "trouble": null, "limits": null, "io_path": null, "detaching": false},
            {"volume": "base", "read_only": true, "serial": null, "error": null, "trouble": null, "limits": null, "io_path": null, "detaching": false},
        ])
    );
}

#[test]
fn a_team_lists_the_names_of_the_pools() {
    let fake = Fake::start();
    let mut host1 = crate::cluster::host("host1");
    host1.spec.as_mut().unwrap().pools = vec!["fast".into()];
    fake.state().hosts = vec![host1];
    fake.state().hidden_hosts = true;
    assert_eq!(fake.run("pool list -o json").json(), json!([{"name": "fast"}]));
    fake.state().unknown_calls = ["list_publications"].into();
    assert_eq!(fake.run("pool list").code, Some(8));
}
