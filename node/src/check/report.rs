//! The findings of `komainu check`, and their text and JSON output.

use std::fmt;

use komainu_packet::lane::kernel::DataPathChoice;
use serde::Serialize;

/// Who runs the checks: `komainu check` or the starting daemon. Only the starting daemon treats an
/// already running daemon as an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineCheckCaller {
    /// An operator who runs `komainu check`.
    Operator,
    /// The daemon, during startup.
    Daemon,
}

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum FindingLevel {
    /// The check passed.
    Ok,
    /// The daemon can start, but something will not work as well as it could.
    Warn,
    /// The daemon cannot start.
    Fail,
}

impl FindingLevel {
    fn as_str(self) -> &'static str {
        match self {
            FindingLevel::Ok => "ok",
            FindingLevel::Warn => "warn",
            FindingLevel::Fail => "fail",
        }
    }
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The severity of the finding.
    pub level: FindingLevel,
    /// The item that was checked, such as `interface eth0`, `data_dir` or `clock`.
    pub subject: String,
    /// A description of the result.
    pub text: String,
    /// The remedy. It is empty if none is needed or `text` includes it.
    #[serde(rename = "action")]
    pub suggested_fix: String,
}

impl Finding {
    pub(super) fn ok(subject: impl Into<String>, text: impl Into<String>) -> Finding {
        Finding {
            level: FindingLevel::Ok,
            subject: subject.into(),
            text: text.into(),
            suggested_fix: String::new(),
        }
    }

    pub(super) fn warn(
        subject: impl Into<String>,
        text: impl Into<String>,
        action: impl Into<String>,
    ) -> Finding {
        Finding {
            level: FindingLevel::Warn,
            subject: subject.into(),
            text: text.into(),
            suggested_fix: action.into(),
        }
    }

    pub(super) fn fail(
        subject: impl Into<String>,
        text: impl Into<String>,
        action: impl Into<String>,
    ) -> Finding {
        Finding {
            level: FindingLevel::Fail,
            subject: subject.into(),
            text: text.into(),
            suggested_fix: action.into(),
        }
    }
}

/// Formats the subject, text and action on one line.
impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.subject, self.text)?;
        if !self.suggested_fix.is_empty() {
            write!(f, "; {}", self.suggested_fix)?;
        }
        Ok(())
    }
}

/// The results of all checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The findings, in the order in which the checks ran.
    pub findings: Vec<Finding>,
    /// The data path to run, or `None` on a witness or if the node file is invalid.
    pub data_path_choice: Option<DataPathChoice>,
}

impl Report {
    /// Returns whether the daemon would start.
    pub fn has_passed(&self) -> bool {
        self.failures().next().is_none()
    }

    /// Returns the findings that prevent the daemon from starting.
    pub fn failures(&self) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(|f| f.level == FindingLevel::Fail)
    }

    /// Returns the report as `{"ok": …, "findings": [{"level", "subject", "text", "action"}]}`.
    pub fn to_json(&self) -> serde_json::Value {
        serde_json::json!({ "ok": self.has_passed(), "findings": self.findings })
    }
}

/// Formats each finding on its own line, starting with its level.
impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for finding in &self.findings {
            writeln!(f, "{:<5} {finding}", finding.level.as_str())?;
        }
        Ok(())
    }
}
