//! Events in lines.

use drover_views::EventView;

use crate::output::Streamed;
use crate::units::instant;

impl Streamed for EventView {
    /// In columns that fit most events.
    fn line(&self) -> String {
        let Self {
            seq,
            kind,
            subject,
            message,
            ..
        } = self;
        format!(
            "{seq:>6}  {}  {kind:<19}  {subject:<20}  {message}",
            instant(self.time_ms)
        )
        .trim_end()
        .to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_one_line() {
        let event = EventView {
            seq: 7,
            time_ms: 1_700_000_000_000,
            kind: "vm.running".to_owned(),
            subject: "vm/vm1".to_owned(),
            vm_uuid: None,
            message: "on host1".to_owned(),
        };
        let line = event.line();
        assert!(
            line.contains("2023-11-14T22:13:20.000Z") && line.ends_with("on host1"),
            "{line}"
        );
    }
}
