//! The context file: which cluster to talk to, and as whom: with a certificate, or with a token at the controllers' other
//! port.
//!
//! It is found by `--context`, else `$DROVER_CONTEXT`, else the development cluster's `client.json`, else the one that
//! `ctl cluster init` or `ctl join` wrote. Relative paths in it are taken from its own folder, so that the folder can be moved.

use std::fmt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use drover_pki::{KnownServers, TlsFiles, controller_dns};
use serde::Deserialize;

use crate::failure::{CliError, Exit, Result};

/// The environment variable that moves the development cluster's folder.
pub const DEV_DIR_VAR: &str = "DROVER_DEV_DIR";

/// Name of the context file in the development cluster's folder.
pub const DEV_CONTEXT_FILE: &str = "client.json";

/// The context of root on a machine that was set up as a controller.
pub const MACHINE_CONTEXT: &str = "/etc/drover/context.json";

/// The environment variable with a token, for contexts without one.
pub const TOKEN_VAR: &str = "DROVER_TOKEN";

const TOKEN_PREFIX: &str = "drover_";

/// Largest file with a token, bytes.
const TOKEN_FILE_BYTES_MAX: u64 = 64 << 10;

/// A cluster and who uses it.
#[derive(Clone, Debug)]
pub struct Context {
    /// `ip:port` of every controller known; with a token that of its `api_listen`.
    pub controllers: Vec<String>,
    /// Who uses it.
    pub identity: Identity,
}

/// How `ctl` shows who uses it.
#[derive(Clone, Debug)]
pub enum Identity {
    /// By a certificate.
    Certificate {
        /// The cluster's id, which the certificates carry too.
        cluster_id: String,
        /// The files.
        tls: TlsFiles,
    },
    /// By a token, to controllers that prove who they are by their own certificates.
    Token {
        /// The token.
        token: Token,
        /// The controllers' certificates.
        servers: KnownServers,
        /// The DNS name to ask for. `None`: the host in each address.
        server_name: Option<String>,
    },
    /// Not at all: this machine joins the cluster of these controllers.
    Newcomer(KnownServers),
}

/// A token, which no message shows.
#[derive(Clone, PartialEq, Eq)]
pub struct Token(String);

impl Token {
    fn new(text: &str) -> std::result::Result<Self, String> {
        let text = text.trim();
        if text.starts_with(TOKEN_PREFIX) && text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Ok(Self(text.to_owned()));
        }
        Err(format!(
            "the token is invalid, expected one as `ctl token create` prints it: {TOKEN_PREFIX}…"
        ))
    }

    /// The secret text.
    pub fn text(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token")
    }
}

/// The file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ContextFile {
    cluster_id: Option<String>,
    controllers: Vec<String>,
    tls: TlsSettings,
    token: Option<String>,
    token_file: Option<PathBuf>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TlsSettings {
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    #[serde(default)]
    fingerprints: Vec<String>,
}

impl Context {
    /// Reads the context at `path`. `token` replaces the one that it names.
    pub fn load(path: &Path, token: Option<String>) -> Result<Self> {
        let text = drover_text::read(path).map_err(|error| {
            CliError::new(
                Exit::Usage,
                "context",
                format!(
                    "cannot read context {}: {error}; run ctl as root on a controller, set --context or $DROVER_CONTEXT, \
                     or start a development cluster with `ctl dev up`",
                    path.display()
                ),
            )
        })?;
        let read = || {
            let file: ContextFile = drover_text::from_json(&text).map_err(|error| error.to_string())?;
            file.into_context(path, token)
        };
        read().map_err(|what: String| {
            let message = format!("invalid context {}: {what}", path.display());
            CliError::new(Exit::Usage, "context", message)
        })
    }

    /// A context for a token on a machine that has the cluster's `ca`. It asks for the controllers' own certificates,
    /// because that CA does not issue the ones that they show to browsers.
    pub fn with_cluster_ca(controllers: Vec<String>, ca: &Path, token: &str) -> Result<Self> {
        let invalid = |what: String| CliError::new(Exit::Usage, "context", what);
        Ok(Self {
            controllers,
            identity: Identity::Token {
                token: Token::new(token).map_err(|what| invalid(format!("${TOKEN_VAR}: {what}")))?,
                servers: servers(&Some(ca.to_owned()), &[]).map_err(invalid)?,
                server_name: Some(controller_dns(None)),
            },
        })
    }
}

