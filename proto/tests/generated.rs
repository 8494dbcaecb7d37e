//! Properties of the generated Rust types that a new field can change.

use drover_proto::v1::CommandResponse;

/// Unoptimised code keeps several copies in each stack frame, and a thread's stack has 2 MiB.
#[test]
fn a_command_response_has_at_most_4_kib() {
    let bytes = size_of::<CommandResponse>();
    assert!(
        bytes <= 4 << 10,
        "a CommandResponse has {bytes} bytes: add its large fields to `BOXED` in build/main.rs"
    );
}
