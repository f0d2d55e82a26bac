//! The encoder for the Prometheus text format, version 0.0.4.
//!
//! Series have the same names as in OpenMetrics. Unlike in OpenMetrics, `TYPE` and `HELP` lines
//! include a counter's `_total` suffix, and there are no `UNIT` and `EOF` lines.

use std::fmt::{self, Write};

use super::family::{MetricFamily, MetricKind};

/// Encodes all metrics that have samples.
///
/// # Errors
/// Does not fail in practice, because it writes to memory.
pub(super) fn encode(families: &[MetricFamily]) -> Result<String, fmt::Error> {
    let mut page = String::new();
    for family in families.iter().filter(|f| !f.samples.is_empty()) {
        let definition = &family.definition;
        let name = definition.full_name();
        let kind = match definition.kind {
            MetricKind::Counter => "counter",
            MetricKind::Gauge => "gauge",
        };
        writeln!(page, "# HELP {name} {}", escape_text(definition.help, false))?;
        writeln!(page, "# TYPE {name} {kind}")?;
        for (values, value) in &family.samples {
            page.push_str(&name);
            for (i, (label, text)) in definition.labels.iter().zip(values).enumerate() {
                let before = if i == 0 { '{' } else { ',' };
                write!(page, "{before}{label}=\"{}\"", escape_text(text, true))?;
            }
            writeln!(page, "{} {value}", if values.is_empty() { "" } else { "}" })?;
        }
    }
    Ok(page)
}

fn escape_text(text: &str, quotes: bool) -> String {
    let text = text.replace('\\', "\\\\").replace('\n', "\\n");
    if quotes { text.replace('"', "\\\"") } else { text }
}
