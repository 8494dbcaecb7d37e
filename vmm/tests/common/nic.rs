//! A NIC without a tap and its driver without a guest: its queues on a [`Rig`], and a cable a pair to hold the other end of.

#![allow(dead_code, reason = "each test binary uses its part")]

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use drover_vmm::devices::virtio::net::{FRAME_BYTES_MAX, Mac, Net, NetBackend};
use vmm_sys_util::epoll::{ControlOperation, Epoll, EpollEvent, EventSet};

use super::driver::{Rig, Ring};

pub const MAC: Mac = [0x52, 0x54, 0, 1, 2, 3];

/// The device's ends of cables, one a pair of queues.
pub struct Cable {
    near: Vec<UnixDatagram>,
    sources: Vec<Epoll>,
    /// What the driver was said to take, each time.
    pub offloads: Mutex<Vec<u32>>,
    /// To how many pairs frames were said to come, each time.
    pub used: Mutex<Vec<usize>>,
    /// Frames that passed through a buffer of the device.
    pub buffered: AtomicUsize,
}

impl NetBackend for Cable {
    fn pairs(&self) -> usize {
        self.near.len()
    }
    fn receive(&self, pair: usize, into: &mut [u8]) -> io::Result<usize> {
        let bytes = self.near[pair].recv(into)?;
        self.buffered.fetch_add(1, Ordering::Relaxed);
        Ok(bytes)
    }
    fn send(&self, pair: usize, frame: &[u8]) -> io::Result<()> {
        self.buffered.fetch_add(1, Ordering::Relaxed);
        self.near[pair].send(frame).map(drop)
    }
    fn file(&self, pair: usize) -> Option<Arc<File>> {
        Some(Arc::new(
            self.near[pair].as_fd().try_clone_to_owned().unwrap().into(),
        ))
    }
    fn set_offloads(&self, offloads: u32) -> io::Result<()> {
        self.offloads.lock().unwrap().push(offloads);
        Ok(())
    }
    fn use_pairs(&self, pairs: usize) -> io::Result<()> {
        self.used.lock().unwrap().push(pairs);
        Ok(())
    }
    fn source(&self, pair: usize) -> &Epoll {
        &self.sources[pair]
    }
}

/// A NIC, its driver, which uses its first pair of queues, and the other ends of its cables.
pub struct Nic {
    pub rig: Rig,
    pub net: Arc<Net>,
    pub cable: Arc<Cable>,
    /// The first pair's.
    pub far: UnixDatagram,
    /// The others'.
    pub further: Vec<UnixDatagram>,
    pub receive: Ring,
    pub transmit: Ring,
    pub control: Ring,
}

impl Nic {
    /// One that nobody drives yet.
    pub fn new() -> Self {
        Self::of(1)
    }

    /// One with so many pairs of queues.
    pub fn of(pairs: u16) -> Self {
        let cables = (0..pairs).map(|_| UnixDatagram::pair().unwrap());
        let (near, mut further): (Vec<_>, Vec<_>) = cables.unzip();
        for end in near.iter().chain(&further) {
            end.set_nonblocking(true).unwrap();
        }
        let source = |end: &UnixDatagram| {
            let (source, event) = (Epoll::new().unwrap(), EpollEvent::new(EventSet::IN, 0));
            source.ctl(ControlOperation::Add, end.as_raw_fd(), event).unwrap();
            source
        };
        let cable = Arc::new(Cable {
            sources: near.iter().map(source).collect(),
            near,
            offloads: Mutex::default(),
            used: Mutex::default(),
            buffered: AtomicUsize::new(0),
        });
        let net = Arc::new(Net::new(cable.clone(), MAC, 1500));
        Self {
            rig: Rig::new(net.clone()),
            net,
            cable,
            far: further.remove(0),
            further,
            receive: Ring::new(0),
            transmit: Ring::new(1),
            control: Ring::new(2 * pairs),
        }
    }

    /// All that a driver does first, with all that is offered but `without`.
    pub fn start_without(&mut self, without: u64) {
        self.rig.start_without(without);
        let rings = [&mut self.transmit, &mut self.control];
        rings.into_iter().for_each(|ring| ring.set_up(&self.rig));
        self.receive = Ring::new(0);
    }

    /// A driven one without what is in `without`.
    pub fn without(without: u64) -> Self {
        let mut nic = Self::new();
        nic.start_without(without);
        nic
    }

    /// The driver's place in its queues, of another's whose state this one has taken over.
    pub fn go_on(&mut self, other: &Self) {
        for (own, of) in [
            (&mut self.receive, &other.receive),
            (&mut self.transmit, &other.transmit),
            (&mut self.control, &other.control),
        ] {
            *own = of.clone();
        }
    }

    /// What has come out of the cable's other end, frames with their headers.
    pub fn sent(&self) -> Vec<Vec<u8>> {
        let mut buffer = vec![0; FRAME_BYTES_MAX + 1];
        std::iter::from_fn(|| {
            let len = self.far.recv(&mut buffer).ok()?;
            Some(buffer[..len].to_vec())
        })
        .collect()
    }
}
