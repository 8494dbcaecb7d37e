//! The folder of a development cluster: what is chosen once (cluster id, ports), where everything lies, and the images.
//!
//! ```text
//! dev.json               cluster id and ports, chosen once
//! lock                   held while `ctl dev up` or `down` works
//! pki/                   the cluster's CA
//! client.json, client/   the context of ctl and its identity
//! login.json             user and password for the web console
//! images/                for all hosts
//! pool/                  the pool `default`, unless the hosts have only local pools
//! c1/ c2/ c3/            config.json, certificates, data/, daemon.log, daemon.json (who runs)
//! host1/ host2/ host3/   the same; VMMs live in data/vms/, and a local pool in pool/
//! emulated/              where the hosts run instead, on a machine without KVM: see `emulated`
//! ```
//!
//! `config` writes what the programs start with.

use std::fs;
use std::io::{self, Write};
use std::net::TcpListener;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use drover_proto::pool_mark::local_pool_name;
use drover_proto::v1;
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::client::request_id;
use crate::context::DEV_CONTEXT_FILE;
use crate::failure::{CliError, Exit, Result};

/// Controllers of a development cluster.
const CONTROLLERS: usize = 3;
/// Hosts of a development cluster.
const HOSTS: usize = 3;
/// Ports are taken from here: below the range that Linux takes for outgoing connections (from 32768), so that nothing
/// takes one away while the cluster is down.
const PORTS: std::ops::Range<u16> = 20_000..32_000;

/// What is chosen once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// The cluster's id.
    pub cluster_id: String,
    /// The controllers, in order of their number, from 1.
    pub controllers: Vec<Node>,
    /// The hosts.
    pub hosts: Vec<Node>,
    /// The controllers' ports for browsers and REST, in the same order.
    #[serde(default)]
    pub api_ports: Vec<u16>,
    /// The ports of the hosts' keepers, in the order of the hosts. Their default, the port after the agent's, may be taken.
    #[serde(default)]
    pub witness_ports: Vec<u16>,
    /// The ports of the controllers' witness processes, in the order of the controllers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub controller_witness_ports: Vec<u16>,
    /// Whether the hosts run in an emulated machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub emulated: bool,
    /// The hosts' pools.
    #[serde(default, skip_serializing_if = "Pools::is_only_shared")]
    pub pools: Pools,
}

/// The kinds of pools that the hosts have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Pools {
    /// The pool `default`.
    #[default]
    Shared,
    /// A pool `local-HOST` each.
    Local,
    /// Both.
    Mixed,
}

impl Pools {
    fn is_only_shared(&self) -> bool {
        *self == Self::Shared
    }
}

/// A daemon's name and place.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Node {
    /// `c1`, `host1`, …
    pub name: String,
    /// Its port on 127.0.0.1.
    pub port: u16,
}

impl Node {
    /// `ip:port`.
    pub fn addr(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }
}

/// The folder.
#[derive(Debug)]
pub struct Folder {
    /// Where it is, absolute.
    pub root: PathBuf,
    /// What was chosen.
    pub plan: Plan,
}

/// Held while the folder is changed.
pub type Lock = Flock<fs::File>;

