//! Power orders against a scripted BMC, on paused time.

use std::future::ready;
use std::ops::Range;
use std::sync::Arc;

use drover_proto::{Code, v1};
use parking_lot::Mutex;

use super::*;
use crate::bmc::logins::{self, Refusals};

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

#[derive(Default)]
struct Machine {
    is_off: bool,
    /// How long each response takes.
    latency: Duration,
    /// The seconds in which logins are refused.
    refuses: Range<u64>,
    /// The errors of the next readings and commands. Such a command has no effect.
    read_errors: Vec<BmcError>,
    reset_errors: Vec<BmcError>,
    /// The seconds in which logins were refused.
    refused: Vec<u64>,
    commands: u32,
    is_obsolete: bool,
}

/// Both the BMC and the cluster.
#[derive(Clone)]
struct World {
    began: Instant,
    machine: Arc<Mutex<Machine>>,
    refusals: Arc<Mutex<Refusals>>,
}

impl World {
    fn new(machine: Machine) -> Self {
        let began = Instant::now();
        Self {
            began,
            machine: Arc::new(Mutex::new(machine)),
            refusals: Arc::new(Mutex::new(Refusals::new(began))),
        }
    }

    fn now_s(&self) -> u64 {
        self.began.elapsed().as_secs()
    }

