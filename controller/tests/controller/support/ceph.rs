//! A fake agent's answers about a managed Ceph, which has a monitor and an OSD on host1, and needs both.

use std::sync::atomic::{AtomicBool, Ordering};

use drover_proto::v1::{self, CephAction};
use tonic::Status;

pub const FSID: &str = "aaaaaaaa-0000-4000-8000-000000000000";
pub const ADDRESS: &str = "192.0.2.1";
pub const KEY: &str = "KKKKKKKKKKKKKKKKKKKKKKKKKKKKKKKKKKKKKK==";
/// Selects a Ceph whose OSD follows [`IS_DISK_DEAD`]. Only one test of a run may use it.
pub const KEY_OF_FAILING_CEPH: &str = "FFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFF==";
pub static IS_DISK_DEAD: AtomicBool = AtomicBool::new(false);

pub fn answer(request: &v1::CallCephRequest) -> Result<v1::CallCephResponse, Status> {
    let mut response = v1::CallCephResponse::default();
    let may_fail = request.maintenance_key == KEY_OF_FAILING_CEPH;
    match request.action() {
        CephAction::Locate => response.addresses.push(ADDRESS.into()),
        CephAction::CheckFencing => response.fencing_failure = "the lost writer still writes".into(),
        CephAction::Observe if request.maintenance_key == KEY || may_fail => {
            let osd = v1::CephOsd {
                uuid: FSID.replace('a', "0"),
                address: ADDRESS.into(),
                up: !(may_fail && IS_DISK_DEAD.load(Ordering::Relaxed)),
                is_in: true,
                serial: "S\"1".into(),
                ..Default::default()
            };
            let monitor = v1::CephMonitor {
                name: "host1".into(),
                address: ADDRESS.into(),
                in_quorum: true,
                clock_skew_ms: None,
            };
            response.observation = Some(v1::CephObservation {
                fsid: FSID.into(),
                osds: vec![osd],
                monitors: vec![monitor],
                answers: vec![v1::CephAnswer::default(); request.questions.len()],
                ..Default::default()
            });
        }
        _ => return Err(Status::unimplemented("no such Ceph")),
    }
    Ok(response)
}
