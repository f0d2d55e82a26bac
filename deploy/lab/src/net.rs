//! Configures links, addresses, routes and tc filters inside a namespace over netlink.

use std::future::Future;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::pin::pin;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressHeaderFlags};
use netlink_packet_route::neighbour::NeighbourState;
use netlink_packet_route::route::RouteMessage;
use netlink_packet_route::tc::{
    TcAttribute, TcBpfFlags, TcFilterBpf, TcFilterBpfOption, TcHandle, TcMessage, TcOption,
};
use rtnetlink::packet_core::{
    NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
};
use rtnetlink::{Handle, LinkBridge, LinkUnspec, LinkVeth, NeighbourMessageBuilder, RouteMessageBuilder};
use tokio_stream::StreamExt;

use crate::error::{LabError, Result};
use crate::netns::Namespace;

/// A netlink connection in one namespace.
pub(crate) struct Netlink {
    handle: Handle,
}

/// Runs `f` with a netlink connection in `ns`.
pub(crate) fn with_netlink<R, F, Fut>(ns: &Namespace, f: F) -> Result<R>
where
    R: Send,
    F: FnOnce(Netlink) -> Fut + Send,
    Fut: Future<Output = Result<R>>,
{
    ns.run(|| {
        let doing = || format!("open a netlink socket in {}", ns.name());
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_io()
            .build()
            .map_err(|e| LabError::from_io_error(doing(), e))?;
        runtime.block_on(async {
            let (connection, handle, _) =
                rtnetlink::new_connection().map_err(|e| LabError::from_io_error(doing(), e))?;
            let connection = tokio::spawn(connection);
            let result = f(Netlink { handle }).await;
            connection.abort();
            result
        })
    })
}

impl Netlink {
    /// Returns the interface index of a link.
    pub async fn interface_index(&self, name: &str) -> Result<u32> {
        let mut stream = pin!(self.handle.link().dump().match_name(name).execute());
        match stream.next().await {
            Some(Ok(message)) => Ok(message.header.index),
            Some(Err(e)) => Err(LabError::from_netlink(format!("look up link {name}"))(e)),
            None => {
                Err(LabError::NotFound { what: "link", name: name.to_owned(), known: "others".to_owned() })
            }
        }
    }

    /// Creates a bridge that behaves like an unmanaged switch: no spanning tree, no forwarding
    /// delay, and multicast flooded to every port.
    pub async fn add_bridge(&self, name: &str) -> Result<u32> {
        let message = LinkBridge::new(name).forward_delay(0).mcast_snooping(false).up().build();
        let doing = format!("create bridge {name}");
        self.handle.link().add(message).execute().await.map_err(LabError::from_netlink(doing))?;
        self.interface_index(name).await
    }

    /// Removes a link, which also removes its veth peer.
    pub async fn remove_link(&self, index: u32) -> Result<()> {
        self.handle
            .link()
            .del_ifindex(index)
            .execute()
            .await
            .map_err(LabError::from_netlink("remove a link".to_owned()))
    }

    /// Creates a veth pair that connects the namespace `to` with `bridge`. `port` names the
    /// interface on the bridge, and `index` optionally sets its interface index. `end` names the
    /// interface in the namespace.
    pub async fn add_veth_to_bridge(
        &self,
        port: &str,
        index: Option<u32>,
        bridge: u32,
        end: &str,
        to: &Namespace,
    ) -> Result<()> {
        let doing = format!("create veth pair {port}");
        let peer = format!("{port}~");
        let link = self.handle.link();
        let mut cable = LinkVeth::new(port, &peer);
        if let Some(index) = index {
            cable = cable.ifindex(index);
        }
        link.add(cable.build()).execute().await.map_err(LabError::from_netlink(doing.clone()))?;
        let near = self.interface_index(port).await?;
        let far = self.interface_index(&peer).await?;
        let step = |message| {
            let doing = doing.clone();
            let link = self.handle.link();
            async move { link.change(message).execute().await.map_err(LabError::from_netlink(doing)) }
        };
        step(LinkUnspec::new_with_ifindex(near).controller(bridge).up().build()).await?;
        step(LinkUnspec::new_with_ifindex(far).name(end).setns_by_fd(to.as_fd().as_raw_fd()).build()).await
    }

