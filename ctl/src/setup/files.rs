//! The files of a member. The set-up is complete when `setup-unfinished` is gone; until then all are written again.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::{PermissionsExt, lchown};
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use drover_pki::{ClusterCa, Credentials, SigningRequest, TlsFiles, write_file};
use drover_proto::ApiError;
use drover_proto::v1::{AdminCertificate, JoinClusterResponse};
use nix::unistd::User;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::daemon_files::{add_learned, read_untrusted};
use super::machine::{AGENT_PORT, API_PORT, CONTROLLER_PORT, Machine, is_unused, unfit};
use crate::client::Client;
use crate::context::{Context, Identity, MACHINE_CONTEXT};
use crate::failure::{CliError, Result};

pub const DIR: &str = "/etc/drover";
pub const CA_DIR: &str = "/etc/drover/ca";
pub const DATA_DIR: &str = "/var/lib/drover";
const IMAGES_DIR: &str = "/var/lib/drover/images";
const DROP_IN_DIR: &str = "/etc/systemd/system/drover-agent.service.d";
const LOCK_FILE: &str = "/run/drover-setup.lock";
const KEYS_FILE: &str = "setup-keys.json";
/// Exists while the configuration is being written.
const WRITING_FILE: &str = "setup-unfinished";
pub const CONTROLLER_FILE: &str = "controller.json";
pub const AGENT_FILE: &str = "agent.json";
/// Where a controller keeps its renewed certificates, in its `data_dir`.
const RENEWED_FOLDER: &str = "identity";
/// The link in it to the newest ones, and their files.
const CURRENT_LINK: &str = "current";
const RENEWED_FILES: [&str; 3] = ["ca.pem", "own.pem", "own.key"];
/// Most bytes of each of these.
const RENEWED_BYTES_MAX: u64 = 256 << 10;
const SCRATCH_DIR: &str = "/run/drover-renewal";
const PEM_END: &str = "-----END CERTIFICATE-----";

/// What an agent needs to make network devices (INSTALL.md).
const NETWORK_RIGHTS: &str = "\
AmbientCapabilities=CAP_NET_ADMIN CAP_NET_RAW
CapabilityBoundingSet=CAP_NET_ADMIN CAP_NET_RAW
DeviceAllow=/dev/net/tun rw
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX AF_NETLINK AF_PACKET
ProtectKernelTunables=no
";

/// This machine's private keys. They are on disk before a token is used, because only the same keys may ask again.
#[derive(Serialize, Deserialize)]
pub struct Keys {
    pub host: SigningRequest,
    pub controller: SigningRequest,
    pub admin: SigningRequest,
}

/// Keeps a second set-up waiting until the file is closed.
pub fn lock() -> Result<fs::File> {
    let file = fs::File::create(LOCK_FILE).map_err(failed(LOCK_FILE))?;
    file.lock().map_err(failed(LOCK_FILE))?;
    Ok(file)
}

/// What may fail on this machine, done before a token is used.
pub fn prepare(machine: &Machine) -> Result<Keys> {
    for folder in machine.pools.values().filter(|folder| is_unused(folder)) {
        give_to(&machine.user, folder)?;
    }
    Keys::find_or_create(machine)
}

/// The first controller has formed the cluster. If it ever loses its data, it must not form a second one.
pub fn end_founding() -> Result<()> {
    let Some(mut config) = read::<Value>(CONTROLLER_FILE)?.filter(|config| config["join"] == false) else {
        return Ok(());
    };
    config["join"] = true.into();
    put(CONTROLLER_FILE, 0o644, &format!("{config:#}\n"))?;
    sync()
}

impl Keys {
    fn find_or_create(machine: &Machine) -> Result<Self> {
        if let Some(keys) = read(KEYS_FILE)? {
            return Ok(keys);
        }
        for daemon in ["controller", "agent"] {
            let data = format!("{DATA_DIR}/{daemon}");
            if fs::read_dir(&data).is_ok_and(|mut entries| entries.next().is_some()) {
                return Err(unfit(format!(
                    "{data} has the data of an earlier cluster; move it away if nothing of that runs here any more"
                )));
            }
        }
        let key = || SigningRequest::new().map_err(ApiError::from);
        let keys = Self {
            host: key()?,
            controller: key()?,
            admin: key()?,
        };
        make_dir(DIR, 0o750)?;
        lchown(DIR, None, Some(machine.user.gid.as_raw())).map_err(failed(DIR))?;
        put(KEYS_FILE, 0o600, &json!(keys).to_string())?;
        sync()?;
        Ok(keys)
    }
}

