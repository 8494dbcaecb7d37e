//! Power cuts, reinstallations, and the reboots of a maintenance run.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::shell::{Running, TIMEOUT, await_state, log};
use super::site::{INSTALL, Site, address, next};
use crate::await_within;

/// A context with only the machine's own controller, so that `ctl` does not wait for a dead one.
pub const OWN_CONTEXT: &str = "/etc/drover/own.json";
/// The precision of the time at which a host is seen down.
const DOWN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The times of one power cut.
#[derive(Clone, Copy, Debug)]
pub struct Failover {
    /// Whether the host had the leading monitor.
    pub had_leading_monitor: bool,
    /// From the cut until the cluster showed the host as down.
    pub host_down: Duration,
    /// From the cut until the host's writer had flushed a block on another host.
    pub first_write: Duration,
    /// The longest stall of the other writers.
    pub longest_stall: Duration,
}

impl Site {
    /// Unplugs a machine, and then kills it. Its writers stop.
    pub fn cut_power(&mut self, host: &str) {
        log(&format!("cutting the power of {host}"));
        self.lab.cut_power(host);
        self.lab.await_off(host);
        for writer in self.writers.iter_mut().filter(|writer| writer.host() == host) {
            writer.stop();
        }
    }

    /// Boots a machine that is off.
    pub fn power_on(&self, host: &str) {
        log(&format!("booting {host}"));
        self.lab.boot(host, address(host));
    }

    /// Boots a machine that is off with a new system, which has the packages and the old disks.
    pub fn reinstall(&self, host: &str) {
        self.lab.erase_system(host);
        self.power_on(host);
        self.on(host).run(&format!("{}; {INSTALL}", self.preparation()));
    }

    /// Cuts a host's power, and restarts its writer on the next host once the cluster has declared it down. That host also
    /// starts the script `meanwhile` right after the cut, which must succeed.
    pub fn lose(&mut self, host: &str, meanwhile: &str) -> Failover {
        let heir = next(host);
        let quorum = self.on(heir).json("ceph quorum_status --format json");
        let lost = self
            .writers
            .iter()
            .position(|writer| writer.host() == host)
            .expect("the host has a writer");
        self.take_longest_stall();

        let (cut, job) = self.cut_until_down(host, meanwhile);
        let host_down = cut.elapsed();
        self.writers[lost].run_on(&self.lab, heir);
        let longest_stall = self.take_longest_stall();
        let failover = Failover {
            had_leading_monitor: quorum["quorum_leader_name"] == host,
            host_down,
            first_write: self.writers[lost].progress().first_write.expect("it was awaited") - cut,
            longest_stall,
        };
        log(&format!("{host}: {failover:?}"));
        job.finish();
        failover
    }

    /// Cuts a host's power, starts the script `meanwhile` on the next host, and waits until the cluster has declared the host down.
    /// Returns the time of the cut, and the script. The next host has [`OWN_CONTEXT`] afterwards.
    pub fn cut_until_down(&mut self, host: &str, meanwhile: &str) -> (Instant, Running) {
        let heir = next(host);
        let own = json!({"controllers": [format!("{}:7001", address(heir))]});
        self.on(heir).edit("/etc/drover/context.json", OWN_CONTEXT, &own);
        let cut = Instant::now();
        self.cut_power(host);
        let job = self.on(heir).spawn(meanwhile);
        self.await_down(host, heir, cut);
        (cut, job)
    }

    fn await_down(&self, host: &str, asked: &str, cut: Instant) {
        await_within(TIMEOUT, &format!("{host} to be down"), || {
            std::thread::sleep(DOWN_POLL_INTERVAL);
            // An early call may be forwarded to a dead leader.
            let limit_s = 1 + cut.elapsed().as_secs();
            let show = format!(
                "timeout {limit_s} ctl --context {OWN_CONTEXT} host show {host} -o json 2> /dev/null"
            );
            let (_, said) = self.lab.try_on(asked, &show);
            let is_down = serde_json::from_str::<Value>(&said).is_ok_and(|found| found["state"] == "down");
            is_down.then_some(()).ok_or(said)
        });
    }

    /// Moves a host's writers to the next host, as a drain moves guests.
    pub fn move_writers_from(&mut self, host: &str) {
        for writer in self.writers.iter_mut().filter(|writer| writer.host() == host) {
            writer.run_on(&self.lab, next(host));
        }
    }

    fn ssh_request(&self) -> PathBuf {
        self.lab.folder().join("shared/ssh")
    }

    /// Starts a maintenance run on `machine` that reboots the comma-separated `hosts`. Call [`Site::reboot`] for each.
    pub fn begin_maintenance(&self, machine: &str, hosts: &str) -> Running {
        let reboot = "ssh root@$DROVER_ADDRESS systemd-run --on-active=2 --timer-property=AccuracySec=1s systemctl reboot";
        self.on(machine)
            .spawn(&format!("ctl maintenance run --hosts {hosts} --exec '{reboot}'"))
    }

    /// Waits until a maintenance run sends its command to `host` by `ssh`, and runs the command there. While the host is off,
    /// all writers must continue, and the script `meanwhile` must succeed on another host.
    pub fn reboot(&mut self, run: &mut Running, host: &str, meanwhile: &str) {
        let request = await_state(&format!("the drain of {host}"), || {
            assert_eq!(run.outcome(), None, "the run has ended: {}", run.output());
            fs::read_to_string(self.ssh_request()).map_err(|_| run.output())
        });
        let command = request.strip_prefix(&format!("root@{} ", address(host)));
        let command = command.unwrap_or_else(|| panic!("expected a command for {host}: {request}"));
        self.await_writes();
        self.move_writers_from(host);
        self.await_writes();
        self.on(host).run(command);
        self.lab.await_off(host);
        self.await_writes();
        self.on(next(host)).run(meanwhile);
        self.power_on(host);
        fs::remove_file(self.ssh_request()).expect("the request was read");
    }
}
