//! Issues the cluster's certificates. Unlike [`ClusterCa::issue_to`] it does not sync the files: there are thousands.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Result;
use drover_pki::{ClusterCa, Credentials, IdentityKind, TlsFiles};

pub const CLUSTER_ID: &str = "scale";

pub struct Certificates {
    ca: ClusterCa,
    folder: PathBuf,
}

impl Certificates {
    pub fn new(parent: &Path) -> Result<Self> {
        let (ca, folder) = (ClusterCa::create(CLUSTER_ID)?, parent.join("tls"));
        fs::create_dir(&folder)?;
        fs::write(folder.join("ca.pem"), ca.cert_pem())?;
        Ok(Self { ca, folder })
    }

    pub fn files(&self, kind: IdentityKind, name: &str) -> Result<TlsFiles> {
        let issued = self.ca.issue(kind, name)?;
        let files = TlsFiles {
            ca: self.folder.join("ca.pem"),
            cert: self.folder.join(format!("{name}.pem")),
            key: self.folder.join(format!("{name}.key")),
        };
        fs::write(&files.cert, &issued.cert_pem)?;
        let mut key = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&files.key)?;
        key.write_all(issued.key_pem.as_bytes())?;
        Ok(files)
    }

    pub fn credentials(&self, kind: IdentityKind, name: &str) -> Result<Arc<Credentials>> {
        Ok(Arc::new(Credentials::load(&self.files(kind, name)?, CLUSTER_ID)?))
    }
}
