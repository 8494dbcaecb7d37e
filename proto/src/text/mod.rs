//! Messages with typed arguments, from which the controller renders what each reader may see.
//!
//! ```text
//!   text!["volume data is used by VM ", Text::vm("db", uuid), "; detach it"]
//!       message:   volume data is used by VM db; detach it
//!       arguments:                           └┘ VM db with its UUID
//! ```
//!
//! An argument refers to its bytes of the message, so the full text is stored once, and the words around an argument mean
//! nothing. [`Text`] has no `Display`, because `format!` would drop the arguments: join texts with [`text!`](crate::text!).

mod figures;
mod visit;

use std::fmt::Display;
use std::ops::Range;

use prost::Message;

pub use self::figures::{mark_storage_figures, with_space_figures};
pub use self::visit::{MessageMut, Messages, messages_of};
use crate::v1::{ArgumentKind, MessageArgument, MessageDetails, Obstacle, Reason, SideEffect};
use crate::{ApiError, Code};

/// Maximum arguments of a stored message, enough for a placement with 64 hosts. Excess ones merge into the last.
const ARGUMENTS_MAX: usize = 96;

/// Maximum bytes of a name or UUID in an argument. Clients and agents send details, which the state then stores.
const NAME_BYTES_MAX: usize = 63;

/// Joins strings, texts, errors and reasons into a [`Text`](crate::text::Text) that has all their arguments.
#[macro_export]
macro_rules! text {
    ($($part:expr),+ $(,)?) => {
        $crate::text::Text::default()$(.and($part))+
    };
}

/// A message and its arguments.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Text {
    message: String,
    /// Sorted by start offset. An enclosing argument precedes the arguments within it.
    arguments: Vec<MessageArgument>,
}

impl Text {
    /// The name of a VM, shown only to users who may see that VM.
    pub fn vm(name: &str, uuid: &str) -> Self {
        Self::about_vm(name, name, uuid)
    }

    /// Text shown only to users who may see the VM, such as the name of its snapshot.
    pub fn about_vm(words: &str, name: &str, uuid: &str) -> Self {
        Self::from(words).within(MessageArgument {
            vm: name.to_owned(),
            vm_uuid: uuid.to_owned(),
            ..argument(ArgumentKind::Vm)
        })
    }

    /// A figure about the capacity of a host, a pool or the cluster.
    pub fn capacity(figure: impl Display) -> Self {
        Self::from(figure.to_string()).within(argument(ArgumentKind::Capacity))
    }

    /// Text entered by an administrator, such as the reason for a cordon or a host's label.
    pub fn by_administrator(words: &str) -> Self {
        Self::from(words).within(argument(ArgumentKind::AdministratorText))
    }

    /// Why a host cannot take a VM. Teams get only the `cause`.
    pub fn obstacle(cause: Obstacle, explanation: impl Into<Self>) -> Self {
        let explanation: Self = explanation.into();
        explanation.within(MessageArgument {
            obstacle: cause.into(),
            ..argument(ArgumentKind::Obstacle)
        })
    }

    /// Wraps the placement obstacles of several hosts. Drops other arguments, because teams see only each distinct cause.
    pub fn placement(mut obstacles: Self) -> Self {
        let mut end = 0;
        obstacles.arguments.retain(|inner| {
            let is_kept = inner.kind() == ArgumentKind::Obstacle && inner.start >= end;
            if is_kept {
                end = inner.end;
            }
            is_kept
        });
        obstacles.within(argument(ArgumentKind::Placement))
    }

    /// The text of a stored message. Without `details` all of it is one untyped argument.
    pub fn decode(message: &str, details: &[u8]) -> Self {
        if details.is_empty() {
            return Self::from(message).within(argument(ArgumentKind::Untyped));
        }
        match MessageDetails::decode(details) {
            Ok(details) => Self::checked(message, details),
            Err(_) => Self::from(message).within(argument(ArgumentKind::Unspecified)),
        }
    }

    /// The message and its encoded details, for storing.
    pub fn encode(mut self) -> (String, Vec<u8>) {
        if self.arguments.len() > ARGUMENTS_MAX {
            self.arguments.truncate(ARGUMENTS_MAX);
            let last = &mut self.arguments[ARGUMENTS_MAX - 1];
            *last = MessageArgument {
                start: last.start,
                end: offset(self.message.len()),
                ..MessageArgument::default()
            };
        }
        let details = MessageDetails {
            message_bytes: offset(self.message.len()),
            arguments: self.arguments,
        };
        (self.message, details.encode_to_vec())
    }

