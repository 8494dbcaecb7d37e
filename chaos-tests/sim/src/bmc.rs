//! The BMCs of the hosts. They may act late and answer late, also after their caller has given up. Some report "off"
//! for a running host until they get a command, like one that was restarted. One without power does not answer.
//! All may refuse valid logins for a while.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use drover_controller::bmc::{Bmc, BmcError, Bmcs, CONNECT_TIMEOUT, Power, REQUEST_TIMEOUT, Reset};
use drover_proto::v1::{BmcLogin, BmcSystem, HardwareId};
use drover_proto::{ApiError, Code};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::checks;
use crate::cluster::cluster;
use crate::kernel::{self, lock, random};
use crate::server::Server;
use crate::timeline::note;

/// How long a request or an answer takes at most without a fault, ms.
pub const LATENCY_MS_USUAL: u64 = 500;

static LATENCY_MS: Mutex<u64> = Mutex::new(LATENCY_MS_USUAL);

/// Sets how long a request or an answer takes at most, ms.
pub fn set_latency_ms(most: u64) {
    *lock(&LATENCY_MS) = most;
}

static COMMAND_DELAY: Mutex<Duration> = Mutex::new(Duration::ZERO);

/// Sets how much later than other requests a command arrives.
pub fn set_command_delay(delay: Duration) {
    *lock(&COMMAND_DELAY) = delay;
}

static REFUSES_UNTIL: Mutex<Duration> = Mutex::new(Duration::ZERO);

/// Lets all BMCs refuse logins from now on.
pub fn refuse_logins_for(time: Duration) {
    *lock(&REFUSES_UNTIL) = kernel::now() + time;
}

/// A host, and the other machine to which its BMC's URL leads.
static DETOUR: Mutex<Option<(&'static str, Arc<Server>)>> = Mutex::new(None);

/// Lets the URL of a host's BMC lead to another machine. `None`: all URLs are right.
pub fn set_detour(detour: Option<(&'static str, Arc<Server>)>) {
    *lock(&DETOUR) = detour;
}

/// The id that a host's firmware and its BMC report. All machines share one chassis.
pub fn hardware_id(host: &str) -> HardwareId {
    let uuid = host.bytes().fold(0, |uuid, byte| (uuid << 8) | u128::from(byte));
    HardwareId {
        uuid: format!("{uuid:032x}"),
        serials: vec!["CHASSIS7".to_owned()],
    }
}

/// The URL of a host's BMC.
pub fn url_of(host: &str) -> String {
    format!("http://bmc-{host}")
}

/// What controllers open BMCs with.
pub struct SimulatedBmcs;

impl Bmcs for SimulatedBmcs {
    fn open(&self, url: &str, _: &BmcLogin) -> Result<Box<dyn Bmc>, ApiError> {
        let server = cluster().servers.iter().find(|server| url_of(server.name) == url);
        let server = server.ok_or_else(|| ApiError::new(Code::InvalidArgument, "no such BMC"))?;
        Ok(Box::new(Client(server.clone())))
    }
}

struct Client(Arc<Server>);

impl Client {
    async fn call<T: Send + 'static>(
        &self,
        delay: Duration,
        act: impl FnOnce(&Arc<Server>) -> T + Send + 'static,
    ) -> Result<T, BmcError> {
        let latency = || random::millis(1, *lock(&LATENCY_MS));
        let detour = lock(&DETOUR).clone().filter(|(host, _)| *host == self.0.name);
        let server = detour.map_or_else(|| self.0.clone(), |(_, other)| other);
        let (answer, answered) = oneshot::channel();
        kernel::after(delay + latency(), move || {
            if !server.is_plugged_in() {
                return kernel::after(CONNECT_TIMEOUT, move || drop(answer));
            }
            let result = match kernel::now() < *lock(&REFUSES_UNTIL) {
                true => Err(BmcError::LoginRejected("the BMC refuses the login".to_owned())),
                false => Ok(()),
            };
            let result = result.map(|()| act(&server));
            // Nobody needs the answer if the caller has given up.
            kernel::after(latency(), move || drop(answer.send(result)));
        });
        match timeout(REQUEST_TIMEOUT, answered).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(BmcError::Other("the BMC accepts no connection".to_owned())),
            Err(_) => Err(BmcError::NoAnswer("the BMC does not answer".to_owned())),
        }
    }
}

fn reported_power(server: &Arc<Server>) -> Power {
    match server.is_on() && !*lock(&server.bmc_has_lost_track) {
        true => Power::Other("On".to_owned()),
        false => Power::Off,
    }
}

#[tonic::async_trait]
impl Bmc for Client {
    async fn power(&self) -> Result<Power, BmcError> {
        self.call(Duration::ZERO, reported_power).await
    }

    async fn read(&self) -> Result<(Power, Option<BmcSystem>), BmcError> {
        self.call(Duration::ZERO, |server| {
            let system = BmcSystem {
                path: "/redfish/v1/Systems/1".to_owned(),
                hardware_id: Some(hardware_id(server.name)),
            };
            (reported_power(server), Some(system))
        })
        .await
    }

    async fn check(&self) -> Result<Power, BmcError> {
        let power = self.power().await;
        // A BMC restarts some time after its check.
        if random::one_of([true, false, false]) {
            *lock(&self.0.bmc_has_lost_track) = true;
        }
        power
    }

    async fn reset(&self, to: Reset) -> Result<(), BmcError> {
        let delay = *lock(&COMMAND_DELAY);
        self.call(delay, move |server| {
            if to == Reset::ForceOff && lock(&server.switched_off).is_some() && random::one_of([true, false])
            {
                return Err(BmcError::Refused("it is off already".to_owned()));
            }
            note!("the BMC of {}: {to:?}", server.name);
            *lock(&server.bmc_has_lost_track) = false;
            let off = (to == Reset::ForceOff).then(|| {
                checks::check_switch_off(server.name);
                server.power_off()
            });
            let earlier = std::mem::replace(&mut *lock(&server.switched_off), off);
            drop(earlier);
            Ok(())
        })
        .await?
    }
}