impl Folder {
    /// The folder at `root`; `None` when no cluster was ever made there.
    pub fn open(root: &Path) -> Result<Option<Self>> {
        let root = std::path::absolute(root).map_err(|error| CliError::io(root.display(), &error))?;
        let path = root.join("dev.json");
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(CliError::io(path.display(), &error)),
        };
        let plan = serde_json::from_str(&text).map_err(|error| {
            dev(format!(
                "invalid {}: {error}; remove the folder to create a new cluster",
                path.display()
            ))
        })?;
        Ok(Some(Self { root, plan }))
    }

    /// The folder at `root`, made when it is not there, with hosts that are emulated or not and have these pools.
    pub fn open_or_create(root: &Path, emulated: bool, pools: Pools) -> Result<Self> {
        if let Some(mut folder) = Self::open(root)? {
            if folder.plan.add_missing_ports()? {
                write_json(&folder.root.join("dev.json"), &json!(folder.plan))?;
            }
            return Ok(folder);
        }
        let root = std::path::absolute(root).map_err(|error| CliError::io(root.display(), &error))?;
        make_dir(&root)?;
        let strange = fs::read_dir(&root)
            .map_err(|error| CliError::io(root.display(), &error))?
            .flatten()
            .find(|entry| entry.file_name() != "lock");
        if let Some(entry) = strange {
            let name = entry.file_name();
            return Err(dev(format!(
                "{} is not the folder of a development cluster, it contains {}; choose an empty or a new folder",
                root.display(),
                name.to_string_lossy()
            )));
        }
        let plan = Plan::choose(emulated, pools)?;
        write_json(&root.join("dev.json"), &json!(plan))?;
        Ok(Self { root, plan })
    }

    /// Takes the folder's lock; refused while another `ctl dev` works on it.
    pub fn lock(root: &Path) -> Result<Lock> {
        make_dir(root)?;
        let path = root.join("lock");
        let file = fs::File::options().create(true).append(true).open(&path);
        let file = file.map_err(|error| CliError::io(path.display(), &error))?;
        Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|_| {
            dev(format!(
                "another `ctl dev` is running in {}; try again when it has ended",
                root.display()
            ))
        })
    }

    /// A daemon's own folder.
    pub fn member_dir(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// The context file for ctl.
    pub fn context_file(&self) -> PathBuf {
        self.root.join(DEV_CONTEXT_FILE)
    }

    /// The folder of images that all hosts share.
    pub fn images(&self) -> PathBuf {
        self.root.join("images")
    }

    /// The names of all pools, and their folders relative to this one.
    pub fn pools(&self) -> Vec<(String, PathBuf)> {
        let mut pools = Vec::new();
        if self.plan.pools != Pools::Local {
            pools.push(("default".to_owned(), PathBuf::from("pool")));
        }
        if self.plan.pools != Pools::Shared {
            let local = |host: &Node| (local_pool_name(&host.name), Path::new(&host.name).join("pool"));
            pools.extend(self.plan.hosts.iter().map(local));
        }
        pools
    }

    /// Where a controller has its web console and REST interface; `at` is its place in the plan.
    pub fn api_addr(&self, at: usize) -> Option<String> {
        let port = self.plan.api_ports.get(at)?;
        Some(format!("127.0.0.1:{port}"))
    }

    /// Copies an image in, unless it is there already.
    pub fn install_image(&self, image: &NamedImage) -> Result<bool> {
        let failed = |error: io::Error| {
            CliError::io(format!("image {} ({})", image.name, image.path.display()), &error)
        };
        let content = fs::read(&image.path).map_err(failed)?;
        self.write_image(&image.name, &content)
    }

    /// Writes an image, unless it has this content already; returns whether it was written.
    pub fn write_image(&self, name: &str, content: &[u8]) -> Result<bool> {
        let target = self.images().join(name);
        if fs::read(&target).is_ok_and(|present| present == content) {
            return Ok(false);
        }
        // Not beside the target: the hosts would report the half of it.
        let staged = self.root.join(format!(".{name}.new"));
        fs::write(&staged, content)
            .and_then(|()| fs::rename(&staged, &target))
            .map_err(|error| CliError::io(target.display(), &error))?;
        Ok(true)
    }

    /// Whether `host` reports the image as it is here, by its length.
    pub fn has_image(&self, host: &v1::Host, name: &str) -> bool {
        let bytes = fs::metadata(self.images().join(name)).map(|meta| meta.len()).ok();
        let images = host.spec.iter().flat_map(|spec| &spec.images);
        images
            .filter(|image| image.name == name)
            .any(|image| Some(image.bytes) == bytes)
    }
}

