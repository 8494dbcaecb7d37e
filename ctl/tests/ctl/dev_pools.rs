//! `ctl dev up --local-pools` with the real daemons.

use serde_json::Value;

use crate::dev::{Dev, await_some};

fn await_local_pools(dev: &Dev) {
    await_some("only the hosts' own pools", || {
        let pools = dev.done("pool list");
        let name = |pool: &Value| pool["name"].as_str().unwrap().to_owned();
        let mut names: Vec<_> = pools.as_array().unwrap().iter().map(name).collect();
        names.sort();
        let are_local = names == ["local-host1", "local-host2", "local-host3"];
        are_local.then_some(()).ok_or(pools.to_string())
    });
}

#[test]
fn local_pools_replace_the_shared_one_and_outlast_a_restart() {
    let dev = Dev::new();
    dev.done("dev up --no-linux --local-pools");
    await_local_pools(&dev);
    dev.done("dev down");

    let refused = dev.run("dev up --no-linux --local-pools --shared-pool");
    assert!(refused.stderr.contains("created with other pools"), "{refused:?}");
    let image = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&image, vec![7; 1 << 20]).unwrap();
    dev.done(&format!(
        "dev up --no-linux --image disk.raw={}",
        image.path().display()
    ));
    await_local_pools(&dev);
    // Only running agents can copy, so this shows that they still have their pools.
    await_some("the hosts to offer the image", || {
        let created = dev.run("volume create data --image disk.raw --pool local-host1");
        (created.code == Some(0)).then_some(()).ok_or(created.stderr)
    });
    dev.done("volume move data --pool local-host2");
    assert_eq!(dev.done("volume list")[0]["pool"], "local-host2");
}
