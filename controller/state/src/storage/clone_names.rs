//! The names of a clone's volumes.

use drover_proto::{ApiError, Code};

use crate::levels::CLONE_VOLUME_NAMES;
use crate::limits::NAME_BYTES_MAX;
use crate::state::State;

/// The name of the clone's copy of `volume`: `CLONE-VOLUME`, shortened to fit, and numbered if a volume has that name or it
/// is among `taken`.
pub(crate) fn volume_of_clone(
    state: &State,
    clone: &str,
    volume: &str,
    taken: &[String],
) -> Result<String, ApiError> {
    let whole = format!("{clone}-{volume}");
    if state.feature_level() < CLONE_VOLUME_NAMES {
        return check_usable(state, clone, &whole).map(|()| whole);
    }
    let numbered = |number: u64| {
        let end = match number {
            1 => String::new(),
            _ => format!("-{number}"),
        };
        let start: String = whole.chars().take(NAME_BYTES_MAX - end.len()).collect();
        format!("{}{end}", start.trim_end_matches('-'))
    };
    let is_free = |name: &String| state.volume(name).is_none() && !taken.contains(name);
    let free = (1..=u64::MAX).map(numbered).find(is_free);
    Ok(free.expect("there are fewer volumes than numbers"))
}

fn check_usable(state: &State, name: &str, volume: &str) -> Result<(), ApiError> {
    if volume.len() > NAME_BYTES_MAX {
        let message = format!(
            "the name {name} is too long: its volume {volume} would exceed {NAME_BYTES_MAX} characters"
        );
        return Err(ApiError::new(Code::InvalidArgument, message).field("clone"));
    }
    if state.volume(volume).is_some() {
        let message = format!("volume {volume} already exists: choose another name than {name}");
        return Err(ApiError::new(Code::VolumeExists, message).field("clone"));
    }
    Ok(())
}