impl Plan {
    fn choose(emulated: bool, pools: Pools) -> Result<Self> {
        let mut ports = free_ports(CONTROLLERS + HOSTS, &[])?.into_iter();
        let mut nodes = |prefix: &str, count: usize| {
            (1..=count)
                .zip(&mut ports)
                .map(|(n, port)| Node {
                    name: format!("{prefix}{n}"),
                    port,
                })
                .collect::<Vec<_>>()
        };
        let (controllers, hosts) = (nodes("c", CONTROLLERS), nodes("host", HOSTS));
        let mut plan = Self {
            cluster_id: format!("dev-{}", &request_id()?[..8]),
            controllers,
            hosts,
            api_ports: Vec::new(),
            witness_ports: Vec::new(),
            controller_witness_ports: Vec::new(),
            emulated,
            pools,
        };
        plan.add_missing_ports()?;
        Ok(plan)
    }

    /// Chooses the ports that a new plan lacks, or one of an older version. Returns whether there were any.
    fn add_missing_ports(&mut self) -> Result<bool> {
        let before = self.clone();
        let mut taken: Vec<u16> = self
            .controllers
            .iter()
            .chain(&self.hosts)
            .map(|node| node.port)
            .collect();
        for (ports, count) in [
            (&mut self.api_ports, self.controllers.len()),
            (&mut self.witness_ports, self.hosts.len()),
            (&mut self.controller_witness_ports, self.controllers.len()),
        ] {
            if ports.len() != count {
                *ports = free_ports(count, &taken)?;
            }
            taken.extend_from_slice(ports);
        }
        Ok(*self != before)
    }
}

/// `count` different ports of 127.0.0.1 on which nobody listens, and which are not `taken`.
fn free_ports(count: usize, taken: &[u16]) -> Result<Vec<u16>> {
    let random = u32::from_str_radix(&request_id()?[..8], 16).unwrap_or(0);
    let span = u32::from(PORTS.end - PORTS.start);
    let first = PORTS.start + u16::try_from(random % span).unwrap_or(0);
    // Held until all are chosen, so that they differ.
    let acquired: Vec<_> = (first..PORTS.end)
        .chain(PORTS.start..first)
        .filter(|port| !taken.contains(port))
        .filter_map(|port| {
            TcpListener::bind(("127.0.0.1", port))
                .ok()
                .map(|listener| (port, listener))
        })
        .take(count)
        .collect();
    if acquired.len() < count {
        return Err(dev(format!(
            "fewer than {count} ports of 127.0.0.1 between {} and {} are free",
            PORTS.start, PORTS.end
        )));
    }
    Ok(acquired.into_iter().map(|(port, _)| port).collect())
}

/// An error about the development cluster.
pub fn dev(message: impl Into<String>) -> CliError {
    CliError::new(Exit::Failed, "dev", message)
}

/// An error of the emulated host or its parts, as one about the development cluster.
pub fn emulation_failed(error: drover_emulated_host::Error) -> CliError {
    dev(error.to_string())
}

/// Makes a folder that is the user's alone.
pub fn make_dir(path: &Path) -> Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|error| CliError::io(format!("cannot create folder {}", path.display()), &error))
}

/// Writes a file whole or not at all. Only its owner can read it.
fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let staged = path.with_file_name(format!(
        ".{}.new",
        path.file_name().unwrap_or_default().to_string_lossy()
    ));
    let mut options = fs::File::options();
    options.write(true).create(true).truncate(true).mode(0o600);
    options.open(&staged)?.write_all(content)?;
    fs::rename(&staged, path)
}

/// Writes JSON whole or not at all.
pub fn write_json(path: &Path, value: &Value) -> Result<()> {
    let text = format!("{value:#}\n");
    replace(path, text.as_bytes()).map_err(|error| CliError::io(path.display(), &error))
}

/// `--image NAME=PATH`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedImage {
    /// The name by which VMs refer to it.
    pub name: String,
    /// The file to copy.
    pub path: PathBuf,
}

