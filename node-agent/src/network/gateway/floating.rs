//! The floating address of a NAT network, in the hosts' LAN.
//!
//! A host without a lease cannot tell whether the controllers are down or have chosen another gateway host. But only
//! the LAN is affected by a duplicate address, so the host checks it with an ARP probe in each round. The probes of a host
//! with a lease are marked as claims.
//!
//! | the host | with a lease | without |
//! | --- | --- | --- |
//! | lacks the address | takes it when nobody else answers for it | waits |
//! | holds it | renews and announces it | renews it, until it hears a claim or another holder, or loses its carrier |
//!
//! The rules of `stand_in` take over while no agent runs.

use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::addresses::{Address, Addresses};
use super::arp::Arp;
use crate::network::packet::{FRAME_MAX, PacketSocket};
use crate::network::plan::{Link, Names};
use crate::network::rules::check_device;

/// How long answers to a probe are awaited.
const ROUND: Duration = Duration::from_secs(1);
/// Number of unanswered probes before the address is taken. A single probe could be lost.
const SILENT_ROUNDS: u32 = 2;
/// The target MAC that marks an ARP probe as a claim to the address. Other machines ignore this field in a request.
pub const CLAIM: [u8; 6] = *b"drover";

/// Expiry of the host's lease, until which the controllers consider the host up.
#[derive(Clone, Debug, Default)]
pub struct HostLease(Arc<Mutex<Option<Instant>>>);

impl HostLease {
    /// Sets the lease to expire after `remaining`.
    pub fn renew(&self, remaining: Duration) {
        *self.0.lock().expect("no task panics with the lock") = Instant::now().checked_add(remaining);
    }

    fn is_valid(&self) -> bool {
        let until = *self.0.lock().expect("no task panics with the lock");
        until.is_some_and(|until| Instant::now() < until)
    }
}

/// A floating address, and the host's network device in the same LAN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    pub ip: Ipv4Addr,
    device: u32,
    /// The name of `device`, safe for use in nftables rules.
    pub device_name: String,
    pub mac: [u8; 6],
    has_carrier: bool,
    /// The host's own MACs, needed because its other devices in the same LAN also answer ARP probes.
    own_macs: Vec<[u8; 6]>,
}

impl Place {
    /// # Errors
    /// This host cannot hold the address.
    pub fn find(text: &str, names: &Names, links: &[Link], own: &[Address]) -> io::Result<Self> {
        let refuse = |why: &str| {
            io::Error::other(format!(
                "floating address {text:?} {why}: choose a free address in the hosts' LAN"
            ))
        };
        let ip: Ipv4Addr = text.parse().map_err(|_| refuse("is no IPv4 address"))?;
        if own.iter().any(|own| own.ip == ip) {
            return Err(refuse("belongs to this host"));
        }
        if own.iter().any(|own| own.is_reserved(ip)) {
            return Err(refuse("is the first or last address of a subnet"));
        }
        let links = links.iter().filter(|link| !names.owns(&link.name));
        let is_in_lan = |link: &&Link| {
            own.iter()
                .any(|own| own.device == link.index && own.is_neighbour(ip))
        };
        let found = links
            .clone()
            .filter(is_in_lan)
            .find_map(|link| Some((link, link.mac?)));
        let (link, mac) = found.ok_or_else(|| refuse("is in no subnet of this host"))?;
        check_device(&link.name)?;
        Ok(Self {
            ip,
            device: link.index,
            device_name: link.name.clone(),
            mac,
            has_carrier: link.has_carrier,
            own_macs: links.filter_map(|link| link.mac).collect(),
        })
    }

    /// Adds the address without a probe.
    pub async fn take_back(&self) -> io::Result<()> {
        Addresses::connect()?.hold(self.device, self.ip).await
    }

    async fn keep(&self, lease: &HostLease) -> io::Result<()> {
        let (addresses, socket) = (Addresses::connect()?, PacketSocket::open(self.device)?);
        let (mut silent_rounds, mut last_rival) = (0_u32, None);
        loop {
            let has_lease = lease.is_valid();
            let rival = self.probe(&socket, has_lease).await?;
            if let Some(mac) = rival.filter(|_| rival != last_rival) {
                tracing::warn!(address = %self.ip, "the machine {mac:02x?} uses or claims the floating address");
            }
            last_rival = rival;
            let is_alone = rival.is_none() && self.has_carrier;
            silent_rounds = if is_alone {
                silent_rounds.saturating_add(1)
            } else {
                0
            };
            let may_hold = if addresses.holds(self.device, self.ip).await? {
                has_lease || is_alone
            } else {
                has_lease && silent_rounds >= SILENT_ROUNDS
            };
            if !may_hold {
                addresses.release(self.device, self.ip).await?;
                continue;
            }
            addresses.hold(self.device, self.ip).await?;
            if has_lease {
                socket.send(&Arp::announcement(self.mac, self.ip).request())?;
            }
        }
    }

    /// Sends a probe and listens for one round. Returns the MAC of another machine that uses or claims the address.
    async fn probe(&self, socket: &PacketSocket, claims: bool) -> io::Result<Option<[u8; 6]>> {
        let probe = Arp {
            sender_mac: self.mac,
            sender: Ipv4Addr::UNSPECIFIED,
            target_mac: if claims { CLAIM } else { [0; 6] },
            target: self.ip,
        };
        socket.send(&probe.request())?;
        let (end, mut buffer, mut rival) = (Instant::now() + ROUND, [0; FRAME_MAX], None);
        while let Ok(frame) = timeout_at(end, socket.next(&mut buffer)).await {
            if let Some(arp) = Arp::parse(frame?)
                && !self.own_macs.contains(&arp.sender_mac)
                && (arp.sender == self.ip || arp.target == self.ip && arp.target_mac == CLAIM)
            {
                rival = Some(arp.sender_mac);
            }
        }
        Ok(rival)
    }
}

/// The task that maintains one floating address. After a drop the address stays configured, for the next agent.
#[derive(Default)]
pub struct FloatingAddress {
    place: Option<Place>,
    task: JoinSet<()>,
}

impl FloatingAddress {
    /// Whether a floating address is configured, even if the host has not acquired it yet.
    pub fn is_set(&self) -> bool {
        self.place.is_some()
    }

    /// The floating address, if the host currently holds it.
    pub fn held(&self, own: &[Address]) -> Option<&Place> {
        let is_held = |place: &&Place| own.iter().any(|own| own.floats_at(place.device, place.ip));
        self.place.as_ref().filter(is_held)
    }

    /// Starts maintaining the address in `place`, and releases the previous address if it differs.
    pub async fn set(&mut self, place: Option<Place>, lease: &HostLease) -> io::Result<()> {
        if self.place == place {
            return Ok(());
        }
        self.task.shutdown().await;
        if let Some(old) = self.place.take()
            && place
                .as_ref()
                .is_none_or(|new| (new.device, new.ip) != (old.device, old.ip))
        {
            Addresses::connect()?.release(old.device, old.ip).await?;
        }
        self.place.clone_from(&place);
        if let Some(place) = place {
            let lease = lease.clone();
            self.task.spawn(async move {
                while let Err(error) = place.keep(&lease).await {
                    tracing::warn!(address = %place.ip, "cannot keep the floating address: {error}");
                    sleep(5 * ROUND).await;
                }
            });
        }
        Ok(())
    }
}
