//! Errors in configuration files.

use std::fmt;

use komainu_proto::text::TextDecodeError;

/// The maximum length in bytes of a word for which [`closest_match`] suggests a correction.
const MAX_SPELLCHECK_WORD_LEN: usize = 64;

/// One error in a configuration file, with its location, value, reason and suggested fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldError {
    /// The file name, as the user gave it.
    pub file: String,
    /// The line number, starting at 1. `None` if the error concerns the whole file.
    pub line: Option<usize>,
    /// The field path, such as `cluster.peer[0].address`. Empty if the error concerns no single
    /// field.
    pub field: String,
    /// The value as written. `None` if the value is missing or may be a secret.
    pub value: Option<String>,
    /// A description of the error.
    pub reason: String,
    /// The suggested fix.
    pub suggested_fix: String,
}

impl FieldError {
    /// Returns the field, value, reason and suggested fix, without the file name and line number.
    pub fn description(&self) -> String {
        let subject = match &self.value {
            _ if self.field.is_empty() => String::new(),
            Some(value) => format!("{} = {value}: ", self.field),
            None => format!("{}: ", self.field),
        };
        let separator = if self.suggested_fix.is_empty() { "" } else { "; " };
        format!("{subject}{}{separator}{}", self.reason, self.suggested_fix)
    }
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.file)?;
        if let Some(line) = self.line {
            write!(f, ":{line}")?;
        }
        write!(f, ": {}", self.description())
    }
}

/// The errors in a configuration file. There is always at least one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .mistakes.iter().map(FieldError::to_string).collect::<Vec<_>>().join("\n"))]
pub struct ConfigError {
    /// The errors, sorted by line.
    pub mistakes: Vec<FieldError>,
}

impl ConfigError {
    /// Creates the error for a file that cannot be read.
    pub fn unreadable_file(file: &str, error: &std::io::Error) -> Self {
        let not_text = error.get_ref().and_then(|inner| inner.downcast_ref::<TextDecodeError>());
        let (line, action) = match (error.kind(), not_text) {
            (_, Some(TextDecodeError::InvalidUtf8Byte { line, .. })) => {
                (Some(*line), "save the file as UTF-8, or replace the invalid character")
            }
            (std::io::ErrorKind::NotFound, _) => (None, "give the path of an existing file with -c or -f"),
            (std::io::ErrorKind::PermissionDenied, _) => (None, "run the command as a user with read access"),
            (std::io::ErrorKind::IsADirectory, _) => (None, "give the path of a file, not a directory"),
            _ => (None, "give a TOML file"),
        };
        ConfigError {
            mistakes: vec![FieldError {
                file: file.to_owned(),
                line,
                field: String::new(),
                value: None,
                reason: format!("can't be read: {error}"),
                suggested_fix: action.to_owned(),
            }],
        }
    }
}

/// Returns the entry of `known` that is most similar to the misspelled `word`, if any is similar
/// enough.
pub fn closest_match<'a>(word: &str, known: &[&'a str]) -> Option<&'a str> {
    // The comparison needs memory in proportion to the product of both lengths.
    if word.len() > MAX_SPELLCHECK_WORD_LEN {
        return None;
    }
    let word = word.to_lowercase();
    known
        .iter()
        .map(|k| (strsim::normalized_damerau_levenshtein(&word, k), *k))
        .filter(|(likeness, _)| *likeness >= 0.5)
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, k)| k)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_cannot_be_read_is_reported_with_advice() {
        let dir = tempfile::tempdir().unwrap();
        let junk = dir.path().join("junk.toml");
        std::fs::write(&junk, [0xff, 0x00, 0x80]).unwrap();
        for path in [junk.as_path(), dir.path(), &dir.path().join("absent")] {
            let error = crate::files::read_text(path).unwrap_err();
            let shown = ConfigError::unreadable_file("services.toml", &error).to_string();
            assert!(shown.starts_with("services.toml:") && shown.contains(" can't be read: "), "{shown}");
            assert!(shown.contains("; "), "{shown}");
        }
    }

    #[test]
    fn only_similar_words_are_suggested() {
        let known = ["interface", "lane", "gateway"];
        assert_eq!(closest_match("interfaces", &known), Some("interface"));
        assert_eq!(closest_match("lnae", &known), Some("lane"));
        assert_eq!(closest_match("LANE", &known), Some("lane"));
        assert_eq!(closest_match("zzz", &known), None);
    }
}
