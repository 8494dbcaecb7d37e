//! The description of a guest's CPU, which a migration sends before the pause, and the shorter state that follows it.
//!
//! It has what cannot change while the guest runs: each vCPU's CPUID, and everything that distinguishes an absent vCPU
//! from a new one. An absent vCPU has never run, because vCPUs cannot be removed. The state then has no CPUID, and only
//! the vCPUs that the guest has accepted by the pause. Their XSAVE areas lack the zeroes at the end, which can be half of the
//! state. Snapshots never use this.

use drover_migration::codec::CPU_DESCRIPTION_BYTES_MAX;
use drover_proto::ApiError;
use drover_proto::v1::{CpuidEntry, Msr};
use drover_vmm_config::VCPUS_MAX;
use kvm_bindings::{KVM_MAX_CPUID_ENTRIES, kvm_cpuid_entry2, kvm_msr_entry, kvm_xsave};
use prost::Message;

use super::{
    MSRS_MAX, Saved, bad, cpuid_entry, decode_part, encode_cpuid, encode_msrs, encode_vcpu, encode_with,
    msr_entry,
};

/// An XSAVE area is cut at a multiple of this size.
const XSAVE_STEP_BYTES: usize = 64;

/// The description of a guest's CPU.
#[derive(Debug, PartialEq)]
pub(crate) struct CpuDescription {
    /// The CPUID of each vCPU, in order of their ID.
    pub cpuids: Vec<Vec<kvm_cpuid_entry2>>,
    /// The last vCPUs, which were absent. The first vCPU is never among them.
    pub absent: Vec<AbsentVcpu>,
}

/// A vCPU that has never run.
#[derive(Debug, PartialEq)]
pub(crate) struct AbsentVcpu {
    /// The MSRs that describe the CPU.
    pub msrs: Vec<kvm_msr_entry>,
    /// TSC rate, kHz; 0 if KVM does not report it.
    pub tsc_khz: u32,
    /// Guest TSC minus host TSC, if KVM reports it.
    pub tsc_offset: Option<i64>,
}

/// The wire format. Fields are added, never changed or renumbered.
#[derive(Message)]
struct Encoded {
    #[prost(message, repeated, tag = "1")]
    cpuids: Vec<EncodedCpuid>,
    #[prost(message, repeated, tag = "2")]
    absent: Vec<EncodedAbsent>,
}

#[derive(Message)]
struct EncodedCpuid {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<CpuidEntry>,
}

#[derive(Message)]
struct EncodedAbsent {
    #[prost(message, repeated, tag = "1")]
    msrs: Vec<Msr>,
    #[prost(uint32, tag = "2")]
    tsc_khz: u32,
    #[prost(int64, optional, tag = "3")]
    tsc_offset: Option<i64>,
}

impl CpuDescription {
    /// The ID of the first absent vCPU, or else the number of vCPUs.
    pub(crate) fn first_absent(&self) -> usize {
        self.cpuids.len() - self.absent.len()
    }

    /// The vCPU with this ID, if it was absent.
    pub(crate) fn absent_vcpu(&self, id: usize) -> Option<&AbsentVcpu> {
        self.absent.get(id.checked_sub(self.first_absent())?)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let cpuids = self.cpuids.iter().map(|cpuid| EncodedCpuid {
            entries: encode_cpuid(cpuid),
        });
        let absent = self.absent.iter().map(|vcpu| EncodedAbsent {
            msrs: encode_msrs(&vcpu.msrs),
            tsc_khz: vcpu.tsc_khz,
            tsc_offset: vcpu.tsc_offset,
        });
        let encoded = Encoded {
            cpuids: cpuids.collect(),
            absent: absent.collect(),
        };
        encoded.encode_to_vec()
    }

