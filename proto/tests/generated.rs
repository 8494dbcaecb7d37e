//! Properties of the generated Rust types that a new field can change.

use drover_interfaces::assert_nothing_removed;
use drover_proto::v1::CommandResponse;

const CODE: &str = include_str!(concat!(env!("OUT_DIR"), "/drover.v1.rs"));
/// prost derives these only for a type whose fields allow it.
const OPTIONAL_TRAITS: [&str; 3] = ["Copy", "Eq", "Hash"];

/// The optional traits that the types in `code` derive, such as `Volume: Eq` and `command::Kind: Hash`.
fn derived_traits(code: &str) -> Vec<String> {
    let (mut items, mut derived, mut module) = (Vec::new(), Vec::new(), String::new());
    let mut in_derive = false;
    for line in code.lines() {
        let mut words = line
            .split(|c: char| !c.is_alphanumeric() && c != '_')
            .filter(|word| !word.is_empty());
        if in_derive || line.trim_start().starts_with("#[derive(") {
            in_derive = !line.ends_with(")]");
            derived.extend(words.filter(|word| OPTIONAL_TRAITS.contains(word)));
        } else if line == "}" {
            module.clear();
        } else if line.trim_start().starts_with("pub ") {
            match (words.nth(1), words.next()) {
                (Some("mod"), Some(name)) => module = format!("{name}::"),
                (Some("struct" | "enum"), Some(name)) => {
                    items.extend(derived.drain(..).map(|one| format!("{module}{name}: {one}")));
                }
                _ => {}
            }
        }
    }
    items
}

/// To restore `Eq` and `Hash`, add the type to `HASHED` in `build/main.rs`.
#[test]
fn each_type_keeps_its_released_traits() {
    assert_nothing_removed("traits", derived_traits(CODE));
}

#[test]
fn a_trait_counts_only_for_the_type_that_derives_it() {
    let code = "\
pub mod job {
    #[derive(
        Clone,
        Copy
    )]
    pub enum Work {}
}
/// Eq
#[derive(Eq, Hash)]
#[derive(Clone, PartialEq)]
pub struct Volume {}
#[derive(Clone, PartialEq)]
pub struct Vm {}
";
    assert_eq!(
        derived_traits(code),
        ["job::Work: Copy", "Volume: Eq", "Volume: Hash"]
    );
}

/// Unoptimised code keeps several copies in each stack frame, and a thread's stack has 2 MiB.
#[test]
fn a_command_response_has_at_most_14_kib() {
    let bytes = size_of::<CommandResponse>();
    assert!(
        bytes <= 14 << 10,
        "a CommandResponse has {bytes} bytes: box large unreleased fields with `boxed` in build/main.rs"
    );
}
