//! Reads submitted forms within fixed limits.
//!
//! The session, the origin and the user's role are checked before any byte of the body is read. A
//! body is buffered up to the limit of its page, and its fields are counted before they are stored.
//! Only [`MAX_CONCURRENT_LARGE_FORMS`] forms above [`MAX_SMALL_FORM_BYTES`] are in memory at a
//! time.

use std::collections::HashMap;

use axum::extract::rejection::QueryRejection;
use axum::extract::{FromRequestParts, Query};
use axum::http::request::Parts;

/// The longest configuration that the editor handles, in bytes: about 20,000 backends.
pub(super) const MAX_EDITOR_TEXT_BYTES: usize = 2 << 20;

/// The text fields of a form or of a URL's query, by name.
#[derive(Clone, Debug, Default)]
pub(super) struct FormFields(pub(super) HashMap<String, String>);

/// The files of a form, by field name. A field without a chosen file has neither a name nor content.
pub(super) type FormFiles = HashMap<String, FormFile>;

#[derive(Debug)]
pub(super) struct FormFile {
    /// The name of the file on the user's computer.
    pub(super) name: String,
    pub(super) content: Vec<u8>,
}

impl FormFields {
    /// Returns a field without surrounding white space, or an empty string if it is missing.
    pub(super) fn get(&self, name: &str) -> &str {
        self.get_untrimmed(name).trim()
    }

    /// Returns a field exactly as it was typed, or an empty string if it is missing.
    pub(super) fn get_untrimmed(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// Returns whether a field is filled in, or a checkbox is checked.
    pub(super) fn has(&self, name: &str) -> bool {
        !self.get(name).is_empty()
    }
}

impl<S: Send + Sync> FromRequestParts<S> for FormFields {
    type Rejection = QueryRejection;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, QueryRejection> {
        Query::from_request_parts(parts, state).await.map(|Query(fields)| FormFields(fields))
    }
}

/// Splits a text at commas and white space.
pub(super) fn split_words(text: &str) -> Vec<String> {
    text.split([',', ' ', '\t', '\r', '\n']).filter(|word| !word.is_empty()).map(str::to_owned).collect()
}