    /// Decodes and checks a received description.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, ApiError> {
        if bytes.len() > CPU_DESCRIPTION_BYTES_MAX {
            return Err(bad(format!(
                "the CPU's description has {} bytes, at most {CPU_DESCRIPTION_BYTES_MAX} are allowed",
                bytes.len()
            )));
        }
        let Encoded { cpuids, absent } = Encoded::decode(bytes)
            .map_err(|error| bad(format!("the CPU's description cannot be decoded: {error}")))?;
        if cpuids.len() > VCPUS_MAX as usize || absent.len() >= cpuids.len() {
            return Err(bad(format!(
                "the CPU's description has {} vCPUs of which {} are absent, must have 1..={VCPUS_MAX} and a present one",
                cpuids.len(),
                absent.len()
            )));
        }
        let leaves = cpuids.iter().map(|cpuid| cpuid.entries.len()).max().unwrap_or(0);
        let msrs = absent.iter().map(|vcpu| vcpu.msrs.len()).max().unwrap_or(0);
        if msrs > MSRS_MAX || leaves > KVM_MAX_CPUID_ENTRIES {
            return Err(bad(format!(
                "the CPU's description has {msrs} MSRs and {leaves} CPUID leaves for a vCPU, at most {MSRS_MAX} and \
                 {KVM_MAX_CPUID_ENTRIES} are allowed"
            )));
        }
        let absent = absent.iter().map(|vcpu| AbsentVcpu {
            msrs: vcpu
                .msrs
                .iter()
                .map(|msr| msr_entry(msr.index, msr.value))
                .collect(),
            tsc_khz: vcpu.tsc_khz,
            tsc_offset: vcpu.tsc_offset,
        });
        Ok(Self {
            cpuids: cpuids
                .iter()
                .map(|cpuid| cpuid.entries.iter().map(cpuid_entry).collect())
                .collect(),
            absent: absent.collect(),
        })
    }

    /// Decodes and checks the state that follows this description, and adds the CPUID to its vCPUs. Each vCPU that it
    /// lacks is absent, and was described as such.
    pub(crate) fn decode_state(&self, bytes: &[u8]) -> Result<Saved, ApiError> {
        let possible = self.cpuids.len();
        let mut saved = decode_part(bytes, u32::try_from(possible).ok())?;
        let accepted = saved
            .acpi
            .vcpus()
            .map_or(possible, |vcpus| vcpus.accepted() as usize);
        if saved.vcpus.len() != accepted || accepted < self.first_absent() {
            return Err(bad(format!(
                "the saved state has {} vCPUs, but the guest has accepted {accepted}, and had {} before the pause",
                saved.vcpus.len(),
                self.first_absent()
            )));
        }
        for (vcpu, cpuid) in saved.vcpus.iter_mut().zip(&self.cpuids) {
            vcpu.cpuid.clone_from(cpuid);
        }
        Ok(saved)
    }
}

/// Encodes the state that follows a description.
pub(crate) fn encode_state(saved: &Saved) -> Vec<u8> {
    encode_with(saved, |id, vcpu| {
        let mut save = encode_vcpu(id, vcpu);
        let mut steps = save.xsave.chunks(XSAVE_STEP_BYTES);
        let last = steps.rposition(|step| step != [0; XSAVE_STEP_BYTES]);
        // A copy, so that the next vCPU reuses the whole area's memory.
        save.xsave = save.xsave[..last.map_or(0, |last| (last + 1) * XSAVE_STEP_BYTES)].to_vec();
        save
    })
}

