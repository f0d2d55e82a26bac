//! A warning about a change, together with the field that it concerns.

use std::fmt::Display;

use serde::{Deserialize, Deserializer, Serialize};

use super::{ChangeWarning, Warning, detail};
use crate::{admin, error_details};

/// A warning about one field of a change. Releases up to 0.4.0 store and send only `path`, `value`,
/// `reason` and `action`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FieldWarning {
    /// The field's path, such as `service[2] "web".http.hosts`. Indexes start at 0.
    pub path: String,
    /// The field's value as the request gave it.
    pub value: String,
    /// A description of the problem.
    pub reason: String,
    /// The suggested remedy.
    pub action: String,
    /// The warning's code and typed fields. `None` if another release sent no code or an unknown
    /// one.
    #[serde(
        default,
        deserialize_with = "deserialize_known_warning",
        skip_serializing_if = "Option::is_none"
    )]
    pub data: Option<ChangeWarning>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum StoredChangeWarning {
    Known(ChangeWarning),
    /// A later release stored a code that this one does not know.
    Unknown(serde::de::IgnoredAny),
}

fn deserialize_known_warning<'de, D: Deserializer<'de>>(
    reader: D,
) -> Result<Option<ChangeWarning>, D::Error> {
    Ok(match StoredChangeWarning::deserialize(reader)? {
        StoredChangeWarning::Known(data) => Some(data),
        StoredChangeWarning::Unknown(_) => None,
    })
}

impl FieldWarning {
    /// Creates a warning about the field at `path`, and renders its texts from `data`.
    pub fn new(path: impl Into<String>, value: impl Display, data: ChangeWarning) -> FieldWarning {
        let (reason, action) = (data.summary(), data.remedy());
        FieldWarning { path: path.into(), value: value.to_string(), reason, action, data: Some(data) }
    }

    /// Returns the warning's path, value, reason and remedy as an API `Problem`.
    pub fn to_problem(&self) -> admin::Problem {
        let FieldWarning { path, value, reason, action, .. } = self.clone();
        admin::Problem { field: path, value, reason, action }
    }

    /// Returns the code, severity, subject and fields as the API sends them.
    pub fn to_wire(&self) -> admin::Warning {
        let problem = self.to_problem();
        let text = error_details::format_problem(&problem);
        let summary = error_details::format_problem(&admin::Problem { action: String::new(), ..problem });
        let Some(data) = &self.data else {
            let unclassified = Warning::Unclassified { key: self.path.clone(), text };
            return admin::Warning { summary, ..unclassified.to_wire() };
        };
        admin::Warning {
            code: data.code().to_owned(),
            severity: data.severity().as_str().to_owned(),
            subject: data.subject(),
            text,
            summary,
            details: detail::to_wire(data.details()),
            nodes: Vec::new(),
        }
    }
}
