//! A strict parser for the subset of OpenMetrics 1.0 that Komainu uses: gauges and counters without
//! timestamps or exemplars.
//!
//! Prometheus tolerates many errors that make other consumers reject the whole response, so this
//! parser rejects everything that the specification forbids.

use std::collections::{BTreeMap, BTreeSet};

/// Sample values, keyed by the series as it appears in the text: `name{label="value"}`.
pub type MetricValuesBySeries = BTreeMap<String, f64>;

#[derive(Default)]
struct MetricFamily {
    name: String,
    metric_type: Option<String>,
    unit: Option<String>,
    has_help: bool,
    sample_count: usize,
}

/// Parses a metrics response.
///
/// # Errors
/// Returns the first invalid line and the rule that it breaks.
pub fn parse_metrics(page: &str) -> Result<MetricValuesBySeries, String> {
    let body = page.strip_suffix("# EOF\n").ok_or("the page does not end with \"# EOF\"")?;
    let mut series = MetricValuesBySeries::new();
    let mut seen = BTreeSet::new();
    let mut family = MetricFamily::default();
    for line in body.split_terminator('\n') {
        let line_error = |why: &str| format!("{why}: {line}");
        if let Some(metadata) = line.strip_prefix("# ") {
            let mut words = metadata.splitn(3, ' ');
            let (Some(keyword), Some(name), Some(text)) = (words.next(), words.next(), words.next()) else {
                return Err(line_error("metadata without a value"));
            };
            if name != family.name {
                if !seen.insert(name.to_owned()) {
                    return Err(line_error("the metric family is split across two places"));
                }
                family = MetricFamily { name: name.to_owned(), ..MetricFamily::default() };
            }
            if family.sample_count > 0 {
                return Err(line_error("metadata after samples"));
            }
            let again = match keyword {
                "TYPE" => family.metric_type.replace(text.to_owned()).is_some(),
                "UNIT" => family.unit.replace(text.to_owned()).is_some(),
                "HELP" => std::mem::replace(&mut family.has_help, true),
                _ => return Err(line_error("unknown metadata")),
            };
            if again {
                return Err(line_error("duplicate metadata"));
            }
            if family.unit.as_ref().is_some_and(|unit| !name.ends_with(&format!("_{unit}"))) {
                return Err(line_error("the metric name does not end with its unit"));
            }
            continue;
        }
        let (labelled, value) = line.rsplit_once(' ').ok_or_else(|| line_error("the sample has no value"))?;
        let name = labelled.split('{').next().unwrap_or_default();
        if labelled.len() > name.len() {
            validate_labels(&labelled[name.len()..]).map_err(|why| line_error(&why))?;
        }
        let expected = match family.metric_type.as_deref() {
            Some("counter") => format!("{}_total", family.name),
            Some("gauge") => family.name.clone(),
            _ => return Err(line_error("a sample without a type")),
        };
        if name != expected {
            return Err(line_error(&format!("expected a sample of {expected}")));
        }
        let value: f64 = value.parse().map_err(|_| line_error("the value is not a number"))?;
        if family.metric_type.as_deref() == Some("counter") && (value.is_nan() || value < 0.0) {
            return Err(line_error("the counter is negative or NaN"));
        }
        family.sample_count += 1;
        if series.insert(labelled.to_owned(), value).is_some() {
            return Err(line_error("the series appears twice"));
        }
    }
    Ok(series)
}

/// Validates a label set of the form `{name="value",…}`.
fn validate_labels(text: &str) -> Result<(), String> {
    let mut rest = text.strip_prefix('{').ok_or("the label set does not start with a brace")?;
    let mut names = BTreeSet::new();
    loop {
        let (name, after) = rest.split_once("=\"").ok_or("a label without a value")?;
        let is_name_char = |c: char| c.is_ascii_alphanumeric() || c == '_';
        if name.is_empty()
            || !name.chars().all(is_name_char)
            || name.starts_with(|c: char| c.is_ascii_digit())
        {
            return Err(format!("invalid label name \"{name}\""));
        }
        if !names.insert(name) {
            return Err(format!("duplicate label {name}"));
        }
        let mut end = None;
        let mut characters = after.char_indices();
        while let Some((at, c)) = characters.next() {
            match c {
                '\\' if !matches!(characters.next(), Some((_, '\\' | '"' | 'n'))) => {
                    return Err("unknown escape sequence".to_owned());
                }
                '"' => {
                    end = Some(at);
                    break;
                }
                _ => {}
            }
        }
        rest = &after[end.ok_or("unterminated label value")? + 1..];
        match rest {
            "}" => return Ok(()),
            _ => rest = rest.strip_prefix(',').ok_or("unexpected text after a label")?,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parser_rejects_input_that_the_specification_forbids() {
        let good = "# HELP a_seconds What.\n# TYPE a_seconds counter\n# UNIT a_seconds seconds\na_seconds_total{b=\"\\\"\",c=\"\"} 1\n\
                    # TYPE d gauge\nd -1.5\n# EOF\n";
        assert_eq!(parse_metrics(good).unwrap().len(), 2);
        for (bad, why) in [
            ("# TYPE a gauge\na 1\n", "EOF"),
            ("# TYPE a gauge\na 1\na 2\n# EOF\n", "twice"),
            ("# TYPE a gauge\na{b=\"1\"} 1\na{b=\"1\"} 1\n# EOF\n", "twice"),
            ("# TYPE a gauge\n# TYPE a gauge\na 1\n# EOF\n", "duplicate metadata"),
            ("# TYPE a gauge\na 1\n# TYPE b gauge\nb 1\n# HELP a x\n# EOF\n", "two places"),
            ("# TYPE a counter\na 1\n# EOF\n", "a_total"),
            ("# TYPE a gauge\na{b=\"\\x\"} 1\n# EOF\n", "escape"),
            ("# TYPE a gauge\na{b=\"1\",b=\"2\"} 1\n# EOF\n", "duplicate label b"),
            ("a 1\n# EOF\n", "without a type"),
        ] {
            let refused = parse_metrics(bad).unwrap_err();
            assert!(refused.contains(why), "{bad}: {refused}");
        }
    }
}
