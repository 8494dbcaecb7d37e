//! The certificate of a port for browsers and others that have no certificate themselves.
//!
//! It is the administrator's, or a self-signed one that is made when it is missing and renewed in time. Changed files take
//! effect with the next connection.

use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rcgen::{ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose, SanType};
use rustls::ServerConfig;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{PrivateKeyDer, UnixTime};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::ca::{CERT_VALIDITY, make_dir, params_for};
use crate::credentials::is_old;
use crate::files::{PRIVATE, PUBLIC, certificates};
use crate::identity::seconds;
use crate::loaded::refuse_exchanged;
use crate::{PkiError, files, install_provider};

/// The fields of the controller's configuration that name the files, for error messages.
const FIELDS: [&str; 2] = ["api_cert", "api_key"];
/// The files of a self-signed certificate.
const OWN_FILES: [&str; 2] = ["cert.pem", "cert.key"];
/// The ALPN names of HTTP/2 and HTTP/1.1, preferred first.
const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// A certificate and key for HTTPS without client certificates.
pub struct WebCertificate {
    cert: PathBuf,
    key: PathBuf,
    /// DNS names and IP addresses of a self-signed certificate; `None` for the administrator's.
    names: Option<Vec<String>>,
    current: Mutex<Current>,
}

/// The files as they were read last.
struct Current {
    versions: [FileVersion; 2],
    server: Arc<ServerConfig>,
    self_signed: bool,
    /// When it becomes valid and when it expires, Unix seconds.
    valid_s: (u64, u64),
}

/// Differs after every change of a file; `None` for a missing one.
type FileVersion = Option<(u64, i64, i64, u64)>;

impl WebCertificate {
    /// Loads the administrator's files.
    pub fn load(cert: &Path, key: &Path) -> Result<Self, PkiError> {
        install_provider();
        Ok(Self {
            cert: cert.to_owned(),
            key: key.to_owned(),
            names: None,
            current: Mutex::new(Current::load(cert, key)?),
        })
    }

    /// The self-signed certificate in `folder`, which is made if there is none that can be used. `names` are DNS names and
    /// IP addresses.
    pub fn self_signed(folder: &Path, names: Vec<String>) -> Result<Self, PkiError> {
        install_provider();
        make_dir(folder)?;
        let [cert, key] = OWN_FILES.map(|name| folder.join(name));
        let current = match Current::load(&cert, &key) {
            Ok(current) if !current.is_due() => current,
            _ => Current::make(&cert, &key, &names)?,
        };
        Ok(Self {
            cert,
            key,
            names: Some(names),
            current: Mutex::new(current),
        })
    }

    /// TLS settings for the next connection.
    pub fn server(&self) -> Arc<ServerConfig> {
        self.current().server.clone()
    }

    /// Whether nobody but itself vouches for it, so that browsers warn about it.
    pub fn is_self_signed(&self) -> bool {
        self.current().self_signed
    }

    /// The file with the certificate.
    pub fn path(&self) -> &Path {
        &self.cert
    }

    /// The newest files that can be used.
    fn current(&self) -> MutexGuard<'_, Current> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        let versions = [&self.cert, &self.key].map(|path| version_of(path));
        let own_names = self.names.as_ref().filter(|_| current.is_due());
        if versions == current.versions && own_names.is_none() {
            return current;
        }
        let found = match own_names {
            Some(names) => Current::make(&self.cert, &self.key, names),
            None => Current::load(&self.cert, &self.key),
        };
        match found {
            Ok(found) => {
                tracing::info!("reloaded the certificate {}", self.cert.display());
                *current = found;
            }
            Err(error) => {
                tracing::error!("the changed certificate is not used: {error}");
                current.versions = versions;
            }
        }
        current
    }
}

