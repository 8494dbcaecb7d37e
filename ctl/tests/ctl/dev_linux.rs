//! Stock Linux guests in a development cluster. Its hosts are emulated, because not every KVM runs Linux.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use drover_capabilities::{Capability, require};
use drover_emulated_host::archive::Archive;
use drover_emulated_host::{Copied, Kernel, add_modules, add_programs, cache_dir, command};
use serde_json::Value;

use crate::dev::{Dev, await_some};
use crate::fake::Ended;

/// The longest wait; the first boot of a cloud image takes minutes in an emulated host.
const WITHIN: Duration = Duration::from_secs(25 * 60);
/// Each look costs the emulated processor some of its time.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
const MIB: u64 = 1 << 20;

/// A shell script on the emulated machine.
fn script(dev: &Dev, script: &str) -> Command {
    let mut command = dev.command("dev exec sh -ec");
    command.arg(script);
    command
}

#[track_caller]
fn on_hosts(dev: &Dev, text: &str) -> String {
    let ended = Ended::new(script(dev, text).output().unwrap());
    assert_eq!(ended.code, Some(0), "{text}: {ended:?}");
    ended.stdout
}

/// Starts the cluster, and unpacks `tools` with this machine's `program` into the root folder of its hosts.
fn up(mut tools: Archive, program: &str, environment: &[(&str, &str)]) -> Dev {
    let program = Copied::new(command::find(program).unwrap(), format!("/usr/bin/{program}"));
    add_programs(&mut tools, &[program]).unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, tools.finish()).unwrap();
    let dev = Dev::new();
    let image = format!("--image tools={}", file.path().display());
    let mut start = dev.command(&format!("dev up --emulate --timeout 20m {image}"));
    let ended = Ended::new(start.envs(environment.iter().copied()).output().unwrap());
    assert_eq!(ended.code, Some(0), "{ended:?}");
    on_hosts(&dev, "tools=$PWD/images/tools; cd /; cpio -idu < $tools");
    dev
}

/// Waits until the console of a VM, which must keep running, shows `words`.
fn await_console(dev: &Dev, vm: &str, words: &str, mut meanwhile: impl FnMut()) {
    let deadline = Instant::now() + WITHIN;
    loop {
        meanwhile();
        let console = dev
            .command(&format!("vm console {vm} --no-follow"))
            .output()
            .unwrap();
        let console = String::from_utf8_lossy(&console.stdout);
        if console.contains(words) {
            return;
        }
        let shown = dev.done(&format!("vm show {vm}"));
        assert!(
            shown["state"] != "failed" && Instant::now() < deadline,
            "no {words:?} from {shown:#}:\n{console}"
        );
        std::thread::sleep(LOOK_INTERVAL);
    }
}

/// Serves the pool's folder by the kernel's NFS server, and mounts it over that folder through a link of 2 MB/s. The script fills
/// the server's caches itself, in place of `rpc.mountd`: the export is that of file system 0 with the flags `insecure`,
/// `no_subtree_check` and `fsid`.
const SERVE_POOL: &str = r#"
for module in $(cat /modules/order); do insmod /modules/$module || grep -q "^${module%.ko} " /proc/modules; done
mkdir /srv; mount -o bind pool /srv
mount -t nfsd nfsd /proc/fs/nfsd
echo '-3 +4' > /proc/fs/nfsd/versions
echo 10 > /proc/fs/nfsd/nfsv4gracetime; echo 10 > /proc/sys/fs/nfs/nlm_grace_period
echo 'tcp 2049' > /proc/fs/nfsd/portlist
echo 4 > /proc/fs/nfsd/threads
echo 'nfsd 127.0.0.1 2147483647 local' > /proc/net/rpc/auth.unix.ip/channel
echo 'local /srv 2147483647 9218 65534 65534 0' > /proc/net/rpc/nfsd.export/channel
echo 'local 1 \x00000000 2147483647 /srv' > /proc/net/rpc/nfsd.fh/channel
mount -t nfs4 -o vers=4.2,addr=127.0.0.1,clientaddr=127.0.0.1 127.0.0.1:/ pool
# This waits for the end of the server's grace period.
touch pool/first; rm pool/first
/usr/bin/tc qdisc add dev lo root tbf rate 16mbit burst 256k latency 200ms
# As on a server with much memory, the limit of the whole host is far away.
echo 80 > /proc/sys/vm/dirty_ratio; echo 70 > /proc/sys/vm/dirty_background_ratio
"#;

#[test]
fn a_guest_that_outruns_its_nfs_server_waits_for_it_and_stays_within_its_memory() {
    outrun_nfs_server(true);
}

#[test]
fn a_guest_that_outruns_its_nfs_server_by_io_uring_leaves_nothing_in_the_page_cache() {
    outrun_nfs_server(false);
}

