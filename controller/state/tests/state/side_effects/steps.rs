//! Tests that operations and drains keep their side effects, and that a drain's plan predicts them.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{DrainHostRequest, NoteDrain, OnStuck, OperationState, SideEffect, SideEffectKind};
use drover_state::{drain, drain_side_effects};

use crate::common::*;
use crate::hosts::drain_data::running;
use crate::operations::steps::{cancel, cluster, record, settle};

fn subjects(effects: &[SideEffect], kind: SideEffectKind) -> Vec<&str> {
    let of_kind = effects.iter().filter(|effect| effect.kind() == kind);
    of_kind
        .flat_map(|effect| &effect.subjects)
        .map(String::as_str)
        .collect()
}

#[test]
fn operation_keeps_its_side_effects_unless_it_is_undone() {
    for (end, overwritten) in [
        (OperationState::Succeeded, vec!["volume/data"]),
        (OperationState::Cancelled, vec![]),
    ] {
        let mut c = cluster();
        for kind in [take("vm1", "a"), stop("vm1")] {
            c.ok(kind);
            settle(&mut c);
        }
        let response = c.ok(restore("vm1", "a", ""));
        let id = &response.operation;
        assert_eq!(
            subjects(&response.side_effects, SideEffectKind::DataDeleted),
            ["volume/data"]
        );
        assert_eq!(record(&c, id).side_effects, response.side_effects);
        if end == OperationState::Cancelled {
            c.ok(cancel(id));
        }
        settle(&mut c);
        let ended = record(&c, id);
        assert_eq!(ended.state(), end);
        assert_eq!(
            subjects(&ended.side_effects, SideEffectKind::DataDeleted),
            overwritten
        );
    }
}

#[test]
fn drain_plan_lists_the_data_that_stays_and_the_vms_that_the_drain_stops() {
    let mut w = running();
    let mut request = DrainHostRequest {
        name: "host1".into(),
        ..DrainHostRequest::default()
    };
    let expected = |c: &Cluster, request: &DrainHostRequest| {
        let plan = drain::plan_as(&c.state, "host1", request.with_data).unwrap();
        drain_side_effects(&c.state, request, &plan)
    };
    let staying = expected(&w.c, &request);
    assert_eq!(
        subjects(&staying, SideEffectKind::DataKept),
        ["snapshot/vm1/nightly"]
    );

    w.c.ok(host_down("host2"));
    w.c.ok(host_down("host3"));
    assert!(subjects(&expected(&w.c, &request), SideEffectKind::VmsStopped).is_empty());
    request.set_on_stuck(OnStuck::Stop);
    assert_eq!(
        subjects(&expected(&w.c, &request), SideEffectKind::VmsStopped),
        ["vm/vm1"]
    );

    w.c.ok(Kind::DrainHost(request));
    w.c.ok(Kind::NoteDrain(NoteDrain {
        host: "host1".into(),
        vm: "vm1".into(),
        stops: true,
        ..NoteDrain::default()
    }));
    let kept = record(&w.c, "drain-host1").side_effects;
    assert_eq!(subjects(&kept, SideEffectKind::VmsStopped), ["vm/vm1"]);
}
