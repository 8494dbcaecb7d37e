//! The cloud-init options of `ctl vm create` and `ctl vm set`. Errors never show the content of their files.

use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use drover_proto::{Code, rpc, v1};
use drover_views::requests::{CloudInitChange, NewCloudInit};

use crate::commands::Session;
use crate::failure::{CliError, Exit, Result};
use crate::text_file::{self, GZIP_MAGIC};

/// More of a file than any cluster takes is not read.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// The seed disk for the guest's cloud-init; without any of these the VM has none.
#[derive(Debug, Default, Args)]
pub struct CloudArgs {
    /// User data: #cloud-config, a script or another format of cloud-init; at most 16 KiB
    #[arg(long, value_name = "FILE", help_heading = "cloud-init")]
    pub user_data: Option<PathBuf>,
    /// Host name of the guest [default: name of the VM]
    #[arg(long, value_name = "NAME", help_heading = "cloud-init")]
    pub hostname: Option<String>,
    /// File with public SSH keys that may log in, e.g. ~/.ssh/id_ed25519.pub; can be repeated
    #[arg(long = "ssh-key", value_name = "FILE", help_heading = "cloud-init")]
    pub ssh_keys: Vec<PathBuf>,
    /// Network configuration [default: the NICs with their assigned addresses]
    #[arg(long, value_name = "FILE", help_heading = "cloud-init")]
    pub network_config: Option<PathBuf>,
    /// No seed disk, e.g. if the guest is already configured
    #[arg(long, conflicts_with_all = ["user_data", "hostname", "ssh_keys", "network_config"], help_heading = "cloud-init")]
    pub no_cloud_init: bool,
}

/// The options of `ctl vm set` that remove a cloud-init option.
#[derive(Debug, Args)]
pub struct ClearCloudArgs {
    /// Remove the user data
    #[arg(long, conflicts_with = "user_data", help_heading = "cloud-init")]
    pub no_user_data: bool,
    /// Use the name of the VM as host name
    #[arg(long, conflicts_with = "hostname", help_heading = "cloud-init")]
    pub no_hostname: bool,
    /// Remove the SSH keys from the seed disk; the guest keeps those that it has
    #[arg(long, conflicts_with = "ssh_keys", help_heading = "cloud-init")]
    pub no_ssh_keys: bool,
    /// Use the generated network configuration
    #[arg(long, conflicts_with = "network_config", help_heading = "cloud-init")]
    pub no_network_config: bool,
}

/// Reads the files, for `VmChange::cloud_init`. Removing an option does not give a VM a seed disk.
pub fn change(
    args: &CloudArgs,
    clear: ClearCloudArgs,
    has_seed: bool,
) -> Result<Option<Option<CloudInitChange>>> {
    let ClearCloudArgs {
        no_user_data,
        no_hostname,
        no_ssh_keys,
        no_network_config,
    } = clear;
    let clears = no_user_data || no_hostname || no_ssh_keys || no_network_config;
    let NewCloudInit {
        user_data,
        hostname,
        ssh_keys,
        network_config,
    } = match read(args)? {
        Some(new) => new,
        None if args.no_cloud_init => return Ok(Some(None)),
        None if clears && has_seed => NewCloudInit::default(),
        None => return Ok(None),
    };
    Ok(Some(Some(CloudInitChange {
        user_data: (no_user_data || args.user_data.is_some()).then_some(user_data),
        hostname: (no_hostname || args.hostname.is_some()).then_some(hostname),
        ssh_keys: (no_ssh_keys || !args.ssh_keys.is_empty()).then_some(ssh_keys),
        network_config: (no_network_config || args.network_config.is_some()).then_some(network_config),
    })))
}

/// Reads the files; `None` if no option configures cloud-init.
pub fn read(args: &CloudArgs) -> Result<Option<NewCloudInit>> {
    let CloudArgs {
        user_data,
        hostname,
        ssh_keys,
        network_config,
        no_cloud_init: _,
    } = args;
    if user_data.is_none() && hostname.is_none() && ssh_keys.is_empty() && network_config.is_none() {
        return Ok(None);
    }
    let mut cloud = NewCloudInit {
        user_data: Vec::new(),
        hostname: hostname.clone().unwrap_or_default(),
        ssh_keys: Vec::new(),
        network_config: String::new(),
    };
    if let Some(path) = user_data {
        cloud.user_data = bytes(path)?;
        if !cloud.user_data.starts_with(&GZIP_MAGIC) {
            cloud.user_data = text_file::decode(path.display(), &cloud.user_data)?.into_bytes();
        }
        if cloud.user_data.is_empty() {
            return Err(is_empty(path));
        }
    }
    if let Some(path) = network_config {
        cloud.network_config = text(path)?;
        if cloud.network_config.trim().is_empty() {
            return Err(is_empty(path));
        }
    }
    for path in ssh_keys {
        cloud.ssh_keys.extend(public_keys(path)?);
    }
    Ok(Some(cloud))
}