fn outrun_nfs_server(uses_threads: bool) {
    const WRITTEN_MIB: u64 = 160;
    if !require(&[Capability::EmulatedHost, Capability::Mke2fs, Capability::Tc]) {
        return;
    }
    let mut tools = Archive::new();
    let kernel = Kernel::get(&cache_dir().unwrap()).unwrap();
    add_modules(
        &mut tools,
        &kernel.modules(&["nfsd", "nfsv4", "sch_tbf"]).unwrap(),
    );
    let disk_io = if uses_threads { "threads" } else { "auto" };
    let dev = up(tools, "tc", &[("DROVER_DISK_IO", disk_io)]);
    on_hosts(&dev, SERVE_POOL);
    // A check of the pool that began in the server's grace period may not have ended yet.
    await_some("the check of the NFS pool", || {
        let checks = dev.run("host check host1").stdout;
        checks.contains("its VMs wait 90 s").then_some(()).ok_or(checks)
    });

    dev.done("volume create data --size 1G");
    dev.done("vm create lin --image linux --initrd linux-initrd --memory 160MiB --disk data --start --wait --timeout 5m");
    await_console(&dev, "lin", "guest-shell>", || {});
    let mut console = dev.command("vm console lin");
    let mut console = console
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let write = format!("dd if=/dev/zero of=/dev/vda bs=1M count={WRITTEN_MIB} oflag=direct conv=fsync");
    writeln!(console.stdin.as_ref().unwrap(), "{write}; echo ended with $?").unwrap();
    let group = |file: &str| on_hosts(&dev, &format!("cat /sys/fs/cgroup/drover/*.lin.*/{file}"));
    let unwritten_mib = || {
        let stat = group("memory.stat");
        let values = stat.lines().filter_map(|line| line.split_once(' '));
        let unwritten = values.filter(|(key, _)| ["file_dirty", "file_writeback"].contains(key));
        let mib = unwritten
            .map(|(_, bytes)| bytes.parse::<u64>().unwrap())
            .sum::<u64>()
            / MIB;
        assert!(mib <= 72, "{mib} MiB are not on the server");
        mib
    };
    let mut most = 0;
    await_console(&dev, "lin", "ended with 0", || most = most.max(unwritten_mib()));
    console.kill().unwrap();
    console.wait().unwrap();
    println!("at most {most} MiB were not on the server");
    if uses_threads {
        assert!(most >= 32, "the guest has not outrun the server");
    } else {
        assert_eq!(most, 0);
        assert_eq!(dev.done("vm show lin")["spec"]["disks"][0]["io_path"], "io_uring");
    }
    assert_eq!(group("memory.swap.max").trim(), "0");
    let stored = on_hosts(&dev, "du -m /srv/data/data*.raw | cut -f1");
    assert!(stored.trim().parse::<u64>().unwrap() >= WRITTEN_MIB, "{stored}");
}

#[test]
fn the_proposed_linux_vm_shows_the_message_of_its_panic() {
    if !require(&[Capability::EmulatedHost]) {
        return;
    }
    let dev = Dev::new();
    let up = dev.run("dev up --emulate --timeout 20m");
    let proposed = up
        .stderr
        .lines()
        .find_map(|line| line.strip_prefix("To start Linux: ctl "));
    let proposed = proposed
        .unwrap_or_else(|| panic!("{up:?}"))
        .replace("NAME", "lin");
    let [before, cmdline, after] = proposed.split('\'').collect::<Vec<_>>()[..] else {
        panic!("no quoted command line in {proposed}");
    };
    let mut create = dev.command(before.trim());
    create
        .arg(cmdline)
        .args(after.split_whitespace())
        .args(["--wait", "--timeout", "5m"]);
    let created = Ended::new(create.output().unwrap());
    assert_eq!(created.code, Some(0), "{created:?}");
    await_console(&dev, "lin", "guest-shell>", || {});

    let mut console = dev.command("vm console lin");
    let mut console = console
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    writeln!(console.stdin.as_ref().unwrap(), "echo c > /proc/sysrq-trigger").unwrap();
    await_some("the message of the panic", || {
        let crash = dev.run("vm console lin --crash");
        let has_message = crash.stdout.contains("Kernel panic - not syncing: sysrq");
        has_message.then_some(()).ok_or_else(|| format!("{crash:?}"))
    });
    console.kill().unwrap();
    console.wait().unwrap();
}

/// The commands of the quick start that begin with `start`.
fn on_page(start: &str) -> Vec<&'static str> {
    let page = include_str!("../../../docs/getting-started/quickstart.md");
    let commands = page.lines().filter_map(|line| Some(line.split_once("# ")?.1));
    commands.filter(|command| command.starts_with(start)).collect()
}