impl ContextFile {
    fn into_context(self, path: &Path, token: Option<String>) -> std::result::Result<Context, String> {
        if self.controllers.is_empty() {
            return Err("\"controllers\" is empty, expected at least one IP:PORT".to_owned());
        }
        let folder = path.parent().unwrap_or(Path::new(""));
        let shows_token = self.token.is_some() || self.token_file.is_some();
        let identity = match (&self.tls.cert, &self.tls.key) {
            (Some(_), Some(_)) if shows_token => {
                return Err("it has both a certificate and a token; remove one of them".to_owned());
            }
            (Some(_), Some(_)) if token.is_some() => {
                return Err(format!(
                    "it has a certificate, but ${TOKEN_VAR} is set; unset it, or choose a context for tokens"
                ));
            }
            (Some(cert), Some(key)) => Identity::Certificate {
                cluster_id: self.cluster_id.ok_or("\"cluster_id\" is missing")?,
                tls: TlsFiles {
                    ca: self.tls.ca.ok_or("\"tls.ca\" is missing")?,
                    cert: cert.clone(),
                    key: key.clone(),
                }
                .resolve(folder),
            },
            (None, None) => {
                let text = match (token, self.token, self.token_file) {
                    (Some(token), ..) => token,
                    (None, Some(token), None) => {
                        check_private(path)?;
                        token
                    }
                    (None, None, Some(file)) => read_token(&folder.join(file))?,
                    (None, Some(_), Some(_)) => {
                        return Err("it has both \"token\" and \"token_file\"; remove one of them".to_owned());
                    }
                    (None, None, None) => {
                        return Err(format!(
                            "it has neither a certificate (\"tls.cert\", \"tls.key\") nor a token (\"token_file\", ${TOKEN_VAR})"
                        ));
                    }
                };
                Identity::Token {
                    token: Token::new(&text)?,
                    servers: servers(&self.tls.ca.map(|ca| folder.join(ca)), &self.tls.fingerprints)?,
                    server_name: None,
                }
            }
            _ => return Err("\"tls.cert\" and \"tls.key\" need each other".to_owned()),
        };
        Ok(Context {
            controllers: self.controllers,
            identity,
        })
    }
}

/// The certificates by which a client with a token recognizes the controllers.
fn servers(ca: &Option<PathBuf>, fingerprints: &[String]) -> std::result::Result<KnownServers, String> {
    match (ca, fingerprints) {
        (Some(path), []) => {
            let pem = std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
            KnownServers::from_pem(&pem).map_err(|error| format!("{}: {error}", path.display()))
        }
        (None, [_, ..]) => {
            KnownServers::from_fingerprints(fingerprints).map_err(|error| format!("tls.fingerprints: {error}"))
        }
        _ => Err(
            "with a token it needs either \"tls.ca\", a file with the controllers' certificates or their CA's, or \"tls.fingerprints\""
                .to_owned(),
        ),
    }
}

/// Refuses a file with a secret that others can read.
fn check_private(path: &Path) -> std::result::Result<(), String> {
    let failed = |error: std::io::Error| format!("{}: {error}", path.display());
    let about = std::fs::metadata(path).map_err(failed)?;
    if about.len() > TOKEN_FILE_BYTES_MAX {
        return Err(format!("{} is too large for a token", path.display()));
    }
    let mode = about.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        return Err(format!(
            "{0} has a token and mode {mode:04o}, so others can use it; run: chmod 600 {0}",
            path.display()
        ));
    }
    Ok(())
}

fn read_token(path: &Path) -> std::result::Result<String, String> {
    check_private(path)?;
    drover_text::read(path).map_err(|error| format!("{}: {error}", path.display()))
}

/// The context file to use. Commands that were meant for a development cluster must not reach the machine's own.
pub fn find(given: Option<&Path>) -> Result<PathBuf> {
    if let Some(path) = given {
        return Ok(path.to_owned());
    }
    let dev = default_dev_dir(env_path).map(|dir| dir.join(DEV_CONTEXT_FILE));
    let means_dev = env_path(DEV_DIR_VAR).is_some() || dev.as_ref().is_ok_and(|path| path.exists());
    if means_dev || !Path::new(MACHINE_CONTEXT).exists() {
        return dev;
    }
    Ok(MACHINE_CONTEXT.into())
}

/// The folder of the development cluster: `$DROVER_DEV_DIR`, else `$XDG_STATE_HOME/drover/dev`, else
/// `~/.local/state/drover/dev` (XDG Base Directory Specification: relative values of its variables are ignored).
pub fn default_dev_dir(var: impl Fn(&str) -> Option<PathBuf>) -> Result<PathBuf> {
    if let Some(dir) = var(DEV_DIR_VAR).filter(|dir| !dir.as_os_str().is_empty()) {
        return Ok(dir);
    }
    if let Some(state) = var("XDG_STATE_HOME").filter(|dir| dir.is_absolute()) {
        return Ok(state.join("drover/dev"));
    }
    var("HOME")
        .filter(|dir| dir.is_absolute())
        .map(|home| home.join(".local/state/drover/dev"))
        .ok_or_else(|| {
            CliError::usage(format!(
                "no folder for the development cluster; set --state-dir, ${DEV_DIR_VAR}, $XDG_STATE_HOME or $HOME"
            ))
        })
}

