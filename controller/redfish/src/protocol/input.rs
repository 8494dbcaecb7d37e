//! The body of a request. A request with any unknown or invalid field changes nothing.

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use serde_json::{Map, Value};

use super::fault::{Fault, shortened};

/// The fields of a JSON object that have not been read yet. `null` counts as absent.
#[derive(Debug)]
pub(crate) struct Fields {
    unread: Map<String, Value>,
    /// The action that the fields are parameters of; `None` for properties of a resource.
    action: Option<&'static str>,
}

impl Fields {
    /// Parses a JSON request body. An empty body is treated as `{}`.
    pub(crate) fn parse(
        headers: &HeaderMap,
        body: &[u8],
        action: Option<&'static str>,
    ) -> Result<Self, Fault> {
        let text = drover_text::decode(body)
            .map_err(|error| Fault::invalid("MalformedJSON", &[], format!("invalid JSON: {error}")))?;
        let body = text.trim_ascii();
        if body.is_empty() {
            return Ok(Self::new(Map::new(), action));
        }
        let media_type = header(headers, CONTENT_TYPE.as_str())
            .and_then(|value| value.split(';').next())
            .unwrap_or_default();
        if !media_type.trim().eq_ignore_ascii_case("application/json") {
            let text = "the body must be JSON, with the header Content-Type: application/json";
            return Err(Fault::new(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                "HeaderInvalid",
                &["Content-Type"],
                text,
            ));
        }
        match serde_json::from_str(body) {
            Ok(Value::Object(object)) => Ok(Self::new(object, action)),
            Ok(_) => Err(Fault::invalid(
                "UnrecognizedRequestBody",
                &[],
                "the body must be a JSON object",
            )),
            Err(error) => Err(Fault::invalid(
                "MalformedJSON",
                &[],
                format!("invalid JSON: {error}"),
            )),
        }
    }

    fn new(mut unread: Map<String, Value>, action: Option<&'static str>) -> Self {
        // Drop nulls and annotations (names with `@`). Redfish requires that annotations are ignored.
        unread.retain(|name, value| !name.contains('@') && !value.is_null());
        Self { unread, action }
    }

    /// Removes a field and converts it. `expected` describes the valid values in the error message.
    pub(crate) fn take<T>(
        &mut self,
        name: &str,
        expected: &str,
        convert: impl FnOnce(&Value) -> Option<T>,
    ) -> Result<Option<T>, Fault> {
        let Some(value) = self.unread.remove(name) else {
            return Ok(None);
        };
        let ids = ("PropertyValueTypeError", "ActionParameterValueTypeError");
        convert(&value)
            .map(Some)
            .ok_or_else(|| self.wrong_value(ids, name, &value.to_string(), expected))
    }

    fn wrong_value(
        &self,
        ids: (&'static str, &'static str),
        name: &str,
        value: &str,
        expected: &str,
    ) -> Fault {
        let value = if name == "Password" {
            "***".to_owned()
        } else {
            shortened(value)
        };
        let text = format!("{name} is {value}, expected {expected}");
        match self.action {
            None => Fault::invalid(ids.0, &[&value, name], text),
            Some(action) => Fault::invalid(ids.1, &[&value, name, action], text),
        }
    }

    pub(crate) fn text(&mut self, name: &str) -> Result<Option<String>, Fault> {
        self.take(name, "a string", |value| value.as_str().map(str::to_owned))
    }

    pub(crate) fn required_text(&mut self, name: &str) -> Result<String, Fault> {
        self.text(name)?.ok_or_else(|| self.missing(name))
    }

    pub(crate) fn flag(&mut self, name: &str) -> Result<Option<bool>, Fault> {
        self.take(name, "true or false", Value::as_bool)
    }

    pub(crate) fn number(&mut self, name: &str) -> Result<Option<u32>, Fault> {
        let expected = format!("a whole number from 0 to {}", u32::MAX);
        self.take(name, &expected, |value| value.as_u64()?.try_into().ok())
    }

    pub(crate) fn object(&mut self, name: &str) -> Result<Option<Self>, Fault> {
        let action = self.action;
        self.take(name, "an object", |value| {
            Some(Self::new(value.as_object()?.clone(), action))
        })
    }

    pub(crate) fn choice<T: Copy>(&mut self, name: &str, choices: &[(&str, T)]) -> Result<Option<T>, Fault> {
        let Some(word) = self.text(name)? else {
            return Ok(None);
        };
        let found = choices.iter().find(|(choice, _)| *choice == word);
        found.map(|(_, value)| Some(*value)).ok_or_else(|| {
            let ids = ("PropertyValueNotInList", "ActionParameterValueNotInList");
            self.wrong_value(ids, name, &word, &format!("one of {}", words(choices).join(", ")))
        })
    }

    pub(crate) fn missing(&self, name: &str) -> Fault {
        let text = format!("{name} is missing");
        match self.action {
            None => Fault::invalid("PropertyMissing", &[name], text),
            Some(action) => Fault::invalid("ActionParameterMissing", &[action, name], text),
        }
    }

    /// Rejects any unread field. `current`: the object that a PATCH changes, or `null`.
    pub(crate) fn finish(&self, current: &Value) -> Result<(), Fault> {
        let Some(name) = self.unread.keys().next() else {
            return Ok(());
        };
        let shown = shortened(name);
        Err(match self.action {
            Some(action) => {
                let text = format!("{action} has no parameter {shown:?}; omit it");
                Fault::invalid("ActionParameterUnknown", &[action, name], text)
            }
            None if current.get(name).is_some() => Fault::invalid(
                "PropertyNotWritable",
                &[name],
                format!("{shown} is read-only; omit it"),
            ),
            None => Fault::invalid(
                "PropertyUnknown",
                &[name],
                format!("there is no property {shown:?}; omit it"),
            ),
        })
    }
}

/// The value of a header; empty if it is not ASCII.
pub(crate) fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

/// The allowed strings of a field, for `@Redfish.AllowableValues`.
pub(crate) fn words<'a, T>(choices: &[(&'a str, T)]) -> Vec<&'a str> {
    choices.iter().map(|(word, _)| *word).collect()
}

/// The string that represents `value`.
pub(crate) fn word_of<'a, T: PartialEq>(choices: &[(&'a str, T)], value: &T) -> Option<&'a str> {
    choices
        .iter()
        .find(|(_, choice)| choice == value)
        .map(|(word, _)| *word)
}

/// The error for a PATCH request that contains no property.
pub(crate) fn no_operation() -> Fault {
    Fault::invalid("NoOperation", &[], "the body has no property to change")
}
