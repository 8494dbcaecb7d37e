//! The request that types into a VM.

use drover_proto::v1;
use serde::Deserialize;
use utoipa::ToSchema;

use crate::enums::view_enum;

view_enum! {
    /// The keyboard layout that a guest uses. Firmware and boot loaders use `us`.
    KeyboardLayout from KeyboardLayout {
        /// English (United States).
        Us | Unspecified = "us",
        /// English (United Kingdom).
        Gb = "gb",
        /// German, with dead keys.
        De = "de",
        /// French (AZERTY).
        Fr = "fr",
        /// Spanish.
        Es = "es",
    }
}

/// Keystrokes for a VM: at most 4096, whose delays add up to at most 30 seconds.
// Without `Debug`: the text may be a password.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"text": "root", "keys": ["enter"]}))]
pub struct Keys {
    /// Text that is typed first. A line break is Enter.
    #[serde(default)]
    pub text: String,
    /// Keys that are pressed after the text, such as `enter`, `f2`, `down` or `ctrl-alt-delete`.
    #[serde(default)]
    pub keys: Vec<String>,
    /// Keyboard layout of the guest. Default: `us`.
    pub layout: Option<KeyboardLayout>,
    /// Time from one keystroke to the next, in milliseconds. Default, and for 0: 20.
    pub delay_ms: Option<u32>,
}

impl Keys {
    /// The request that types into the VM `vm`.
    pub fn request(self, vm: String) -> v1::SendKeysRequest {
        let Self {
            text,
            keys,
            layout,
            delay_ms,
        } = self;
        v1::SendKeysRequest {
            request_id: String::new(),
            vm,
            text,
            keys,
            layout: layout.map(v1::KeyboardLayout::from).unwrap_or_default().into(),
            delay_ms: delay_ms.unwrap_or_default(),
        }
    }
}
