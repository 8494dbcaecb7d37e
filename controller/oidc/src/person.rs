//! Reads a user's name and groups from claims, which each provider names and shapes in its own way.

use serde_json::Value;

use crate::error::OidcError;

/// Longest name of a user.
const NAME_BYTES_MAX: usize = 63;

/// Who has logged in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Person {
    /// The issuer, a blank, and its id of the user. Only this is unique and stable (OpenID Connect Core, section 5.7).
    pub subject: String,
    /// Of `a-z`, `0-9` and `-`.
    pub name: String,
    /// As the provider names them.
    pub groups: Vec<String>,
}

/// The claims to read.
pub(crate) struct ClaimNames {
    pub(crate) user: String,
    pub(crate) groups: String,
}

impl ClaimNames {
    /// Whether `claims` has both.
    pub(crate) fn are_in(&self, claims: &Value) -> bool {
        claim(claims, &self.user).is_some() && claim(claims, &self.groups).is_some()
    }

    /// Takes each claim from the first of `sources` that has it.
    pub(crate) fn read(&self, subject: String, sources: &[Value]) -> Result<Person, OidcError> {
        let find = |name: &str| sources.iter().find_map(|claims| claim(claims, name));
        let name = find(&self.user).and_then(Value::as_str).map(user_name);
        let name = name.filter(|name| !name.is_empty()).ok_or_else(|| {
            OidcError::Provider(format!(
                "the identity provider sent no claim {:?} with letters or digits of ASCII; check oidc.user_claim and oidc.scopes",
                self.user
            ))
        })?;
        let groups = match find(&self.groups) {
            Some(Value::Array(groups)) => groups
                .iter()
                .filter_map(Value::as_str)
                .map(str::to_owned)
                .collect(),
            Some(Value::String(only)) => vec![only.clone()],
            _ => Vec::new(),
        };
        Ok(Person {
            subject,
            name,
            groups,
        })
    }
}

/// A claim by its name, which may be a URL, or else by a path such as `realm_access.roles`.
fn claim<'a>(claims: &'a Value, name: &str) -> Option<&'a Value> {
    claims
        .get(name)
        .or_else(|| name.split('.').try_fold(claims, |inner, key| inner.get(key)))
}

fn user_name(claimed: &str) -> String {
    let words = claimed.split(|c: char| !c.is_ascii_alphanumeric());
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
        };
        names.read(String::new(), sources)
    }

    #[test]
    fn groups_are_found_in_the_shapes_that_providers_use() {
        for (name, claims) in [
            ("groups", json!({"groups": ["ops", 7]})),
            ("groups", json!({"groups": "ops"})),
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
    fn a_name_is_cut_to_fit_or_its_claim_is_named() {
        assert_eq!(user_name(&format!("_{}é x", "a".repeat(62))), "a".repeat(62));
        for claims in [json!({}), json!({"email": 1}), json!({"email": "名前"})] {
            assert!(
                read("groups", &[claims])
                    .unwrap_err()
                    .to_string()
                    .contains("\"email\"")
            );
        }
    }
}
