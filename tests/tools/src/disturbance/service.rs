//! The VIP groups and the services that every site provides.

use std::net::{IpAddr, SocketAddr};

use komainu_lab::addr;

/// The port on which the backends listen.
pub(super) const BACKEND_PORT: u16 = 8080;

/// A VIP group, or a VRRP instance of keepalived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Group {
    /// The group of the load-balanced services, which moves at once.
    Web,
    /// The waiting group, which has the floating IP.
    Floating,
}

impl Group {
    pub const ALL: [Group; 2] = [Group::Web, Group::Floating];

    pub fn name(self) -> &'static str {
        match self {
            Group::Web => "web",
            Group::Floating => "floating",
        }
    }

    pub fn vip(self) -> IpAddr {
        let host_number = match self {
            Group::Web => addr::FIRST_VIP_HOST_NUMBER,
            Group::Floating => addr::FIRST_VIP_HOST_NUMBER + 1,
        };
        addr::service_segment_addresses(host_number)[0]
    }
}

/// A way in which clients reach a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Service {
    Nat,
    Http,
    Tcp,
    /// A program on the owner of the floating IP.
    Floating,
}

impl Service {
    pub const ALL: [Service; 4] = [Service::Nat, Service::Http, Service::Tcp, Service::Floating];
    /// The services that also receive a stream of new connections.
    pub const WITH_NEW_CONNECTIONS: [Service; 2] = [Service::Nat, Service::Http];

    /// Returns the name, which is also the mode of a load-balanced service.
    pub fn name(self) -> &'static str {
        match self {
            Service::Nat => "nat",
            Service::Http => "http",
            Service::Tcp => "tcp",
            Service::Floating => "floating",
        }
    }

    pub fn address(self) -> SocketAddr {
        match self {
            Service::Nat => SocketAddr::new(Group::Web.vip(), 8001),
            Service::Http => SocketAddr::new(Group::Web.vip(), 80),
            Service::Tcp => SocketAddr::new(Group::Web.vip(), 8002),
            Service::Floating => SocketAddr::new(Group::Floating.vip(), 8003),
        }
    }
}