    fn switch(&self) -> Switch<'_> {
        Switch::new(Box::new(self.clone()), self)
    }

    async fn log_in(&self) -> Result<(), BmcError> {
        let latency = self.machine.lock().latency;
        sleep(latency).await;
        let mut machine = self.machine.lock();
        if machine.refuses.contains(&self.now_s()) {
            machine.refused.push(self.now_s());
            return Err(BmcError::LoginRejected("refused".to_owned()));
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Bmc for World {
    async fn power(&self) -> Result<Power, BmcError> {
        self.log_in().await?;
        let error = self.machine.lock().read_errors.pop();
        if let Some(error) = error {
            sleep(REQUEST_TIMEOUT).await;
            return Err(error);
        }
        let is_off = self.machine.lock().is_off;
        Ok(if is_off {
            Power::Off
        } else {
            Power::Other("On".to_owned())
        })
    }

    async fn reset(&self, to: Reset) -> Result<(), BmcError> {
        self.log_in().await?;
        let mut machine = self.machine.lock();
        machine.commands += 1;
        if let Some(error) = machine.reset_errors.pop() {
            return Err(error);
        }
        let is_off = to == Reset::ForceOff;
        if std::mem::replace(&mut machine.is_off, is_off) == is_off {
            return Err(BmcError::Refused("already in this state".to_owned()));
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Order for World {
    fn refusals_max(&self) -> u32 {
        logins::refusals_max(&v1::Bmc::default())
    }

    fn next_login(&self) -> Instant {
        self.refusals.lock().next_login("host1", &v1::Bmc::default())
    }

    async fn on_refusal(&self) {
        self.refusals.lock().note("host1", Instant::now());
    }

    fn check_wanted(&self) -> Result<(), ApiError> {
        if self.machine.lock().is_obsolete {
            return Err(ApiError::new(Code::HostUp, "the host has returned"));
        }
        Ok(())
    }

    async fn verify(&self, _: Option<BmcSystem>) -> Result<(), ApiError> {
        Ok(())
    }
}

/// Returns when the order may end.
async fn cut_power(mut switch: Switch<'_>) -> Result<(), ApiError> {
    let first = switch.first_reading().await?;
    let result = switch
        .switch_off(&first, Evidence::default(), || ready(Ok(())))
        .await;
    switch.await_late_commands().await;
    result
}

fn lost() -> BmcError {
    BmcError::NoAnswer("lost".to_owned())
}

#[tokio::test(start_paused = true)]
async fn healthy_bmc_ends_the_order_at_once() {
    let world = World::new(Machine::default());
    cut_power(world.switch()).await.unwrap();
    assert_eq!(world.now_s(), 0);
}

#[tokio::test(start_paused = true)]
async fn refused_login_is_retried_at_each_step() {
    // The first reading, the command and the second reading end in these seconds.
    for second in 1..=3 {
        let world = World::new(Machine {
            latency: seconds(1),
            refuses: second..second + 2,
            ..Machine::default()
        });
        cut_power(world.switch()).await.unwrap();
        let machine = world.machine.lock();
        assert!(machine.is_off);
        assert_eq!(machine.refused, [second]);
    }
}

#[tokio::test(start_paused = true)]
async fn changed_password_is_tried_three_times_over_a_minute_apart() {
    let world = World::new(Machine {
        refuses: 0..u64::MAX,
        ..Machine::default()
    });
    assert_eq!(cut_power(world.switch()).await.unwrap_err().code, Code::BmcFailed);
    assert_eq!(world.machine.lock().refused, [0, 65, 130]);
    assert_eq!(world.now_s(), 130);
}

#[tokio::test(start_paused = true)]
async fn obsolete_order_does_not_retry_the_login() {
    let world = World::new(Machine {
        refuses: 0..u64::MAX,
        is_obsolete: true,
        ..Machine::default()
    });
    assert_eq!(cut_power(world.switch()).await.unwrap_err().code, Code::HostUp);
    assert_eq!(world.machine.lock().refused, [0]);
}

#[tokio::test(start_paused = true)]
async fn switch_on_retries_a_refused_login() {
    let world = World::new(Machine {
        is_off: true,
        refuses: 0..100,
        ..Machine::default()
    });
    world.switch().switch_on().await.unwrap();
    assert!(!world.machine.lock().is_off);
}

#[tokio::test(start_paused = true)]
async fn slow_bmc_switches_off_and_on() {
    for (latency_s, is_off) in (1..30).flat_map(|latency_s| [(latency_s, false), (latency_s, true)]) {
        let world = World::new(Machine {
            is_off,
            latency: seconds(latency_s),
            ..Machine::default()
        });
        assert!(cut_power(world.switch()).await.is_ok(), "{latency_s} s");
        assert!(world.switch().switch_on().await.is_ok(), "{latency_s} s");
    }
}

#[tokio::test(start_paused = true)]
async fn lost_first_request_is_repeated_once() {
    for (count, is_reached) in [(1, true), (2, false)] {
        let world = World::new(Machine {
            read_errors: vec![lost(); count],
            ..Machine::default()
        });
        assert_eq!(cut_power(world.switch()).await.is_ok(), is_reached);
    }
}

#[tokio::test(start_paused = true)]
async fn order_stays_open_while_an_unanswered_command_may_arrive() {
    for (error, end_s) in [(lost(), 35), (BmcError::Other("busy".to_owned()), 5)] {
        let world = World::new(Machine {
            reset_errors: vec![error],
            ..Machine::default()
        });
        cut_power(world.switch()).await.unwrap();
        assert_eq!(world.now_s(), end_s);
    }
}

#[tokio::test(start_paused = true)]
async fn failed_order_stays_open_after_its_last_unanswered_command() {
    let world = World::new(Machine {
        reset_errors: vec![lost(); 100],
        ..Machine::default()
    });
    cut_power(world.switch()).await.unwrap_err();
    assert!(world.now_s() >= 90, "{} s", world.now_s());
}

#[tokio::test(start_paused = true)]
async fn order_stays_open_for_the_command_of_a_former_leader() {
    let world = World::new(Machine::default());
    let mut switch = world.switch();
    switch.expect_late_command();
    cut_power(switch).await.unwrap();
    assert_eq!(world.now_s(), 35);
}

#[tokio::test(start_paused = true)]
async fn no_command_follows_an_outdated_confirmation() {
    let world = World::new(Machine::default());
    let confirm = || async {
        sleep(CONFIRMATION_AGE_MAX * 2).await;
        Ok(())
    };
    let (on, mut switch) = (Power::Other("On".to_owned()), world.switch());
    switch
        .switch_off(&on, Evidence::default(), confirm)
        .await
        .unwrap_err();
    assert_eq!(world.machine.lock().commands, 0);
}