/// A shell in `home` that has `ctl` for this cluster, and an SSH agent with the file `key`.
fn terminal(dev: &Dev, home: &Path, line: &str) -> Command {
    let ctl = dev.command("");
    let programs = Path::new(ctl.get_program()).parent().unwrap();
    let ssh =
        "ssh -F /dev/null -o UserKnownHostsFile=/dev/null -o StrictHostKeyChecking=no -o LogLevel=error ";
    let line = line.replacen("ssh ", ssh, 1);
    let mut shell = Command::new("ssh-agent");
    shell
        .args(["sh", "-ec", &format!("PATH=$0:$PATH; ssh-add -q key; {line}")])
        .arg(programs)
        .current_dir(home)
        .stdin(Stdio::null());
    for (name, value) in ctl.get_envs() {
        match value {
            Some(value) => shell.env(name, value),
            None => shell.env_remove(name),
        };
    }
    shell
}

/// The development cluster has the page's network already, and takes the image from a folder. Its emulated processor needs the
/// further options.
#[test]
fn the_quick_start_opens_an_ssh_session_that_survives_a_migration() {
    if !require(&[
        Capability::EmulatedHost,
        Capability::Root,
        Capability::Mmdebstrap,
        Capability::Sfdisk,
        Capability::Mke2fs,
        Capability::Nft,
        Capability::Ssh,
        Capability::QemuUtils,
    ]) {
        return;
    }
    let cache = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("linux-guest");
    let disk = drover_linux_guest::cloud::disk(&cache).unwrap();
    let home = tempfile::tempdir().unwrap();
    let image = home.path().join("debian.qcow2");
    let mut convert = Command::new("qemu-img");
    command::output(convert.args(["convert", "-O", "qcow2"]).arg(disk).arg(&image)).unwrap();
    let mut keygen = Command::new("ssh-keygen");
    keygen.args(["-q", "-t", "ed25519", "-N", "", "-f", "key"]);
    command::output(keygen.current_dir(&home)).unwrap();
    let dev = Dev::new();
    let started = dev.run(&format!(
        "dev up --emulate --timeout 20m --no-linux --image debian.qcow2={}",
        image.display()
    ));
    assert_eq!(started.code, Some(0), "{started:?}");
    let typed = |line: &str, options: &str| {
        let mut shell = terminal(&dev, home.path(), &format!("{line} {options}"));
        let ended = Ended::new(shell.output().unwrap());
        println!("{line}\n{}", ended.stdout);
        assert_eq!(ended.code, Some(0), "{ended:?}");
        ended.stdout
    };
    let [login, list_boots] = on_page("ssh ")[..] else {
        panic!("the page does not log in twice");
    };
    let deadline = Instant::now() + WITHIN;
    let is_hashed = |image: &Value| image["name"] == "debian.qcow2" && image["blake3"].as_str() > Some("");
    while !dev.done("image list").as_array().unwrap().iter().any(is_hashed) {
        assert!(Instant::now() < deadline, "the image has no digest");
        std::thread::sleep(LOOK_INTERVAL);
    }
    // The emulated machine reaches this one's loopback at 10.0.2.2, which is a private address.
    dev.done("network set nat0 --reachable 10.0.2.2");
    typed(on_page("ctl volume create")[0], "");
    typed(on_page("ssh-add")[0], "");
    let faster = "--timeout 20m --cmdline 'quiet cryptomgr.notests mitigations=off'";
    typed(on_page("ctl vm create")[0], faster);
    await_console(&dev, "linux", "END SSH HOST KEY KEYS", || {});
    let before = dev.done("vm show linux");

    let outside = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = outside.local_addr().unwrap().port();
    let in_guest = format!(
        "exec 3<>/dev/tcp/10.0.2.2/{port} && grep -m1 ^flags /proc/cpuinfo && ip route | head -1 && head -1 <&3"
    );
    let mut ssh = terminal(&dev, home.path(), &format!("{login} '{in_guest}'"));
    let mut session = ssh.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(session.stdout.take().unwrap()).lines();
    let mut next_line = || lines.next().unwrap().unwrap();
    let flags = next_line();
    println!("{flags}");
    let mut expected = vec!["aes", "pclmulqdq", "smep"];
    // Only QEMU 8.2 and later give the hosts AVX2.
    if on_hosts(&dev, "cat /proc/cpuinfo").contains(" avx2 ") {
        expected.push("avx2");
    }
    for flag in expected {
        assert!(flags.split(' ').any(|word| word == flag), "no {flag} in {flags}");
    }
    let route = next_line();
    assert!(
        route.starts_with("default via") && route.contains("dhcp"),
        "{route}"
    );
    let (mut connection, _) = outside.accept().unwrap();

    typed(on_page("ctl migrate")[0], "");
    assert_ne!(
        dev.done("vm show linux")["placement"]["host"],
        before["placement"]["host"]
    );
    writeln!(connection, "after the migration").unwrap();
    assert_eq!(next_line(), "after the migration");
    assert!(session.wait().unwrap().success());

    // The page relies on a journal that is kept on the disk.
    let boot_id = typed(
        login,
        "'ls /var/log/journal/*/system.journal >&2 && cat /proc/sys/kernel/random/boot_id'",
    );
    let boots = typed(list_boots, "");
    assert!(boots.contains(&boot_id.trim().replace('-', "")), "{boots}");
}
