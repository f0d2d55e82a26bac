//! Content negotiation for `/metrics`.
//!
//! A client that prefers OpenMetrics in its `Accept` header gets OpenMetrics. Every other client
//! gets the Prometheus text format, which all Prometheus tools can read.

/// The text format in which the `/metrics` endpoint responds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpositionFormat {
    /// The Prometheus text format, version 0.0.4.
    PrometheusText,
    /// OpenMetrics 1.0.
    OpenMetrics,
}

impl ExpositionFormat {
    /// Returns the format that best matches the request's `Accept` headers (RFC 9110 §12.5.1).
    pub fn from_accept<'a>(accept: impl IntoIterator<Item = &'a str>) -> ExpositionFormat {
        // Track the highest `Accept` quality value (`q`) of each format, in thousandths. A wildcard
        // media type matches only the Prometheus text format.
        let (mut plain, mut open) = (0, 0);
        for range in accept.into_iter().flat_map(|value| value.split(',')) {
            let mut parts = range.split(';').map(str::trim);
            let media_type = parts.next().unwrap_or_default().to_ascii_lowercase();
            let quality = parts.find_map(parse_quality).unwrap_or(1000);
            match media_type.as_str() {
                "application/openmetrics-text" => open = open.max(quality),
                "text/plain" | "text/*" | "*/*" => plain = plain.max(quality),
                _ => {}
            }
        }
        if open > 0 && open >= plain {
            ExpositionFormat::OpenMetrics
        } else {
            ExpositionFormat::PrometheusText
        }
    }

    /// Returns the `Content-Type` header value for this format.
    pub fn content_type(self) -> &'static str {
        match self {
            ExpositionFormat::PrometheusText => "text/plain; version=0.0.4; charset=utf-8",
            ExpositionFormat::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }
}

/// Parses a quality parameter such as `q=0.5` into thousandths. An invalid value counts as 1, like
/// a missing one.
fn parse_quality(parameter: &str) -> Option<u32> {
    let (name, value) = parameter.split_once('=')?;
    let value = name.trim().eq_ignore_ascii_case("q").then(|| value.trim())?;
    let quality = value.parse::<f64>().ok().filter(|q| (0.0..=1.0).contains(q)).unwrap_or(1.0);
    Some((quality * 1000.0) as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn openmetrics_is_served_only_when_the_client_requests_it() {
        for (accept, form) in [
            (&[][..], ExpositionFormat::PrometheusText),
            (&["text/plain; version=0.0.4"], ExpositionFormat::PrometheusText),
            (&["*/*"], ExpositionFormat::PrometheusText),
            (&["text/html,application/xhtml+xml,*/*;q=0.8"], ExpositionFormat::PrometheusText),
            (&["application/openmetrics-text"], ExpositionFormat::OpenMetrics),
            (
                &["Application/OpenMetrics-Text; version=1.0.0; Q=0.5", "text/plain;q=0.3"],
                ExpositionFormat::OpenMetrics,
            ),
            (&["application/openmetrics-text;q=0"], ExpositionFormat::PrometheusText),
            (&["application/openmetrics-text;q=0.2,text/plain"], ExpositionFormat::PrometheusText),
            // Prometheus 2 and 3 send this header.
            (
                &[
                    "application/openmetrics-text;version=1.0.0;q=0.5,application/openmetrics-text;version=0.0.1;q=0.4,\
                   text/plain;version=0.0.4;q=0.3,*/*;q=0.2",
                ],
                ExpositionFormat::OpenMetrics,
            ),
            (
                &[
                    "application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily;q=0.7,text/plain;q=0.3",
                ],
                ExpositionFormat::PrometheusText,
            ),
        ] {
            assert_eq!(ExpositionFormat::from_accept(accept.iter().copied()), form, "{accept:?}");
        }
    }
}
