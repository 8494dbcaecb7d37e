//! Placement rules in requests: as objects in `placement_rules`, or as text in `rules`.

use drover_proto::v1;
use drover_views::PlacementRuleKind;
use serde::Deserialize;
use utoipa::ToSchema;

use super::error::RestError;

/// Suffix of a preference in the text form.
const PREFERRED: &str = " (preferred)";

/// A placement rule for a VM.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"kind": "apart", "name": "db", "preferred": true}))]
pub(super) struct NewPlacementRule {
    /// Kind of the rule.
    kind: PlacementRuleKind,
    /// Name of the group; for the kind `on`, a host label such as `rack=a`.
    name: String,
    /// Make the rule only a preference, which ranks the suitable hosts and excludes none.
    #[serde(default)]
    preferred: bool,
}

impl From<NewPlacementRule> for v1::PlacementRule {
    fn from(rule: NewPlacementRule) -> Self {
        Self {
            kind: v1::PlacementRuleKind::from(rule.kind).into(),
            name: rule.name,
            preferred: rule.preferred,
        }
    }
}

/// The rules of a request in either form; `None` if it has neither.
pub(super) fn placement_rules(
    texts: Option<Vec<String>>,
    objects: Option<Vec<NewPlacementRule>>,
) -> Result<Option<Vec<v1::PlacementRule>>, RestError> {
    let rules: Vec<NewPlacementRule> = match (texts, objects) {
        (None, None) => return Ok(None),
        (None, Some(objects)) => objects,
        (Some(texts), None) => texts.iter().map(|text| parse(text)).collect::<Result<_, _>>()?,
        (Some(_), Some(_)) => {
            let message = "placement_rules and rules are both given; leave one of them out";
            return Err(RestError::invalid("placement_rules", message));
        }
    };
    Ok(Some(rules.into_iter().map(v1::PlacementRule::from).collect()))
}

/// The field to name if the cluster rejects a rule.
pub(super) fn rules_field(objects: Option<&[NewPlacementRule]>) -> &'static str {
    if objects.is_some() {
        "placement_rules"
    } else {
        "rules"
    }
}

fn parse(text: &str) -> Result<NewPlacementRule, RestError> {
    let stripped = text.strip_suffix(PREFERRED);
    let (kind, name) = stripped.unwrap_or(text).split_once(' ').unwrap_or_default();
    let Some(kind) = PlacementRuleKind::parse(kind) else {
        let message = format!(
            "invalid rule {text:?}, expected \"together GROUP\", \"apart GROUP\" or \"on KEY=VALUE\", perhaps with \"{PREFERRED}\" at the end"
        );
        return Err(RestError::invalid("rules", message));
    };
    Ok(NewPlacementRule {
        kind,
        name: name.to_owned(),
        preferred: stripped.is_some(),
    })
}

#[cfg(test)]
mod tests {
    use drover_views::VmView;
    use serde_json::{from_value, json, to_value};

    use super::*;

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
        let vm = v1::Vm {
            spec: Some(spec),
            ..v1::Vm::default()
        };
        let spec = to_value(VmView::from(vm).spec).unwrap();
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
        let (status, message) = placement_rules(Some(vec![]), Some(vec![]))
            .unwrap_err()
            .into_parts();
        assert_eq!(status.as_u16(), 400);
        assert!(message.contains("leave one of them out"), "{message}");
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
