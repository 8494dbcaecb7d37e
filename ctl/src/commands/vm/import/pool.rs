//! Chooses one pool for all disks of an import, so that one host can run the VM.

use std::cmp::Reverse;

use drover_proto::v1;

use super::obstacles;
use super::plan::{DEFAULT_POOL, Plan};
use crate::commands::Session;
use crate::failure::Result;

/// A local pool, if no host has the default pool.
pub async fn instead_of_default(session: &Session, plan: &Plan) -> Result<Option<String>> {
    let hosts = obstacles::hosts(session).await?;
    Ok(local_pool(&plan.spec(), &hosts).map(str::to_owned))
}

/// The local pool with the most free space among the hosts that suit the VM best. The files are compressed and the volumes
/// thin, so the space that they need is unknown.
fn local_pool<'a>(vm: &v1::VmSpec, hosts: &'a [v1::Host]) -> Option<&'a str> {
    let mut ranked = Vec::new();
    for host in hosts {
        let Some(spec) = &host.spec else { continue };
        let offers = |pool: &str| spec.pools.iter().any(|has| has == pool);
        if offers(DEFAULT_POOL) {
            return None;
        }
        if !host.is_reachable() {
            continue;
        }
        let memory_mib = host.guest_capacity().memory_mib;
        let has_firmware = vm
            .firmware()
            .is_none_or(|firmware| firmware.is_in(&spec.firmware));
        let suitability = (
            has_firmware && vm.memory_mib <= memory_mib,
            host.cordon.is_none() && host.quarantined_ms == 0,
            vm.memory_mib <= memory_mib.saturating_sub(host.used_memory_mib),
        );
        for pool in spec.local_pools().filter(|pool| offers(pool)) {
            let status = host.pools.iter().find(|status| status.name == pool);
            let free_bytes = status.map_or(0, |status| status.free_bytes);
            ranked.push((Reverse((suitability, free_bytes)), pool));
        }
    }
    ranked.into_iter().min().map(|(_, pool)| pool)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(name: &str, state: v1::HostState, free_bytes: u64) -> v1::Host {
        let pool = format!("local-{name}");
        v1::Host {
            state: state.into(),
            spec: Some(v1::HostSpec {
                pools: vec![pool.clone()],
                local_pool: pool.clone(),
                ..v1::HostSpec::default()
            }),
            pools: vec![v1::PoolStatus {
                name: pool,
                free_bytes,
                ..v1::PoolStatus::default()
            }],
            ..v1::Host::default()
        }
    }

    #[test]
    fn without_a_default_pool_an_import_gets_the_emptiest_pool_of_a_live_host() {
        let mut hosts = [
            host("a", v1::HostState::Up, 1),
            host("b", v1::HostState::Up, 2),
            host("c", v1::HostState::Down, 3),
        ];
        let vm = v1::VmSpec::default();
        assert_eq!(local_pool(&vm, &hosts), Some("local-b"));
        hosts[2]
            .spec
            .as_mut()
            .unwrap()
            .pools
            .push(DEFAULT_POOL.to_owned());
        assert_eq!(local_pool(&vm, &hosts), None);
    }
}
