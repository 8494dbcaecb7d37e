//! Users, tokens and the record of changes in tables, and who one is in full.

use drover_views::{AuditView, ReasonView, RevocationView, RoleView, TokenView, UserView, WhoAmIView};

use super::cell::{dash, joined};
use super::change::change_texts;
use crate::output::{Detailed, Streamed, Tabular};
use crate::units::instant;

/// `operator, viewer of team=web`.
fn roles_cell(roles: &[RoleView]) -> String {
    let one = |role: &RoleView| match &role.vms {
        Some(label) => format!("{} of {label}", role.role),
        None => role.role.to_string(),
    };
    joined(&roles.iter().map(one).collect::<Vec<_>>(), ", ")
}

impl Tabular for UserView {
    const HEAD: &'static [&'static str] = &["NAME", "ROLES", "PASSWORD", "STATE", "CREATED"];

    fn id(&self) -> &str {
        &self.name
    }

    fn row(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            roles_cell(&self.roles),
            if self.has_password { "yes" } else { "no" }.to_owned(),
            if self.disabled { "disabled" } else { "enabled" }.to_owned(),
            instant(self.created_ms),
        ]
    }
}

impl Tabular for RevocationView {
    const HEAD: &'static [&'static str] = &["SUBJECT", "OWNER", "REVOKED", "BY"];

    fn id(&self) -> &str {
        &self.subject
    }

    fn row(&self) -> Vec<String> {
        vec![
            self.subject.clone(),
            dash(self.owner.as_deref()),
            instant(self.revoked_ms),
            self.revoked_by.clone(),
        ]
    }
}

impl Tabular for TokenView {
    const HEAD: &'static [&'static str] =
        &["ID", "USER", "KIND", "ROLES", "CREATED", "EXPIRES", "DESCRIPTION"];

    fn id(&self) -> &str {
        &self.id
    }

    fn row(&self) -> Vec<String> {
        vec![
            self.id.clone(),
            self.user.clone(),
            if self.session { "session" } else { "token" }.to_owned(),
            if self.roles.is_empty() {
                "all of the user's".to_owned()
            } else {
                roles_cell(&self.roles)
            },
            instant(self.created_ms),
            instant(self.expires_ms),
            dash(self.description.as_deref()),
        ]
    }
}

/// The changed values; `None` if the record has none.
fn changes_cell(record: &AuditView) -> Option<String> {
    if record.unchanged {
        return Some("nothing changed".to_owned());
    }
    let texts = change_texts(record.subject.as_deref(), &record.changes, record.omitted_changes);
    (!texts.is_empty()).then(|| texts.join("; "))
}

impl Tabular for AuditView {
    const HEAD: &'static [&'static str] =
        &["TIME", "CALLER", "FROM", "ACTION", "SUBJECT", "ERROR", "CHANGES"];

    #[allow(clippy::misnamed_getters, reason = "a change is named by its request")]
    fn id(&self) -> &str {
        &self.request_id
    }

    fn row(&self) -> Vec<String> {
        vec![
            instant(self.time_ms),
            self.caller.clone(),
            dash(self.from.as_deref()),
            self.action.clone(),
            dash(self.subject.as_deref()),
            dash(self.error.as_ref().map(ReasonView::line).as_deref()),
            dash(changes_cell(self).as_deref()),
        ]
    }
}

impl Streamed for AuditView {
    /// In columns that fit most records.
    fn line(&self) -> String {
        let Self { caller, action, .. } = self;
        let [from, subject] = [&self.from, &self.subject].map(|text| dash(text.as_deref()));
        let error = self.error.as_ref().map(ReasonView::line);
        let result = error.or_else(|| changes_cell(self)).unwrap_or_default();
        format!(
            "{}  {caller:<12}  {from:<15}  {action:<16}  {subject:<16}  {result}",
            instant(self.time_ms)
        )
        .trim_end()
        .to_owned()
    }
}

impl Detailed for WhoAmIView {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let shown = match &self.token {
            Some(token) => format!("token {}, expires {}", token.id, instant(token.expires_ms)),
            None => "certificate".to_owned(),
        };
        vec![
            ("caller", self.caller.clone()),
            ("roles", roles_cell(&self.roles)),
            ("authenticated by", shown),
        ]
    }
}
