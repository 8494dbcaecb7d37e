//! Generates `levels::Leveled` for users' requests and the log's commands, from the option `since` of their fields.

use std::collections::BTreeMap;
use std::fmt::Write;

use heck::{ToSnakeCase, ToUpperCamelCase};
use protox::prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, MessageDescriptor};

use crate::Result;
use crate::messages::is_side_effect;
use crate::methods::methods;
use crate::options::option;

const ORIGINAL_FIELDS: &str = include_str!("original_fields.txt");

pub fn generate(pool: &DescriptorPool) -> Result<String> {
    let mut code = String::new();
    for message in reachable(pool)?.values() {
        let mut bodies = Bodies::default();
        // Skip the variants of `Command`, whose levels come from the option `logged`. Side effects never reach the log.
        for field in message
            .fields()
            .filter(|field| option(&field.options(), "logged").is_none() && !is_side_effect(field))
        {
            bodies.add_field(&field)?;
            bodies.add_enum_values(&field)?;
        }
        let (name, Bodies { visit, strip }) = (message.name().to_upper_camel_case(), bodies);
        writeln!(
            code,
            "impl Leveled for v1::{name} {{
                fn visit_levels(&self, visit: &mut dyn FnMut(Since)) {{ {visit} }}
                fn strip_to(&mut self, level: u32) {{ {strip} }}
            }}"
        )?;
    }
    Ok(code)
}

/// The requests of the service `Controller`, the commands, and all messages in them, by name.
fn reachable(pool: &DescriptorPool) -> Result<BTreeMap<String, MessageDescriptor>> {
    let mut pending = Vec::from_iter(pool.get_message_by_name("drover.v1.Command"));
    for method in methods(pool, "Controller")? {
        pending.push(method.input());
    }
    let mut found = BTreeMap::new();
    while let Some(message) = pending.pop() {
        if found.insert(message.name().to_owned(), message.clone()).is_none() {
            pending.extend(
                message
                    .fields()
                    .filter(|field| !is_side_effect(field))
                    .filter_map(|field| field.kind().as_message().cloned()),
            );
        }
    }
    Ok(found)
}

/// The feature level in the option `key` of field or enum value `number` of `owner`; `None` if it predates levels.
fn level(options: &DynamicMessage, key: &str, owner: &str, number: i64) -> Result<Option<u32>> {
    let level = option(options, key).and_then(|level| level.as_u32());
    let mut rows = ORIGINAL_FIELDS.lines().filter_map(|line| line.split_once(' '));
    let is_original =
        rows.any(|(name, all)| name == owner && all.split(' ').any(|one| one.parse() == Ok(number)));
    if level.unwrap_or(0) == 0 && !is_original {
        let remedy = format!("add [({key}) = N], with a level that is not released");
        return Err(format!("number {number} of {owner} has no feature level: {remedy}").into());
    }
    Ok(level)
}

/// The generated bodies of the two methods of `Leveled`.
#[derive(Default)]
struct Bodies {
    visit: String,
    strip: String,
}

impl Bodies {
    fn add_rule(&mut self, name: &str, level: u32, is_hint: bool, is_set: &str, clear: &str) -> Result<()> {
        let since = format!("Since {{ name: {name:?}, level: {level}, is_hint: {is_hint} }}");
        writeln!(self.visit, "if {is_set} {{ visit({since}); }}")?;
        Ok(writeln!(
            self.strip,
            "if level < {level} && {is_set} {{ {clear}; }}"
        )?)
    }

    fn add_field(&mut self, field: &FieldDescriptor) -> Result<()> {
        let (owner, options) = (field.parent_message(), field.options());
        let mut place = format!("self.r#{}", field.name());
        let (mut pattern, mut is_set) = ("part".to_owned(), format!("is_set(&{place})"));
        // An `optional` field is in a oneof of its own, which has no enum.
        if let Some(oneof) = field
            .containing_oneof()
            .filter(|_| !field.field_descriptor_proto().proto3_optional())
        {
            let [name, variant] = [oneof.name(), field.name()].map(str::to_upper_camel_case);
            place = format!("self.r#{}", oneof.name());
            pattern = format!("v1::{}::{name}::{variant}(part)", owner.name().to_snake_case());
            is_set = format!("matches!(&{place}, Some({pattern}))");
        }
        if let Some(level) = level(&options, "since", owner.name(), field.number().into())? {
            let shown = option(&options, "shown_as").and_then(|name| name.as_str().map(str::to_owned));
            let is_hint = option(&options, "hint").and_then(|hint| hint.as_bool()) == Some(true);
            let clear = format!("{place} = Default::default()");
            self.add_rule(
                shown.as_deref().unwrap_or(field.name()),
                level,
                is_hint,
                &is_set,
                &clear,
            )?;
        }
        if field.kind().as_message().is_some() {
            let each = |iter, call| {
                format!("for it in {place}.{iter}() {{ if let {pattern} = it {{ part.{call}; }} }}\n")
            };
            self.visit += &each("iter", "visit_levels(visit)");
            self.strip += &each("iter_mut", "strip_to(level)");
        }
        Ok(())
    }

    fn add_enum_values(&mut self, field: &FieldDescriptor) -> Result<()> {
        let (kind, place) = (field.kind(), format!("self.r#{}", field.name()));
        let Some(values) = kind.as_enum() else {
            return Ok(());
        };
        for value in values.values() {
            let number = value.number();
            let Some(level) = level(&value.options(), "value_since", values.name(), number.into())? else {
                continue;
            };
            // This value is that of an absent field, which no level can refuse.
            if number == 0 && !field.is_list() && !field.supports_presence() {
                continue;
            }
            let (is_set, clear) = match field.is_list() {
                true => (
                    format!("{place}.contains(&{number})"),
                    format!("{place}.retain(|it| *it != {number})"),
                ),
                false => (
                    format!("Option::<i32>::from({place}) == Some({number})"),
                    format!("{place} = Default::default()"),
                ),
            };
            let prefix = values.name().to_snake_case() + "_";
            let name = format!(
                "{} {}",
                field.name(),
                value.name().to_lowercase().trim_start_matches(&prefix)
            );
            self.add_rule(&name, level, false, &is_set, &clear)?;
        }
        Ok(())
    }
}
