//! Parts of pages that the browser polls and replaces when they have changed.

use std::fmt;

use askama::Template;
use axum::http::StatusCode;
use axum::response::{Html, IntoResponse, Response};

use crate::form::FormFields;
use crate::page::{ErrorPage, encode_query};

/// A part of a page that refreshes automatically. `Display` writes it as HTML with the htmx
/// attributes that poll it.
pub(super) struct AutoRefreshFragment {
    /// The ID of the HTML element.
    id: &'static str,
    /// The URL that the browser polls. If a request has the query parameter `seen`, the server
    /// returns only this page fragment instead of the whole page.
    url: String,
    text: String,
    content_hash: String,
    /// The polling interval in seconds.
    poll_interval_s: u32,
}

impl AutoRefreshFragment {
    /// Renders a template as an auto-refreshing page fragment. The browser polls the URL path
    /// `page`, with `fields` as query parameters.
    ///
    /// # Errors
    /// The template cannot be rendered.
    pub(super) fn render(
        page: &str,
        fields: &[(&str, &str)],
        part: &impl Template,
    ) -> Result<AutoRefreshFragment, ErrorPage> {
        let text = part.render().map_err(|error| tonic::Status::internal(error.to_string()))?;
        Ok(AutoRefreshFragment::new("live", page, fields, text))
    }

    /// Creates an auto-refreshing page fragment from rendered HTML. `id` must be unique on the
    /// page.
    pub(super) fn new(
        id: &'static str,
        page: &str,
        fields: &[(&str, &str)],
        text: String,
    ) -> AutoRefreshFragment {
        let url = format!("{page}?{}", encode_query(fields)).replace('&', "&amp;");
        // Exclude the countdown from the checksum, because the browser updates the countdown
        // itself. Otherwise the page fragment would be replaced every second, and the user's clicks
        // could be lost.
        let countdown = text
            .split_once("<time class=\"countdown\"")
            .and_then(|(before, rest)| Some((before, rest.split_once("</time>")?.1)));
        let seen = countdown.map_or_else(
            || text_checksum(&text),
            |(before, after)| text_checksum(before) + &text_checksum(after),
        );
        AutoRefreshFragment { id, url, content_hash: seen, text, poll_interval_s: 2 }
    }

    /// Sets the polling interval in seconds.
    pub(super) fn with_poll_interval(self, seconds: u32) -> AutoRefreshFragment {
        AutoRefreshFragment { poll_interval_s: seconds, ..self }
    }

    /// Responds to the browser's auto-refresh request with the page fragment, or with status 204 if
    /// the fragment has not changed. Returns `None` if the request is for the whole page.
    pub(super) fn poll_response(&self, fields: &FormFields) -> Option<Response> {
        let shown = fields.0.get("seen")?;
        Some(match *shown == self.content_hash {
            true => StatusCode::NO_CONTENT.into_response(),
            false => Html(self.inner_html()).into_response(),
        })
    }

    fn inner_html(&self) -> String {
        format!(
            "<input type=\"hidden\" id=\"{}-seen\" name=\"seen\" value=\"{}\">{}",
            self.id, self.content_hash, self.text
        )
    }
}

impl fmt::Display for AutoRefreshFragment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "<div id=\"{id}\" hx-get=\"{}\" hx-trigger=\"every {}s\" hx-include=\"#{id}-seen\" hx-swap=\"innerHTML\">{}</div>",
            self.url,
            self.poll_interval_s,
            self.inner_html(),
            id = self.id
        )
    }
}

/// Returns a checksum that detects accidental changes of a text.
pub(super) fn text_checksum(text: &str) -> String {
    format!("{:08x}{:x}", crc32fast::hash(text.as_bytes()), text.len())
}