    /// A typed reason with this text.
    pub fn into_reason(self, code: &str) -> Reason {
        let (message, details) = self.encode();
        Reason {
            code: code.to_owned(),
            message,
            details,
        }
    }

    /// The full text, for readers who may see everything.
    pub fn full(&self) -> &str {
        &self.message
    }

    /// The arguments, sorted by start offset. An enclosing argument precedes the arguments within it.
    pub fn arguments(&self) -> &[MessageArgument] {
        &self.arguments
    }

    /// Appends `more`.
    #[must_use]
    pub fn and(mut self, more: impl Into<Self>) -> Self {
        let more: Self = more.into();
        let shift = offset(self.message.len());
        self.message.push_str(&more.message);
        for mut argument in more.arguments {
            argument.start = argument.start.saturating_add(shift);
            argument.end = argument.end.saturating_add(shift);
            self.arguments.push(argument);
        }
        self
    }

    /// The parts with `separator` between them.
    pub fn join(parts: impl IntoIterator<Item = Self>, separator: &str) -> Self {
        let joined = parts.into_iter().reduce(|all, part| all.and(separator).and(part));
        joined.unwrap_or_default()
    }

    /// Shortens the text at a character boundary.
    #[must_use]
    pub fn truncated(mut self, bytes_max: usize) -> Self {
        let mut end = self.message.len().min(bytes_max);
        while !self.message.is_char_boundary(end) {
            end -= 1;
        }
        self.message.truncate(end);
        self.arguments.retain(|argument| argument.start < offset(end));
        for argument in &mut self.arguments {
            argument.end = argument.end.min(offset(end));
        }
        self
    }

    /// Replaces the first occurrence of `old`.
    #[must_use]
    pub fn replace_first(mut self, old: &str, new: &str) -> Self {
        let Some(at) = self.message.find(old) else {
            return self;
        };
        let (start, old_end, new_end) = (offset(at), offset(at + old.len()), offset(at + new.len()));
        self.message.replace_range(at..at + old.len(), new);
        // An argument that overlaps the replaced text is extended over the replacement.
        for argument in self.arguments.iter_mut().filter(|argument| argument.end > start) {
            argument.start = match argument.start.checked_sub(old_end) {
                Some(after) => new_end + after,
                None => argument.start.min(start),
            };
            argument.end = new_end + argument.end.saturating_sub(old_end);
        }
        self.arguments.retain(|argument| argument.start < argument.end);
        self
    }

    /// Wraps the whole text, including its existing arguments, in one argument.
    fn within(mut self, outer: MessageArgument) -> Self {
        if !self.message.is_empty() {
            let end = offset(self.message.len());
            self.arguments.insert(0, MessageArgument { end, ..outer });
        }
        self
    }

    /// Hides the whole message if it no longer matches its details, because the argument offsets are then unknown.
    fn checked(message: &str, details: MessageDetails) -> Self {
        let fits = |it: &MessageArgument| {
            it.start < it.end
                && message.get(it.bytes()).is_some()
                && it.vm.len().max(it.vm_uuid.len()) <= NAME_BYTES_MAX
        };
        let is_valid = details.message_bytes == offset(message.len())
            && details.arguments.iter().all(fits)
            && details.arguments.is_sorted_by_key(|it| it.start);
        if !is_valid {
            return Self::from(message).within(argument(ArgumentKind::Unspecified));
        }
        Self {
            message: message.to_owned(),
            arguments: details.arguments,
        }
    }
}

fn argument(kind: ArgumentKind) -> MessageArgument {
    MessageArgument {
        kind: kind.into(),
        ..MessageArgument::default()
    }
}

