//! Reads a user's name and groups from claims, which each provider names and shapes in its own way.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use crate::error::OidcError;

/// Maximum length of a user name, in bytes.
const NAME_BYTES_MAX: usize = 63;
/// How many names of groups or claims a message quotes, and how many characters of each.
const QUOTED_MAX: usize = 200;
const QUOTED_CHARS_MAX: usize = 100;

/// The user that the provider has authenticated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Person {
    /// The provider's id of the user. Only this is unique and stable (OpenID Connect Core, section 5.7).
    pub id: String,
    /// The user name, restricted to `a-z`, `0-9` and `-`.
    pub name: String,
    /// The provider's group names. A group path is also listed without its leading slash.
    pub groups: Vec<String>,
    /// A description of the received group claims, for error messages.
    pub received: String,
}

pub(crate) struct ClaimNames {
    pub(crate) user: String,
    pub(crate) groups: String,
    /// Whether `/ops` also matches the group `ops`. Unsafe if the provider lets anyone name a group `/ops`.
    pub(crate) groups_are_paths: bool,
}

impl ClaimNames {
    /// Whether `claims` has both the user claim and the groups claim.
    pub(crate) fn are_in(&self, claims: &Value) -> bool {
        claim(claims, &self.user).is_some() && claim(claims, &self.groups).is_some()
    }

    /// Takes each claim from the first of `sources` that has it.
    pub(crate) fn read(&self, id: String, sources: &[Value]) -> Result<Person, OidcError> {
        let find = |name: &str| sources.iter().find_map(|claims| claim(claims, name));
        let name = find(&self.user).and_then(Value::as_str).map(user_name);
        let name = name.filter(|name| !name.is_empty()).ok_or_else(|| {
            OidcError::Provider(format!(
                "the identity provider sent no claim {:?} with letters or digits; check oidc.user_claim and oidc.scopes. Claims received: {}",
                self.user, claim_names(sources)
            ))
        })?;
        let claimed = find(&self.groups);
        if claimed.is_none() && sources.iter().any(|claims| self.groups_are_omitted(claims)) {
            return Err(OidcError::Provider(format!(
                "the identity provider omitted the claim {:?} of {name}, as Entra ID does for a member of more than 200 groups. \
                 No roles were changed. Have the provider send only the groups that are assigned to this application",
                self.groups
            )));
        }
        if self.groups == "email" && find("email_verified") != Some(&Value::Bool(true)) {
            return Err(OidcError::Refused(format!(
                "the identity provider has not verified the email address of {name}"
            )));
        }
        let mut groups: Vec<String> = match claimed {
            Some(Value::Array(groups)) => groups
                .iter()
                .filter_map(Value::as_str)
                .map(str::to_owned)
                .collect(),
            Some(Value::String(only)) => vec![only.clone()],
            // Zitadel maps each role to the organizations that grant it.
            Some(Value::Object(roles)) => roles
                .iter()
                .filter(|(_, grant)| grant.is_object() || **grant == true)
                .map(|(role, _)| role.clone())
                .collect(),
            // Treat a missing claim as no groups, because many providers omit the claim for such users.
            _ => Vec::new(),
        };
        let received = match claimed {
            Some(_) => format!("Groups received: {}", quoted(groups.iter())),
            None => format!(
                "The provider sent no claim {:?}; check oidc.groups_claim and oidc.scopes. Claims received: {}",
                self.groups,
                claim_names(sources)
            ),
        };
        if self.groups_are_paths {
            let relative: Vec<_> = groups
                .iter()
                .filter_map(|path| path.strip_prefix('/'))
                .map(str::to_owned)
                .collect();
            groups.extend(relative);
        }
        Ok(Person {
            id,
            name,
            groups,
            received,
        })
    }

    /// Whether the provider says that there are groups which it has not sent (OpenID Connect Core, section 5.6.2).
    fn groups_are_omitted(&self, claims: &Value) -> bool {
        claims["_claim_names"].get(&self.groups).is_some()
            || self.groups == "groups" && claims["hasgroups"] == true
    }
}

fn claim_names(sources: &[Value]) -> String {
    let names: BTreeSet<_> = sources
        .iter()
        .filter_map(Value::as_object)
        .flat_map(Map::keys)
        .collect();
    quoted(names.into_iter())
}

/// Formats a truncated list of names on one line.
fn quoted<'a>(names: impl ExactSizeIterator<Item = &'a String>) -> String {
    let more = names.len().saturating_sub(QUOTED_MAX);
    let shown: Vec<String> = names
        .take(QUOTED_MAX)
        .map(|name| name.chars().take(QUOTED_CHARS_MAX).collect())
        .collect();
    match more {
        0 => format!("{shown:?}"),
        _ => format!("{shown:?} and {more} more"),
    }
}

/// A claim by its name, which may be a URL, or else by a path such as `realm_access.roles`.
fn claim<'a>(claims: &'a Value, name: &str) -> Option<&'a Value> {
    claims
        .get(name)
        .or_else(|| name.split('.').try_fold(claims, |inner, key| inner.get(key)))
}

fn user_name(claimed: &str) -> String {
    let ascii = deunicode::deunicode(claimed);
    let words = ascii.split(|c: char| !c.is_ascii_alphanumeric());
    let mut name = words
        .filter(|word| !word.is_empty())
        .collect::<Vec<_>>()
        .join("-");
    name.truncate(NAME_BYTES_MAX);
    name.trim_end_matches('-').to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(groups: &str, sources: &[Value]) -> Result<Person, OidcError> {
        let names = ClaimNames {
            user: "email".into(),
            groups: groups.into(),
            groups_are_paths: false,
        };
        names.read(String::new(), sources)
    }

    #[test]
    fn groups_are_parsed_from_array_string_object_and_nested_claims() {
        for (name, claims) in [
            ("groups", json!({"groups": ["ops", 7]})),
            ("groups", json!({"groups": "ops"})),
            ("urn:roles", json!({"urn:roles": {"ops": {"1": "example.org"}}})),
            ("groups", json!({"groups": {"ops": true, "db": false}})),
            ("realm_access.roles", json!({"realm_access": {"roles": ["ops"]}})),
            (
                "https://example.org/groups",
                json!({"https://example.org/groups": ["ops"]}),
            ),
        ] {
            let person = read(name, &[json!({"email": "Ada.L@example.org"}), claims]).unwrap();
            assert_eq!(person.name, "ada-l-example-org");
            assert_eq!(person.groups, ["ops"], "{name}");
        }
    }

    #[test]
    fn unverified_email_is_not_used_as_a_group() {
        let with = |verified: Option<bool>| {
            read(
                "email",
                &[json!({"email": "a@example.org", "email_verified": verified})],
            )
        };
        assert_eq!(with(Some(true)).unwrap().groups, ["a@example.org"]);
        for verified in [Some(false), None] {
            assert!(matches!(with(verified), Err(OidcError::Refused(_))));
        }
    }

    #[test]
    fn long_name_is_truncated_and_unusable_claim_is_reported() {
        assert_eq!(user_name(&format!("_{}. x", "a".repeat(62))), "a".repeat(62));
        for claims in [json!({}), json!({"email": 1}), json!({"email": "._"})] {
            assert!(
                read("groups", &[claims])
                    .unwrap_err()
                    .to_string()
                    .contains("\"email\"")
            );
        }
    }
}