/// This machine according to its daemons' configurations.
#[derive(Serialize, Deserialize)]
pub struct Member {
    pub cluster_id: String,
    pub name: String,
    #[serde(skip_serializing)]
    pub advertise: SocketAddr,
    #[serde(default, skip_serializing)]
    pub second_ip: Option<IpAddr>,
    /// `None`: it is no host.
    #[serde(default, skip_serializing)]
    pub migration_ip: Option<IpAddr>,
    #[serde(skip_serializing)]
    tls: TlsFiles,
    #[serde(default, skip_serializing)]
    controllers: Vec<String>,
    #[serde(default, skip_serializing)]
    pub pools: Value,
    #[serde(default, skip_serializing)]
    pub networks: Value,
    #[serde(skip_deserializing)]
    pub controller: bool,
    #[serde(skip_deserializing)]
    pub host: bool,
}

impl Member {
    /// `None` if this machine has no complete configuration.
    pub fn find() -> Result<Option<Self>> {
        if Path::new(DIR).join(WRITING_FILE).exists() {
            return Ok(None);
        }
        let (of_agent, of_controller) = (read::<Self>(AGENT_FILE)?, read::<Self>(CONTROLLER_FILE)?);
        let (host, controller) = (of_agent.is_some(), of_controller.is_some());
        Ok(of_agent.or(of_controller).map(|found| Self {
            host,
            controller,
            tls: found.tls.resolve(Path::new(DIR)),
            ..found
        }))
    }

    /// The CAs that it trusts, PEM.
    pub fn authorities(&self) -> Result<String> {
        drover_text::read(&self.tls.ca).map_err(failed(self.tls.ca.display()))
    }

    /// The cluster as its agent sees it.
    pub fn host_context(&self) -> Context {
        Context {
            controllers: self.controllers.clone(),
            identity: Identity::Certificate {
                cluster_id: self.cluster_id.clone(),
                tls: self.tls.clone(),
            },
        }
    }
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match (self.controller, self.host) {
            (true, true) => "a controller and a host",
            (true, false) => "a controller",
            (false, _) => "a host",
        };
        write!(
            f,
            "{} ({}) is {what} of cluster {}",
            self.name,
            self.advertise.ip(),
            self.cluster_id
        )
    }
}

/// The client of root on a controller's machine.
pub fn admin_client() -> Result<Client> {
    let mut context = Context::load(Path::new(MACHINE_CONTEXT), None)?;
    add_learned(&mut context, DATA_DIR);
    Client::new(&context)
}

/// The files that the set-up writes for root.
pub fn admin_files() -> TlsFiles {
    admin_files_in(DIR)
}

fn admin_files_in(dir: &str) -> TlsFiles {
    let [ca, cert, key] = ["ca.pem", "admin.pem", "admin.key"].map(|file| Path::new(dir).join(file));
    TlsFiles { ca, cert, key }
}

/// Root's private folder during a renewal, deleted when this is dropped. There is only one: hold [`lock`].
pub struct Scratch(&'static str);

impl Scratch {
    pub fn create() -> Result<Self> {
        // An interrupted renewal may have left one.
        let _ = fs::remove_dir_all(SCRATCH_DIR);
        make_dir(SCRATCH_DIR, 0o700)?;
        Ok(Self(SCRATCH_DIR))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(self.0);
    }
}

/// Replaces root's files, if the new ones are usable. After an interruption they do not go together, so the next `ctl`
/// replaces them again.
pub fn replace_admin(
    issued: &AdminCertificate,
    key: &SigningRequest,
    cluster_id: &str,
    scratch: &Scratch,
) -> Result<()> {
    let ca = admin_files().ca;
    let trusted = match drover_text::read(&ca) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        text => text.map_err(failed(ca.display()))?,
    };
    let authorities = with_trusted(&issued.authorities, &trusted);
    let write_to = |dir: &str| {
        put(&format!("{dir}/ca.pem"), 0o644, &authorities)?;
        identity(&format!("{dir}/admin"), &issued.certificate, key)
    };
    write_to(scratch.0)?;
    Credentials::load(&admin_files_in(scratch.0), cluster_id).map_err(ApiError::from)?;
    write_to(DIR)?;
    sync()
}

