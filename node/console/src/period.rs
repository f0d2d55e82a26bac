//! The period and the subject that a page of the history shows, as its URL states them.

use std::ops::Range;

use komainu_admin::api::errors;
use komainu_history::{DAY_MS, HOUR_MS, MINUTE_MS, RETENTION_MS};
use komainu_proto::admin::ReportRequest;
use komainu_view::render::clock;
use tonic::Status;

use crate::form::FormFields;
use crate::page::encode_query;

/// The number of points in a graph.
const GRAPH_INTERVALS: u32 = 300;
/// The length of the period that a link to one moment opens.
const ZOOM_MS: u64 = 30 * MINUTE_MS;

/// A period of the whole site, of a service, or of one of its backends.
#[derive(Clone, Copy)]
pub(super) struct ReportPeriod<'s> {
    pub(super) service: &'s str,
    pub(super) backend: &'s str,
    pub(super) since_ms: u64,
    pub(super) until_ms: u64,
}

impl<'s> ReportPeriod<'s> {
    /// Reads `since` or `hours`, and `until`, in ms. The form sends `from` and `to` in UTC if the browser has no
    /// JavaScript. The default is the last day.
    ///
    /// # Errors
    /// The period does not begin before its end.
    pub(super) fn from_query(fields: &'s FormFields, now_ms: u64) -> Result<ReportPeriod<'s>, Status> {
        let time = |number: &str, text: &str| {
            fields
                .get(number)
                .parse()
                .ok()
                .or_else(|| clock::parse(&format!("{}Z", fields.get(text)), now_ms))
        };
        let until_ms: u64 = time("until", "to").unwrap_or(now_ms).min(now_ms);
        let length_ms =
            fields.get("hours").parse().map_or(DAY_MS, |hours: u64| hours.max(1).saturating_mul(HOUR_MS));
        let since_ms: u64 = time("since", "from")
            .unwrap_or(until_ms.saturating_sub(length_ms))
            .max(now_ms.saturating_sub(RETENTION_MS));
        if since_ms >= until_ms {
            return Err(errors::invalid_argument(
                "period",
                "",
                "must begin before it ends, and within the last 13 months",
                "choose another period",
            ));
        }
        Ok(ReportPeriod {
            service: fields.get("service"),
            backend: fields.get("backend"),
            since_ms,
            until_ms,
        })
    }

    pub(super) fn range(self) -> Range<u64> {
        self.since_ms..self.until_ms
    }

    pub(super) fn length_ms(self) -> u64 {
        self.until_ms - self.since_ms
    }

    /// Returns the period of `length_ms` that ends at `until_ms`.
    pub(super) fn ending_at(self, until_ms: u64, length_ms: u64) -> ReportPeriod<'s> {
        ReportPeriod { since_ms: until_ms.saturating_sub(length_ms), until_ms, ..self }
    }

    pub(super) fn around(self, at_ms: u64) -> ReportPeriod<'s> {
        self.ending_at(at_ms + ZOOM_MS / 2, ZOOM_MS)
    }

    pub(super) fn subject_query(self) -> String {
        encode_query(&[("service", self.service), ("backend", self.backend)])
    }

    pub(super) fn url_query(self) -> String {
        format!("{}&since={}&until={}", self.subject_query(), self.since_ms, self.until_ms)
    }

    pub(super) fn to_request(self) -> ReportRequest {
        let [service, backend] =
            [self.service, self.backend].map(|name| (!name.is_empty()).then(|| name.to_owned()));
        ReportRequest {
            since_unix_ms: self.since_ms,
            until_unix_ms: Some(self.until_ms),
            service,
            backend,
            max_intervals: Some(GRAPH_INTERVALS),
            dashboard: false,
        }
    }
}
