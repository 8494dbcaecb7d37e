//! Steps that import an image into a volume or move a volume. `StoredStep.number` is the new content ID. The first
//! volume of a move group represents the whole group, because its moves end together.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CancelVolumeMoveRequest, CommandResponse, DeleteVolume, StoredOperation, StoredStep, Volume, VolumeMove,
};

use super::action::{Action, Layer, ProgressSource, Status, Work, add_subject, cancelled, failed};
use crate::state::State;

pub(crate) struct Fill;

fn filled<'a>(state: &'a State, step: &StoredStep) -> Option<&'a Volume> {
    state
        .volume(&step.name)
        .filter(|volume| volume.content_id == step.number)
}

impl Action for Fill {
    fn name(&self) -> &'static str {
        "fill-volume"
    }

    fn title(&self, step: &StoredStep) -> String {
        format!("copy the image into volume {}", step.name)
    }

    fn bind(&self, _: &State, response: &CommandResponse, operation: &mut StoredOperation, at: usize) {
        let Some(volume) = &response.volume else { return };
        add_subject(operation, "volume", &volume.name);
        operation.steps[at].name.clone_from(&volume.name);
        operation.steps[at].number = volume.content_id;
        operation.volume_labels.clone_from(&volume.kept_for);
    }

    fn examine(&self, state: &State, _: &StoredOperation, step: &StoredStep) -> Status {
        match filled(state, step) {
            None => cancelled(format!("volume {} was deleted", step.name)),
            Some(volume) if !volume.importing => Status::Done,
            Some(volume) if volume.reason.is_some() => failed(volume.reason.as_ref()),
            Some(_) => Status::Running,
        }
    }

    fn work(&self, state: &State, step: &StoredStep) -> Work {
        let Some(volume) = filled(state, step) else {
            return Work::default();
        };
        match state.import_host(volume) {
            Some(host) => Work::on(host, ProgressSource::Content(step.number)),
            None => Work::without_host(state.import_pending_reason(volume), &[volume.pool.as_str()]),
        }
    }

    fn undo(&self, state: &State, step: &StoredStep) -> Option<Kind> {
        filled(state, step)
            .filter(|volume| volume.importing)
            .map(deletion)
    }

    fn layer(&self) -> Layer {
        Layer::Volume
    }
}

pub(super) fn deletion(volume: &Volume) -> Kind {
    Kind::DeleteVolume(DeleteVolume {
        name: volume.name.clone(),
        remove_content: true,
        purge: true,
    })
}

pub(crate) struct Move;

fn moving<'a>(state: &'a State, step: &StoredStep) -> Option<(&'a Volume, &'a VolumeMove)> {
    let volume = state.volume(&step.name)?;
    let moving = volume.moving.as_ref()?;
    (moving.content_id == step.number).then_some((volume, moving))
}

impl Action for Move {
    fn name(&self) -> &'static str {
        "move-volume"
    }

    fn title(&self, step: &StoredStep) -> String {
        format!("copy volume {} into its new pool", step.name)
    }

    fn bind(&self, _: &State, response: &CommandResponse, operation: &mut StoredOperation, at: usize) {
        let Some(volume) = &response.volume else { return };
        let Some(moving) = &volume.moving else { return };
        add_subject(operation, "volume", &volume.name);
        for member in moving.group.iter().flat_map(|group| &group.volumes) {
            add_subject(operation, "volume", member);
        }
        if !moving.migration.is_empty() {
            add_subject(operation, "migration", &moving.migration);
        }
        operation.steps[at].name.clone_from(&volume.name);
        operation.steps[at].number = moving.content_id;
    }

    fn examine(&self, state: &State, _: &StoredOperation, step: &StoredStep) -> Status {
        match state.volume(&step.name) {
            None => cancelled(format!("volume {} was deleted", step.name)),
            Some(volume) if volume.content_id == step.number => Status::Done,
            Some(_) if moving(state, step).is_some() => Status::Running,
            Some(volume) => failed(volume.move_failure.as_ref()),
        }
    }

    fn work(&self, state: &State, step: &StoredStep) -> Work {
        let Some((volume, moving)) = moving(state, step) else {
            return Work::default();
        };
        if let Some(migration) = state.migration(&moving.migration) {
            return Work::on(&migration.from, ProgressSource::Migration(migration.id.clone()));
        }
        let members = moving.group.iter().flat_map(|group| &group.volumes);
        let (volume, moving) = members
            .filter_map(|name| state.volume(name))
            .filter_map(|member| Some((member, member.moving.as_ref()?)))
            .find(|(_, moving)| moving.awaits_copy())
            .unwrap_or((volume, moving));
        match state.move_host(volume) {
            Some(host) => Work::on(host, ProgressSource::Content(moving.content_id)),
            None => Work::without_host(
                state.move_pending_reason(volume).unwrap_or_default(),
                &[volume.pool.as_str(), moving.pool.as_str()],
            ),
        }
    }

    fn undo(&self, state: &State, step: &StoredStep) -> Option<Kind> {
        moving(state, step)?;
        Some(Kind::CancelVolumeMove(CancelVolumeMoveRequest {
            name: step.name.clone(),
            content_id: step.number,
            ..CancelVolumeMoveRequest::default()
        }))
    }

    fn layer(&self) -> Layer {
        Layer::Volume
    }
}
