//! The OpenAPI description: `docs/openapi.json` is what a controller serves, and is complete.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use drover_proto::v1::Role;
use serde_json::{Map, Value};

use crate::support::http::Http;
use crate::support::{Cluster, patient};

/// Environment variable that makes the test regenerate `docs/openapi.json`.
const RENEW: &str = "DROVER_RENEW_OPENAPI";

fn file() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/openapi.json")
}

fn committed() -> String {
    std::fs::read_to_string(file()).unwrap()
}

fn document() -> Value {
    serde_json::from_str(&committed()).unwrap()
}

fn schemas() -> Map<String, Value> {
    document()["components"]["schemas"].as_object().unwrap().clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn committed_openapi_document_matches_the_served_one() {
    let cluster = Cluster::start(1, &patient()).await;
    let program = Http::with_role(&cluster, 0, Role::Viewer).await;
    let served = format!("{}\n", program.get("/openapi.json").await.text);
    let before = committed();
    if std::env::var_os(RENEW).is_some() {
        std::fs::write(file(), &served).unwrap();
    }
    assert!(
        before == served,
        "docs/openapi.json was not up to date; {RENEW}=1 cargo xtask test --only openapi writes it"
    );
}

#[test]
fn every_operation_has_a_unique_id_and_a_summary() {
    let document = document();
    let (mut ids, mut steps) = (BTreeSet::new(), BTreeSet::new());
    for (path, item) in document["paths"].as_object().unwrap() {
        for parameter in item["parameters"].as_array().into_iter().flatten() {
            assert!(parameter["description"].is_string(), "{path}");
        }
        let operations = item.as_object().unwrap().iter();
        for (_, operation) in operations.filter(|(key, _)| *key != "parameters") {
            let id = operation["operationId"].as_str().unwrap();
            assert!(operation["summary"].is_string(), "{id} has no summary");
            assert!(ids.insert(id), "{id} stands twice");
            if operation["parameters"].to_string().contains("/DroverOperation") {
                steps.insert(id);
            }
        }
    }
    assert!(ids.len() > 50, "{ids:?}");
    let creations = [
        "create_network",
        "create_snapshot",
        "create_vm",
        "create_volume",
        "import_image",
        "import_image_from_url",
    ];
    assert_eq!(steps, BTreeSet::from(creations));
}

#[test]
fn lists_refer_to_the_schema_of_their_items() {
    let schemas = schemas();
    assert!(schemas.contains_key("Page_VmView"));
    for (name, page) in &schemas {
        if let Some(item) = name.strip_prefix("Page_") {
            let reference = serde_json::json!({"$ref": format!("#/components/schemas/{item}")});
            assert_eq!(page["properties"]["items"]["items"], reference, "{name}");
        }
    }
}

#[test]
fn every_referenced_schema_exists() {
    let schemas = schemas();
    for rest in committed().split("#/components/schemas/").skip(1) {
        let (name, _) = rest.split_once('"').unwrap();
        assert!(schemas.contains_key(name), "{name}");
    }
}

/// Client generators drop underscores from class names, and some change the case of letters.
#[test]
fn schema_names_give_distinct_class_names() {
    let mut classes = BTreeSet::new();
    for name in schemas().keys() {
        let class = name.replace('_', "").to_ascii_lowercase();
        assert!(class.bytes().all(|byte| byte.is_ascii_alphanumeric()), "{name}");
        assert!(classes.insert(class), "{name}");
    }
}

#[test]
fn every_schema_and_field_has_a_description() {
    for (name, schema) in &schemas() {
        assert!(schema["description"].is_string(), "{name}");
        for (key, field) in schema["properties"].as_object().into_iter().flatten() {
            // A nullable reference has its description on the first alternative.
            let described = [field, &field["oneOf"][0]]
                .iter()
                .any(|part| part["description"].is_string());
            assert!(described || field["$ref"].is_string(), "{name}.{key}");
        }
    }
}
