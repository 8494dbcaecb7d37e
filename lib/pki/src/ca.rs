//! The cluster's certificate authority. The administrator creates it and gives it to the controllers, which renew
//! certificates with it.
//!
//! A CA can be replaced by a successor. The successor also has a certificate signed by its predecessor, the `chain`, which is
//! part of every certificate that it issues. So peers that trust only the old CA accept the new certificates, and not
//! everyone has to switch at the same time.
//!
//! ```text
//!   old root ──▶ certificate of the new root's key (chain) ──▶ certificate     for peers with the old ca.pem
//!   new root ─────────────────────────────────────────────────▶ certificate     for peers with the new one
//! ```

use std::fs;
use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, SanType,
};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateSigningRequestDer};
use time::{Duration, OffsetDateTime};

use crate::files::{PRIVATE, PUBLIC};
use crate::identity::{check_name, key_id_of, uri_of, validity};
use crate::{Identity, IdentityKind, PkiError, TlsFiles, controller_dns, files, host_dns};

/// Validity of a CA, which outlives the machines of its cluster.
const CA_VALIDITY: Duration = Duration::days(3650);
/// Validity of a certificate; renew it earlier.
pub(crate) const CERT_VALIDITY: Duration = Duration::days(825);
/// Tolerated clock difference between the machines of a cluster.
pub(crate) const CLOCK_SKEW: Duration = Duration::hours(1);
/// Begins a subject's description that states the issue time, in Unix seconds. Without one, the validity gives that time.
pub(crate) const ISSUED_AT: &str = "issued at ";
/// The OID of the attribute `description` (RFC 4519 section 2.5).
const DESCRIPTION: [u64; 4] = [2, 5, 4, 13];

/// The CA's files, in its folder.
const CERT_FILE: &str = "ca.pem";
const KEY_FILE: &str = "ca.key";
const CHAIN_FILE: &str = "ca-chain.pem";

/// A cluster's CA with its private key.
pub struct ClusterCa {
    cluster: String,
    /// Its own certificate, followed by those of its predecessors.
    cert_pem: String,
    /// Empty for the first CA.
    chain_pem: String,
    issuer: Issuer<'static, KeyPair>,
    /// The date of its certificates; `None`: by this machine's clock.
    now: Option<OffsetDateTime>,
    /// The minimum issue time of its certificates, in Unix seconds.
    issue_floor_s: u64,
}

/// A new certificate with its private key, both PEM.
pub struct IssuedCert {
    /// The certificate, with the chain of its CA.
    pub cert_pem: String,
    /// Its private key (PKCS #8).
    pub key_pem: String,
}

impl ClusterCa {
    /// Creates a CA with a new key for the cluster `cluster_id`.
    pub fn create(cluster_id: &str) -> Result<Self, PkiError> {
        check_name("cluster", cluster_id)?;
        let key = KeyPair::generate()?;
        let params = ca_params(cluster_id, &format!("Drover cluster {cluster_id}"))?;
        let cert_pem = params.self_signed(&key)?.pem();
        Ok(Self {
            cluster: cluster_id.to_owned(),
            cert_pem,
            chain_pem: String::new(),
            issuer: Issuer::new(params, key),
            now: None,
            issue_floor_s: 0,
        })
    }

    /// Creates a successor to this CA; peers that trust this CA accept its certificates.
    pub fn successor(&self) -> Result<Self, PkiError> {
        let key = KeyPair::generate()?;
        let made = OffsetDateTime::now_utc().date();
        let params = ca_params(&self.cluster, &format!("Drover {made} cluster {}", self.cluster))?;
        let own = params.self_signed(&key)?.pem();
        // The successor may get a successor, too.
        let mut below = params.clone();
        below.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let by_this_one = below.signed_by(&key, &self.issuer)?.pem();
        Ok(Self {
            cluster: self.cluster.clone(),
            cert_pem: own + &self.cert_pem,
            chain_pem: by_this_one + &self.chain_pem,
            issuer: Issuer::new(params, key),
            now: None,
            issue_floor_s: 0,
        })
    }

    /// Writes `ca.pem` and `ca.key` (mode 0600) into `dir`, and `ca-chain.pem` if the CA has a predecessor. Creates `dir` if
    /// it is missing.
    pub fn save(&self, dir: &Path) -> Result<(), PkiError> {
        make_dir(dir)?;
        files::write(&dir.join(KEY_FILE), PRIVATE, &self.key_pem())?;
        if !self.chain_pem.is_empty() {
            files::write(&dir.join(CHAIN_FILE), PUBLIC, &self.chain_pem)?;
        }
        files::write(&dir.join(CERT_FILE), PUBLIC, &self.cert_pem)
    }

