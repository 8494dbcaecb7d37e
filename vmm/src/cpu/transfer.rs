//! Describes, saves and restores all vCPUs of a VM, and estimates how much of a blackout that takes.
//!
//! The first vCPU is handled alone, right after the VM's clock, because the others' TSC is derived from it. The caller
//! shares the others with short-lived threads, which inherit its system call filter.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use std::{iter, slice, thread};

use drover_proto::ApiError;
use drover_vmm_config::CpuProfile;

use super::host::HostCpu;
use super::state::{self, TscPlan};
use super::vcpu::{Gate, VcpuCell};
use crate::save::description::CpuDescription;
use crate::save::{SavedVcpu, bad};
use crate::sys::caps::Caps;

/// Fewer vCPUs do not pay for starting a thread.
const VCPUS_PER_THREAD_MIN: usize = 4;
/// The caller starts the threads one after another, so more would find no work left.
const THREADS_MAX: usize = 8;

/// Time to save and restore a vCPU, twice the measured value.
const VCPU_TIME: Duration = Duration::from_micros(200);
/// Time allowed for the two or three calls that set the TSC of an absent vCPU.
const ABSENT_VCPU_TIME: Duration = Duration::from_micros(10);
/// Size of a vCPU's state: 6 KiB of KVM's structures, and the MSRs.
const VCPU_BYTES: usize = 8 << 10;
/// Size allowed for a vCPU's CPUID.
const CPUID_BYTES: usize = 2 << 10;

/// What a saved state contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Extent {
    /// Everything, as snapshots and older VMMs need it.
    Whole,
    /// Only this number of vCPUs, without their CPUID. The rest is in a [`CpuDescription`].
    Accepted(usize),
}

impl Extent {
    /// The number of saved vCPUs, if the VM has `possible` ones.
    fn vcpus(self, possible: usize) -> usize {
        match self {
            Self::Whole => possible,
            Self::Accepted(count) => count,
        }
    }

    /// The time and the bytes that the vCPUs add to a blackout, if both hosts have that many `processors`.
    pub(crate) fn costs(self, possible: usize, processors: usize) -> (Duration, u64) {
        let saved = self.vcpus(possible);
        let (threads, bytes) = match self {
            // An older target restores one vCPU after another.
            Self::Whole => (1, VCPU_BYTES + CPUID_BYTES),
            Self::Accepted(_) => (threads(saved, processors), VCPU_BYTES),
        };
        let times = |count: usize| u32::try_from(count).expect("a VM has few vCPUs");
        let in_turn = 1 + saved.saturating_sub(1).div_ceil(threads);
        let time = VCPU_TIME * times(in_turn) + ABSENT_VCPU_TIME * times(possible - saved);
        (time, (saved * bytes) as u64)
    }
}

/// The vCPUs of a VM, and what their host offers.
pub(crate) struct Vcpus<'a> {
    pub cells: &'a [Arc<VcpuCell>],
    pub caps: &'a Caps,
    pub msr_indices: &'a [u32],
    pub host_cpu: &'a HostCpu,
    pub profile: CpuProfile,
    /// Number of processors that the VMM may use.
    pub processors: usize,
}

impl Vcpus<'_> {
    /// Describes the CPU of a guest that may be running.
    pub(crate) fn describe(&self, gate: &Gate) -> Result<CpuDescription, ApiError> {
        // From the last one down, because the guest may accept the first ones in the meantime.
        let mut absent = (self.cells.iter().rev())
            .map_while(|cell| {
                gate.if_absent(cell, |fd| state::describe_absent(fd, self.caps, self.msr_indices))
            })
            .collect::<Result<Vec<_>, _>>()?;
        absent.reverse();
        Ok(CpuDescription {
            cpuids: self.cells.iter().map(|cell| cell.cpuid().clone()).collect(),
            absent,
        })
    }

    /// Gives new vCPUs their CPUID, and the absent ones all of their state except for the TSC.
    pub(crate) fn prepare(&self, cpu: &CpuDescription) -> Result<(), ApiError> {
        if cpu.cpuids.len() != self.cells.len() {
            return Err(bad(format!(
                "the source's VM has {} vCPUs, this one was built with {}",
                cpu.cpuids.len(),
                self.cells.len()
            )));
        }
        for (id, (cell, cpuid)) in self.cells.iter().zip(&cpu.cpuids).enumerate() {
            let absent = cpu.absent_vcpu(id);
            let msrs = absent.map_or(&[][..], |vcpu| vcpu.msrs.as_slice());
            state::check_features(cpuid, msrs, self.host_cpu, self.profile)?;
            state::prepare(&cell.fd(), cpuid, absent).map_err(|fault| of_vcpu(id, &fault))?;
            cell.cpuid().clone_from(cpuid);
        }
        Ok(())
    }

    /// Saves the vCPUs of a paused VM.
    pub(crate) fn save(&self, extent: Extent) -> Result<Vec<SavedVcpu>, ApiError> {
        let count = extent.vcpus(self.cells.len());
        in_parallel(count, threads(count, self.processors), |id| {
            let cell = &self.cells[id];
            let cpuid = match extent {
                Extent::Whole => cell.cpuid().clone(),
                Extent::Accepted(_) => Vec::new(),
            };
            state::save(&cell.fd(), self.caps, self.msr_indices, &cpuid)
        })
    }

    /// Checks and restores the vCPUs. Those that `saved` lacks are absent in the description with which they were
    /// [`prepared`](Self::prepare).
    pub(crate) fn restore(
        &self,
        saved: &[SavedVcpu],
        prepared: Option<&CpuDescription>,
        plan: &TscPlan,
    ) -> Result<(), ApiError> {
        let restore = |id: usize| {
            let cell = &self.cells[id];
            let Some(vcpu) = saved.get(id) else {
                let absent = prepared.and_then(|cpu| cpu.absent_vcpu(id));
                let absent = absent.ok_or_else(|| bad("it is neither saved nor absent"))?;
                return state::restore_absent(&cell.fd(), self.caps, absent, &saved[0], plan);
            };
            state::check_cpuid(slice::from_ref(vcpu), self.host_cpu, self.profile)?;
            if prepared.is_some() {
                return state::restore_prepared(&cell.fd(), self.caps, vcpu, plan);
            }
            cell.cpuid().clone_from(&vcpu.cpuid);
            state::restore(&cell.fd(), self.caps, vcpu, plan)
        };
        let threads = threads(saved.len(), self.processors);
        in_parallel(self.cells.len(), threads, |id| {
            restore(id).map_err(|fault| of_vcpu(id, &fault))
        })
        .map(drop)
    }
}

