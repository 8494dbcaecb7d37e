//! Which VMMs have the latest state of each guest, and how guests end.
//!
//! During a hand-over both source and target have that state. Once one of them runs, the other's copy is outdated and
//! must never run. A guest ends with the last copy of its latest state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use drover_proto::v1::Reason;

use super::guest::Guest;
use crate::kernel::MachineId;

/// A guest that had run and has ended.
#[derive(Clone, Debug)]
pub struct Ending {
    /// Where its last copy was.
    pub machine: MachineId,
    /// The VM's name.
    pub vm: String,
    /// See [`super::Observed::guest`].
    pub guest: u64,
    /// Why it has ended.
    pub cause: Cause,
    /// For how long its VMM had hung, if it did.
    pub hung_for: Option<Duration>,
}

/// Why a guest has ended.
#[derive(Clone, Debug)]
pub enum Cause {
    /// A crash, a power cut or a kill by the simulator.
    Fault,
    /// It powered off, by itself or after the power button.
    Guest,
    /// Its agent destroyed the VMM in which it ran or was frozen.
    Destroyed(Reason),
    /// A post-copy broke, a disk was refused, or no side of a hand-over continued it.
    Lost,
}

#[derive(Default)]
struct Latest {
    resumes: u64,
    /// The VMMs that have this state, by number.
    copies: BTreeSet<u32>,
}

struct Fates {
    guests: BTreeMap<u64, Latest>,
    endings: Vec<Ending>,
}

fn fates() -> MutexGuard<'static, Fates> {
    static FATES: Mutex<Fates> = Mutex::new(Fates {
        guests: BTreeMap::new(),
        endings: Vec::new(),
    });
    FATES.lock().expect("a panic ends the run")
}

/// Takes the guests that have ended since the last call.
pub fn endings() -> Vec<Ending> {
    std::mem::take(&mut fates().endings)
}

/// The id of a new guest, from 1.
pub fn new_guest() -> u64 {
    let mut fates = fates();
    let id = fates.guests.len() as u64 + 1;
    fates.guests.insert(id, Latest::default());
    id
}

/// `vmm` runs `guest` from now on. Returns false if that is not the guest's latest state.
pub fn resume(guest: &mut Guest, vmm: u32) -> bool {
    let mut fates = fates();
    let latest = fates.guests.entry(guest.id).or_default();
    let is_latest = latest.resumes == guest.resumes;
    latest.resumes += 1;
    latest.copies = BTreeSet::from([vmm]);
    guest.resumes = latest.resumes;
    is_latest
}

/// `vmm` has received `guest`.
pub fn add_copy(guest: &Guest, vmm: u32) {
    let mut fates = fates();
    let latest = fates.guests.entry(guest.id).or_default();
    if latest.resumes == guest.resumes && guest.resumes > 0 {
        latest.copies.insert(vmm);
    }
}

/// `vmm` will never run its guest again. Records `ending` if it had the last copy.
pub fn drop_copy(vmm: u32, ending: Ending) {
    let mut fates = fates();
    let latest = fates.guests.entry(ending.guest).or_default();
    if latest.copies.remove(&vmm) && latest.copies.is_empty() {
        fates.endings.push(ending);
    }
}
