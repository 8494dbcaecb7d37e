//! The input of a screen's viewers: what each one holds, and how many events it has sent. Pure.
//!
//! Both move with the VM. So an event that is sent again to the next host takes effect once, and a key is released even if
//! the controller of its viewer has died.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use drover_proto::v1::input_event::Kind;
use drover_proto::v1::{ViewerSave, WriteScreenRequest};

use crate::devices::chipset::keyboard::Keyboard;
use crate::devices::virtio::tablet::Tablet;

/// A viewer that is silent for this long has gone: its keys and buttons are released.
const HOLD_TIMEOUT: Duration = Duration::from_secs(5);
/// After this time it does not repeat a call any more, and is forgotten.
const FORGET_TIMEOUT: Duration = Duration::from_secs(60);
const VIEWERS_MAX: usize = 64;
const EVENTS_MAX: usize = 256;

/// Where input goes.
pub struct InputDevices<'a> {
    /// The keyboard.
    pub keyboard: &'a mut Keyboard,
    /// The pointer.
    pub tablet: Option<&'a Tablet>,
}

struct Viewer {
    next_event: u64,
    keys: BTreeSet<u8>,
    buttons: u32,
    seen_at: Instant,
}

/// The viewers that have sent input recently.
#[derive(Default)]
pub struct Viewers(BTreeMap<u64, Viewer>);

impl Viewers {
    fn buttons(&self) -> u32 {
        self.0.values().fold(0, |all, viewer| all | viewer.buttons)
    }

    /// Releases a key of `viewer`, which is not among these viewers, unless one of them holds it too.
    fn release_key(&self, viewer: &mut Viewer, code: u8, devices: &mut InputDevices<'_>) {
        if viewer.keys.remove(&code) && !self.0.values().any(|other| other.keys.contains(&code)) {
            devices.keyboard.key(code, false);
        }
    }

    fn point(&self, viewer: &mut Viewer, at: Option<(u32, u32)>, buttons: u32, devices: &InputDevices<'_>) {
        let (others, before) = (self.buttons(), std::mem::replace(&mut viewer.buttons, buttons));
        if let Some(tablet) = devices.tablet {
            tablet.report(at, others | before, others | buttons);
        }
    }

    fn release_all(&self, viewer: &mut Viewer, devices: &mut InputDevices<'_>) {
        for code in viewer.keys.clone() {
            self.release_key(viewer, code, devices);
        }
        self.point(viewer, None, 0, devices);
    }

    /// Passes on one event of `viewer`. False: the guest has to read earlier ones first.
    fn pass(&self, viewer: &mut Viewer, event: Option<&Kind>, devices: &mut InputDevices<'_>) -> bool {
        match event {
            Some(Kind::Key(key)) => match u8::try_from(key.code).ok().filter(|code| code & 0x7f != 0) {
                None => {}
                Some(code) if !key.down => self.release_key(viewer, code, devices),
                Some(_) if devices.keyboard.is_busy() => return false,
                Some(code) => {
                    viewer.keys.insert(code);
                    devices.keyboard.key(code, true);
                }
            },
            Some(Kind::Pointer(pointer)) => {
                self.point(viewer, Some((pointer.x, pointer.y)), pointer.buttons, devices);
            }
            Some(Kind::ReleaseAll(_)) => self.release_all(viewer, devices),
            None => {}
        }
        true
    }

    /// Passes on the events that are new; returns how many of the request's the VM has now.
    pub fn write(
        &mut self,
        request: &WriteScreenRequest,
        devices: &mut InputDevices<'_>,
        now: Instant,
    ) -> u32 {
        let mut viewer = self.0.remove(&request.viewer).unwrap_or(Viewer {
            next_event: 0,
            keys: BTreeSet::new(),
            buttons: 0,
            seen_at: now,
        });
        let mut accepted = 0;
        for event in request.events.iter().take(EVENTS_MAX) {
            let number = request.first.saturating_add(u64::from(accepted));
            if number >= viewer.next_event {
                if !self.pass(&mut viewer, event.kind.as_ref(), devices) {
                    break;
                }
                viewer.next_event = number.saturating_add(1);
            }
            accepted += 1;
        }
        if self.0.len() == VIEWERS_MAX
            && let Some((&id, _)) = self.0.iter().min_by_key(|(_, viewer)| viewer.seen_at)
            && let Some(mut oldest) = self.0.remove(&id)
        {
            self.release_all(&mut oldest, devices);
        }
        viewer.seen_at = now;
        self.0.insert(request.viewer, viewer);
        accepted
    }

    /// Releases what silent viewers hold.
    pub fn expire(&mut self, devices: &mut InputDevices<'_>, now: Instant) {
        let silent = self
            .0
            .iter()
            .filter(|(_, viewer)| viewer.seen_at + HOLD_TIMEOUT <= now);
        for id in silent.map(|(id, _)| *id).collect::<Vec<_>>() {
            let Some(mut viewer) = self.0.remove(&id) else {
                continue;
            };
            self.release_all(&mut viewer, devices);
            if now < viewer.seen_at + FORGET_TIMEOUT {
                self.0.insert(id, viewer);
            }
        }
    }