/// `NAME=PATH`.
pub fn parse_image(text: &str) -> std::result::Result<NamedImage, String> {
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

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_folder_is_chosen_once_and_found_again() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("new/dev");
        assert!(Folder::open(&root).unwrap().is_none());
        let made = Folder::open_or_create(&root, false, Pools::Shared).unwrap();
        let again = Folder::open_or_create(&root, false, Pools::Shared).unwrap();
        assert_eq!(made.plan, again.plan);
        let ports: std::collections::BTreeSet<_> = made
            .plan
            .controllers
            .iter()
            .chain(&made.plan.hosts)
            .map(|node| node.port)
            .chain(made.plan.api_ports.iter().copied())
            .chain(made.plan.witness_ports.iter().copied())
            .chain(made.plan.controller_witness_ports.iter().copied())
            .collect();
        assert_eq!(ports.len(), 3 * CONTROLLERS + 2 * HOSTS);
        assert!(ports.iter().all(|port| PORTS.contains(port)));
        assert_eq!(fs::metadata(&root).unwrap().permissions().mode() & 0o777, 0o700);
    }

    #[test]
    fn older_plan_gets_controller_witness_ports_once() {
        let mut plan = Plan::choose(true, Pools::Shared).unwrap();
        plan.controller_witness_ports.clear();
        assert!(plan.add_missing_ports().unwrap());
        assert!(!plan.add_missing_ports().unwrap());
        assert_eq!(plan.controller_witness_ports.len(), CONTROLLERS);
    }

    #[test]
    fn a_host_has_an_image_when_it_reports_its_present_length() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::open_or_create(&dir.path().join("dev"), false, Pools::Shared).unwrap();
        folder.prepare(Path::new("/vmm")).unwrap();
        fs::write(folder.images().join("linux"), "12345").unwrap();
        let host = |bytes| {
            let image = v1::Image {
                name: "linux".to_owned(),
                bytes,
                ..Default::default()
            };
            let spec = v1::HostSpec {
                images: vec![image],
                ..Default::default()
            };
            v1::Host {
                spec: Some(spec),
                ..Default::default()
            }
        };
        assert!(folder.has_image(&host(5), "linux"));
        assert!(!folder.has_image(&host(4), "linux"));
        assert!(!folder.has_image(&host(5), "other"));
    }

    #[test]
    fn a_folder_with_other_things_in_it_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("thesis.tex"), "…").unwrap();
        let failure = Folder::open_or_create(dir.path(), false, Pools::Shared).unwrap_err();
        assert!(failure.message.contains("thesis.tex"), "{}", failure.message);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn two_commands_do_not_work_on_one_folder_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let acquired = Folder::lock(dir.path()).unwrap();
        assert!(Folder::lock(dir.path()).unwrap_err().message.contains("another"));
        drop(acquired);
        Folder::lock(dir.path()).unwrap();
        Folder::open_or_create(dir.path(), false, Pools::Shared).unwrap();
    }

    #[test]
    fn an_image_is_copied_when_it_differs() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::open_or_create(&dir.path().join("dev"), false, Pools::Shared).unwrap();
        folder.prepare(Path::new("/vmm")).unwrap();
        let source = dir.path().join("kernel");
        fs::write(&source, "one").unwrap();
        let image = NamedImage {
            name: "linux".to_owned(),
            path: source.clone(),
        };
        assert!(folder.install_image(&image).unwrap());
        assert!(!folder.install_image(&image).unwrap());
        fs::write(&source, "two").unwrap();
        assert!(folder.install_image(&image).unwrap());
        assert_eq!(fs::read(folder.images().join("linux")).unwrap(), b"two");
        let missing = NamedImage {
            path: dir.path().join("none"),
            ..image
        };
        assert!(
            folder
                .install_image(&missing)
                .unwrap_err()
                .message
                .contains("none")
        );
    }

    #[test]
    fn an_image_is_a_name_and_a_path() {
        let image = parse_image("linux-6.1=/boot/vmlinuz=x").unwrap();
        assert_eq!(
            image,
            NamedImage {
                name: "linux-6.1".to_owned(),
                path: PathBuf::from("/boot/vmlinuz=x")
            }
        );
        assert!(parse_image("a b=/x").unwrap_err().contains("a b"));
        assert!(parse_image(".hidden=/x").is_err());
        assert!(parse_image("x=").is_err());
    }
}
