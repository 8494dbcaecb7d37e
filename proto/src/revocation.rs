//! Which certificates a list of revocations covers. Controllers, agents and `apply` use the same rule.
//!
//! Certificates are also issued offline, so the cluster does not know all of them. It revokes a name up to a time, a single
//! key, or everything that does not descend from one CA. `drover-pki` verifies the signatures of that descent.

use crate::v1::{CertificateInfo, Revocation, Revocations};
use crate::{ApiError, Code};

/// The subject that stands for all replaced CAs.
pub const REPLACED_CAS: &str = "ca";
/// The prefix of a controller's subject.
pub const CONTROLLER: &str = "controller/";
/// The prefix of the subject of a single key.
pub const KEY: &str = "key/";

impl CertificateInfo {
    /// Advice on how the certificate's owner gets a new certificate.
    pub fn remedy(&self) -> &'static str {
        match self.owner.as_str() {
            "user/admin" => {
                "get a new one by `ctl ca issue`; root on a controller deletes /etc/drover/admin.pem instead"
            }
            _ => "get a new one by `ctl ca issue`",
        }
    }
}

impl Revocations {
    /// The index of the subject's entry.
    ///
    /// # Errors
    /// Returns the insertion index if the subject has no entry.
    pub fn position(&self, subject: &str) -> Result<usize, usize> {
        self.entries
            .binary_search_by(|entry| entry.subject.as_str().cmp(subject))
    }

    /// The revocation of `subject`, if any.
    pub fn get(&self, subject: &str) -> Option<&Revocation> {
        self.position(subject).ok().map(|at| &self.entries[at])
    }

    /// The subject of the revocation that covers the certificate, if any.
    pub fn covering(&self, certificate: &CertificateInfo) -> Option<&str> {
        let by_name = |name| {
            self.get(name)
                .filter(|entry| certificate.issued_s <= entry.issued_until_s)
        };
        let entry = by_name(&certificate.owner)
            .or_else(|| by_name(&certificate.machine))
            .or_else(|| self.get(&certificate.key));
        if let Some(entry) = entry {
            return Some(&entry.subject);
        }
        let anchor = self.anchor.as_ref()?;
        (!certificate.authorities.contains(&anchor.key_id)).then_some(REPLACED_CAS)
    }

    /// Refuses a revoked certificate.
    ///
    /// # Errors
    /// `denied`.
    pub fn check(&self, certificate: &CertificateInfo) -> Result<(), ApiError> {
        let cause = match self.covering(certificate) {
            None => return Ok(()),
            Some(REPLACED_CAS) => " with its CA",
            Some(subject) if subject == certificate.machine => " with its machine's controller",
            Some(_) => "",
        };
        let (owner, remedy) = (&certificate.owner, certificate.remedy());
        let message = format!("the certificate of {owner} was revoked{cause}: {remedy}");
        Err(ApiError::new(Code::Denied, message))
    }

    /// The revocations that apply to calls between daemons.
    #[must_use]
    pub fn of_daemons(&self) -> Self {
        let entries = self
            .entries
            .iter()
            .filter(|entry| entry.subject.starts_with(CONTROLLER));
        Self {
            entries: entries.cloned().collect(),
            anchor: self.anchor.clone(),
            daemon_revision: self.daemon_revision,
        }
    }
}