fn is_empty(path: &Path) -> CliError {
    CliError::usage(format!("{} is empty", path.display()))
}

/// The lines with keys. The controller checks the keys themselves.
fn public_keys(path: &Path) -> Result<Vec<String>> {
    let text = text(path)?;
    // A private key must not leave this machine.
    if text.contains("PRIVATE KEY") || text.contains("PuTTY-User-Key-File") {
        let path = path.display();
        return Err(CliError::usage(format!(
            "{path} is a private key, expected a public key, e.g. {path}.pub"
        )));
    }
    let lines = text.lines().map(str::trim);
    let keys = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    let keys: Vec<String> = keys.map(str::to_owned).collect();
    if keys.is_empty() {
        let message = format!(
            "{} has no SSH key, expected a line such as \"ssh-ed25519 AAAA… name\"",
            path.display()
        );
        return Err(CliError::usage(message));
    }
    Ok(keys)
}

fn bytes(path: &Path) -> Result<Vec<u8>> {
    let mut content = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut content));
    read.map_err(|error| CliError::io(path.display(), &error))?;
    if u64::try_from(content.len()).is_ok_and(|bytes| bytes > FILE_BYTES_MAX) {
        let message = format!(
            "{} is too large, must be at most {FILE_BYTES_MAX} bytes",
            path.display()
        );
        return Err(CliError::usage(message));
    }
    Ok(content)
}

fn text(path: &Path) -> Result<String> {
    text_file::decode(path.display(), &bytes(path)?)
}

/// `ctl vm show --user-data`.
pub async fn show(session: &Session, name: &str) -> Result<()> {
    let request = v1::GetVmRequest {
        name: name.to_owned(),
        allow_stale: false,
        with_user_data: true,
    };
    let vm = session.client.ask::<rpc::GetVm>(request).await?;
    let Some(cloud) = vm.spec.and_then(|spec| spec.cloud_init) else {
        let message =
            format!("{name} has no cloud-init data; add it with `ctl vm set {name} --user-data FILE`");
        return Err(CliError::with_code(Exit::Refused, Code::VmState, message));
    };
    let mut out = std::io::stdout().lock();
    let written = out.write_all(&cloud.user_data).and_then(|()| out.flush());
    written.map_err(|error| CliError::output(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIA ana";

    /// Reads a file with this content as the option that `args` makes of its path.
    fn read_file(content: &[u8], args: fn(&Path) -> CloudArgs) -> Result<NewCloudInit> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        std::fs::write(&path, content).unwrap();
        read(&args(&path)).map(Option::unwrap)
    }

    fn user_data(path: &Path) -> CloudArgs {
        CloudArgs {
            user_data: Some(path.to_owned()),
            ..CloudArgs::default()
        }
    }

    fn ssh_key(path: &Path) -> CloudArgs {
        CloudArgs {
            ssh_keys: vec![path.to_owned()],
            ..CloudArgs::default()
        }
    }

    fn network_config(path: &Path) -> CloudArgs {
        CloudArgs {
            network_config: Some(path.to_owned()),
            ..CloudArgs::default()
        }
    }

    #[test]
    fn a_key_file_with_a_byte_order_mark_windows_lines_and_comments_has_its_keys() {
        let file = format!("\u{feff}# laptop\r\n\r\n{KEY}\r\nno-pty {KEY}\r\n");
        let cloud = read_file(file.as_bytes(), ssh_key).unwrap();
        assert_eq!(cloud.ssh_keys, [KEY.to_owned(), format!("no-pty {KEY}")]);
    }

    #[test]
    fn a_file_that_cannot_be_meant_is_refused_with_its_name() {
        type Args = fn(&Path) -> CloudArgs;
        let cases: [(&[u8], Args, &str); 8] = [
            (b"", user_data, "file is empty"),
            (b" \r\n", network_config, "file is empty"),
            (b"# later\n", ssh_key, "file has no SSH key"),
            (
                b"version: 2\n# K\xfcche",
                network_config,
                "file: line 2, character 4 is not UTF-8",
            ),
            (b"\xef\xbb\xbf# \xc3\xa4\xfc", ssh_key, "line 1, character 4"),
            (b"s\0s\0", ssh_key, "UTF-16"),
            (b"-----BEGIN OPENSSH PRIVATE KEY-----", ssh_key, "private key"),
            (b"PuTTY-User-Key-File-3: ssh-rsa", ssh_key, "private key"),
        ];
        for (content, args, expected) in cases {
            let refused = read_file(content, args).unwrap_err();
            assert_eq!(refused.exit, Exit::Usage);
            assert!(refused.message.contains(expected), "{}", refused.message);
        }
    }
}
