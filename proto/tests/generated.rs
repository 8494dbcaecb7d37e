//! Properties of the generated Rust types that a new field can change.

use drover_proto::levels::required_by;
use drover_proto::v1::{ChangePasswordRequest, CommandResponse};

/// Unoptimised code keeps several copies in each stack frame, and a thread's stack has 2 MiB.
#[test]
fn a_command_response_has_at_most_4_kib() {
    let bytes = size_of::<CommandResponse>();
    assert!(
        bytes <= 4 << 10,
        "a CommandResponse has {bytes} bytes: add its large fields to `BOXED` in build/main.rs"
    );
}

#[test]
fn a_password_change_below_its_level_is_refused_under_its_own_name() {
    let request = ChangePasswordRequest {
        request_id: "r1".to_owned(),
        current_password: "old".to_owned(),
        new_password: "new".to_owned(),
    };
    let message = required_by(&request).unwrap().check(4).unwrap_err().message;
    assert!(
        message.starts_with("password change needs feature level 5"),
        "{message}"
    );
}

#[test]
fn no_refusal_blames_the_request_id_for_a_feature_level() {
    let rules = include_str!(concat!(env!("OUT_DIR"), "/levels.rs"));
    assert!(rules.contains("\"password change\""));
    assert!(
        !rules.contains("\"request_id\""),
        "give the field the option `shown_as`"
    );
}
