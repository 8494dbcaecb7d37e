//! cloud-init: checks the options of a VM and generates the files of its seed disk.
//!
//! The files are generated once per run (`Vm.seed`), so that they stay the same during migrations and hot-plug; the
//! next start generates new ones. Values are written as JSON strings, which are valid YAML, so names and keys cannot
//! inject anything.

use std::fmt::Write;

use drover_proto::text::Text;
use drover_proto::v1::{CloudInit, CloudInitChange, CloudSeed, Snapshot, Vm, VmSpec};
use drover_proto::{ApiError, Code, text};

use crate::fields::{check_size, invalid, non_empty_or, quoted};
use crate::levels::{NAT_DEFAULTS, NETWORKS};
use crate::limits::{
    CLOUD_CLUSTER_BYTES_MAX, HOSTNAME_BYTES_MAX, NAME_BYTES_MAX, NETWORK_CONFIG_BYTES_MAX,
    SSH_KEYS_BYTES_MAX, USER_DATA_BYTES_MAX,
};
use crate::networks::addresses;
use crate::state::{State, cloud_init_bytes, spec_bytes, spec_of};

/// Formats of user data that cloud-init accepts (its documentation, "User-data formats"); it silently ignores others.
const KINDS: [&[u8]; 10] = [
    b"#cloud-config",
    b"#!",
    b"#include",
    b"#cloud-boothook",
    b"#part-handler",
    b"## template: jinja",
    b"## template:jinja",
    b"Content-Type:",
    b"MIME-Version:",
    &[0x1f, 0x8b],
];
/// Prefixes of public key types (sshd(8), "AUTHORIZED_KEYS FILE FORMAT").
const KEY_TYPES: [&str; 4] = ["ssh-", "ecdsa-", "sk-ssh-", "sk-ecdsa-"];

/// Feature level from which SSH keys may begin with options. The format of keys is then checked before the proposal only.
const SSH_KEY_OPTIONS: u32 = 1;

/// Request field names for error messages.
pub(crate) const USER_DATA: &str = "spec.cloud_init.user_data";
pub(crate) const SSH_KEYS: &str = "spec.cloud_init.ssh_keys";
pub(crate) const NETWORK_CONFIG: &str = "spec.cloud_init.network_config";

/// Checks the cloud-init options by fixed rules, so that all versions accept the same entries.
/// [`crate::vms::cloud_input`] checks them thoroughly before the proposal.
///
/// # Errors
/// `invalid_argument`, naming the field. Messages never contain user data.
pub(crate) fn check(spec: &VmSpec) -> Result<(), ApiError> {
    let Some(cloud) = &spec.cloud_init else {
        return Ok(());
    };
    check_sizes(cloud)?;
    let data = &cloud.user_data;
    if !data.is_empty() && !KINDS.iter().any(|kind| data.starts_with(kind)) {
        let message = "spec.cloud_init.user_data has an unknown format, expected #cloud-config, #! and a program, #include, #cloud-boothook, #part-handler, ## template: jinja, a MIME message or gzip";
        return Err(invalid(USER_DATA, message.to_owned()));
    }
    if !cloud.hostname.is_empty() {
        hostname(&cloud.hostname)?;
    }
    if cloud.network_config.contains('\0') {
        return Err(invalid(
            NETWORK_CONFIG,
            format!("{NETWORK_CONFIG} must not contain a NUL character"),
        ));
    }
    Ok(())
}

/// Checks the sizes of the user data, SSH keys and network configuration.
pub(crate) fn check_sizes(cloud: &CloudInit) -> Result<(), ApiError> {
    let keys = cloud.ssh_keys.iter().map(String::len).sum();
    check_size(USER_DATA, cloud.user_data.len(), "bytes", USER_DATA_BYTES_MAX)?;
    check_size(SSH_KEYS, keys, "bytes", SSH_KEYS_BYTES_MAX)?;
    let config = cloud.network_config.len();
    check_size(NETWORK_CONFIG, config, "bytes", NETWORK_CONFIG_BYTES_MAX)
}

fn hostname(name: &str) -> Result<(), ApiError> {
    let label = |label: &str| {
        let inner = |byte: u8| byte.is_ascii_alphanumeric();
        let ends = label.bytes().next().is_some_and(inner) && label.bytes().last().is_some_and(inner);
        label.len() <= NAME_BYTES_MAX && ends && label.bytes().all(|byte| inner(byte) || byte == b'-')
    };
    if name.len() <= HOSTNAME_BYTES_MAX && name.split('.').all(label) {
        return Ok(());
    }
    let message = format!(
        "invalid hostname {}: expected labels of a-z, 0-9 and -, separated by dots",
        quoted(name)
    );
    Err(invalid("spec.cloud_init.hostname", message))
}