/// Appends the zeroes that [`encode_state`] has left out.
pub(super) fn pad_xsave(xsave: &mut Vec<u8>) {
    xsave.resize(xsave.len().max(size_of::<kvm_xsave>()), 0);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::devices::acpi::Registers;
    use crate::save::tests::sample;
    use crate::save::{decode, encode};

    fn described(vcpus: u32, absent: u32) -> CpuDescription {
        let leaf = |ebx| kvm_cpuid_entry2 {
            function: 1,
            ebx,
            ..Default::default()
        };
        let vcpu = |index: u32| AbsentVcpu {
            msrs: vec![msr_entry(0x10a, 3)],
            tsc_khz: 2_400_000,
            tsc_offset: Some(-i64::from(index)),
        };
        CpuDescription {
            cpuids: (0..vcpus).map(|id| vec![leaf(id << 24)]).collect(),
            absent: (0..absent).map(vcpu).collect(),
        }
    }

    #[test]
    fn an_xsave_area_is_sent_without_its_last_zeroes_and_arrives_whole() {
        for word in [0, 15, 16, 207, 1023] {
            let mut saved = sample(1);
            saved.vcpus[0].xsave.region[word] = 1 << 31;
            let (whole, state) = (encode(&saved), encode_state(&saved));
            assert!(whole.len() - state.len() >= (1023 - word) / 16 * 64, "{word}");
            let arrived = described(1, 0).decode_state(&state).unwrap();
            assert_eq!(arrived.vcpus[0].xsave.region, saved.vcpus[0].xsave.region);
        }
    }

    /// A state with `vcpus` vCPUs without CPUID, of a guest that has `accepted` some, if it can get more.
    fn state(vcpus: u64, accepted: Option<u32>) -> Vec<u8> {
        let mut saved = sample(vcpus);
        saved.vcpus.iter_mut().for_each(|vcpu| vcpu.cpuid.clear());
        if let Some(accepted) = accepted {
            saved.acpi = Registers::default().with_vcpus(accepted);
        }
        encode(&saved)
    }

    #[test]
    fn a_description_survives_its_encoding() {
        let back = CpuDescription::decode(&described(128, 126).encode()).unwrap();
        assert_eq!(back, described(128, 126));
        let offset = |id| back.absent_vcpu(id).and_then(|vcpu| vcpu.tsc_offset);
        assert_eq!([1, 2, 127, 128].map(offset), [None, Some(0), Some(-125), None]);
    }

    #[test]
    fn a_malformed_description_is_refused_with_the_reason() {
        let (mut leaves, mut msrs) = (described(2, 1), described(2, 1));
        leaves.cpuids[1] = vec![kvm_cpuid_entry2::default(); KVM_MAX_CPUID_ENTRIES + 1];
        msrs.absent[0].msrs = vec![msr_entry(1, 1); MSRS_MAX + 1];
        for (bytes, want) in [
            (described(0, 0).encode(), "0 vCPUs"),
            (described(129, 0).encode(), "129 vCPUs"),
            (described(2, 2).encode(), "2 are absent"),
            (leaves.encode(), "CPUID leaves"),
            (msrs.encode(), "1025 MSRs"),
            (vec![0; CPU_DESCRIPTION_BYTES_MAX + 1], "at most"),
        ] {
            let fault = CpuDescription::decode(&bytes).unwrap_err();
            assert!(fault.message.contains(want), "{fault}");
        }
    }

    #[test]
    fn a_state_gets_its_cpuid_from_the_description_also_for_a_vcpu_accepted_since() {
        let cpu = described(5, 3);
        let saved = cpu.decode_state(&state(3, Some(3))).unwrap();
        let cpuids: Vec<_> = saved.vcpus.into_iter().map(|vcpu| vcpu.cpuid).collect();
        assert_eq!(cpuids, cpu.cpuids[..3]);
        assert!(described(2, 0).decode_state(&state(2, None)).is_ok());
    }

    #[test]
    fn a_state_must_have_exactly_the_vcpus_that_may_run() {
        for (vcpus, accepted) in [(2, Some(3)), (3, Some(2)), (1, Some(1)), (6, Some(6)), (2, None)] {
            let saved = described(5, 3).decode_state(&state(vcpus, accepted));
            assert!(saved.is_err(), "{vcpus} of {accepted:?}");
        }
        assert!(decode(&state(2, Some(3))).is_err(), "without a description");
    }

    proptest! {
        #[test]
        fn a_damaged_description_is_refused_or_decodes_to_one_that_encodes(
            flips in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..8),
        ) {
            let mut bytes = described(4, 2).encode();
            for (at, value) in flips {
                let at = at.index(bytes.len());
                bytes[at] = value;
            }
            if let Ok(cpu) = CpuDescription::decode(&bytes) {
                prop_assert!(cpu.first_absent() > 0);
                prop_assert_eq!(CpuDescription::decode(&cpu.encode()).unwrap(), cpu);
            }
        }
    }
}