    /// Their state.
    pub fn save(&self) -> Vec<ViewerSave> {
        let save = |(id, viewer): (&u64, &Viewer)| ViewerSave {
            id: *id,
            next_event: viewer.next_event,
            keys: viewer.keys.iter().copied().collect(),
            buttons: viewer.buttons,
        };
        self.0.iter().map(save).collect()
    }

    /// Saved viewers, whose time limits begin `now`.
    pub fn saved(saved: &[ViewerSave], now: Instant) -> Result<Self, String> {
        if saved.len() > VIEWERS_MAX {
            return Err(format!(
                "the screen has {} viewers, at most {VIEWERS_MAX} are allowed",
                saved.len()
            ));
        }
        let viewer = |saved: &ViewerSave| Viewer {
            next_event: saved.next_event,
            keys: saved.keys.iter().copied().collect(),
            buttons: saved.buttons,
            seen_at: now,
        };
        Ok(Self(
            saved.iter().map(|saved| (saved.id, viewer(saved))).collect(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{InputEvent, KeyEvent};

    use super::*;
    use crate::devices::chipset::keyboard::tests::drain;

    const SHIFT: u32 = 0x2a;
    const A: u32 = 0x1e;

    struct Rig {
        viewers: Viewers,
        keyboard: Keyboard,
        now: Instant,
    }

    impl Rig {
        fn new() -> Self {
            Self {
                viewers: Viewers::default(),
                keyboard: Keyboard::default(),
                now: Instant::now(),
            }
        }

        fn write(&mut self, viewer: u64, first: u64, keys: &[(u32, bool)]) -> u32 {
            let event = |&(code, down): &(u32, bool)| InputEvent {
                kind: Some(Kind::Key(KeyEvent { code, down })),
            };
            let request = WriteScreenRequest {
                viewer,
                first,
                events: keys.iter().map(event).collect(),
                ..WriteScreenRequest::default()
            };
            let (keyboard, tablet) = (&mut self.keyboard, None);
            self.viewers
                .write(&request, &mut InputDevices { keyboard, tablet }, self.now)
        }

        fn wait(&mut self, seconds: u64) -> Vec<u8> {
            self.now += Duration::from_secs(seconds);
            let (keyboard, tablet) = (&mut self.keyboard, None);
            self.viewers
                .expire(&mut InputDevices { keyboard, tablet }, self.now);
            drain(&mut self.keyboard)
        }
    }

    #[test]
    fn events_that_are_sent_again_after_a_migration_take_effect_once() {
        let mut rig = Rig::new();
        assert_eq!(rig.write(1, 0, &[(SHIFT, true), (A, true)]), 2);
        rig.viewers = Viewers::saved(&rig.viewers.save(), rig.now).unwrap();
        assert_eq!(rig.write(1, 1, &[(A, true), (A, false), (SHIFT, false)]), 3);
        assert_eq!(rig.wait(0), [0x2a, 0x1e, 0x9e, 0xaa]);
    }

    #[test]
    fn a_key_is_released_when_the_last_viewer_that_holds_it_has_gone() {
        let mut rig = Rig::new();
        rig.write(1, 0, &[(SHIFT, true), (A, true)]);
        rig.write(2, 0, &[(SHIFT, true), (A, false)]);
        assert_eq!(rig.wait(3), [0x2a, 0x1e, 0x2a]);
        rig.write(2, 2, &[]);
        assert_eq!(rig.wait(3), [0x9e]);
        assert_eq!(rig.wait(3), [0xaa]);
        assert!(rig.wait(60).is_empty() && rig.viewers.save().is_empty());
    }

    #[test]
    fn a_guest_that_does_not_read_loses_no_key_and_no_release() {
        let mut rig = Rig::new();
        let (mut sent, taps) = (0, [(A, true), (A, false)].repeat(100));
        rig.write(2, 0, &[(SHIFT, true)]);
        while let accepted @ 1.. = rig.write(1, sent, &taps) {
            sent += u64::from(accepted);
        }
        let read = rig.wait(5);
        assert_eq!((read.len() as u64, read.last()), (sent + 2, Some(&0xaa)));
    }

    #[test]
    fn the_number_of_viewers_is_bounded() {
        let mut rig = Rig::new();
        rig.write(0, 0, &[(A, true)]);
        rig.now += Duration::from_secs(1);
        (1..=100).for_each(|viewer| assert_eq!(rig.write(viewer, 0, &[]), 0));
        assert_eq!(
            (rig.viewers.save().len(), rig.wait(0)),
            (VIEWERS_MAX, vec![0x1e, 0x9e])
        );
    }
}
