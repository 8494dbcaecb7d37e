//! What the wire cannot say: that there is nothing.

/// `None` for protobuf's default value, which stands for a missing text or number there.
pub(crate) fn some<T: Default + PartialEq>(value: T) -> Option<T> {
    Some(value).filter(|value| *value != T::default())
}
