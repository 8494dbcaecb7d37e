//! The names under which pools store volumes, and the description that is stored with each content.

use std::fmt;

use crate::v1::{DataName, Volume, VolumeIdentity};

/// Format version at the start of a stored identity. A later format must use another value.
const FORMAT: &str = "1";
/// The role field of an ordinary disk in a stored identity.
const DISK: &str = "-";
/// Name prefix of a foreign RBD image.
const RBD: &str = "rbd:";

impl Volume {
    /// The name of the volume's folder or RBD images.
    pub fn stored_as(&self) -> &str {
        match self.stored_name.as_str() {
            "" => &self.name,
            stored => stored,
        }
    }

    /// Sets the name that users see, and the one under which pools store it.
    pub fn set_names(&mut self, name: &str, stored: &str) {
        name.clone_into(&mut self.name);
        (if name == stored { "" } else { stored }).clone_into(&mut self.stored_name);
        self.shown_name.clear();
    }

    /// Replaces the volume's name with its stored name, which agents use.
    pub fn use_stored_name(&mut self) {
        if !self.stored_name.is_empty() {
            let stored = std::mem::take(&mut self.stored_name);
            self.shown_name = std::mem::replace(&mut self.name, stored);
        }
    }

    /// Removes the fields that controllers below feature level 3 do not know.
    pub fn clear_identity(&mut self) {
        (self.uuid, self.stored_name, self.shown_name, self.variables_of) = Default::default();
    }

    /// The identity to store with the volume's content; `None` if the volume has no UUID.
    pub fn identity(&self, cluster_id: &str) -> Option<VolumeIdentity> {
        let name = if self.shown_name.is_empty() {
            &self.name
        } else {
            &self.shown_name
        };
        (!self.uuid.is_empty()).then(|| VolumeIdentity {
            uuid: self.uuid.clone(),
            name: name.clone(),
            cluster_id: cluster_id.to_owned(),
            size_bytes: self.size_bytes,
            variables_of: self.variables_of.clone(),
        })
    }
}

impl VolumeIdentity {
    /// Maximum length of the stored text, in bytes. Fits into an object's value on Ceph.
    pub const TEXT_BYTES_MAX: usize = 256;

    /// The stored form: one line with format, UUID, name, cluster, size and role.
    pub fn to_text(&self) -> String {
        let role = if self.variables_of.is_empty() {
            DISK
        } else {
            self.variables_of.as_str()
        };
        format!(
            "{FORMAT} {} {} {} {} {role}\n",
            self.uuid, self.name, self.cluster_id, self.size_bytes
        )
    }

    /// Reads the stored form; `None` if it is incomplete or malformed.
    pub fn from_text(text: &str) -> Option<Self> {
        let is_plain = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b' ');
        let line = text.strip_suffix('\n')?;
        if text.len() > Self::TEXT_BYTES_MAX || !line.bytes().all(is_plain) {
            return None;
        }
        let words: Vec<&str> = line.split(' ').collect();
        let &[FORMAT, uuid, name, cluster_id, size, role] = words.as_slice() else {
            return None;
        };
        Some(Self {
            uuid: uuid.to_owned(),
            name: name.to_owned(),
            cluster_id: cluster_id.to_owned(),
            size_bytes: size.parse().ok()?,
            variables_of: if role == DISK { "" } else { role }.to_owned(),
        })
    }
}

impl DataName {
    /// Creates the name of a volume's content.
    pub fn of_content(stored_name: &str, content_id: u64) -> Self {
        Self {
            rbd_image: String::new(),
            stored_name: stored_name.to_owned(),
            content_id,
        }
    }

    /// Creates the name of a foreign RBD image.
    pub fn of_image(name: &str) -> Self {
        Self {
            rbd_image: name.to_owned(),
            ..Self::default()
        }
    }

    /// Parses the `Display` form.
    pub fn parse(text: &str) -> Option<Self> {
        if let Some(image) = text.strip_prefix(RBD) {
            return (!image.is_empty()).then(|| Self::of_image(image));
        }
        let (stored_name, content_id) = text.split_once('.')?;
        Some(Self::of_content(stored_name, content_id.parse().ok()?))
    }
}

impl fmt::Display for DataName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.rbd_image.as_str() {
            "" => write!(f, "{}.{}", self.stored_name, self.content_id),
            image => write!(f, "{RBD}{image}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_identity_fits_and_a_truncated_one_is_rejected() {
        let identity = VolumeIdentity {
            uuid: "0".repeat(36),
            name: "n".repeat(63),
            cluster_id: "c".repeat(63),
            size_bytes: 64 << 40,
            variables_of: "v".repeat(63),
        };
        let text = identity.to_text();
        assert_eq!(VolumeIdentity::from_text(&text), Some(identity));
        assert!((0..text.len()).all(|end| VolumeIdentity::from_text(&text[..end]).is_none()));
    }
}
