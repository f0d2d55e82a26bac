//! Finds the service that the proxy selects for a URL.

use std::net::IpAddr;

use hyper::Uri;
use komainu_state::State;
use komainu_state::routing::precedence;
use tonic::Status;

use crate::api::errors;

/// Returns the name of the service for a request without special headers, and a sentence about the choice.
pub(super) fn find_service(state: &State, url: &str) -> Result<(String, String), Status> {
    let invalid = |reason: &str, action: &str| {
        errors::invalid_argument("url", url.split('?').next().unwrap_or(url), reason, action)
    };
    let uri = url.parse::<Uri>().ok().filter(|uri| matches!(uri.scheme_str(), Some("http" | "https")));
    let Some((uri, host)) = uri.as_ref().and_then(|uri| Some((uri, uri.host()?))) else {
        return Err(invalid("expected a URL", "use a value such as https://www.example.com/path"));
    };
    let host = host.trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase();
    let port = uri.port_u16().unwrap_or(if uri.scheme_str() == Some("https") { 443 } else { 80 });
    let services = state.per_vip_states_by_service().map(|vips| &vips[0].config);
    let on_port = services.filter(|s| {
        host.parse::<IpAddr>().ok().is_none_or(|vip| s.addresses().contains(&vip))
            && s.protocol == komainu_proto::domain::Protocol::Tcp
            && s.http.iter().all(|http| http.match_headers.is_empty())
            && (s.port == port || s.http.as_ref().is_some_and(|http| http.redirect_from == Some(port)))
    });
    let Some((_, service)) =
        on_port.filter_map(|s| Some((precedence(s, &host, uri.path())?, s))).min_by_key(|(rank, _)| *rank)
    else {
        let reason =
            format!("no service on port {port} has this host and path, so the request is not served");
        return Err(invalid(&reason, "compare the URL with `komainu service list`"));
    };
    let remark = match service.port == port {
        true => format!("the URL belongs to service {}", service.name),
        false => {
            format!("the proxy redirects the URL to HTTPS, where it belongs to service {}", service.name)
        }
    };
    Ok((service.name.clone(), remark))
}

#[cfg(test)]
mod tests {
    use komainu_state::{Change, Command};

    use super::*;

    #[test]
    fn url_selects_the_service_by_host_and_then_by_path() {
        let services = [
            ("shop", "hosts = ['shop.example']"),
            ("api", "hosts = ['shop.example'], paths = ['/api/']"),
            ("pictures", "hosts = ['shop.example'], paths = ['*.png']"),
            ("others", "hosts = ['*.example']"),
        ];
        let services = services.map(|(name, http)| {
            format!(
                "[[service]]\nname = '{name}'\ngroup = 'web'\nvip = '192.0.2.100'\nport = 80\nmode = 'http'\nhttp = {{ {http} }}\n\
                 backend = [{{ name = 'be1', address = '192.0.2.11', port = 80 }}]\n"
            )
        });
        let text = format!("[[group]]\nname = 'web'\nvips = ['192.0.2.100']\n{}", services.concat());
        let (mut state, document) =
            (State::default(), komainu_config::document::parse("t", &text).unwrap().document);
        let change = Change::Apply { document, if_revision: None, confirm_within_ms: None };
        state.apply(1, &Command::from_leader(0, change)).unwrap();
        for (url, expected) in [
            ("http://Shop.Example/cart?a=/api/", Some("shop")),
            ("http://shop.example/api/a.png", Some("api")),
            ("http://shop.example//%61pi/a", Some("api")),
            ("http://shop.example/a.png", Some("pictures")),
            ("http://wiki.example/api/", Some("others")),
            ("http://shop.invalid/", None),
            ("https://shop.example/", None),
            ("shop", None),
        ] {
            assert_eq!(find_service(&state, url).ok().map(|(name, _)| name).as_deref(), expected, "{url}");
        }
    }
}
