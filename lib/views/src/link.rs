//! The two links of a machine.

use drover_proto::v1::LostLink;

/// The name of a lost link in JSON and in metrics; `None` if no link is lost.
pub fn lost_link_name(lost: LostLink) -> Option<String> {
    match lost {
        LostLink::Unspecified => None,
        LostLink::First => Some("first".to_owned()),
        LostLink::Second => Some("second".to_owned()),
    }
}
