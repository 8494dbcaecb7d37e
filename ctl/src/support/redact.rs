//! Removes what may be secret from texts that people can write anything into.

use serde_json::Value;

const REMOVED: &str = "[removed]";
/// Values of keys that end so are removed. Kernel command lines and VMs' notes often carry credentials.
const KEYS: [&str; 9] = [
    "api_key",
    "passwd",
    "cmdline",
    "note",
    "password",
    "secret",
    "token",
    "ssh_keys",
    "user_data",
];

/// JSON text without secrets.
pub fn json(mut value: Value) -> String {
    clean(&mut value);
    format!("{value:#}\n")
}

fn clean(value: &mut Value) {
    match value {
        Value::String(found) => *found = text(found),
        Value::Array(items) => items.iter_mut().for_each(clean),
        Value::Object(fields) => {
            let is_secret = |key: &str| KEYS.iter().any(|secret| key.ends_with(secret));
            // A change in an audit record has its key in `field`.
            let changes_secret = fields.get("field").and_then(Value::as_str).is_some_and(is_secret);
            for (key, value) in fields {
                let is_changed_value = changes_secret && ["old", "new"].contains(&key.as_str());
                if !value.is_null() && (is_secret(key) || is_changed_value) {
                    *value = REMOVED.into();
                } else {
                    clean(value);
                }
            }
        }
        _ => {}
    }
}

/// Cuts each line off where a secret may begin.
pub fn text(text: &str) -> String {
    let line = |line: &str| match secret_at(&line.to_ascii_lowercase()) {
        Some(at) => format!("{}{REMOVED}", &line[..at]),
        None => line.to_owned(),
    };
    text.split('\n').map(line).collect::<Vec<_>>().join("\n")
}

fn secret_at(line: &str) -> Option<usize> {
    let after = |word: &'static str| line.match_indices(word).map(move |(at, _)| at + word.len());
    let values = KEYS
        .into_iter()
        .flat_map(after)
        .filter(|at| line[*at..].starts_with('=') || line[*at..].starts_with("\":"));
    // A token's id has 12 hexadecimal digits; the names of modules begin with drover_ too.
    let has_id = |at: &usize| line[*at..].bytes().take_while(u8::is_ascii_hexdigit).count() == 12;
    let tokens = after("drover_").chain(after("drover-join_")).filter(has_id);
    let logins = after("://").filter(|at| {
        line[*at..]
            .split(['/', ' '])
            .next()
            .is_some_and(|host| host.contains('@'))
    });
    values.chain(tokens).chain(logins).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_and_new_values_of_a_secret_key_are_removed() {
        let change = |field: &str| serde_json::json!({"field": field, "old": "before", "new": "after"});
        let cleaned = json(change("cmdline"));
        assert!(
            !cleaned.contains("before") && !cleaned.contains("after"),
            "{cleaned}"
        );
        assert!(json(change("restart")).contains("before"));
    }

    #[test]
    fn a_line_ends_where_a_secret_begins_and_others_stay() {
        let harmless = "INFO drover_controller::api: invalid token: see https://c1/a@b\n";
        for line in [
            "é Bearer drover_0123456789ab_hunter2",
            "ctl join drover-join_0123456789ab_hunter2_00@10.0.0.1:7443",
            "boots cmdline=\"ro key=hunter2\"",
            "{\"cmdline\":\"hunter2\"}",
            "{\"note\":\"hunter2\"}",
            "DB_PASSWORD=hunter2",
            "cannot reach https://root:hunter2@bmc/",
        ] {
            let cleaned = text(&format!("{line}\n{harmless}"));
            assert!(
                !cleaned.contains("hunter2") && cleaned.ends_with(harmless),
                "{cleaned}"
            );
        }
    }
}
