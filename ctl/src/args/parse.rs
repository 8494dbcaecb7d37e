//! Parsers for images, disks and NICs.

use std::net::IpAddr;
use std::path::PathBuf;

use drover_proto::v1;

use super::NamedImage;

/// `NAME=PATH`.
pub fn parse_image(text: &str) -> Result<NamedImage, String> {
    let (name, path) = text
        .split_once('=')
        .ok_or("expected NAME=PATH, e.g. linux=/boot/vmlinuz")?;
    let is_valid = !name.is_empty()
        && name.len() <= 63
        && !name.starts_with('.')
        && name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b));
    if !is_valid {
        return Err(format!(
            "invalid image name \"{name}\", expected 1 to 63 letters, digits, '.', '_' or '-', not beginning with '.'"
        ));
    }
    if path.is_empty() {
        return Err("missing path, expected NAME=PATH".to_owned());
    }
    Ok(NamedImage {
        name: name.to_owned(),
        path: PathBuf::from(path),
    })
}

/// `NETWORK[:mac=MAC,ip=IP]`.
pub fn parse_nic(text: &str) -> Result<v1::VmNic, String> {
    let expected = "expected NETWORK[:mac=MAC,ip=IP]";
    let (network, more) = text
        .split_once(':')
        .map_or((text, None), |(net, more)| (net, Some(more)));
    if network.is_empty() {
        return Err(format!("missing network, {expected}"));
    }
    let mut nic = v1::VmNic {
        network: network.to_owned(),
        ..v1::VmNic::default()
    };
    for part in more.into_iter().flat_map(|more| more.split(',')) {
        let (slot, value) = match part.split_once('=') {
            Some(("mac", value)) => (&mut nic.mac, value),
            Some(("ip", value)) => (&mut nic.ip, value),
            _ => return Err(format!("invalid NIC option \"{part}\", {expected}")),
        };
        if value.is_empty() || !slot.is_empty() {
            return Err(format!(
                "NIC option \"{part}\" is empty or given twice, {expected}"
            ));
        }
        if part.starts_with("ip=") && value.parse::<IpAddr>().is_err() {
            return Err(format!(
                "invalid IP address \"{value}\", expected one without a prefix length, e.g. 10.0.0.5"
            ));
        }
        value.clone_into(slot);
    }
    Ok(nic)
}

/// `VOLUME[:ro]`.
pub fn parse_disk(text: &str) -> Result<v1::VmDisk, String> {
    let (volume, read_only) = match text.split_once(':') {
        None => (text, false),
        Some((volume, "ro")) => (volume, true),
        Some((_, mode)) => {
            return Err(format!(
                "invalid disk mode \"{mode}\", expected VOLUME or VOLUME:ro"
            ));
        }
    };
    if volume.is_empty() {
        return Err("missing volume, expected VOLUME or VOLUME:ro".to_owned());
    }
    Ok(v1::VmDisk {
        volume: volume.to_owned(),
        read_only,
        ..v1::VmDisk::default()
    })
}

/// The name of a cluster, machine, pool or network: a DNS label.
pub fn parse_name(text: &str) -> Result<String, String> {
    const BYTES_MAX: usize = 63;
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    if (1..=BYTES_MAX).contains(&text.len()) && text.bytes().all(is_allowed) {
        return Ok(text.to_owned());
    }
    Err(format!(
        "invalid name {text:?}, expected 1 to {BYTES_MAX} characters of a-z, 0-9 and -"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_of_a_nic_has_no_prefix_length() {
        let nic = parse_nic("lan:ip=10.0.0.5,mac=52:54:00:12:34:56").unwrap();
        assert_eq!((nic.network.as_str(), nic.ip.as_str()), ("lan", "10.0.0.5"));
        let error = parse_nic("lan:ip=10.0.0.5/24").unwrap_err();
        assert!(
            error.contains("\"10.0.0.5/24\"") && error.contains("10.0.0.5"),
            "{error}"
        );
    }
}