fn offset(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

impl MessageArgument {
    /// The argument's byte range in the message.
    pub fn bytes(&self) -> Range<usize> {
        self.start as usize..self.end as usize
    }
}

impl From<String> for Text {
    fn from(message: String) -> Self {
        Self {
            message,
            arguments: Vec::new(),
        }
    }
}

impl From<&str> for Text {
    fn from(message: &str) -> Self {
        message.to_owned().into()
    }
}

impl From<&String> for Text {
    fn from(message: &String) -> Self {
        message.clone().into()
    }
}

impl From<&Text> for Text {
    fn from(text: &Text) -> Self {
        text.clone()
    }
}

impl From<&Reason> for Text {
    fn from(reason: &Reason) -> Self {
        Self::decode(&reason.message, &reason.details)
    }
}

impl From<&SideEffect> for Text {
    fn from(effect: &SideEffect) -> Self {
        Self::decode(&effect.message, &effect.details)
    }
}

impl From<&ApiError> for Text {
    fn from(fault: &ApiError) -> Self {
        match &fault.details {
            Some(details) => Self::checked(&fault.message, MessageDetails::clone(details)),
            // The message may reveal host details, so mark all of it as an obstacle.
            None if fault.code == Code::NoHostFits => Self::obstacle(Obstacle::Unspecified, &fault.message),
            None => Self::from(&fault.message),
        }
    }
}

impl ApiError {
    /// Creates an error whose message has arguments.
    pub fn typed(code: Code, text: impl Into<Text>) -> Self {
        let text: Text = text.into();
        let Text { message, arguments } = text;
        let details = (!arguments.is_empty()).then(|| {
            Box::new(MessageDetails {
                message_bytes: offset(message.len()),
                arguments,
            })
        });
        Self {
            details,
            ..Self::new(code, message)
        }
    }

    /// Creates the error that another process has reported. A code that this build does not know becomes `internal`.
    pub fn reported(code: &str, text: impl Into<Text>) -> Self {
        Self::typed(Code::parse(code).unwrap_or(Code::Internal), text)
    }

    /// Converts the error to a typed reason. Unlike with `Reason::from`, it is typed even without arguments.
    pub fn to_reason(&self) -> Reason {
        Text::from(self).into_reason(self.code.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn covered(text: &Text) -> Vec<(ArgumentKind, &str)> {
        let arguments = text.arguments().iter();
        arguments
            .map(|it| (it.kind(), &text.full()[it.bytes()]))
            .collect()
    }

    #[test]
    fn message_arguments_survive_nesting_and_conversion_to_a_reason() {
        let fault = ApiError::typed(Code::VolumeInUse, text!["größe: ", Text::vm("db", "u1")]);
        let reason = text!["failed: ", &fault, ", ", Text::capacity(7)].into_reason("internal");
        assert_eq!(reason.message, "failed: größe: db, 7");
        let expected = [(ArgumentKind::Vm, "db"), (ArgumentKind::Capacity, "7")];
        assert_eq!(covered(&Text::from(&reason)), expected);
    }

    #[test]
    fn argument_ranges_are_adjusted_on_replace_and_truncate() {
        let text = text!["spec.mac is used by ", Text::vm("secret", "u1"), "; omit it"];
        let text = text.replace_first("spec.mac", "mac");
        assert_eq!(covered(&text), [(ArgumentKind::Vm, "secret")]);
        assert_eq!(covered(&text.truncated(18)), [(ArgumentKind::Vm, "sec")]);
    }

    #[test]
    fn mismatched_details_mark_the_whole_message_as_unspecified() {
        let mut reason = Text::vm("db", "u1").into_reason("internal");
        reason.message.insert_str(0, "VM ");
        assert_eq!(
            covered(&Text::from(&reason)),
            [(ArgumentKind::Unspecified, "VM db")]
        );
    }

    #[test]
    fn invalid_arguments_mark_the_whole_message_as_unspecified() {
        for (start, end, name_bytes) in [(0, 1, 2), (2, 9, 2), (3, 2, 2), (0, 2, NAME_BYTES_MAX + 1)] {
            let details = MessageDetails {
                message_bytes: 4,
                arguments: vec![MessageArgument {
                    start,
                    end,
                    vm: "x".repeat(name_bytes),
                    ..argument(ArgumentKind::Vm)
                }],
            };
            let text = Text::decode("öde", &details.encode_to_vec());
            assert_eq!(covered(&text), [(ArgumentKind::Unspecified, "öde")]);
        }
    }

    #[test]
    fn excess_arguments_merge_into_the_last_argument() {
        let many = Text::join((0..1_000).map(|_| Text::vm("db", "u1")), " ");
        let stored = Text::from(&many.into_reason("internal"));
        assert_eq!(stored.arguments().len(), ARGUMENTS_MAX);
        assert_eq!(
            stored.arguments()[ARGUMENTS_MAX - 1].bytes().end,
            stored.full().len()
        );
    }

    #[test]
    fn free_space_error_marks_its_sizes_as_capacity_arguments() {
        let shortage = crate::space::Space::with_fixed_reserve(777 << 20).check(999 << 20);
        let fault = shortage.unwrap_err().to_error("pool a");
        let figures = ["777", "999", "512"].map(|figure| (ArgumentKind::Capacity, figure));
        assert_eq!(covered(&Text::from(&fault)), figures);
    }
}
