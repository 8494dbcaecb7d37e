//! Revoked certificates; [`drover_proto::revocation`] says which ones an entry covers.
//!
//! ```text
//!   member ── removal or replacement is asked for ──> leaving ── no member has the name ──> revoked
//! ```
//!
//! A leaving controller is still accepted, because the change of the membership may need its vote. No revocation covers a
//! certificate in `Command.in_use`.

use drover_proto::ApiError;
use drover_proto::revocation::{CONTROLLER, KEY, REPLACED_CAS};
use drover_proto::v1::{
    CertificateInfo, CommandResponse, Revocation, Revocations, RevokeCertificates, RevokeController,
    TrustAnchor,
};
use prost::Message;

use crate::apply::{Applied, Tx};
use crate::event_kind;
use crate::fields::{self, invalid, quoted};
use crate::levels::REVOCATIONS;
use crate::limits::{REVOCATION_KEPT_MS, REVOCATIONS_MAX, REVOKED_CONTROLLERS_MAX};
use crate::state::State;
use crate::state::digest::digest;

/// The maximum number of hosts listed in an error message.
const NAMED_MAX: usize = 5;

impl State {
    /// The list of revoked certificates.
    pub fn revocations(&self) -> &Revocations {
        &self.revocations
    }

    /// Controllers whose certificates are to be revoked once no member has their name.
    pub fn leaving_controllers(&self) -> impl Iterator<Item = &String> {
        self.leaving_controllers
            .iter()
            .filter(|name| !self.awaits_controller(name))
    }

    fn awaits_controller(&self, name: &str) -> bool {
        self.awaited_controllers().any(|awaited| awaited.name == name)
    }

    pub(in crate::apply) fn set_revocations(&mut self, mut revocations: Revocations) {
        revocations.daemon_revision = 0;
        let encoded = revocations.of_daemons().encode_to_vec();
        if !encoded.is_empty() {
            revocations.daemon_revision = digest(&encoded);
        }
        self.revocations = revocations.into();
    }
}

/// Adds or extends an entry. Controllers have a limit of their own. At a limit the oldest entry is dropped if it was made
/// before `droppable_ms`.
fn insert(list: &mut Revocations, mut new: Revocation, droppable_ms: u64) -> Result<(), ApiError> {
    let is_controller = |entry: &Revocation| entry.subject.starts_with(CONTROLLER);
    let max = if is_controller(&new) {
        REVOKED_CONTROLLERS_MAX
    } else {
        REVOCATIONS_MAX
    };
    let alike = list.entries.iter().enumerate();
    let alike = alike
        .filter(|(_, entry)| entry.subject != REPLACED_CAS && is_controller(entry) == is_controller(&new));
    if let Ok(at) = list.position(&new.subject) {
        new.issued_until_s = new.issued_until_s.max(list.entries.remove(at).issued_until_s);
    } else if new.subject != REPLACED_CAS && alike.clone().count() >= max {
        let oldest = alike.map(|(at, entry)| (entry.revoked_ms, at)).min();
        let Some((_, at)) = oldest.filter(|(revoked_ms, _)| *revoked_ms < droppable_ms) else {
            let message = format!(
                "the cluster has {max} such revocations, the maximum: replace the CA and revoke the old one instead"
            );
            return Err(invalid("subject", message));
        };
        list.entries.remove(at);
    }
    let (Ok(at) | Err(at)) = list.position(&new.subject);
    list.entries.insert(at, new);
    Ok(())
}

fn reported_members(in_use: &[CertificateInfo]) -> impl Iterator<Item = &CertificateInfo> {
    in_use
        .iter()
        .filter(|used| used.owner.starts_with(CONTROLLER) && used.issued_s != 0)
}

