//! All conversions between protobuf messages and domain types.

pub mod document;
mod keys;
pub mod keywords;
pub mod size;

/// An invalid field in a protobuf message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}{}", if value.is_empty() { String::new() } else { format!(" (got \"{value}\")") })]
pub struct ConvertError {
    /// The field path, such as `service[web].backend[be1].port`.
    pub field: String,
    /// The value as received, or an empty string if it is missing.
    pub value: String,
    /// A description of the error.
    pub reason: String,
}

impl ConvertError {
    /// Creates an error for `field`.
    pub fn new(field: impl Into<String>, value: impl ToString, reason: impl Into<String>) -> Self {
        ConvertError { field: field.into(), value: value.to_string(), reason: reason.into() }
    }

    /// Prepends the enclosing field `outer` to the field path.
    pub fn with_parent_field(mut self, outer: &str) -> Self {
        self.field = if self.field.is_empty() { outer.to_owned() } else { format!("{outer}.{}", self.field) };
        self
    }
}
