//! The description of the guest's CPU: when it is sent, and what happens if the target refuses it or is too old.

use std::io::Write;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use drover_migration::codec::{self, HelloAck, Message, Refusal};
use drover_migration::handshake::feature;
use drover_migration::source::{self, Outcome};
use drover_proto::{ApiError, Code};

use crate::common::cluster::{Cluster, assert_moved, filled_vm_of, quiet, source_params, target_params};
use crate::common::{FakeVm, Flaw, once};

const PAGES: u64 = 256;
/// Longer than the blackout that the tests allow.
const TOO_LONG: Duration = Duration::from_secs(3600);

fn describing(vm: FakeVm, whole_state_time: Duration) -> FakeVm {
    vm.lock().whole_state_time = Some(whole_state_time);
    vm
}

#[test]
fn the_target_gets_the_description_and_the_lower_costs_apply() {
    for streams in [1, 2] {
        let (source, target) = (describing(filled_vm_of(PAGES), TOO_LONG), FakeVm::new(PAGES));
        let params = source_params(streams, false);
        let (outcome, received) =
            Cluster::new().migrate((&source, &target), &params, &target_params(false), |_| {});
        assert!(matches!(outcome, Outcome::AwaitOutcome), "{outcome:?}");
        received.unwrap();
        assert_moved(&source, &target);
        assert_eq!(target.lock().descriptions, [b"cpuid".to_vec()]);
    }
}

#[test]
fn a_cpu_that_the_target_refuses_ends_the_migration_without_a_pause() {
    let (source, target) = (
        describing(filled_vm_of(PAGES), Duration::ZERO),
        FakeVm::new(PAGES),
    );
    target.lock().flaw = Some(Flaw::PrepareCpu);
    let params = source_params(2, false);
    let (outcome, received) =
        Cluster::new().migrate((&source, &target), &params, &target_params(false), |_| {});
    assert!(
        matches!(&outcome, Outcome::FailedRunning(fault) if fault.code == Code::BadState),
        "{outcome:?}"
    );
    assert!(received.is_err());
    assert_eq!(source.lock().pauses, 0);
}

#[test]
fn without_an_agreed_description_the_costs_of_the_whole_state_apply() {
    for (whole_state_time, code) in [(TOO_LONG, Code::NoConvergence), (Duration::ZERO, Code::LinkLost)] {
        // The target agrees to no optional feature, and says nothing after that.
        let (stream, mut target) = UnixStream::pair().unwrap();
        let ack = Message::HelloAck(HelloAck {
            version: 2,
            features: feature::REQUIRED,
            ..HelloAck::default()
        });
        let mut frame = Vec::new();
        codec::encode(&ack, 0, &mut frame).unwrap();
        target.write_all(&frame).unwrap();
        target.shutdown(Shutdown::Write).unwrap();
        let vm = describing(FakeVm::new(4), whole_state_time);
        let outcome = source::run(&vm, once(stream), &source_params(1, false), &quiet());
        assert!(
            matches!(&outcome, Outcome::FailedRunning(fault) if fault.code == code),
            "{outcome:?}"
        );
        assert!(vm.lock().descriptions.is_empty());
    }
}

#[test]
fn an_upgrade_whose_description_or_changed_blocks_are_refused_reports_that_the_vm_runs() {
    for features in [feature::CPU_DESCRIPTION, feature::CHANGED_BLOCKS] {
        let (stream, mut target) = UnixStream::pair().unwrap();
        let ack = Message::HelloAck(HelloAck {
            version: 2,
            features,
            ..HelloAck::default()
        });
        let refusal = Message::Refusal(Refusal::from(&ApiError::new(Code::BadState, "refused")));
        for (sequence, message) in [(0, ack), (1, refusal)] {
            let mut frame = Vec::new();
            codec::encode(&message, sequence, &mut frame).unwrap();
            target.write_all(&frame).unwrap();
        }
        target.shutdown(Shutdown::Write).unwrap();
        let vm = describing(FakeVm::new(4), Duration::ZERO);
        // Large enough for the source to wait for an answer.
        vm.lock().changed_blocks = vec![vec![1; 16 << 10]];
        let params = source::Params {
            local: true,
            ..source_params(0, false)
        };
        let outcome = source::run(&vm, once(stream), &params, &quiet());
        assert!(
            matches!(&outcome, Outcome::FailedRunning(fault) if fault.code == Code::BadState),
            "{features:#x}: {outcome:?}"
        );
        assert_eq!(vm.lock().pauses, 0);
    }
}
