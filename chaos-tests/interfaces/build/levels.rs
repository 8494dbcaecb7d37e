//! Lists the declared feature levels, and encodes a request or command for each place where a newer field can occur.

use std::collections::BTreeMap;

use protox::prost_reflect::prost::Message;
use protox::prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value,
};

fn option(all: &DynamicMessage, name: &str) -> Option<Value> {
    let found = all.extensions().find(|(extension, _)| extension.name() == name);
    found.map(|(_, value)| value.clone())
}

fn level(all: &DynamicMessage) -> Option<u32> {
    option(all, "since")
        .or_else(|| option(all, "value_since"))?
        .as_u32()
}

/// Each field and enum value with a level, and their number at each level.
pub fn items(pool: &DescriptorPool) -> Vec<String> {
    let (mut items, mut counts) = (Vec::new(), BTreeMap::<u32, u32>::new());
    let mut add = |name: &str, options| {
        if let Some(level) = level(&options) {
            items.push(format!(
                "level {level}: {}",
                name.trim_start_matches("drover.v1.")
            ));
            *counts.entry(level).or_default() += 1;
        }
    };
    for message in pool.all_messages() {
        message
            .fields()
            .for_each(|field| add(field.full_name(), field.options()));
    }
    for of in pool.all_enums() {
        of.values().for_each(|value| add(value.name(), value.options()));
    }
    for (level, count) in counts {
        items.push(format!(
            "level {level} has {count} fields; a new one needs a level that is not released"
        ));
    }
    items
}

/// The Rust expression for all samples.
pub fn samples(pool: &DescriptorPool) -> String {
    let command = pool
        .get_message_by_name("drover.v1.Command")
        .expect("it is declared");
    let service = pool
        .get_service_by_name("drover.v1.Controller")
        .expect("it is declared");
    let requests = service
        .methods()
        .map(|method| (method.name().to_owned(), method.input()));
    let mut rows = Vec::new();
    for (root, message) in requests.chain([("Command".to_owned(), command)]) {
        for Sample {
            path,
            level,
            is_hint,
            value,
        } in of_message(&message, &[])
        {
            let (path, bytes) = (
                path.join("."),
                value.as_message().expect("it is one").encode_to_vec(),
            );
            rows.push(format!("Sample {{ root: {root:?}, path: {path:?}, level: {level}, is_hint: {is_hint}, bytes: &{bytes:?} }}"));
        }
    }
    format!("&[{}]", rows.join(",\n"))
}

struct Sample {
    path: Vec<String>,
    level: u32,
    is_hint: bool,
    value: Value,
}

/// `outer` names the messages around this one, which ends the recursion of a message that contains itself.
fn of_message(message: &MessageDescriptor, outer: &[&str]) -> Vec<Sample> {
    let mut samples = Vec::new();
    for field in message.fields().filter(|_| !outer.contains(&message.name())) {
        for mut sample in of_field(&field, &[outer, &[message.name()]].concat()) {
            let mut holder = DynamicMessage::new(message.clone());
            holder.set_field(
                &field,
                if field.is_list() {
                    Value::List(vec![sample.value])
                } else {
                    sample.value
                },
            );
            sample.value = Value::Message(holder);
            sample.path.insert(0, field.name().to_owned());
            samples.push(sample);
        }
    }
    samples
}

fn of_field(field: &FieldDescriptor, outer: &[&str]) -> Vec<Sample> {
    let leaf = |level, is_hint, value| Sample {
        path: Vec::new(),
        level,
        is_hint,
        value,
    };
    let mut samples = match field.kind() {
        Kind::Message(inner) => of_message(&inner, outer),
        Kind::Enum(of) => (of.values())
            // A plain field with the value 0 is absent.
            .filter(|value| value.number() != 0 || field.is_list() || field.supports_presence())
            .filter_map(|value| {
                Some(leaf(
                    level(&value.options())?,
                    false,
                    Value::EnumNumber(value.number()),
                ))
            })
            .collect(),
        _ => Vec::new(),
    };
    if let Some(level) = level(&field.options()) {
        samples.retain(|inner| inner.level >= level);
        samples.push(leaf(
            level,
            option(&field.options(), "hint").is_some(),
            set_value(&field.kind()),
        ));
    }
    samples
}

/// A value that is not left out on the wire.
fn set_value(kind: &Kind) -> Value {
    match Value::default_value(kind) {
        Value::Bool(_) => Value::Bool(true),
        Value::U32(_) => Value::U32(1),
        Value::U64(_) => Value::U64(1),
        Value::String(_) => Value::String("x".to_owned()),
        Value::Bytes(_) => Value::Bytes("x".into()),
        Value::EnumNumber(_) => Value::EnumNumber(1),
        message @ Value::Message(_) => message,
        _ => panic!("add a sample value for the type {kind:?}"),
    }
}