    /// Creates a veth pair directly between two namespaces. `ends` gives the name and namespace of
    /// each end.
    pub async fn add_direct_veth(&self, name: &str, ends: [(&str, &Namespace); 2]) -> Result<()> {
        let doing = || format!("create veth pair {name}");
        let names = [format!("{name}<"), format!("{name}>")];
        let link = self.handle.link();
        let pair = LinkVeth::new(&names[0], &names[1]).build();
        link.add(pair).execute().await.map_err(LabError::from_netlink(doing()))?;
        for (own, (end, to)) in names.iter().zip(ends) {
            let index = self.interface_index(own).await?;
            let moved = LinkUnspec::new_with_ifindex(index).name(end).setns_by_fd(to.as_fd().as_raw_fd());
            self.change_link(&doing(), moved.build()).await?;
        }
        Ok(())
    }

    /// Sets the MAC address and the MTU of a link. The link must be down.
    pub async fn configure_link(&self, index: u32, mac: [u8; 6], mtu: Option<u32>) -> Result<()> {
        let mut message = LinkUnspec::new_with_ifindex(index).address(mac.to_vec());
        if let Some(mtu) = mtu {
            message = message.mtu(mtu);
        }
        self.change_link("configure a link", message.build()).await
    }

    pub async fn set_mtu(&self, index: u32, mtu: u32) -> Result<()> {
        self.change_link("set an MTU", LinkUnspec::new_with_ifindex(index).mtu(mtu).build()).await
    }

    pub async fn set_link_up(&self, index: u32, up: bool) -> Result<()> {
        let message = LinkUnspec::new_with_ifindex(index);
        let message = if up { message.up() } else { message.down() };
        self.change_link("set a link up or down", message.build()).await
    }

    async fn change_link(&self, doing: &str, message: netlink_packet_route::link::LinkMessage) -> Result<()> {
        self.handle.link().change(message).execute().await.map_err(LabError::from_netlink(doing))
    }

    /// Adds an address. IPv6 duplicate address detection is skipped, so the address is usable
    /// immediately.
    pub async fn add_address(&self, index: u32, address: IpAddr, prefix: u8) -> Result<()> {
        let mut request = self.handle.address().add_ip(index, address, prefix);
        if address.is_ipv6() {
            let message = request.message_mut();
            message.header.flags |= AddressHeaderFlags::NoDad;
            message.attributes.push(AddressAttribute::Flags(AddressFlags::NoDad));
        }
        request.execute().await.map_err(LabError::from_netlink(format!("add address {address}/{prefix}")))
    }

    pub async fn remove_address(&self, index: u32, address: IpAddr, prefix: u8) -> Result<()> {
        self.handle
            .address()
            .del_ip(index, address, prefix)
            .execute()
            .await
            .map_err(LabError::from_netlink(format!("remove address {address}/{prefix}")))
    }

    /// Adds a route to `to`/`prefix`. Use `0.0.0.0/0` or `::/0` for a default route.
    pub async fn add_route(&self, to: IpAddr, prefix: u8, via: IpAddr) -> Result<()> {
        self.handle
            .route()
            .add(route_message(to, prefix, via)?)
            .execute()
            .await
            .map_err(LabError::from_netlink(format!("add route {to}/{prefix} via {via}")))
    }

    pub async fn remove_route(&self, to: IpAddr, prefix: u8, via: IpAddr) -> Result<()> {
        self.handle
            .route()
            .del(route_message(to, prefix, via)?)
            .execute()
            .await
            .map_err(LabError::from_netlink(format!("remove route {to}/{prefix} via {via}")))
    }

    /// Adds a permanent neighbour entry, which the kernel never revalidates or changes.
    pub async fn set_neighbour(&self, index: u32, address: IpAddr, mac: [u8; 6]) -> Result<()> {
        let entry = NeighbourMessageBuilder::new().ifindex(index).destination(address);
        let entry = entry.link_layer_address(&mac).state(NeighbourState::Permanent);
        self.handle
            .neighbour()
            .replace(entry.build())
            .execute()
            .await
            .map_err(LabError::from_netlink(format!("set neighbour {address}")))
    }

