//! Reads the options of options.proto.

use protox::prost_reflect::{DescriptorPool, DynamicMessage, Kind, ReflectMessage, Value};

use crate::Result;

/// The value of one option.
pub struct Options(DynamicMessage);

impl Options {
    /// The option `name` among `all` options of `owner`, which must have it.
    pub fn of(pool: &DescriptorPool, name: &str, owner: &str, all: &DynamicMessage) -> Result<Self> {
        let extension = pool.get_extension_by_name(&format!("drover.v1.{name}"));
        let value = extension.filter(|extension| all.has_extension(extension));
        let value = value.and_then(|extension| all.get_extension(&extension).as_message().cloned());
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