/// Checks an SSH key's format, as required below feature level [`SSH_KEY_OPTIONS`].
fn ssh_key(key: &str) -> Result<(), ApiError> {
    let mut words = key.split(' ');
    let is_type = |word: &str| KEY_TYPES.iter().any(|kind| word.starts_with(kind));
    let base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte);
    let is_key = words.next().is_some_and(is_type)
        && words
            .next()
            .is_some_and(|word| word.len() > 16 && word.bytes().all(base64));
    if is_key && !key.chars().any(char::is_control) {
        return Ok(());
    }
    let message = format!(
        "invalid SSH key {}: expected a public key in one line, such as \"ssh-ed25519 AAAA… name\"",
        quoted(key)
    );
    Err(invalid(SSH_KEYS, message))
}

/// Whether all controllers can store the cloud-init data of another VM.
///
/// `invalid_argument` for `field` if the replicated cloud-init data of all VMs and snapshots would exceed the limit, or
/// for the SSH keys if older controllers would reject them.
pub(crate) fn check_total_bytes(state: &State, spec: &VmSpec, field: &str) -> Result<(), ApiError> {
    let Some(cloud) = &spec.cloud_init else {
        return Ok(());
    };
    if state.feature_level() < SSH_KEY_OPTIONS {
        cloud.ssh_keys.iter().try_for_each(|key| ssh_key(key))?;
    }
    check_space(state, cloud_init_bytes(cloud), field)
}

/// Checks that replacing `now` with `spec` keeps the cluster's total cloud-init data within the limit.
pub(crate) fn check_growth(state: &State, now: &VmSpec, spec: &VmSpec) -> Result<(), ApiError> {
    match spec_bytes(spec).saturating_sub(spec_bytes(now)) {
        0 => Ok(()),
        more => check_space(state, more, "cloud_init"),
    }
}

fn check_space(state: &State, more_bytes: usize, field: &str) -> Result<(), ApiError> {
    let taken = state.vms.totals().cloud_init_bytes + state.snapshots.totals();
    if taken + more_bytes <= CLOUD_CLUSTER_BYTES_MAX {
        return Ok(());
    }
    let message = text![
        format!("{field} adds {more_bytes} bytes of cloud-init data; VMs and snapshots use "),
        Text::capacity(taken),
        format!(" of {CLOUD_CLUSTER_BYTES_MAX} in this cluster")
    ];
    Err(ApiError::typed(Code::InvalidArgument, message).field(field))
}

/// Omits the default seed disk of a new VM whose boot disk has been used. The VM's instance id would make cloud-init set the
/// guest up again, with new SSH host keys.
pub(crate) fn omit_seed_of_used_disk(state: &State, spec: &mut VmSpec) {
    let volume = spec.boot_disk().and_then(|disk| state.volume(&disk.volume));
    let is_used = volume.is_some_and(|volume| volume.initialized);
    spec.seed_only_if_new &= is_used && spec.cloud_init == Some(CloudInit::default());
    if spec.seed_only_if_new {
        spec.cloud_init = None;
    }
}

/// Gives a clone the seed disk that was omitted from its original, so that the guest gets its own identity.
pub(crate) fn add_omitted_seed(spec: &mut VmSpec) {
    if std::mem::take(&mut spec.seed_only_if_new) {
        spec.cloud_init.get_or_insert_default();
    }
}

/// Changes the cloud-init options, after removing all of them if `clear` is set.
///
/// cloud-init applies the hostname at every boot, but the other options only once per instance id. So only a change of
/// those options gives the guest a new id, which also makes cloud-init replace its SSH host keys.
pub(crate) fn change(spec: &mut VmSpec, clear: bool, asked: Option<&CloudInitChange>) {
    spec.seed_only_if_new &= !clear && asked.is_none();
    let kept = spec.cloud_init.clone().filter(|_| !clear);
    let cloud = match asked {
        Some(asked) => Some(changed_options(kept.unwrap_or_default(), asked)),
        None => kept,
    };
    if cloud == spec.cloud_init {
        return;
    }
    let once_per_instance = |cloud: &CloudInit| CloudInit {
        hostname: String::new(),
        ..cloud.clone()
    };
    if cloud.is_some()
        && cloud.as_ref().map(once_per_instance) != spec.cloud_init.as_ref().map(once_per_instance)
    {
        spec.cloud_init_instance += 1;
    }
    spec.cloud_init_revision += 1;
    spec.cloud_init = cloud;
}