/// The CAs `issued`, then those of `trusted` that they lack: the daemons' configured certificates need the same file.
fn with_trusted(issued: &str, trusted: &str) -> String {
    let mut all = format!("{}\n", issued.trim());
    for pem in trusted.split_inclusive(PEM_END).map(str::trim) {
        if pem.ends_with(PEM_END) && !all.contains(pem) {
            all.push_str(pem);
            all.push('\n');
        }
    }
    all
}

/// The files that this machine's controller uses now. Renewed ones are copied to `scratch`, because its user can exchange
/// them for anything at any time.
pub fn controller_files(cluster_id: &str, scratch: &Scratch) -> Result<TlsFiles> {
    let config: ControllerPaths = read(CONTROLLER_FILE)?.ok_or_else(|| {
        unfit(format!(
            "{DIR}/{CONTROLLER_FILE} is missing; use ctl on a controller"
        ))
    })?;
    let dir = Path::new(DIR);
    let renewed = dir.join(config.data_dir).join(RENEWED_FOLDER);
    // The link is resolved once, so that the files belong together.
    if let Ok(current) = renewed.join(CURRENT_LINK).canonicalize() {
        let copy = format!("{}/{CURRENT_LINK}", scratch.0);
        make_dir(&copy, 0o700)?;
        for file in RENEWED_FILES {
            // Without one of them, the configured files are used.
            if let Some(text) = read_untrusted(&current.join(file), RENEWED_BYTES_MAX) {
                put(&format!("{copy}/{file}"), 0o600, &text)?;
            }
        }
    }
    let newest = Credentials::load_newest(&config.tls.resolve(dir), Path::new(scratch.0), cluster_id);
    Ok(newest.map_err(ApiError::from)?.files())
}

/// The part of the controller's configuration that leads to its identity.
#[derive(Deserialize)]
struct ControllerPaths {
    data_dir: PathBuf,
    tls: TlsFiles,
}

/// The certificates of this machine's controller, unverified: the configured one, and the one that it has renewed last.
pub fn controller_certificates() -> Vec<String> {
    let Ok(Some(config)) = read::<ControllerPaths>(CONTROLLER_FILE) else {
        return Vec::new();
    };
    let dir = Path::new(DIR);
    let renewed = dir.join(config.data_dir).join(RENEWED_FOLDER);
    let [_, certificate, _] = RENEWED_FILES;
    let files = [
        config.tls.resolve(dir).cert,
        renewed.join(CURRENT_LINK).join(certificate),
    ];
    let text = |file: &PathBuf| read_untrusted(file, RENEWED_BYTES_MAX);
    files.iter().filter_map(text).collect()
}

/// Whether a cluster was founded here.
pub fn has_ca() -> bool {
    Path::new(CA_DIR).join("ca.pem").exists()
}

/// The CA that was created here, or else a new one for `cluster_id`.
pub fn ca(cluster_id: &str) -> Result<ClusterCa> {
    if !has_ca() {
        make_dir(CA_DIR, 0o700)?;
        ClusterCa::create(cluster_id)
            .and_then(|ca| ca.save(Path::new(CA_DIR)))
            .map_err(ApiError::from)?;
    }
    Ok(ClusterCa::load(Path::new(CA_DIR)).map_err(ApiError::from)?)
}

