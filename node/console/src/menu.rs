//! The menu of every page.

/// The name, the URL and the label of an entry.
type Entry = (&'static str, &'static str, &'static str);

/// The entries, in groups with their headings.
pub(super) const GROUPS: [(&str, &[Entry]); 4] = [
    ("", &[("overview", "/", "Overview")]),
    (
        "Sites",
        &[
            ("services", "/services", "Services"),
            ("machines", "/machines", "Machines"),
            ("certificates", "/certificates", "Certificates"),
        ],
    ),
    (
        "Traffic",
        &[
            ("report", "/report", "Report"),
            ("requests", "/requests", "Requests"),
            ("failures", "/failures", "Failures"),
            ("client", "/client", "Clients"),
        ],
    ),
    (
        "Cluster",
        &[
            ("document", "/document", "Configuration"),
            ("history", "/history", "History"),
            ("alerts", "/alerts", "Alerts"),
            ("users", "/users", "Users"),
            ("backup", "/backup", "Backup"),
        ],
    ),
];

/// Returns the value of `aria-current` for an entry that is the current page, or the list that leads to it.
pub(super) fn current_state(page: &str, entry: &str) -> Option<&'static str> {
    match (page, entry) {
        ("service" | "server", "services") | ("machine", "machines") | ("address-list", "client") => {
            Some("true")
        }
        _ => (page == entry).then_some("page"),
    }
}
