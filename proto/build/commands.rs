//! Generates the name, subject and feature level of each command of the log from its option `logged`.

use std::fmt::Write;

use heck::ToUpperCamelCase;
use protox::prost_reflect::{DescriptorPool, Value};

use crate::Result;
use crate::options::Options;

pub fn generate(pool: &DescriptorPool) -> Result<String> {
    let command = pool
        .get_message_by_name("drover.v1.Command")
        .ok_or("no message Command")?;
    let [mut names, mut subjects, mut levels, mut rows, mut parts] = [const { String::new() }; 5];
    for field in command
        .fields()
        .filter(|field| field.containing_oneof().is_some())
    {
        let logged = Options::of("logged", field.name(), &field.options())?;
        let name = field.name().to_upper_camel_case();
        let subject = logged.get("subject", |value| value.as_str().map(str::to_owned));
        writeln!(names, "Self::{name}(_) => {name:?},")?;
        writeln!(
            levels,
            "Self::{name}(_) => {},",
            logged.get("level", Value::as_u32)
        )?;
        match subject.strip_suffix('}').and_then(|rest| rest.split_once('{')) {
            Some((kind, path)) => writeln!(
                subjects,
                "Self::{name}(of) => [{kind:?}, {}].concat(),",
                text_at(path)
            )?,
            None => writeln!(subjects, "Self::{name}(_) => {subject:?}.to_owned(),")?,
        }
        writeln!(parts, "Self::{name}(part) => part,")?;
        write!(rows, "{name} {}, ", field.name())?;
    }
    Ok(format!(
        "impl command::Kind {{
            /// The command's name, such as `StartVm`.
            pub fn name(&self) -> &'static str {{ match self {{ {names} }} }}
            /// The object that the command is about, such as `vm/web`; empty for the whole cluster.
            pub fn subject(&self) -> String {{ match self {{ {subjects} }} }}
            /// The feature level that introduced the command.
            pub fn first_level(&self) -> u32 {{ match self {{ {levels} }} }}
            /// The command's fields.
            pub fn fields(&self) -> &dyn crate::levels::Leveled {{ match self {{ {parts} }} }}
            /// The command's fields, for stripping.
            pub fn fields_mut(&mut self) -> &mut dyn crate::levels::Leveled {{ match self {{ {parts} }} }}
        }}
        /// Calls a macro with `Variant field_name,` for each kind of command.
        #[macro_export]
        macro_rules! command_kinds {{ ($then:ident) => {{ $then! {{ {rows} }} }}; }}\n"
    ))
}

/// The expression for the text field `name` or `inner.name` of the message `of`.
fn text_at(path: &str) -> String {
    match path.split_once('.') {
        Some((inner, name)) => format!("of.{inner}.as_ref().map_or(\"\", |inner| inner.{name}.as_str())"),
        None => format!("of.{path}.as_str()"),
    }
}