/// Configures the daemons for which the cluster has issued certificates.
pub fn write(machine: &Machine, keys: &Keys, cluster: &JoinClusterResponse) -> Result<Member> {
    put(WRITING_FILE, 0o644, "")?;
    sync()?;
    put("ca.pem", 0o644, &cluster.authorities)?;
    if let Some(user) = &machine.controller_user
        && !cluster.controller_certificate.is_empty()
    {
        write_controller(machine, user, keys, cluster)?;
    }
    if !cluster.host_certificate.is_empty() {
        write_agent(machine, keys, cluster)?;
    }
    for file in [WRITING_FILE, KEYS_FILE] {
        sync()?;
        fs::remove_file(Path::new(DIR).join(file)).map_err(failed(file))?;
    }
    Member::find()?.ok_or_else(|| unfit("the cluster issued no certificate; use a ctl of its version"))
}

fn addresses(cluster: &JoinClusterResponse) -> Vec<&str> {
    cluster.controllers.iter().map(|member| &*member.addr).collect()
}

fn write_controller(
    machine: &Machine,
    user: &User,
    keys: &Keys,
    cluster: &JoinClusterResponse,
) -> Result<()> {
    let tls = identity("controller", &cluster.controller_certificate, &keys.controller)?;
    give_to(user, &format!("{DIR}/controller.key"))?;
    let members = cluster.controllers.iter();
    let mut config = json!({
        "cluster_id": cluster.cluster_id,
        "id": members.clone().find(|member| member.name == machine.name).map(|member| member.id),
        "name": machine.name,
        "data_dir": format!("{DATA_DIR}/controller"),
        "listen": machine.listen(CONTROLLER_PORT),
        "advertise": machine.at(CONTROLLER_PORT),
        "api_listen": machine.listen(API_PORT),
        "join": members.len() > 1,
        "members": members.map(|member| json!({"id": member.id, "name": member.name, "addr": member.addr})).collect::<Value>(),
        "tls": tls,
    });
    if let Some(ip) = machine.second_ip {
        config["second_ip"] = json!(ip);
    }
    put(CONTROLLER_FILE, 0o644, &format!("{config:#}\n"))?;
    let tls = identity("admin", &cluster.admin_certificate, &keys.admin)?;
    // Its own controller first: it is the newest.
    let controllers: Vec<_> = addresses(cluster).into_iter().rev().collect();
    let context = json!({"cluster_id": cluster.cluster_id, "controllers": controllers, "tls": tls});
    put(MACHINE_CONTEXT, 0o644, &format!("{context:#}\n"))
}

fn write_agent(machine: &Machine, keys: &Keys, cluster: &JoinClusterResponse) -> Result<()> {
    let tls = identity("host", &cluster.host_certificate, &keys.host)?;
    give_to(&machine.user, &format!("{DIR}/host.key"))?;
    for folder in [DATA_DIR, IMAGES_DIR, DROP_IN_DIR] {
        make_dir(folder, 0o755)?;
    }
    give_to(&machine.user, IMAGES_DIR)?;
    let local_pool = machine.pools.is_empty().then(|| format!("{DATA_DIR}/pool"));
    if let Some(folder) = &local_pool {
        make_dir(folder, 0o755)?;
        give_to(&machine.user, folder)?;
        let name = drover_proto::pool_mark::local_pool_name(&machine.name);
        crate::commands::pool::init(Path::new(folder), &name, &cluster.cluster_id)?;
    }
    let mut unit = "[Service]\n".to_owned();
    for folder in machine.pools.values().chain(&local_pool) {
        // With `-` the agent also starts while the storage is away.
        unit += &format!("ReadWritePaths=\"-{}\"\n", folder.replace('%', "%%"));
    }
    unit += NETWORK_RIGHTS;
    put(&format!("{DROP_IN_DIR}/setup.conf"), 0o644, &unit)?;
    let bridges = machine
        .bridges
        .iter()
        .map(|(network, bridge)| (network, json!({ "bridge": bridge })));
    let mut config = json!({
        "cluster_id": cluster.cluster_id,
        "name": machine.name,
        "data_dir": format!("{DATA_DIR}/agent"),
        "listen": machine.listen(AGENT_PORT),
        "advertise": machine.at(AGENT_PORT),
        "migration_ip": machine.migration_address,
        "controllers": addresses(cluster),
        "images_dir": IMAGES_DIR,
        "vmm": machine.vmm.as_deref().map(Path::to_string_lossy),
        "pools": machine.pools,
        "networks": {"bridges": bridges.collect::<BTreeMap<_, _>>(), "vxlan": {"address": machine.address}},
        "tls": tls,
    });
    if let Some(ip) = machine.second_ip {
        config["second_ip"] = json!(ip);
    }
    if let Some(folder) = local_pool {
        config["local_pool"] = folder.into();
    }
    put(AGENT_FILE, 0o644, &format!("{config:#}\n"))
}

