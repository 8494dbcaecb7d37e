//! Placement rules in requests: as objects in `placement_rules`, or as text in `rules`.

use drover_proto::{ApiError, v1};
use serde::Deserialize;
use utoipa::ToSchema;

use super::invalid;
use crate::PlacementRuleKind;

/// Suffix of a preference in the text form.
const PREFERRED: &str = " (preferred)";

/// A placement rule for a VM.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"kind": "apart", "name": "db", "preferred": true}))]
pub struct NewPlacementRule {
    /// Kind of the rule.
    pub kind: PlacementRuleKind,
    /// Name of the group; for the kind `on`, a host label such as `rack=a`.
    pub name: String,
    /// Make the rule only a preference, which ranks the suitable hosts and excludes none.
    #[serde(default)]
    pub preferred: bool,
}

impl From<NewPlacementRule> for v1::PlacementRule {
    fn from(rule: NewPlacementRule) -> Self {
        let NewPlacementRule {
            kind,
            name,
            preferred,
        } = rule;
        let kind = v1::PlacementRuleKind::from(kind).into();
        Self {
            kind,
            name,
            preferred,
        }
    }
}

/// The rules of a request in either form; `None` if it has neither.
pub(super) fn placement_rules(
    texts: Option<Vec<String>>,
    objects: Option<Vec<NewPlacementRule>>,
) -> Result<Option<Vec<v1::PlacementRule>>, ApiError> {
    let rules: Vec<NewPlacementRule> = match (texts, objects) {
        (None, None) => return Ok(None),
        (None, Some(objects)) => objects,
        (Some(texts), None) => texts.iter().map(|text| parse(text)).collect::<Result<_, _>>()?,
        (Some(_), Some(_)) => {
            let message = "placement_rules and rules are both given; leave one of them out";
            return Err(invalid("placement_rules", message));
        }
    };
    Ok(Some(rules.into_iter().map(v1::PlacementRule::from).collect()))
}

fn parse(text: &str) -> Result<NewPlacementRule, ApiError> {
    let stripped = text.strip_suffix(PREFERRED);
    let (kind, name) = stripped.unwrap_or(text).split_once(' ').unwrap_or_default();
    let Some(kind) = PlacementRuleKind::parse(kind) else {
        let message = format!(
            "invalid rule {text:?}, expected \"together GROUP\", \"apart GROUP\" or \"on KEY=VALUE\", perhaps with \"{PREFERRED}\" at the end"
        );
        return Err(invalid("rules", message));
    };
    Ok(NewPlacementRule {
        kind,
        name: name.to_owned(),
        preferred: stripped.is_some(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json, to_value};

    use super::*;
    use crate::SpecView;

    #[test]
    fn both_forms_of_an_answer_are_accepted_and_mean_the_same() {
        let texts = json!(["together web", "apart db (preferred)", "on rack=a"]);
        let objects = json!([
            {"kind": "together", "name": "web", "preferred": false},
            {"kind": "apart", "name": "db", "preferred": true},
            {"kind": "on", "name": "rack=a", "preferred": false},
        ]);
        let rules = placement_rules(from_value(texts.clone()).unwrap(), None).unwrap();
        let same = placement_rules(None, from_value(objects.clone()).unwrap()).unwrap();
        assert_eq!(rules, same);
        let spec = v1::VmSpec {
            rules: rules.unwrap(),
            ..v1::VmSpec::default()
        };
        let spec = to_value(SpecView::from(spec)).unwrap();
        assert_eq!((&spec["rules"], &spec["placement_rules"]), (&texts, &objects));
    }

    #[test]
    fn no_rules_differ_from_an_empty_list() {
        assert_eq!(placement_rules(None, None).unwrap(), None);
        assert_eq!(placement_rules(Some(vec![]), None).unwrap(), Some(vec![]));
        assert_eq!(placement_rules(None, Some(vec![])).unwrap(), Some(vec![]));
    }

    #[test]
    fn both_forms_at_once_are_rejected() {
        let error = placement_rules(Some(vec![]), Some(vec![])).unwrap_err();
        assert_eq!(error.field, "placement_rules");
        assert!(error.message.contains("leave one of them out"), "{error}");
    }

    #[test]
    fn text_without_a_known_kind_and_a_name_is_rejected() {
        for text in [
            "",
            "apart",
            "near web",
            "unspecified web",
            "apart (preferred)",
            " on rack=a",
        ] {
            assert!(parse(text).is_err(), "{text:?}");
        }
    }
}