impl Current {
    fn load(cert: &Path, key: &Path) -> Result<Self, PkiError> {
        let versions = [version_of(cert), version_of(key)];
        let (cert_file, key_file) = (files::open(cert)?, files::open(key)?);
        let cert_pem = files::read(cert, &cert_file)?;
        refuse_exchanged([cert, key], FIELDS, &cert_pem, &key_file)?;
        let chain = certificates(cert, &cert_pem)?;
        let key_pem = files::read_private(key, &key_file)?;
        let bad_key = |problem: String| PkiError::Pem {
            path: key.to_owned(),
            problem,
        };
        let private_key = PrivateKeyDer::from_pem_slice(&key_pem)
            .map_err(|error| bad_key(format!("no private key in PEM form: {error}")))?;
        let self_signed = X509Certificate::from_der(&chain[0])
            .is_ok_and(|(_, parsed)| parsed.issuer().as_raw() == parsed.subject().as_raw());
        let valid_s = seconds(&chain[0]);
        let mut server = ServerConfig::builder_with_protocol_versions(rustls::DEFAULT_VERSIONS)
            .with_no_client_auth()
            .with_single_cert(chain, private_key)
            .map_err(|error| bad_key(format!("does not go with {}: {error}", cert.display())))?;
        server.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).to_vec();
        Ok(Self {
            versions,
            server: Arc::new(server),
            self_signed,
            valid_s,
        })
    }

    fn make(cert: &Path, key: &Path, names: &[String]) -> Result<Self, PkiError> {
        let pair = KeyPair::generate()?;
        let mut params = params_for("Drover controller", CERT_VALIDITY)?;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        for name in names {
            params.subject_alt_names.push(match name.parse::<IpAddr>() {
                Ok(address) => SanType::IpAddress(address),
                Err(_) => SanType::DnsName(name.as_str().try_into()?),
            });
        }
        let made = params.self_signed(&pair)?;
        files::write(key, PRIVATE, &pair.serialize_pem())?;
        files::write(cert, PUBLIC, &made.pem())?;
        Self::load(cert, key)
    }

    /// Whether a self-signed certificate is to be replaced.
    fn is_due(&self) -> bool {
        is_old(self.valid_s.0, self.valid_s.1, UnixTime::now().as_secs())
    }
}

fn version_of(path: &Path) -> FileVersion {
    let about = fs::metadata(path).ok()?;
    Some((about.ino(), about.mtime(), about.mtime_nsec(), about.len()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "in a test, unwrap is the check")]
mod tests {
    use super::*;

    fn names() -> Vec<String> {
        vec!["localhost".to_owned(), "127.0.0.1".to_owned()]
    }

    #[test]
    fn a_self_signed_certificate_is_made_once_and_its_key_is_private() {
        let folder = tempfile::tempdir().unwrap();
        let own = folder.path().join("api");
        let made = WebCertificate::self_signed(&own, names()).unwrap();
        assert!(made.is_self_signed());
        let content = fs::read(made.path()).unwrap();
        let again = WebCertificate::self_signed(&own, names()).unwrap();
        assert_eq!(fs::read(again.path()).unwrap(), content);
        assert_eq!(fs::metadata(own.join("cert.key")).unwrap().mode() & 0o777, 0o600);
        fs::write(own.join("cert.key"), "").unwrap();
        WebCertificate::self_signed(&own, names()).unwrap();
        assert_ne!(
            fs::read(made.path()).unwrap(),
            content,
            "a broken one is replaced"
        );
    }

    #[test]
    fn files_saved_as_utf16_are_read() {
        let folder = tempfile::tempdir().unwrap();
        WebCertificate::self_signed(folder.path(), names()).unwrap();
        let [cert, key] = OWN_FILES.map(|name| folder.path().join(name));
        for path in [&cert, &key] {
            let text = format!("\u{feff}{}", fs::read_to_string(path).unwrap());
            let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            fs::write(path, bytes).unwrap();
        }
        WebCertificate::load(&cert, &key).unwrap();
        crate::KnownServers::from_pem(&fs::read(&cert).unwrap()).unwrap();
    }

    #[test]
    fn changed_files_are_read_again_and_unusable_ones_change_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let [first, second] = ["a", "b"].map(|name| folder.path().join(name));
        WebCertificate::self_signed(&first, names()).unwrap();
        WebCertificate::self_signed(&second, names()).unwrap();
        let [cert, key] = OWN_FILES.map(|name| first.join(name));
        let served = WebCertificate::load(&cert, &key).unwrap();
        let before = served.server();
        assert!(Arc::ptr_eq(&before, &served.server()));
        fs::rename(second.join(OWN_FILES[0]), &cert).unwrap();
        assert!(
            Arc::ptr_eq(&before, &served.server()),
            "the key is still the old one"
        );
        fs::rename(second.join(OWN_FILES[1]), &key).unwrap();
        assert!(!Arc::ptr_eq(&before, &served.server()));
    }

    #[test]
    fn exchanged_and_missing_files_are_named_with_the_remedy() {
        let folder = tempfile::tempdir().unwrap();
        let own = folder.path().join("api");
        WebCertificate::self_signed(&own, names()).unwrap();
        let [cert, key] = OWN_FILES.map(|name| own.join(name));
        let refused = |cert: &Path, key: &Path| WebCertificate::load(cert, key).err().unwrap().to_string();
        assert!(refused(&key, &cert).contains(r#"exchange "api_cert" and "api_key""#));
        let missing = own.join("none.pem");
        assert!(refused(&missing, &key).contains("none.pem"));
    }
}