/// Reads one environment variable as a path.
pub fn env_path(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn env<'a>(vars: &'a [(&'a str, &'a str)]) -> impl Fn(&str) -> Option<PathBuf> + 'a {
        move |name| {
            vars.iter()
                .find(|(key, _)| *key == name)
                .map(|(_, value)| PathBuf::from(value))
        }
    }

    #[test]
    fn the_dev_folder_follows_its_variable_then_xdg_then_home() {
        let all = [(DEV_DIR_VAR, "/d"), ("XDG_STATE_HOME", "/x"), ("HOME", "/h")];
        assert_eq!(default_dev_dir(env(&all)).unwrap(), Path::new("/d"));
        assert_eq!(
            default_dev_dir(env(&all[1..])).unwrap(),
            Path::new("/x/drover/dev")
        );
        assert_eq!(
            default_dev_dir(env(&all[2..])).unwrap(),
            Path::new("/h/.local/state/drover/dev")
        );
        let relative = [("XDG_STATE_HOME", "x"), ("HOME", "/h")];
        assert_eq!(
            default_dev_dir(env(&relative)).unwrap(),
            Path::new("/h/.local/state/drover/dev")
        );
        assert_eq!(default_dev_dir(env(&[])).unwrap_err().exit, Exit::Usage);
    }

    fn write(dir: &Path, context: &serde_json::Value) -> PathBuf {
        let path = dir.join("client.json");
        std::fs::write(&path, context.to_string()).unwrap();
        path
    }

    #[test]
    fn relative_paths_are_taken_from_the_contexts_folder() {
        let dir = tempfile::tempdir().unwrap();
        let tls = json!({"ca": "ca.pem", "cert": "admin.pem", "key": "/abs/admin.key"});
        let path = write(
            dir.path(),
            &json!({"cluster_id": "c", "controllers": ["127.0.0.1:1"], "tls": tls}),
        );
        let Identity::Certificate { tls, .. } = Context::load(&path, None).unwrap().identity else {
            panic!("it has a certificate");
        };
        assert_eq!(tls.ca, dir.path().join("ca.pem"));
        assert_eq!(tls.key, Path::new("/abs/admin.key"));
    }

    #[test]
    fn a_wrong_context_is_refused_with_its_path() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("client.json");
        assert!(
            Context::load(&path, None)
                .unwrap_err()
                .message
                .contains("ctl dev up")
        );
        for text in [
            r#"{"cluster_id":"c","controllers":[],"tls":{"ca":"a","cert":"b","key":"c"}}"#,
            r#"{"cluster_id":"c","controllers":["x"],"tls":{"ca":"a","cert":"b","key":"c"},"more":1}"#,
            r#"{"cluster_id":"c","controllers":["x"],"tls":{"ca":"a","cert":"b"}}"#,
            r#"{"controllers":["x"],"tls":{"ca":"a","cert":"b","key":"c"}}"#,
            "not json",
        ] {
            std::fs::write(&path, text).unwrap();
            let failure = Context::load(&path, None).unwrap_err();
            assert_eq!(failure.exit, Exit::Usage);
            assert!(failure.message.contains("client.json"), "{}", failure.message);
        }
    }

    #[test]
    fn a_token_comes_from_the_environment_or_from_a_private_file() {
        let dir = tempfile::tempdir().unwrap();
        let load = |context: &serde_json::Value, token: Option<&str>| {
            let path = write(dir.path(), context);
            let loaded = Context::load(&path, token.map(str::to_owned));
            loaded
                .map_err(|failure| failure.message)
                .map(|context| match context.identity {
                    Identity::Token { token, .. } => token.text().to_owned(),
                    other => panic!("no token: {other:?}"),
                })
        };
        let tls = json!({"fingerprints": ["ab".repeat(32)]});
        let bare = json!({"controllers": ["x"], "tls": tls});
        assert_eq!(load(&bare, Some("drover_a_b")), Ok("drover_a_b".to_owned()));
        assert!(load(&bare, None).unwrap_err().contains("DROVER_TOKEN"));
        let refused = load(&bare, Some("hunter2")).unwrap_err();
        assert!(!refused.contains("hunter2"), "{refused}");

        let file = dir.path().join("ada.token");
        std::fs::write(&file, "drover_c_d\n").unwrap();
        let by_file = json!({"controllers": ["x"], "tls": tls, "token_file": "ada.token"});
        let set_mode = |mode| std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode));
        set_mode(0o644).unwrap();
        assert!(load(&by_file, None).unwrap_err().contains("chmod 600"));
        set_mode(0o600).unwrap();
        assert_eq!(load(&by_file, None), Ok("drover_c_d".to_owned()));
        assert_eq!(load(&by_file, Some("drover_a_b")), Ok("drover_a_b".to_owned()));
        let unknown = json!({"controllers": ["x"], "tls": {}, "token_file": "ada.token"});
        assert!(load(&unknown, None).unwrap_err().contains("tls.ca"));
    }

    #[test]
    fn nobody_acts_by_a_certificate_who_means_to_use_a_token() {
        let dir = tempfile::tempdir().unwrap();
        let tls = json!({"ca": "ca.pem", "cert": "admin.pem", "key": "admin.key"});
        let path = write(
            dir.path(),
            &json!({"cluster_id": "c", "controllers": ["x"], "tls": tls}),
        );
        let refused = Context::load(&path, Some("drover_a_b".to_owned())).unwrap_err();
        assert!(refused.message.contains("unset it"), "{}", refused.message);
    }
}
