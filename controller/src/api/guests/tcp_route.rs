//! Routes connections to a guest's TCP port through the gateway host of its NAT network, wherever the VM runs.

use drover_proto::v1::{ConnectPortRequest, Vm, VmState};
use drover_proto::{ApiError, Code};
use drover_state::State;

use super::console::VmLocation;

/// Returns the gateway's agent and the first request to send to it. The guest address never comes from the client.
pub(super) fn route(
    state: &State,
    vm: &Vm,
    asked: ConnectPortRequest,
) -> Result<(VmLocation, ConnectPortRequest), ApiError> {
    let name = &asked.vm;
    if asked.port != 0 || asked.tcp_port > u32::from(u16::MAX) {
        let message = format!(
            "tcp_port is {} and port is {}, expected a tcp_port from 1 to 65535 and no port",
            asked.tcp_port, asked.port
        );
        return Err(ApiError::new(Code::InvalidArgument, message).field("tcp_port"));
    }
    let nics = vm.spec.iter().flat_map(|spec| &spec.nics);
    let mut nics = nics.filter(|nic| !nic.unplugged && !nic.link_down && !nic.ip.is_empty());
    let found = nics.find_map(|nic| Some((nic, state.network(&nic.network).filter(|network| network.nat)?)));
    let Some((nic, network)) = found else {
        let message = format!(
            "{name} has no NIC in a NAT network whose link is up; connect to its own address, or to a vsock port"
        );
        return Err(ApiError::new(Code::DeviceMissing, message).field("vm"));
    };
    if matches!(vm.state(), VmState::Stopped | VmState::Failed | VmState::Pending) {
        return Err(ApiError::new(Code::VmState, format!("{name} does not run; start it first")).field("vm"));
    }
    let Some(host) = state
        .host(&network.gateway_host)
        .filter(|host| host.is_reachable())
    else {
        let message = format!(
            "network {} has no reachable gateway host; see `ctl host check`",
            network.name
        );
        return Err(ApiError::new(Code::HostUnreachable, message));
    };
    let wanted = ConnectPortRequest {
        epoch: 0,
        network: network.name.clone(),
        address: nic.ip.clone(),
        ..asked
    };
    Ok((VmLocation::of_host(host), wanted))
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::command::Kind;
    use drover_proto::v1::{self, VmNic};

    use super::*;

    fn state() -> State {
        let host = v1::HostSpec {
            name: "host2".into(),
            agent_addr: "127.0.0.1:7101".into(),
            migration_ip: "127.0.0.1".into(),
            capacity: Some(v1::HostCapacity {
                cpus: 2,
                memory_mib: 1024,
            }),
            device_model: 1,
            boot_id: "boot-1".into(),
            vxlan: "10.0.0.2".into(),
            nat: "ok".into(),
            ..Default::default()
        };
        let network = Some(v1::Network {
            name: "nat0".into(),
            nat: true,
            ..Default::default()
        });
        let mut state = State::default();
        for kind in [
            Kind::RaiseFeatureLevel(v1::RaiseFeatureLevel { level: 3 }),
            Kind::RegisterHost(host),
            Kind::CreateNetwork(v1::CreateNetwork { network }),
        ] {
            let command = v1::Command {
                kind: Some(kind),
                ..Default::default()
            };
            assert_eq!(drover_state::apply(&mut state, &command).0.error, None);
        }
        state
    }

    #[test]
    fn a_connection_goes_through_the_gateway_to_the_vms_own_address() {
        let nics = vec![VmNic {
            network: "nat0".into(),
            ip: "10.9.0.2".into(),
            ..Default::default()
        }];
        let vm = Vm {
            spec: Some(v1::VmSpec {
                nics,
                ..Default::default()
            }),
            state: VmState::Running.into(),
            ..Default::default()
        };
        let go = |state: &State, tcp_port| {
            let asked = ConnectPortRequest {
                tcp_port,
                address: "10.9.0.3".into(),
                ..Default::default()
            };
            route(state, &vm, asked)
                .map(|(at, sent)| format!("{} {}", at.host, sent.address))
                .map_err(|fault| fault.code)
        };
        assert_eq!(go(&state(), 22).unwrap(), "host2 10.9.0.2");
        assert_eq!(go(&state(), 65_536), Err(Code::InvalidArgument));
    }
}