fn changed_options(now: CloudInit, asked: &CloudInitChange) -> CloudInit {
    fn option<T: Default + PartialEq>(now: T, new: T, clear: bool) -> T {
        if clear || new != T::default() { new } else { now }
    }
    let new = asked.set.clone().unwrap_or_default();
    CloudInit {
        user_data: option(now.user_data, new.user_data, asked.clear_user_data),
        hostname: option(now.hostname, new.hostname, asked.clear_hostname),
        ssh_keys: option(now.ssh_keys, new.ssh_keys, asked.clear_ssh_keys),
        network_config: option(now.network_config, new.network_config, asked.clear_network_config),
        user_data_bytes: now.user_data_bytes,
    }
}

/// The generated files of a new run, without the user data. A restored VM gets the files that its guest has already
/// read.
pub(crate) fn build_seed(state: &State, vm: &Vm) -> Option<CloudSeed> {
    let spec = spec_of(vm);
    let cloud = spec.cloud_init.as_ref()?;
    if let Some((_, snapshot)) = state.restore_source(vm) {
        return snapshot.seed.clone();
    }
    let network_config = if cloud.network_config.is_empty() {
        network_config(state, spec)
    } else {
        cloud.network_config.clone()
    };
    Some(CloudSeed {
        user_data: Vec::new(),
        meta_data: meta_data(cloud, &spec.name, &instance_id(vm)),
        network_config,
    })
}

/// The cloud-init instance id: the VM's original name, its creation time, and the number of option changes since.
fn instance_id(vm: &Vm) -> String {
    let spec = spec_of(vm);
    let created_ms = Some(vm.instance_ms).filter(|ms| *ms > 0).unwrap_or(vm.created_ms);
    let name = non_empty_or(&vm.instance_name, &spec.name);
    match spec.cloud_init_instance {
        0 => format!("{name}-{created_ms}"),
        changes => format!("{name}-{created_ms}-{changes}"),
    }
}

/// Generates the `meta-data` file: instance id, hostname and SSH keys.
fn meta_data(cloud: &CloudInit, vm: &str, instance_id: &str) -> String {
    let hostname = non_empty_or(&cloud.hostname, vm);
    let mut text = format!(
        "instance-id: {}\nlocal-hostname: {}\n",
        yaml_string(instance_id),
        yaml_string(hostname)
    );
    if !cloud.ssh_keys.is_empty() {
        text.push_str("public-keys:\n");
        for key in &cloud.ssh_keys {
            let _ = writeln!(text, "  - {}", yaml_string(key));
        }
    }
    text
}

/// Builds network-config version 2, matching NICs by MAC. Without a subnet they use DHCP; boot awaits only the first.
fn network_config(state: &State, spec: &VmSpec) -> String {
    let mut text = String::new();
    let mut routed = false;
    for (at, nic) in spec.nics.iter().enumerate() {
        let Some(network) = state.network(&nic.network) else {
            continue;
        };
        let network = &state.with_name_servers(network);
        let _ = write!(
            text,
            "  nic{at}:\n    match: {{macaddress: {}}}\n    mtu: {}\n",
            yaml_string(&nic.mac),
            network.mtu
        );
        match addresses::prefix(network) {
            // Use DHCP, as Alpine ignores static name servers; but only on one NIC, as DHCP adds a default route.
            Some(_) if network.nat && !routed && state.feature_level() >= NAT_DEFAULTS => {
                routed = true;
                text.push_str("    dhcp4: true\n");
            }
            Some(prefix) => {
                let _ = writeln!(
                    text,
                    "    addresses: [{}]",
                    yaml_string(&format!("{}/{prefix}", nic.ip))
                );
                let dns = match network.resolves_names {
                    true => std::slice::from_ref(&network.gateway),
                    false => network.dns.as_slice(),
                };
                if !dns.is_empty() {
                    let servers: Vec<String> = dns.iter().map(|ip| yaml_string(ip)).collect();
                    let _ = writeln!(text, "    nameservers: {{addresses: [{}]}}", servers.join(", "));
                }
                if !std::mem::replace(&mut routed, true) {
                    let via = yaml_string(&network.gateway);
                    let _ = writeln!(text, "    routes: [{{to: \"0.0.0.0/0\", via: {via}}}]");
                }
            }
            // Require the first NIC only from level `NETWORKS` on: older controllers mark all DHCP NICs optional.
            None if at == 0 && state.feature_level() >= NETWORKS => text.push_str("    dhcp4: true\n"),
            None => text.push_str("    dhcp4: true\n    optional: true\n"),
        }
    }
    if text.is_empty() {
        return text;
    }
    format!("version: 2\nethernets:\n{text}")
}

