//! Finds the name with which this machine greets a mail server.

use std::fs::read_to_string;

/// RFC 1035, 2.3.4.
const NAME_BYTES_MAX: usize = 253;

/// The machine's fully qualified name, if it has one. Reads files, and asks no name server, which may be down in an outage.
pub(crate) fn read() -> Option<String> {
    let host_name = read_to_string("/proc/sys/kernel/hostname").ok()?;
    qualified(
        host_name.trim(),
        &read_to_string("/etc/hosts").unwrap_or_default(),
    )
}

/// `host_name` if it has a domain, and otherwise its long form in `hosts`, the content of /etc/hosts.
pub(crate) fn qualified(host_name: &str, hosts: &str) -> Option<String> {
    let entries = hosts.lines().filter_map(|line| line.split('#').next());
    let names = entries.flat_map(|entry| entry.split_whitespace().skip(1));
    let long_forms = names.filter(|name| {
        let parts = name.split_once('.');
        parts.is_some_and(|(first, _)| first.eq_ignore_ascii_case(host_name))
    });
    let mut candidates = std::iter::once(host_name).chain(long_forms);
    candidates.find(|name| is_qualified(name)).map(str::to_owned)
}

/// Servers reject a name without a domain, and the placeholders that installers use.
fn is_qualified(name: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty()
            && !matches!(label, "localhost" | "localdomain")
            && label
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    name.len() <= NAME_BYTES_MAX
        && name.split('.').all(is_label)
        && (name.rsplit_once('.')).is_some_and(|(_, last)| last.starts_with(char::is_alphabetic))
}
