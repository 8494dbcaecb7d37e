//! Reads the options of options.proto.

use protox::prost_reflect::{DynamicMessage, Kind, ReflectMessage, Value};

use crate::Result;

/// The option `name` among `all` options of a method, field or enum value.
pub fn option(all: &DynamicMessage, name: &str) -> Option<Value> {
    let found = all.extensions().find(|(extension, _)| extension.name() == name);
    found.map(|(_, value)| value.clone())
}

/// The value of one option.
pub struct Options(DynamicMessage);

impl Options {
    /// The option `name` among `all` options of `owner`, which must have it.
    pub fn of(name: &str, owner: &str, all: &DynamicMessage) -> Result<Self> {
        let value = option(all, name).and_then(|value| value.as_message().cloned());
        let missing = format!("{owner} lacks the option ({name}); see options.proto");
        Ok(Self(value.ok_or(missing)?))
    }

    /// The value of a field, or its default.
    pub fn get<T: Default>(&self, field: &str, read: fn(&Value) -> Option<T>) -> T {
        let value = self.0.get_field_by_name(field);
        value.and_then(|value| read(&value)).unwrap_or_default()
    }

    /// The name of an enum field's value.
    pub fn word(&self, field: &str) -> String {
        let value = match self
            .0
            .descriptor()
            .get_field_by_name(field)
            .map(|field| field.kind())
        {
            Some(Kind::Enum(values)) => values.get_value(self.get(field, Value::as_enum_number)),
            _ => None,
        };
        value.map(|value| value.name().to_owned()).unwrap_or_default()
    }
}