    /// Reads a CA that [`ClusterCa::save`] wrote into `dir`.
    pub fn load(dir: &Path) -> Result<Self, PkiError> {
        let text = |path: &Path, bytes: Vec<u8>| {
            String::from_utf8(bytes).map_err(|error| PkiError::Pem {
                path: path.to_owned(),
                problem: error.to_string(),
            })
        };
        let read = |path: &Path| text(path, files::read(path, &files::open(path)?)?);
        let (cert_path, key_path) = (dir.join(CERT_FILE), dir.join(KEY_FILE));
        let cert = read(&cert_path)?;
        let key = text(
            &key_path,
            files::read_private(&key_path, &files::open(&key_path)?)?,
        )?;
        let chain_path = dir.join(CHAIN_FILE);
        let chain = if chain_path.exists() {
            read(&chain_path)?
        } else {
            String::new()
        };
        Self::parse([(&cert_path, cert), (&chain_path, chain), (&key_path, key)])
    }

    /// Restores a CA from [`ClusterCa::cert_pem`], [`ClusterCa::chain_pem`] and [`ClusterCa::key_pem`].
    pub fn from_pem(cert: &str, chain: &str, key: &str) -> Result<Self, PkiError> {
        let named = |name: &'static str, pem: &str| (Path::new(name), pem.to_owned());
        let [cert, chain, key] = [
            named("certificate", cert),
            named("chain", chain),
            named("key", key),
        ];
        Self::parse([cert, chain, key])
    }

    /// Parses certificate, chain and key; each comes with its path for error messages.
    fn parse(
        [
            (cert_path, cert_pem),
            (chain_path, chain_pem),
            (key_path, key_pem),
        ]: [(&Path, String); 3],
    ) -> Result<Self, PkiError> {
        let bad = |path: &Path, problem: String| PkiError::Pem {
            path: path.to_owned(),
            problem,
        };
        let cert = CertificateDer::from_pem_slice(cert_pem.as_bytes())
            .map_err(|error| bad(cert_path, format!("no certificate in PEM form: {error}")))?;
        let uri = uri_of(&cert)?;
        let cluster = uri
            .strip_prefix("drover://")
            .and_then(|rest| rest.strip_suffix("/ca"))
            .ok_or_else(|| {
                bad(
                    cert_path,
                    format!("{uri} is not the URI of a cluster's CA (drover://<cluster>/ca)"),
                )
            })?
            .to_owned();
        for certificate in CertificateDer::pem_slice_iter(chain_pem.as_bytes()) {
            certificate.map_err(|error| bad(chain_path, format!("no certificate in PEM form: {error}")))?;
        }
        let key = KeyPair::from_pem(&key_pem)
            .map_err(|error| bad(key_path, format!("no private key in PEM form: {error}")))?;
        let (_, parsed) = x509_parser::parse_x509_certificate(&cert)
            .map_err(|error| bad(cert_path, format!("no certificate: {error}")))?;
        if parsed.public_key().raw != key.subject_public_key_info() {
            let problem = format!("does not go with {}", cert_path.display());
            return Err(bad(key_path, problem));
        }
        let issuer = Issuer::from_ca_cert_der(&cert, key)?;
        Ok(Self {
            cluster,
            cert_pem,
            chain_pem,
            issuer,
            now: None,
            issue_floor_s: 0,
        })
    }

    /// The cluster's id.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// The CA's certificate and those of its predecessors, PEM.
    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// Its certificates signed by its predecessors, PEM.
    pub fn chain_pem(&self) -> &str {
        &self.chain_pem
    }

