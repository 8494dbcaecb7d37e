//! `ctl top`.

use drover_proto::v1;

use crate::fake::Fake;

#[test]
fn top_lists_the_highest_load_first() {
    let fake = Fake::start();
    assert!(fake.run("top").stderr.contains("no load was reported"));
    assert!(fake.run("top --host nope").stderr.contains("host_not_found"));
    let row = |name: &str, cpu_millicores, per_second| v1::CurrentLoad {
        name: name.into(),
        host: "host1".into(),
        load: Some(v1::Load {
            cpus: 2,
            cpu_millicores,
            cpu_wait_millicores: 50,
            memory_bytes: 64 << 20,
            per_second,
            io_per_hour: None,
        }),
    };
    fake.state().loads.loads = vec![
        row("db", 100, Some([1, 2_048, 3, 4].into())),
        row("web", 1_500, None),
    ];
    let table = fake.run("top").stdout;
    let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    assert_eq!(
        table.lines().skip(1).map(words).collect::<Vec<_>>(),
        [
            "web host1 2 75.0 2.5 64.0MiB - - - -",
            "db host1 2 5.0 2.5 64.0MiB 1B 2.0KiB 3B 4B"
        ]
    );
    assert_eq!(fake.run("top --sort disk -n 1 -q").stdout, "db\n");
    assert_eq!(
        fake.run("top --hosts --json").json()[0]["load"]["cpu_percent"],
        75.0
    );
    assert_eq!(fake.calls("list_host_loads"), 1);
}