/// Quotes a string as JSON.
fn yaml_string(text: &str) -> String {
    let mut quoted = String::from('"');
    for char in text.chars() {
        match char {
            '"' | '\\' => quoted.extend(['\\', char]),
            char if char.is_control() => {
                let _ = write!(quoted, "\\u{:04x}", u32::from(char));
            }
            char => quoted.push(char),
        }
    }
    quoted.push('"');
    quoted
}

/// The VM for responses: user data is replaced by its size, and internal fields are omitted.
pub fn without_secrets(vm: &Vm) -> Vm {
    let mut vm = vm.clone();
    remove_secrets(vm.spec.as_mut());
    vm.seed = None;
    vm.spec_before_restore = None;
    vm.cpu_features.clear();
    vm.run_cpu = None;
    vm.disk_order = None;
    if let Some(crash) = &mut vm.last_crash {
        crash.console = Vec::new();
    }
    vm
}

/// The snapshot for responses, without its user data.
pub(crate) fn snapshot_without_secrets(snapshot: &Snapshot) -> Snapshot {
    let mut snapshot = snapshot.clone();
    remove_secrets(snapshot.spec.as_mut());
    snapshot.seed = None;
    snapshot
}

fn remove_secrets(spec: Option<&mut VmSpec>) {
    if let Some(cloud) = spec.and_then(|spec| spec.cloud_init.as_mut()) {
        cloud.user_data_bytes = u32::try_from(cloud.user_data.len()).unwrap_or(u32::MAX);
        cloud.user_data.clear();
    }
}

/// The snapshot for agents, without cloud-init data: agents get the seed files with the VM.
pub(crate) fn snapshot_for_agent(snapshot: &Snapshot) -> Snapshot {
    let mut snapshot = snapshot.clone();
    if let Some(spec) = &mut snapshot.spec {
        spec.cloud_init = None;
    }
    snapshot.seed = None;
    snapshot
}

#[cfg(test)]
mod tests {
    use drover_proto::Code;

    use super::*;

    fn checked(change: impl FnOnce(&mut CloudInit)) -> Result<(), ApiError> {
        let mut cloud = CloudInit::default();
        change(&mut cloud);
        check(&VmSpec {
            cloud_init: Some(cloud),
            ..VmSpec::default()
        })
    }

    #[test]
    fn invalid_cloud_init_error_names_field_and_hides_secrets() {
        type Change = fn(&mut CloudInit);
        let cases: [(&str, Change, &str); 7] = [
            (
                "user_data",
                |c| c.user_data = vec![b'#'; 20_000],
                "20000 bytes, at most 16384",
            ),
            (
                "user_data",
                |c| c.user_data = b"password: hunter2".to_vec(),
                "#cloud-config",
            ),
            ("hostname", |c| c.hostname = "a_b".into(), "\"a_b\""),
            ("hostname", |c| c.hostname = "a..b".into(), "\"a..b\""),
            (
                "ssh_keys",
                |c| c.ssh_keys = vec!["ssh-rsa ".to_owned() + &"A".repeat(9_000)],
                "at most 8192",
            ),
            (
                "network_config",
                |c| c.network_config = "x".repeat(9_000),
                "at most 8192",
            ),
            ("network_config", |c| c.network_config = "a\0".into(), "NUL"),
        ];
        for (field, change, shown) in cases {
            let fault = checked(change).unwrap_err();
            assert_eq!(fault.code, Code::InvalidArgument);
            assert_eq!(fault.field, format!("spec.cloud_init.{field}"));
            assert!(fault.message.contains(shown), "{}", fault.message);
            assert!(!fault.message.contains("hunter2"), "{}", fault.message);
        }
        for good in [
            "#cloud-config\n",
            "#!/bin/sh\n",
            "## template: jinja\n#cloud-config\n",
            "",
        ] {
            checked(|cloud| cloud.user_data = good.into()).unwrap();
        }
        checked(|cloud| cloud.hostname = "Web-1.example.org".into()).unwrap();
    }

    #[test]
    fn ssh_key_options_are_rejected_below_their_feature_level() {
        ssh_key("ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ me@home").unwrap();
        for key in [
            "-----BEGIN OPENSSH PRIVATE KEY-----",
            "ssh-ed25519 AAAA\nssh-rsa AAAA",
            "no-pty ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ me@home",
        ] {
            let refused = ssh_key(key).unwrap_err();
            assert_eq!(refused.field, SSH_KEYS);
            assert!(refused.message.contains("one line"), "{}", refused.message);
        }
    }

    #[test]
    fn yaml_string_escapes_special_characters() {
        assert_eq!(yaml_string("a: [\"b\\\"]\n"), r#""a: [\"b\\\"]\u000a""#);
    }
}
