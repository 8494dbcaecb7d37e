//! Records which machines have lost one of their two network links. `hosts::links` routes data around them.

use drover_proto::v1::{LostLink, NoteControllerLink, NoteHostLink};

use crate::apply::{Applied, Tx, applied};
use crate::event_kind;
use crate::fields;
use crate::state::State;

impl State {
    /// The controllers that have lost a network link, sorted by name.
    pub fn controllers_with_lost_link(&self) -> impl Iterator<Item = &String> {
        self.controller_links.keys()
    }

    /// The network link that the controller `name` has lost, if any.
    pub fn lost_link_of_controller(&self, name: &str) -> LostLink {
        self.controller_links.get(name).copied().unwrap_or_default()
    }
}

impl Tx<'_> {
    pub(crate) fn note_host_link(&mut self, note: &NoteHostLink) -> Applied {
        let (name, lost) = (&note.host, note.lost());
        let host = self.known_host("host", name)?;
        if host.lost_link() != lost {
            host.set_lost_link(lost);
            let kind = match lost {
                LostLink::Unspecified => event_kind!("host.link_restored"),
                LostLink::First | LostLink::Second => event_kind!("host.link_lost"),
            };
            self.host_event(kind, name, describe(name, lost));
        }
        Ok(self.host_response(name))
    }

    pub(crate) fn note_controller_link(&mut self, note: &NoteControllerLink) -> Applied {
        let (name, lost) = (&note.name, note.lost());
        fields::name("name", name)?;
        if self.state.lost_link_of_controller(name) != lost {
            let kind = if lost == LostLink::Unspecified {
                self.state.controller_links.remove(name);
                event_kind!("controller.link_restored")
            } else {
                self.state.controller_links.insert(name.clone(), lost);
                event_kind!("controller.link_lost")
            };
            self.event(kind, format!("controller/{name}"), describe(name, lost));
        }
        Ok(applied())
    }
}

fn describe(name: &str, lost: LostLink) -> String {
    match lost {
        LostLink::Unspecified => format!("{name} no longer has a lost link"),
        LostLink::First => format!("{name} has lost its first link, and depends on the second"),
        LostLink::Second => format!("{name} has lost its second link, and depends on the first"),
    }
}
