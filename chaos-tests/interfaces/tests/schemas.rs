//! The protobuf and OpenAPI schemas. `ctl` checks its options itself, and the controller its metrics.

use std::panic::catch_unwind;

use drover_interfaces::assert_nothing_removed;
use serde_json::Value;

const PROTOBUF: &str = include_str!(concat!(env!("OUT_DIR"), "/protobuf.txt"));
/// A test of the controller keeps this file equal to the document that it serves.
const OPENAPI: &str = include_str!("../../../docs/openapi.json");

fn members(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

/// The elements of an array, or a single value.
fn elements(value: &Value) -> &[Value] {
    match value {
        Value::Array(values) => values,
        Value::Null => &[],
        one => std::slice::from_ref(one),
    }
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Adds the types, values and properties of the schema at `path`.
fn add_schema(items: &mut Vec<String>, path: &str, schema: &Value) {
    for kind in elements(&schema["type"]).iter().chain(elements(&schema["$ref"])) {
        if kind != "null" {
            items.push(format!(
                "{path}: {}",
                text(kind).trim_start_matches("#/components/schemas/")
            ));
        }
    }
    items.extend(
        elements(&schema["enum"])
            .iter()
            .map(|value| format!("{path} = {}", text(value))),
    );
    for (name, property) in members(&schema["properties"]) {
        add_schema(items, &format!("{path}.{name}"), property);
    }
    for (key, suffix) in [
        ("items", "[]"),
        ("additionalProperties", "{}"),
        ("allOf", ""),
        ("anyOf", ""),
        ("oneOf", ""),
    ] {
        for part in elements(&schema[key]) {
            add_schema(items, &format!("{path}{suffix}"), part);
        }
    }
}

/// `owner` is an operation, or a path with the parameters of all its operations.
fn add_parameters(items: &mut Vec<String>, route: &str, owner: &Value, document: &Value) {
    for parameter in elements(&owner["parameters"]) {
        let shared = parameter["$ref"]
            .as_str()
            .and_then(|to| document.pointer(to.strip_prefix('#')?));
        let parameter = shared.unwrap_or(parameter);
        let path = format!("{route} {} {}", text(&parameter["in"]), text(&parameter["name"]));
        add_schema(items, &path, &parameter["schema"]);
    }
}

fn add_operation(items: &mut Vec<String>, route: &str, operation: &Value, document: &Value) {
    items.push(format!("{route} is {}", text(&operation["operationId"])));
    add_parameters(items, route, operation, document);
    let mut bodies = vec![(format!("{route} request"), &operation["requestBody"])];
    for (status, response) in members(&operation["responses"]).filter(|(status, _)| status.as_str() < "400") {
        items.push(format!("{route} {status}"));
        bodies.push((format!("{route} {status}"), response));
    }
    for (path, body) in bodies {
        for (media_type, content) in members(&body["content"]) {
            add_schema(items, &format!("{path} {media_type}"), &content["schema"]);
        }
    }
}

fn check_openapi(document: &str) {
    let (document, mut items): (Value, _) = (serde_json::from_str(document).expect("it is JSON"), Vec::new());
    for (path, operations) in members(&document["paths"]) {
        add_parameters(&mut items, path, operations, &document);
        for (method, operation) in members(operations).filter(|(_, member)| member.is_object()) {
            add_operation(
                &mut items,
                &format!("{path} {}", method.to_uppercase()),
                operation,
                &document,
            );
        }
    }
    for (name, schema) in members(&document["components"]["schemas"]) {
        add_schema(&mut items, name, schema);
    }
    assert_nothing_removed("openapi", items);
}

fn check_protobuf(list: &str) {
    assert_nothing_removed("protobuf", list.lines().map(str::to_owned));
}

/// Asserts that the check of `changed` fails, and names `item`.
fn assert_reports(check: fn(&str), changed: &str, item: &str) {
    let failure = catch_unwind(|| check(changed)).expect_err(item);
    let message = failure.downcast::<String>().expect("the failure has a message");
    assert!(message.contains(item), "no {item:?} in: {message}");
}

#[test]
fn grpc_keeps_its_released_names_numbers_and_types() {
    check_protobuf(PROTOBUF);
}

#[test]
fn each_feature_level_keeps_its_released_fields_and_gets_no_more() {
    let items = include_str!(concat!(env!("OUT_DIR"), "/field_levels.txt"));
    assert_nothing_removed("field_levels", items.lines().map(str::to_owned));
}

#[test]
fn rest_keeps_its_released_routes_schemas_and_properties() {
    check_openapi(OPENAPI);
}

#[test]
fn a_removed_renumbered_or_retyped_field_fails_the_check() {
    let field = "Command.caller = 3: string";
    for changed in ["", "Command.caller = 8: string", "Command.caller = 3: bytes"] {
        assert_reports(check_protobuf, &PROTOBUF.replace(field, changed), field);
    }
}

#[test]
fn a_renamed_route_schema_property_or_value_fails_the_check() {
    for (name, item) in [
        ("/vms\"", "/vms GET"),
        ("RoleView\"", "RoleView: object"),
        ("wanted_running\"", ".wanted_running: boolean"),
        ("vm-user\"", " = vm-user"),
    ] {
        assert_reports(check_openapi, &OPENAPI.replace(name, "renamed\""), item);
    }
}