    /// Its private key, PEM.
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Its own certificate.
    fn own(&self) -> Result<CertificateDer<'static>, PkiError> {
        CertificateDer::from_pem_slice(self.cert_pem.as_bytes())
            .map_err(|error| PkiError::Certificate(error.to_string()))
    }

    /// The id of its key, which every issued certificate contains.
    pub fn key_id(&self) -> Result<Vec<u8>, PkiError> {
        Ok(key_id_of(&self.own()?).unwrap_or_default())
    }

    /// Issues a certificate with a new key.
    pub fn issue(&self, kind: IdentityKind, name: &str) -> Result<IssuedCert, PkiError> {
        let key = KeyPair::generate()?;
        Ok(IssuedCert {
            cert_pem: self.certify(kind, name, None, &key)?,
            key_pem: key.serialize_pem(),
        })
    }

    /// Dates certificates by this time, Unix milliseconds, instead of this machine's clock.
    #[must_use]
    pub fn at_time(self, now_ms: u64) -> Self {
        let now_s = i64::try_from(now_ms / 1_000).unwrap_or(i64::MAX);
        let now = OffsetDateTime::from_unix_timestamp(now_s).ok();
        Self { now, ..self }
    }

    /// Sets the minimum issue time that revocations see in certificates, in Unix seconds. Their validity still begins now.
    #[must_use]
    pub fn with_issue_floor(self, issue_floor_s: u64) -> Self {
        Self {
            issue_floor_s,
            ..self
        }
    }

    /// Issues a certificate for the key in a signing request (PKCS #10, DER). Everything else in the request is ignored.
    pub fn sign(&self, kind: IdentityKind, name: &str, request: &[u8]) -> Result<String, PkiError> {
        self.certify(kind, name, None, &requested_key(request)?)
    }

    /// Like [`ClusterCa::sign`], for root on the machine of `controller`. The certificate is revoked with the controller's.
    pub fn sign_for_root(&self, user: &str, controller: &str, request: &[u8]) -> Result<String, PkiError> {
        check_name("name", controller)?;
        self.certify(
            IdentityKind::User,
            user,
            Some(controller),
            &requested_key(request)?,
        )
    }

    fn certify(
        &self,
        kind: IdentityKind,
        name: &str,
        machine: Option<&str>,
        key: &impl PublicKeyData,
    ) -> Result<String, PkiError> {
        check_name("name", name)?;
        let identity = Identity {
            cluster: self.cluster.clone(),
            kind,
            name: name.to_owned(),
        };
        let mut params = params_for(&format!("{kind} {name}"), CERT_VALIDITY)?;
        if let Some(now) = self.now {
            params.not_before = now.saturating_sub(CLOCK_SKEW);
            params.not_after = now.saturating_add(CERT_VALIDITY);
        }
        // The certificate must not outlive the CA.
        let ends =
            validity(&self.own()?).and_then(|(_, until)| OffsetDateTime::from_unix_timestamp(until).ok());
        params.not_after = ends.map_or(params.not_after, |ends| ends.min(params.not_after));
        let dated_s = params.not_before.saturating_add(CLOCK_SKEW).unix_timestamp();
        if self.issue_floor_s > u64::try_from(dated_s).unwrap_or(0) {
            let issued = format!("{ISSUED_AT}{}", self.issue_floor_s);
            params
                .distinguished_name
                .push(DnType::from_oid(&DESCRIPTION), issued);
        }
        if let Some(machine) = machine {
            params
                .distinguished_name
                .push(DnType::OrganizationalUnitName, machine);
        }
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.subject_alt_names = vec![SanType::URI(identity.to_string().try_into()?)];
        let dns = match kind {
            IdentityKind::Controller => vec![controller_dns(None), controller_dns(Some(name))],
            IdentityKind::Host => vec![host_dns(name)],
            IdentityKind::User | IdentityKind::Monitor => vec![],
        };
        if !dns.is_empty() {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        for name in dns {
            params.subject_alt_names.push(SanType::DnsName(name.try_into()?));
        }
        Ok(params.signed_by(key, &self.issuer)?.pem() + &self.chain_pem)
    }

    /// Issues a certificate and writes `ca.pem`, `<name>.pem` and `<name>.key` (mode 0600) into `dir`.
    pub fn issue_to(&self, dir: &Path, kind: IdentityKind, name: &str) -> Result<TlsFiles, PkiError> {
        let issued = self.issue(kind, name)?;
        make_dir(dir)?;
        let files = TlsFiles {
            ca: dir.join("ca.pem"),
            cert: dir.join(format!("{name}.pem")),
            key: dir.join(format!("{name}.key")),
        };
        files::write(&files.ca, PUBLIC, &self.cert_pem)?;
        files::write(&files.key, PRIVATE, &issued.key_pem)?;
        files::write(&files.cert, PUBLIC, &issued.cert_pem)?;
        Ok(files)
    }
}

fn requested_key(request: &[u8]) -> Result<rcgen::PublicKey, PkiError> {
    let request = CertificateSigningRequestDer::from(request);
    Ok(CertificateSigningRequestParams::from_der(&request)?.public_key)
}

fn ca_params(cluster: &str, common_name: &str) -> Result<CertificateParams, PkiError> {
    let mut params = params_for(common_name, CA_VALIDITY)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.subject_alt_names = vec![SanType::URI(format!("drover://{cluster}/ca").try_into()?)];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

pub(crate) fn params_for(common_name: &str, valid: Duration) -> Result<CertificateParams, PkiError> {
    let mut params = CertificateParams::new(Vec::new())?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    // RFC 5280 appendix A.1, ub-common-name: 64 characters.
    params.distinguished_name.push(
        DnType::CommonName,
        common_name.chars().take(64).collect::<String>(),
    );
    let now = OffsetDateTime::now_utc();
    params.not_before = now - CLOCK_SKEW;
    params.not_after = now + valid;
    Ok(params)
}

pub(crate) fn make_dir(dir: &Path) -> Result<(), PkiError> {
    fs::create_dir_all(dir).map_err(|source| PkiError::File {
        path: dir.to_owned(),
        action: "write",
        source,
    })
}
