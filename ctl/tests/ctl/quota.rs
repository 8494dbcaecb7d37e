//! `ctl quota`.

use serde_json::{Value, json};

use crate::fake::Fake;

#[test]
fn quota_set_sends_only_the_given_limits() {
    let fake = Fake::start();
    let quota = fake
        .run("quota set team=web --memory 2G --storage none -o json")
        .json();
    assert_eq!(
        (&quota["vcpus"], &quota["memory_mib"], &quota["storage_mib"]),
        (&json!(7), &json!(2048), &Value::Null)
    );
    for line in ["quota set team=web", "quota set team=web --vcpus 0"] {
        assert_eq!(fake.run(line).code, Some(2), "{line}");
    }
}