impl Tx<'_> {
    pub(crate) fn revoke_certificates(&mut self, asked: &RevokeCertificates) -> Applied {
        let (subject, mut list) = (&asked.subject, self.state.revocations().clone());
        let mut entry = self.revocation(subject.clone());
        match subject.split_once('/') {
            Some(("user" | "monitor", name)) => fields::name("subject", name)?,
            Some(("controller", name)) => entry.issued_until_s = self.unused_until_s(subject, name)?,
            _ if subject.starts_with(KEY) && !asked.owner.is_empty() => {
                (entry.issued_until_s, entry.owner) = (0, asked.owner.clone());
            }
            _ if subject == REPLACED_CAS => {
                (entry.issued_until_s, list.anchor) = (0, Some(self.checked_anchor(asked)?));
            }
            _ => {
                let message = format!(
                    "invalid subject {}, expected user/NAME, monitor/NAME, controller/NAME or ca; `ctl host remove` revokes a host",
                    quoted(subject)
                );
                return Err(invalid("subject", message));
            }
        }
        insert(&mut list, entry, self.now_ms.saturating_sub(REVOCATION_KEPT_MS))?;
        self.check_nobody_locked_out(&list, subject)?;
        self.state.set_revocations(list);
        self.pass_cutoff();
        let what = match subject.as_str() {
            REPLACED_CAS => "the replaced CAs".to_owned(),
            _ if asked.owner.is_empty() => format!("the certificates of {subject}"),
            _ => format!("a certificate of {}", asked.owner),
        };
        self.cluster_event(
            event_kind!("cluster.revoked"),
            format!("{} revoked {what}", self.caller),
        );
        Ok(CommandResponse::default())
    }

    fn check_nobody_locked_out(&self, list: &Revocations, subject: &str) -> Result<(), ApiError> {
        let mut in_use = self.in_use.iter();
        // Assume that a controller that has not reported its certificate may use any CA.
        let needed = in_use
            .find(|used| (used.issued_s != 0 || subject == REPLACED_CAS) && list.covering(used).is_some());
        let Some(needed) = needed else { return Ok(()) };
        let remedy = if needed.owner.starts_with(CONTROLLER) {
            "wait until it runs with a new certificate, or remove it"
        } else if subject == REPLACED_CAS {
            needed.remedy()
        } else {
            "use the web console, a token or another certificate"
        };
        let message = format!(
            "this would revoke the certificate that {} is using: {remedy}",
            needed.owner
        );
        Err(invalid("subject", message))
    }

    /// The revocation cutoff, in Unix seconds. It spares a member's current certificate and covers the older ones.
    fn unused_until_s(&self, subject: &str, name: &str) -> Result<u64, ApiError> {
        fields::name("subject", name)?;
        let used = self.in_use.iter().filter(|used| used.owner == subject);
        let issued_s = used.map(|used| used.issued_s).min();
        if issued_s == Some(0) || self.state.awaits_controller(name) {
            let message = format!(
                "controller {name} is joining or does not answer: wait for it, or use `ctl controller remove {name}`"
            );
            return Err(invalid("subject", message));
        }
        Ok(issued_s
            .map_or(u64::MAX, |issued_s| issued_s - 1)
            .min(self.cutoff_s(self.now_ms / 1_000)))
    }

    /// Checks that the CA that remains trusted is the controllers' issuing CA, and that all hosts use it.
    fn checked_anchor(&self, asked: &RevokeCertificates) -> Result<TrustAnchor, ApiError> {
        let refused = |message: &str| Err(invalid("subject", message.to_owned()));
        let entrusted = self.state.authority_id();
        let is_current = |anchor: &TrustAnchor| entrusted.is_empty() || anchor.key_id == entrusted;
        let Some(anchor) = asked.anchor.clone().filter(is_current) else {
            return refused(
                "the controllers use no new CA yet: run `ctl ca renew` and `ctl ca entrust` first",
            );
        };
        if let Some(awaited) = self.state.awaited_controllers().next() {
            return refused(&format!(
                "controller {} is joining: wait for it, or remove it",
                awaited.name
            ));
        }
        let hosts = self.state.hosts().flat_map(|host| &host.spec);
        let late = hosts.filter(|host| host.certificate_authority != anchor.key_id);
        let late: Vec<&str> = late.map(|host| host.name.as_str()).collect();
        if late.is_empty() {
            return Ok(anchor);
        }
        refused(&format!(
            "hosts have not reported a certificate of the new CA ({} in all): {}; wait a minute, or start, upgrade or remove them",
            late.len(),
            late[..late.len().min(NAMED_MAX)].join(", ")
        ))
    }

    pub(crate) fn note_leaving(&mut self, controller: &str) {
        if self.state.feature_level >= REVOCATIONS && !controller.is_empty() {
            self.state.leaving_controllers.insert(controller.to_owned());
        }
    }

    pub(crate) fn revoke_controller(&mut self, RevokeController { name }: &RevokeController) -> Applied {
        if self.state.leaving_controllers().any(|leaving| leaving == name) {
            let mut list = self.state.revocations().clone();
            insert(
                &mut list,
                self.revocation(format!("{CONTROLLER}{name}")),
                u64::MAX,
            )?;
            self.state.set_revocations(list);
            self.pass_cutoff();
            self.state.leaving_controllers.remove(name);
            let mut message = format!("controller {name} has left, and its certificates are revoked");
            if self.state.authority.is_some() {
                message += "; its data_dir may hold the CA's key: erase it, or replace and revoke the CA";
            }
            self.cluster_event(event_kind!("cluster.revoked"), message);
        }
        Ok(CommandResponse::default())
    }

    /// Checks that the backup trusts the controllers' CA: new controllers may use certificates of a revoked CA.
    pub(crate) fn check_backup_trusts_members(&self, backup: &State) -> Result<(), ApiError> {
        let Some(anchor) = &backup.revocations().anchor else {
            return Ok(());
        };
        match reported_members(self.in_use).find(|member| !member.authorities.contains(&anchor.key_id)) {
            Some(member) => Err(invalid(
                "data",
                format!(
                    "the backup revokes the CA of {}: give its successor to the controllers by `ctl ca entrust`, and restore again",
                    member.owner
                ),
            )),
            None => Ok(()),
        }
    }

    /// After a restore: adds the revocations of the new cluster, and lifts those that would cut its controllers off.
    pub(crate) fn merge_revocations(&mut self, newer: Revocations) {
        let mut list = self.state.revocations().clone();
        list.anchor = newer.anchor.or(list.anchor);
        for entry in newer.entries {
            // Cannot fail, because any entry may be evicted.
            let _ = insert(&mut list, entry, u64::MAX);
        }
        for member in reported_members(self.in_use) {
            while let Some(subject) = list.covering(member).map(str::to_owned) {
                list.entries.retain(|entry| entry.subject != subject);
                list.anchor.take_if(|_| subject == REPLACED_CAS);
                let message = format!(
                    "{} uses a certificate that the backup revokes, and hosts may refuse it: give it a new one, and repeat `ctl ca revoke {subject}`",
                    member.owner
                );
                self.cluster_event(event_kind!("cluster.revocation_lifted"), message);
            }
        }
        self.state.set_revocations(list);
    }

    fn revocation(&self, subject: String) -> Revocation {
        Revocation {
            subject,
            issued_until_s: self.cutoff_s(self.now_ms / 1_000),
            revoked_ms: self.now_ms,
            revoked_by: self.caller.to_owned(),
            owner: String::new(),
            side_effects: Vec::new(),
        }
    }
}
