//! Enums that are words in JSON: states, phases and kinds.

use utoipa::openapi::{ObjectBuilder, RefOr, Schema, Type};

/// Declares an enum with the word of each variant, for JSON, OpenAPI, the command line and `Display`.
///
/// With `from`, it converts from and to that protobuf enum, whose values have the names of the variants. The match is
/// exhaustive, so a new protobuf value is a compile error. `A | B` shows the protobuf value `B` as `A`.
///
/// `else` adds a variant that requests cannot use and OpenAPI does not list. It is for enums that are also input, and
/// stands for a value from a newer controller.
macro_rules! view_enum {
    (
        $(#[doc = $doc:literal])+
        $name:ident from $wire:ident {
            $($(#[doc = $about:literal])+ $variant:ident $(| $alias:ident)* = $word:literal,)+
        }
        $(else $other:ident = $other_word:literal)?
    ) => {
        $crate::enums::view_enum! {
            $(#[doc = $doc])+
            $name { $($(#[doc = $about])+ $variant = $word,)+ }
            $(else $other = $other_word)?
        }

        impl From<drover_proto::v1::$wire> for $name {
            fn from(value: drover_proto::v1::$wire) -> Self {
                use drover_proto::v1::$wire as Wire;
                match value {
                    $(Wire::$variant $(| Wire::$alias)* => Self::$variant,)+
                    $(Wire::$other => Self::$other,)?
                }
            }
        }

        impl From<$name> for drover_proto::v1::$wire {
            fn from(value: $name) -> Self {
                match value {
                    $($name::$variant => Self::$variant,)+
                    $($name::$other => Self::$other,)?
                }
            }
        }
    };
    (
        $(#[doc = $doc:literal])+
        $name:ident {
            $($(#[doc = $about:literal])+ $variant:ident = $word:literal,)+
        }
        $(else $other:ident = $other_word:literal)?
    ) => {
        $(#[doc = $doc])+
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
        pub enum $name {
            $($(#[doc = $about])+ #[serde(rename = $word)] $variant,)+
            $(
                /// A value that this version does not know.
                #[serde(rename = $other_word, skip_deserializing)]
                $other,
            )?
        }

        impl $name {
            /// The word in JSON and in tables.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $word,)+
                    $(Self::$other => $other_word,)?
                }
            }

            /// The variant with this word, if OpenAPI lists it.
            pub fn parse(word: &str) -> Option<Self> {
                match word {
                    $($word => Some(Self::$variant),)+
                    _ => None,
                }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl clap::ValueEnum for $name {
            fn value_variants<'a>() -> &'a [Self] {
                &[$(Self::$variant),+]
            }

            fn to_possible_value(&self) -> Option<clap::builder::PossibleValue> {
                let about: &'static str = match self {
                    $(Self::$variant => concat!($($about),+),)+
                    $(Self::$other => return None,)?
                };
                Some(clap::builder::PossibleValue::new(self.as_str()).help(about.trim()))
            }
        }

        impl utoipa::PartialSchema for $name {
            fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
                $crate::enums::schema(concat!($($doc),+), &[$(($word, concat!($($about),+))),+])
            }
        }

        impl utoipa::ToSchema for $name {}
    };
}
pub(crate) use view_enum;

/// The schema of an enum. Its description lists the meaning of each word, which utoipa's derive would drop.
pub(crate) fn schema(about: &str, words: &[(&str, &str)]) -> RefOr<Schema> {
    let mut description = format!("{}\n", about.trim());
    for (word, meaning) in words {
        description += &format!("\n- `{word}`: {}", meaning.trim());
    }
    ObjectBuilder::new()
        .schema_type(Type::String)
        .description(Some(description))
        .enum_values(Some(words.iter().map(|(word, _)| *word)))
        .into()
}

#[cfg(test)]
mod tests {
    use drover_proto::v1;
    use serde_json::{Value, from_value, json, to_value};
    use utoipa::{PartialSchema, ToSchema};

    use crate::{
        BandwidthSource, CephHealth, CephPhase, CheckResult, Compression, DrainPhase, HostState, MemberRole,
        MigrationPhase, NetworkKind, OnStuck, PlacementRuleKind, Priority, RestartPolicy, Role,
        SnapshotPhase, UpgradeOutcome, VmState, VolumeState,
    };

    fn schema<T: PartialSchema>() -> Value {
        to_value(T::schema()).unwrap()
    }

    fn assert_words<T: ToSchema>(words: &str) {
        let words: Vec<_> = words.split(' ').collect();
        assert_eq!(schema::<T>()["enum"], json!(words), "{}", T::name());
    }

    #[test]
    fn released_words_do_not_change() {
        assert_words::<BandwidthSource>("receipts default");
        assert_words::<CephHealth>("ok warning error unknown");
        assert_words::<CephPhase>("joining ready leaving purging returning unspecified");
        assert_words::<CheckResult>("ok warning failed");
        assert_words::<Compression>("auto off lz4 zstd");
        assert_words::<DrainPhase>("moving empty failed aborted returning unspecified");
        assert_words::<HostState>("up down unreachable unspecified");
        assert_words::<MemberRole>("leader follower unreachable joining awaited unspecified");
        assert_words::<MigrationPhase>(
            "planned preparing pre-copy switchover ready committed post-copy done aborted unspecified",
        );
        assert_words::<NetworkKind>("bridge vxlan");
        assert_words::<OnStuck>("fail wait stop");
        assert_words::<PlacementRuleKind>("together apart on");
        assert_words::<Priority>("low normal high");
        assert_words::<RestartPolicy>("never on-failure auto");
        assert_words::<Role>("viewer vm-user operator admin");
        assert_words::<SnapshotPhase>("creating ready failed deleting unspecified");
        assert_words::<UpgradeOutcome>("upgraded up-to-date aborted refused would-upgrade not-tried");
        assert_words::<VmState>(
            "stopped pending starting running paused stopping failed unknown unspecified",
        );
        assert_words::<VolumeState>("ready filling failed");
    }

    #[test]
    fn json_display_and_parse_use_the_same_word() {
        assert_eq!(to_value(Role::VmUser).unwrap(), "vm-user");
        assert_eq!(from_value::<Role>(json!("vm-user")).unwrap(), Role::VmUser);
        assert_eq!(Role::parse("vm-user"), Some(Role::VmUser));
        assert_eq!(format!("{:<9}|", Role::VmUser), "vm-user  |");
    }

    #[test]
    fn an_alias_is_shown_as_its_variant() {
        let priority = Priority::from(v1::VmPriority::Unspecified);
        assert_eq!(priority, Priority::Normal);
        assert_eq!(v1::VmPriority::from(priority), v1::VmPriority::Normal);
    }

    #[test]
    fn an_unspecified_role_is_shown_but_not_accepted() {
        let role = Role::from(v1::Role::Unspecified);
        assert_eq!(to_value(role).unwrap(), "unspecified");
        assert_eq!(Role::parse("unspecified"), None);
        assert!(from_value::<Role>(json!("unspecified")).is_err());
    }

    #[test]
    fn the_description_explains_each_word() {
        let schema = schema::<HostState>();
        let description = schema["description"].as_str().unwrap();
        assert!(
            description.starts_with("State of a host.\n\n- `up`: The host"),
            "{description}"
        );
    }
}