    /// Replaces the egress filter of a port with `program`, or removes the filter if `program` is
    /// `None`.
    pub async fn set_egress_filter(&mut self, index: u32, program: Option<OwnedFd>) -> Result<()> {
        let mut qdisc = TcMessage::with_index(index as i32);
        qdisc.header.parent = TcHandle::CLSACT;
        qdisc.header.handle = TcHandle::new(0xffff, 0);
        qdisc.attributes.push(TcAttribute::Kind("clsact".to_owned()));
        // Deleting the qdisc also deletes its filters. The error for a missing qdisc is harmless.
        let _ = self
            .send_request(RouteNetlinkMessage::DelQdisc(qdisc.clone()), 0, "remove the clsact qdisc")
            .await;
        let Some(program) = program else { return Ok(()) };

        let create = NLM_F_CREATE | NLM_F_EXCL;
        self.send_request(RouteNetlinkMessage::NewQdisc(qdisc), create, "add the clsact qdisc").await?;
        let mut filter = TcMessage::with_index(index as i32);
        filter.header.parent = TcHandle::new(0xffff, TcHandle::MIN_EGRESS);
        // Priority 1, protocol ETH_P_ALL in network byte order.
        filter.header.info = (1 << 16) | u32::from((libc::ETH_P_ALL as u16).to_be());
        filter.attributes = vec![
            TcAttribute::Kind(TcFilterBpf::KIND.to_owned()),
            TcAttribute::Options(vec![
                TcOption::Bpf(TcFilterBpfOption::ProgFd(program.as_raw_fd() as u32)),
                TcOption::Bpf(TcFilterBpfOption::ProgName("cut".to_owned())),
                TcOption::Bpf(TcFilterBpfOption::Flags(TcBpfFlags::DirectAction)),
            ]),
        ];
        self.send_request(RouteNetlinkMessage::NewFilter(filter), create, "add a tc filter").await
    }

    async fn send_request(&mut self, message: RouteNetlinkMessage, flags: u16, doing: &str) -> Result<()> {
        let mut request = NetlinkMessage::from(message);
        request.header.flags = NLM_F_REQUEST | NLM_F_ACK | flags;
        let mut answers = self
            .handle
            .request(request)
            .map_err(|e| LabError::Netlink { doing: doing.to_owned(), source: e })?;
        while let Some(answer) = answers.next().await {
            let answer = answer.map_err(LabError::from_netlink(doing))?;
            if let NetlinkPayload::Error(e) = answer.payload
                && !e.is_ack()
            {
                return Err(LabError::from_netlink(doing)(rtnetlink::Error::NetlinkError(e)));
            }
        }
        Ok(())
    }
}

fn route_message(to: IpAddr, prefix: u8, via: IpAddr) -> Result<RouteMessage> {
    match (to, via) {
        (IpAddr::V4(to), IpAddr::V4(via)) => Ok(RouteMessageBuilder::<std::net::Ipv4Addr>::new_static()
            .destination_prefix(to, prefix)
            .gateway(via)
            .build()),
        (IpAddr::V6(to), IpAddr::V6(via)) => Ok(RouteMessageBuilder::<std::net::Ipv6Addr>::new_static()
            .destination_prefix(to, prefix)
            .gateway(via)
            .build()),
        _ => Err(LabError::InvalidTopology(format!("the route to {to} via {via} mixes address families"))),
    }
}

/// Writes a sysctl under `/proc/sys/net` in `ns`, e.g. `ipv4/ip_forward`.
pub(crate) fn write_sysctl(ns: &Namespace, key: &str, value: &str) -> Result<()> {
    // /proc/sys/net always refers to the calling thread's network namespace.
    ns.run(|| write_sysctl_in_current_ns(key, value))
}

pub(crate) fn write_sysctl_in_current_ns(key: &str, value: &str) -> Result<()> {
    let path = format!("/proc/sys/net/{key}");
    std::fs::write(&path, value).map_err(|e| LabError::from_io_error(format!("write {value} to {path}"), e))
}