/// Gives the agent the rights for networks, and tunnels at `address`; without one it keeps its tunnels, or gets them at `default`.
/// Returns their address.
pub fn enable_tunnels(address: Option<IpAddr>, default: IpAddr) -> Result<String> {
    let mut config = read::<Map<String, Value>>(AGENT_FILE)?.unwrap_or_default();
    let mut tunnels = &mut config;
    for key in ["networks", "vxlan"] {
        let value = tunnels.entry(key).or_insert(Value::Null);
        if value.is_null() {
            *value = json!({});
        }
        let not_an_object = || {
            unfit(format!(
                "{key} in {DIR}/{AGENT_FILE} is not an object; correct it"
            ))
        };
        tunnels = value.as_object_mut().ok_or_else(not_an_object)?;
    }
    let known = tunnels.get("address").and_then(Value::as_str).map(str::to_owned);
    let address =
        (address.map(|address| address.to_string()).or(known)).unwrap_or_else(|| default.to_string());
    tunnels.insert("address".to_owned(), address.clone().into());
    make_dir(DROP_IN_DIR, 0o755)?;
    put(
        &format!("{DROP_IN_DIR}/tunnels.conf"),
        0o644,
        &format!("[Service]\n{NETWORK_RIGHTS}"),
    )?;
    put(AGENT_FILE, 0o644, &format!("{:#}\n", Value::Object(config)))?;
    sync()?;
    Ok(address)
}

/// Writes a certificate and its key; returns the value of `tls` that names them.
fn identity(stem: &str, certificate: &str, request: &SigningRequest) -> Result<Value> {
    let (cert, key) = (format!("{stem}.pem"), format!("{stem}.key"));
    put(&cert, 0o644, certificate)?;
    put(&key, 0o600, request.key_pem())?;
    Ok(json!({"ca": "ca.pem", "cert": cert, "key": key}))
}

fn give_to(user: &User, path: &str) -> Result<()> {
    lchown(path, Some(user.uid.as_raw()), Some(user.gid.as_raw())).map_err(failed(format!(
        "cannot give {path} to the user {} (id {})",
        user.name, user.uid
    )))
}

pub fn make_dir(path: &str, mode: u32) -> Result<()> {
    fs::create_dir_all(path)
        .and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(mode)))
        .map_err(failed(path))
}

/// Replaces a file, in [`DIR`] unless its path is absolute.
pub fn put(file: &str, mode: u32, content: &str) -> Result<()> {
    Ok(write_file(&Path::new(DIR).join(file), mode, content).map_err(ApiError::from)?)
}

fn sync() -> Result<()> {
    fs::File::open(DIR)
        .and_then(|dir| dir.sync_all())
        .map_err(failed(DIR))
}

fn read<T: DeserializeOwned>(file: &str) -> Result<Option<T>> {
    let path = Path::new(DIR).join(file);
    match drover_text::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => text
            .and_then(|text| Ok(drover_text::from_json(&text)?))
            .map_err(failed(path.display())),
    }
}

pub fn failed(what: impl fmt::Display) -> impl FnOnce(io::Error) -> CliError {
    move |error| CliError::io(what, &error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renewal_adds_authorities_and_takes_none_away() {
        let [old, new] =
            ["old", "new"].map(|text| format!("-----BEGIN CERTIFICATE-----\n{text}\n{PEM_END}\n"));
        let both = format!("{new}{old}");
        assert_eq!(with_trusted(&new, &old), both);
        assert_eq!(with_trusted(&both, &old), both);
        assert_eq!(with_trusted(&new, &both), both);
        assert_eq!(with_trusted(&new, "damaged"), new);
    }
}
