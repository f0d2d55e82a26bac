//! A site as a visit sees it: its first pages, and the pages that belong to it.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use komainu_health::probe::visit::Page;
use komainu_proto::domain::{Backend, Document, Http, Mode, Protocol, Service};
use komainu_proto::host_pattern::example_host;
use komainu_proto::http::split_header;
use komainu_state::paths::PathPattern;
use komainu_state::routing::precedence;

use crate::edit::{KeyEdit, edit_service};

/// The most host names of a site that are visited.
const MAX_VISITED_HOSTS: usize = 8;

/// Everything that is needed to request the pages of a site.
#[derive(Clone, Debug)]
pub(super) struct Site {
    /// The service with all of its backends.
    pub(super) service: Service,
    /// The other services on the site's VIP.
    pub(super) neighbours: Arc<Vec<Service>>,
    /// The directory for sockets.
    pub(super) run_dir: PathBuf,
    /// Whether all members of the cluster know the keywords `pinned` and `site`.
    pub(super) allows_new_keywords: bool,
}

impl Site {
    pub(super) fn http(&self) -> Http {
        self.service.http.clone().unwrap_or_default()
    }

    /// Returns whether the visit has to guess the name by which clients know the site.
    pub(super) fn has_guessed_name(&self) -> bool {
        self.http().hosts.iter().all(|host| host.starts_with('*'))
    }

    /// Returns the first page under each host name. There is at least one.
    pub(super) fn start_pages(&self) -> Vec<Page> {
        let http = self.http();
        let mut names: Vec<String> = http
            .hosts
            .iter()
            .filter(|host| !host.starts_with('*'))
            .take(MAX_VISITED_HOSTS)
            .cloned()
            .collect();
        if names.is_empty() {
            let of_wildcard = http.hosts.first().map(|host| example_host(host));
            let of_check = self.service.health.host.clone().filter(|host| !host.contains(':'));
            names.push(of_wildcard.or(of_check).unwrap_or_else(|| url_host(self.service.vip)));
        }
        let paths = http.paths.iter().map(|path| PathPattern::parse(path).example());
        let path = paths.min_by_key(String::len).unwrap_or_else(|| "/".to_owned());
        let header = http.match_headers.first().and_then(|line| split_header(line));
        let header =
            header.map(|(name, value)| format!("{name}: {}", if value.is_empty() { "1" } else { value }));
        let page = |name: &String| Page {
            headers: Vec::from_iter(header.clone()),
            ..Page::new(http.clients_use_tls(), name, self.service.port, &path)
        };
        names.iter().map(page).collect()
    }

    /// Returns the service that gets the requests for a page, if DNS leads its host to the site's VIP.
    pub(super) fn service_of(&self, page: &Page) -> Option<&Service> {
        let port = page.port();
        let accepts = |service: &&Service| {
            let http = service.http.as_ref().filter(|_| service.mode == Mode::Http);
            match (service.port..=service.last_port.unwrap_or(service.port)).contains(&port) {
                true if service.mode == Mode::Http => {
                    http.is_some_and(Http::clients_use_tls) == page.is_https
                }
                true => service.protocol == Protocol::Tcp,
                false => !page.is_https && http.is_some_and(|http| http.redirect_from == Some(port)),
            }
        };
        // A service without host names matches the name of every other website too.
        let is_own_name = self.has_name(page.name());
        let is_named =
            |service: &&Service| is_own_name || service.http.iter().any(|http| !http.hosts.is_empty());
        // The visit sends the header that selects the site, and no other.
        let needs_no_header =
            |service: &&Service| service.http.iter().all(|http| http.match_headers.is_empty());
        let candidates = [&self.service].into_iter().chain(self.neighbours.iter().filter(needs_no_header));
        let ranked = candidates.filter(accepts).filter(is_named);
        let ranked =
            ranked.filter_map(|service| Some((precedence(service, page.name(), &page.path)?, service)));
        ranked.min_by_key(|(rank, _)| *rank).map(|(_, service)| service)
    }

    /// Returns whether a visit of the site can begin with this host name.
    pub(super) fn has_name(&self, name: &str) -> bool {
        self.start_pages().iter().any(|page| page.name() == name)
    }

    /// Returns whether a page has the name or the address of a backend, which clients are not meant to use.
    pub(super) fn is_on_backend(&self, page: &Page) -> bool {
        let name = page.name();
        let address = name.trim_matches(['[', ']']).parse::<IpAddr>().ok();
        let is_local =
            name == "localhost" || address.is_some_and(|at| at.is_loopback() || at.is_unspecified());
        let is_named = |backend: &Backend| {
            let has_dns_name = backend.dns_name.as_ref().is_some_and(|own| own.eq_ignore_ascii_case(name));
            // The name of a backend, such as `www`, can also begin the name of another site.
            let has_own_name =
                name.split('.').next() == Some(backend.name.as_str()) && self.has_backend_port(page);
            address == Some(backend.address) || has_dns_name || has_own_name
        };
        !self.has_name(name) && (is_local || self.service.backends.iter().any(is_named))
    }

    /// Returns whether a page has the port of a backend, and that is no default port.
    pub(super) fn has_backend_port(&self, page: &Page) -> bool {
        let port = page.port();
        ![80, 443].contains(&port) && self.service.backends.iter().any(|backend| backend.port == port)
    }

    /// Returns the site with some keys edited, or `None` if the edits are invalid.
    pub(super) fn edited(&self, edits: &[KeyEdit]) -> Option<Site> {
        let document = Document { services: vec![self.service.clone()], ..Document::default() };
        let mut service = edit_service(&document, &self.service.name, edits).ok()?.services.pop()?;
        // The form of a file has no place for a resolved address.
        let ports = service.backends.iter().map(|backend| backend.port);
        let backends = self.service.backends.iter().zip(ports);
        service.backends = backends.map(|(backend, port)| Backend { port, ..backend.clone() }).collect();
        Some(Site { service, ..self.clone() })
    }
}

/// Returns the start of a sentence about a backend. A generated name only repeats the address.
pub(super) fn describe_backend(backend: &Backend) -> String {
    let (name, endpoint) = (&backend.name, backend.endpoint());
    let letters = |text: &str| text.chars().filter(char::is_ascii_alphanumeric).collect::<String>();
    match letters(name) == letters(&endpoint) {
        true => format!("Backend {endpoint}"),
        false => format!("Backend {name} ({endpoint})"),
    }
}

/// Formats an address as the host of a URL.
pub(super) fn url_host(address: IpAddr) -> String {
    if address.is_ipv6() { format!("[{address}]") } else { address.to_string() }
}
