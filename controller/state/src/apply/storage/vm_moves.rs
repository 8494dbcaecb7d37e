//! Moves the volumes of a VM that is not running to a host, on request or because the VM cannot start otherwise. Also
//! moves a volume to a running VM's host before attaching it. Each move starts an operation.

use drover_proto::v1::{
    CommandResponse, GatherVolumes, MoveGroup, MoveVmRequest, MovedDisk, OperationState, Vm, VmSpec, Volume,
};
use drover_proto::{ApiError, Code};

use crate::apply::{Applied, Tx};
use crate::conflicts::{Intent, check_free};
use crate::fields::quoted;
use crate::migrations::following::{automatic_moves, followers, gatherable, takes_followers};
use crate::operations::kinds::DISK_ATTACHMENT;
use crate::scheduling::vm_moves::requested_moves;
use crate::state::{host_of, occupies, spec_of};
use crate::storage::volumes::check_pools;
use crate::vms::checks::wrong_vm_state;

impl Tx<'_> {
    pub(crate) fn move_vm(&mut self, request: &MoveVmRequest) -> Applied {
        self.check_operation_fits()?;
        let vm = self.known_vm("vm", &request.vm)?;
        let (host, moves) = requested_moves(self.state, vm, &request.to, &request.pool)?;
        // Bind unplaced volumes that already name the requested pool, so that placement does not reassign them.
        let disks = spec_of(vm).disks.clone();
        for disk in &disks {
            let is_there = |volume: &Volume| volume.unplaced && volume.pool == request.pool;
            if self.state.volume(&disk.volume).is_some_and(is_there)
                && let Some(volume) = self.state.volumes.get_mut(&disk.volume)
            {
                volume.unplaced = false;
            }
        }
        self.cancel_returns(&request.vm, "");
        if moves.is_empty() {
            self.arrive(&request.vm, &host);
            return Ok(self.vm_response(&request.vm, true));
        }
        self.begin_vm_move(&request.vm, &host, &moves)
    }

    pub(crate) fn gather_volumes(&mut self, gather: &GatherVolumes) -> Applied {
        self.check_operation_fits()?;
        let (name, vm) = (&gather.vm, self.known_vm("vm", &gather.vm)?);
        check_free(Intent::MoveVm, "vm", vm)?;
        if !vm.desired_running || occupies(vm) {
            let right = "only the volumes of a VM that waits for a host are gathered";
            return Err(wrong_vm_state(name, vm, right));
        }
        let Some(host) = self.state.host(&gather.host) else {
            let message = format!("host {} not found", quoted(&gather.host));
            return Err(ApiError::new(Code::HostNotFound, message).field("host"));
        };
        let spec = spec_of(vm);
        let moves = automatic_moves(self.state, spec, host, &gatherable(self.state, spec))?;
        if moves.is_empty() {
            let message = format!("{} has all volumes of {name} already", gather.host);
            return Err(ApiError::new(Code::SameHost, message).field("host"));
        }
        self.begin_vm_move(name, &gather.host, &moves)
    }

    fn begin_vm_move(&mut self, name: &str, host: &str, moves: &[MovedDisk]) -> Applied {
        let spec = spec_of(self.known_vm("vm", name)?);
        let group = MoveGroup {
            vm_uuid: spec.uuid.clone(),
            host: host.to_owned(),
            old_pin: spec.host.clone(),
            ..MoveGroup::default()
        };
        let moves: Vec<(&str, &str)> = (moves.iter())
            .map(|disk| (disk.volume.as_str(), disk.to_pool.as_str()))
            .collect();
        let volume = self.begin_group(&moves, group).volume;
        Ok(CommandResponse {
            volume,
            ..self.vm_response(name, true)
        })
    }

    /// Whether a running disk attachment operation has already moved the volume.
    pub(crate) fn was_fetched(&self, volume: &str) -> bool {
        let mut operations = self.state.operations_on(&format!("volume/{volume}"));
        operations.any(|operation| {
            operation.kind == DISK_ATTACHMENT.name && operation.state() == OperationState::Running
        })
    }

    /// The volume move needed before the disk in `new` can be attached; `None` if no move is needed or would help.
    pub(crate) fn move_before_attachment(
        &self,
        vm: &Vm,
        new: &VmSpec,
    ) -> Result<Option<MovedDisk>, ApiError> {
        let host = self.state.host(host_of(vm)).filter(|_| occupies(vm));
        let host = host.filter(|host| takes_followers(host) && check_pools(self.state, new, host).is_err());
        let volumes = followers(self.state, new);
        let Some(host) = host.filter(|_| !volumes.is_empty()) else {
            return Ok(None);
        };
        self.check_operation_fits()?;
        let moves = automatic_moves(self.state, new, host, &volumes);
        Ok(moves.map_err(|fault| fault.field("disk.volume"))?.pop())
    }

    /// Begins the move from [`Self::move_before_attachment`].
    pub(crate) fn fetch_volume(&mut self, vm: &str, disk: &MovedDisk) -> CommandResponse {
        let volume = self.begin_move(&disk.volume, &disk.to_pool, "").volume;
        CommandResponse {
            volume,
            ..self.vm_response(vm, true)
        }
    }
}
