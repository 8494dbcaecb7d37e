//! `ctl volume create|resize|list|delete`.

use drover_proto::{Code, v1};
use drover_views::{VolumeState, VolumeView};

use super::bar::Bar;
use super::{POLL_INTERVAL, Session};
use crate::args::VolumeCommand;
use crate::client::RetryPolicy;
use crate::failure::{CliError, Exit, Result};

/// `ctl volume …`
pub async fn run(session: &Session, command: &VolumeCommand) -> Result<()> {
    match command {
        VolumeCommand::Create {
            name,
            size,
            image,
            nbd,
            pool,
            no_wait,
        } => {
            let volume = v1::Volume {
                name: name.clone(),
                pool: if nbd.is_none() {
                    pool.clone()
                } else {
                    String::new()
                },
                export: nbd.clone().unwrap_or_default(),
                size_bytes: size.unwrap_or(0).saturating_mul(1 << 20),
                image: image.clone().unwrap_or_default(),
                ..v1::Volume::default()
            };
            let created = VolumeView::from(session.client.create_volume(volume).await?);
            if created.image != *image || created.export.is_some() != nbd.is_some() {
                // It is empty, and nobody has it.
                session.client.delete_volume(name, false).await?;
                let message = "the controllers are too old for such volumes; upgrade them";
                return Err(CliError::new(
                    Exit::Refused,
                    Code::ProtocolVersion.as_str(),
                    message,
                ));
            }
            let view = match no_wait {
                true => created,
                false => filled(session, created).await?,
            };
            session.out.done(&view, &view.sentence())?;
            warn_if_promised(session, &view).await;
            Ok(())
        }
        VolumeCommand::Resize { volume, size } => {
            let bytes = size.saturating_mul(1 << 20);
            let view = VolumeView::from(session.client.resize_volume(volume, bytes).await?);
            let sentence = format!("{} resized to {}", view.name, view.size());
            session.out.done(&view, &sentence)?;
            warn_if_promised(session, &view).await;
            Ok(())
        }
        VolumeCommand::List => {
            let volumes = session.client.volumes().await?;
            let mut views: Vec<_> = volumes.into_iter().map(VolumeView::from).collect();
            let space = VolumeView::pool_space(session.client.visible_hosts().await?, &views);
            views.iter_mut().for_each(|view| space.add_to(view));
            session.out.list(&views)?;
            space.lines().iter().for_each(|line| session.out.note(line));
            Ok(())
        }
        VolumeCommand::Delete { volume, keep_data } => {
            let view = VolumeView::from(session.client.delete_volume(volume, !keep_data).await?);
            let VolumeView { name, pool, .. } = &view;
            let sentence = match keep_data {
                _ if view.export.is_some() => {
                    format!("{name} deleted; its data stays on the NBD server")
                }
                true => format!(
                    "{name} deleted; its data, if there is any, stays in pool {pool}: {}",
                    view.file()
                ),
                false => format!("{name} deleted; a host with pool {pool} removes its data"),
            };
            session.out.done(&view, &sentence)
        }
    }
}

/// Warns a person if the volumes of the pool may grow beyond its size. The volume was changed, so errors do not matter here.
async fn warn_if_promised(session: &Session, changed: &VolumeView) {
    if !session.out.is_verbose() || changed.export.is_some() {
        return;
    }
    let asked = async {
        let volumes = session.client.volumes().await?;
        let views: Vec<_> = volumes.into_iter().map(VolumeView::from).collect();
        let hosts = session.client.hosts(RetryPolicy::default()).await?;
        Ok::<_, CliError>(VolumeView::pool_space(hosts, &views))
    };
    if let Ok(space) = asked.await
        && let Some(warning) = space.warning(&changed.pool)
    {
        session.out.note(&warning);
    }
}

/// Waits until the volume holds what its image does. Ctrl-C ends that, and deletes it.
async fn filled(session: &Session, created: VolumeView) -> Result<VolumeView> {
    let (name, content) = (created.name.clone(), created.content);
    let is_it = |volume: &VolumeView| volume.name == name && volume.content == content;
    let mut bar = Bar::new(session.out, &name);
    let poll = async {
        let mut view = created;
        while view.state == VolumeState::Importing {
            let what = match &view.pending_reason {
                None => format!("{name} importing"),
                Some(why) => format!("{name} import pending: {why}"),
            };
            bar.show(&what, view.progress);
            tokio::time::sleep(POLL_INTERVAL).await;
            let volumes = session.client.volumes().await?;
            let found = volumes.into_iter().map(VolumeView::from).find(is_it);
            view = found.ok_or_else(|| {
                let message = format!("{name} was deleted in the meantime");
                CliError::new(Exit::Refused, Code::VolumeNotFound.as_str(), message)
            })?;
        }
        Ok(view)
    };
    let ended = tokio::select! {
        ended = poll => ended,
        _ = tokio::signal::ctrl_c() => {
            session.client.delete_volume(&name, true).await?;
            Err(CliError::interrupted(format!("import cancelled, {name} deleted")))
        }
    };
    bar.finish();
    let view = ended?;
    match &view.reason {
        Some(reason) => Err(CliError::new(Exit::Failed, &reason.code, view.sentence())),
        None => Ok(view),
    }
}
