//! Turns listeners into the services of a cluster configuration.

use std::net::SocketAddr;

use komainu_lab::cluster::document::Service;
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::{Lab, standard};

use super::sites::{Feature, Listener, Site};

/// Every service has its own backend port, which shows the route of a request.
const FIRST_BACKEND_PORT: u16 = 10_000;
/// The IPv4 and the IPv6 value of each address in the features.
const ADDRESSES: [(&str, [&str; 2]); 4] = [
    ("{proxy}", ["192.0.2.60", "2001:db8::3c"]),
    ("{singled out}", ["192.0.2.61", "2001:db8::3d"]),
    ("{own network}", ["192.0.2.0/24", "2001:db8::/64"]),
    ("{remote network}", ["203.0.113.0/24", "2001:db8:f::/48"]),
];

pub fn service_name(listener: &Listener, site_index: usize) -> String {
    format!("port{}-site{site_index}", listener.port)
}

pub fn services(lab: &Lab, listeners: &[Listener], ca_pem: &str) -> Vec<Service> {
    let mut services: Vec<Service> = Vec::new();
    for listener in listeners {
        let mut add = |name: &str, keys: &str, backend_count: usize| {
            let port = FIRST_BACKEND_PORT + u16::try_from(services.len()).unwrap();
            let backend = |name: &&str| {
                let address = SocketAddr::new(lab.host(name).ipv4_address(SERVICE_SEGMENT), port);
                ((*name).to_owned(), address)
            };
            services.push(Service {
                // The requests make the backends fail far more often than a passive check would accept.
                extra_toml: format!("passive_checks = false\n{keys}"),
                health_toml: "type = 'none'".to_owned(),
                backends: ["be1", "be2"][..backend_count].iter().map(backend).collect(),
                ..standard::standard_service(lab, name, listener.vip(), listener.port, "tcp", "http", port)
            });
        };
        for (index, site) in listener.sites.iter().enumerate() {
            let backend_count =
                if site.has_key("cookie") { 2 } else { usize::from(!site.has_key("redirect_to")) };
            add(
                &service_name(listener, index),
                &site_keys(listener, site).replace("{ca}", ca_pem),
                backend_count,
            );
        }
        if listener.has_passthrough() {
            let keys = "[service.http]\nhosts = ['passed.example.com']\ntls_passthrough = true";
            add(&service_name(listener, listener.sites.len()), keys, 1);
        }
    }
    services
}

fn site_keys(listener: &Listener, site: &Site) -> String {
    let mut service_keys = String::new();
    let mut http_keys = format!("tls = {}\n{}\n", listener.has_tls, site.routing_keys);
    for feature in &site.features {
        match feature {
            Feature::Service(keys) => service_keys += &format!("{keys}\n"),
            Feature::Http(keys) | Feature::Tls(keys) => http_keys += &format!("{keys}\n"),
            Feature::RedirectFromHttp => {
                http_keys += &format!("redirect_from = {}\n", listener.redirect_port)
            }
            Feature::Maintenance(_) | Feature::PassthroughNeighbour => {}
        }
    }
    let keys = format!("{service_keys}[service.http]\n{http_keys}");
    ADDRESSES.iter().fold(keys, |keys, (word, addresses)| keys.replace(word, addresses[listener.family]))
}
