//! Shows the daemon's messages in a page. These messages are written for the command line, so they
//! put commands and keys into backticks. Where a page does the same as a command, the page is named
//! instead.

use std::fmt::Write;

/// The beginning of each command that a page replaces, with the page's path and title.
const PAGES: [(&str, &str, &str); 13] = [
    ("komainu address-list", "/client", "Clients"),
    ("komainu alert", "/alerts", "Alerts"),
    ("komainu backend", "/machines", "Machines"),
    ("komainu backup create", "/backup", "Backup"),
    ("komainu certificate account", "/certificates", "Certificates"),
    ("komainu certificate add", "/certificates", "Certificates"),
    ("komainu certificate list", "/certificates", "Certificates"),
    ("komainu certificate order", "/certificates", "Certificates"),
    ("komainu events", "/history", "History"),
    ("komainu history", "/history", "History"),
    ("komainu report", "/report", "Report"),
    ("komainu status", "/", "Overview"),
    ("komainu switchover", "/", "Overview"),
];

/// The words before a command, each with the words that lead to a page instead.
const LEAD_INS: [(&str, &str); 5] =
    [("run ", "use "), ("Run ", "Use "), (" with ", " on "), (" in ", " on "), (": ", " on ")];

/// Advice about options of a command, each with the same advice about the fields of a form.
const OPTIONS: [(&str, &str); 4] = [
    (
        "pass its root certificate: `komainu certificate account … --root ca.pem`",
        "enter its root certificate in the field \"CA certificate of the ACME server\"",
    ),
    ("accept them with --agree-terms", "select the checkbox to accept them"),
    ("with --external-id and --external-key-file", "with `komainu certificate account`"),
    (": --host www.example.com", ", such as www.example.com"),
];

/// Returns a message as HTML, in which all of its text is escaped.
pub(super) fn to_html(message: &str) -> String {
    let message =
        OPTIONS.iter().fold(message.to_owned(), |text, (option, field)| text.replace(option, field));
    let (mut html, mut rest) = (String::new(), message.as_str());
    while let Some((before, code, after)) = split_at_code(rest) {
        rest = after;
        let Some((_, path, title)) = PAGES.iter().find(|(command, ..)| code.starts_with(command)) else {
            let _ = write!(html, "{}<code>{}</code>", escape(before), escape(code));
            continue;
        };
        let replaced =
            LEAD_INS.iter().find_map(|(old, new)| Some(format!("{}{new}", before.strip_suffix(old)?)));
        let article = if before.ends_with(". ") { "The" } else { "the" };
        let before = escape(replaced.as_deref().unwrap_or(before));
        let _ = write!(html, "{before}{article} <a href=\"{path}\">{title} page</a>");
    }
    html + &escape(rest)
}

/// Returns the text before, inside and after the first pair of backticks.
fn split_at_code(text: &str) -> Option<(&str, &str, &str)> {
    let (before, rest) = text.split_once('`')?;
    rest.split_once('`').map(|(code, after)| (before, code, after))
}

fn escape(text: &str) -> String {
    let Ok(escaped) = askama::filters::escape(text, askama::filters::Html);
    escaped.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_become_links_or_code_and_all_text_is_escaped() {
        for (message, html) in [
            ("Run `komainu alert test ops`.", "Use the <a href=\"/alerts\">Alerts page</a>."),
            ("see `komainu events`", "see the <a href=\"/history\">History page</a>"),
            ("run `komainu node join <id>`", "run <code>komainu node join &#60;id&#62;</code>"),
            ("<b> `a` <i>`", "&#60;b&#62; <code>a</code> &#60;i&#62;`"),
        ] {
            assert_eq!(to_html(message), html);
        }
    }
}