fn of_vcpu(id: usize, fault: &ApiError) -> ApiError {
    ApiError::new(fault.code, format!("vCPU {id}: {}", fault.message))
}

/// The number of threads that save or restore so many vCPUs, including the caller.
fn threads(vcpus: usize, processors: usize) -> usize {
    (vcpus / VCPUS_PER_THREAD_MIN)
        .min(processors)
        .clamp(1, THREADS_MAX)
}

/// Calls `work` for 0, and after that for the other IDs below `count`, on at most `threads` threads including this one.
/// Returns the results in order, or the error of the lowest ID.
fn in_parallel<R: Send>(
    count: usize,
    threads: usize,
    work: impl Fn(usize) -> Result<R, ApiError> + Sync,
) -> Result<Vec<R>, ApiError> {
    let first = work(0)?;
    let next = AtomicUsize::new(1);
    let worker = || {
        let ids = iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed)).take_while(|id| *id < count);
        ids.map(|id| (id, work(id))).collect::<Vec<_>>()
    };
    let mut others = thread::scope(|scope| {
        // If a thread cannot start, the others do its share.
        let start = |_| {
            let helper = thread::Builder::new().name("state-helper".to_owned());
            helper.spawn_scoped(scope, worker).ok()
        };
        let helpers: Vec<_> = (1..threads).map_while(start).collect();
        let mut results = worker();
        for helper in helpers {
            results.extend(helper.join().expect("no helper thread panics"));
        }
        results
    });
    others.sort_by_key(|(id, _)| *id);
    iter::once(Ok(first))
        .chain(others.into_iter().map(|(_, result)| result))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::sync::{Condvar, Mutex};

    use super::*;

    #[test]
    fn the_first_vcpu_is_handled_alone_and_the_others_at_the_same_time() {
        let (begun, changed) = (Mutex::new(Vec::new()), Condvar::new());
        let results = in_parallel(5, 4, |id| {
            let mut ids = begun.lock().unwrap();
            ids.push(id);
            changed.notify_all();
            let patience = Duration::from_secs(60);
            let waited = changed.wait_timeout_while(ids, patience, |ids| id > 0 && ids.len() < 5);
            Ok((id, waited.unwrap().0.len()))
        });
        assert_eq!(results.unwrap(), [(0, 1), (1, 5), (2, 5), (3, 5), (4, 5)]);
    }

    #[test]
    fn the_error_of_the_lowest_vcpu_is_reported() {
        for failing in [0, 1, 77] {
            let work = |id: usize| {
                if id < failing {
                    Ok(())
                } else {
                    Err(bad(id.to_string()))
                }
            };
            assert_eq!(
                in_parallel(128, 8, work).unwrap_err().message,
                failing.to_string()
            );
        }
    }

    #[test]
    fn the_estimate_counts_absent_vcpus_and_threads_only_after_a_description() {
        let micros = |(time, bytes): (Duration, u64)| (time.as_micros(), bytes >> 10);
        assert_eq!(micros(Extent::Accepted(1).costs(1, 64)), (200, 8));
        assert_eq!(micros(Extent::Accepted(1).costs(128, 64)), (1_470, 8));
        assert_eq!(micros(Extent::Accepted(128).costs(128, 64)), (3_400, 1024));
        assert_eq!(micros(Extent::Accepted(128).costs(128, 2)), (13_000, 1024));
        assert_eq!(micros(Extent::Whole.costs(128, 64)), (25_600, 1280));
    }
}
