//! Compares indexes, cached revisions, touched topics and grant scopes with a recomputation. The property test and the scenarios
//! apply their commands through [`apply_checked`].

use drover_proto::v1::{Command, CommandResponse, Vm, VmSpec, VmState};
use drover_state::{Effect, GrantScope, HostView, State, Topic, apply, desired, grants, host_of, occupies};

fn host_names(state: &State) -> impl Iterator<Item = &str> {
    state.hosts().flat_map(|host| &host.spec).map(|spec| &*spec.name)
}

pub fn apply_checked(state: &mut State, command: &Command) -> CommandResponse {
    let before = state.clone();
    let known: Vec<_> = host_names(&before)
        .map(|host| (host, desired(&before, host)))
        .collect();
    let (response, effects) = apply(state, command);
    let is_touched = |topic| {
        [topic, Topic::Everything]
            .into_iter()
            .any(|topic| effects.contains(&Effect::Touched(topic)))
    };
    if response.error.is_some() && !effects.iter().any(|effect| matches!(effect, Effect::Touched(_))) {
        return response;
    }
    let rebuilt = State::decode(&state.encode()).unwrap();
    assert!(*state == rebuilt, "an index differs after {command:?}");
    queries_equal_scans(state);
    grants_outside_the_scope_stay(&before, state, command);
    for (host, mut known) in known {
        let expected = desired(&rebuilt, host);
        let is_woken = is_touched(Topic::Host(host.to_owned()))
            || HostView::new(&before, host).peer_topics().any(is_touched);
        assert!(is_woken || known == expected, "{host} sleeps after {command:?}");
        assert_eq!(HostView::new(state, host).grants(), grants(&rebuilt, host));
        known.update(HostView::new(state, host).answer(&known.next_request()));
        assert_eq!(known, expected, "{host} after {command:?}");
    }
    response
}

fn grants_outside_the_scope_stay(before: &State, after: &State, command: &Command) {
    let scope = GrantScope::of(command);
    for host in host_names(before).filter(|host| !GrantScope::may_affect(&[&scope], before, host)) {
        let kept = grants(after, host);
        for grant in grants(before, host) {
            assert!(
                kept.contains(&grant),
                "{grant:?} is outside the scope of {command:?}"
            );
        }
        let [old, new] = [before, after].map(|state| {
            let host = state.host(host).unwrap();
            (host.state(), &host.terms, state.settings().lease_ms)
        });
        assert_eq!(old, new, "{host} is outside the scope of {command:?}");
    }
}

fn queries_equal_scans(state: &State) {
    let scan = |fits: &dyn Fn(&Vm) -> bool| state.vms().filter(|vm| fits(vm)).collect::<Vec<_>>();
    let with_spec =
        |fits: &dyn Fn(&VmSpec) -> bool| scan(&|vm| vm.spec.iter().chain(&vm.spec_before_restore).any(fits));
    assert!(
        state
            .waiting_vms()
            .eq(scan(&|vm| vm.desired_running && !occupies(vm)))
    );
    assert!(state.lost_vms().eq(scan(&|vm| vm.state() == VmState::Unknown)));
    assert!(state.vms_shutting_down().eq(scan(&|vm| vm.shutdown != 0)));
    assert!(
        state
            .active_migrations()
            .eq(state.vms().filter_map(|vm| state.migration(&vm.migration)))
    );
    for (host, (_, usage)) in host_names(state).zip(state.hosts_with_usage()) {
        assert!(state.vms_on(host).eq(scan(&|vm| host_of(vm) == host)));
        let runs = scan(&|vm| host_of(vm) == host && occupies(vm));
        assert_eq!((usage, usage.vms as usize), (state.usage(host), runs.len()));
        if state.active_migrations().next().is_none() {
            assert_eq!(
                usage.memory_mib,
                runs.iter()
                    .flat_map(|vm| &vm.spec)
                    .map(|spec| spec.memory_mib)
                    .sum::<u64>()
            );
        }
    }
    for volume in state.volumes_with_users() {
        assert!(state.vms_with_volume(&volume.name).eq(with_spec(&|spec| {
            spec.disks.iter().any(|disk| disk.volume == volume.name)
        })));
    }
    for network in state.networks() {
        assert!(state.vms_in_network(&network.name).eq(with_spec(&|spec| {
            spec.nics.iter().any(|nic| nic.network == network.name)
        })));
    }
}
