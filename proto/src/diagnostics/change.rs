//! The catalogue of warnings about a configuration change. The API returns them in the response to
//! the change or to its dry run.
//!
//! The entries have the same form as those of [`Warning`](super::Warning), but each text is printed
//! after the path of a configuration field. Codes and field names are released and stored: never
//! change them. Viewers receive the fields, so no field may hold a value that can contain a token.

use super::catalogue::catalogue;
use crate::vocabulary::AdminState;

fn describe_removed_services(names: &str, count: u64, is_all: bool, backends: u64) -> String {
    let services = match count {
        _ if is_all => format!("all services are removed ({names})"),
        1 => format!("service {names} is removed"),
        _ => format!("{count} services are removed ({names})"),
    };
    format!("{services}, with {backends} backend{}", if backends == 1 { "" } else { "s" })
}

/// Describes the effect of removing an access control key from a service.
fn describe_access_key_removal(key: &str) -> &'static str {
    match key {
        "allow" => "clients from any address are allowed",
        "deny" => "no client address is blocked any more",
        "http.users" => "requests no longer need a password",
        "http.auth_url" => "requests are no longer authenticated",
        "http.client_ca" => "clients no longer need a certificate",
        "http.forwarded_only" => "clients can connect without passing through a trusted proxy",
        "http.client_crl" => "revoked client certificates are accepted again",
        "http.haproxy" => "a custom rule that rejects requests is removed or changed",
        _ => "more clients are allowed",
    }
}

fn format_vip_suffix(vip: &str) -> String {
    if vip.is_empty() { String::new() } else { format!(" at {vip}") }
}

fn backend_remedy(service: &str, backends: u64, backend_to_enable: &str) -> String {
    if !backend_to_enable.is_empty() {
        format!("run `komainu backend enable {service}/{backend_to_enable}` to enable a backend")
    } else if backends == 0 {
        "check that the file is not truncated, or add a [[service.backend]]".to_owned()
    } else {
        "run `komainu backend list` for details".to_owned()
    }
}

catalogue! {
    /// A setting that may be a mistake, or an effect of a change that the operator may not expect.
    #[derive(serde::Serialize, serde::Deserialize)]
    #[serde(tag = "code", rename_all = "snake_case")]
    ChangeWarning {
        // Settings that may be mistakes

        /// `prefer` names a node that is not a member.
        PreferredNodeUnknown "preferred_node_unknown" Warning [group]
            { group: String, node: String, members: String }
            => "no member of the cluster has this name",
            format!("use one of: {members}, or add a node with this name");

        /// `preempt_delay_ms` is set without `preempt`.
        PreemptDelayUnused "preempt_delay_unused" Warning [group] { group: String }
            => "preempt_delay_ms has no effect without preempt",
            "add preempt = true, or remove preempt_delay_ms";

        /// A group has tracked checks, but neither a service nor local delivery.
        TrackWithoutLocalDelivery "track_without_local_delivery" Warning [group] { group: String }
            => "the group has no service and does not deliver traffic to local programs, so its VIPs refuse \
                all connections",
            "set `local = true` to deliver VIP traffic to the local program that the group's checks monitor";

        /// A group tracks a port on the balancer that `local_ports` does not deliver.
        TrackedPortNotDelivered "tracked_port_not_delivered" Warning [group, port] { group: String, port: String }
            => format!("{port} is tracked but not delivered, so its check passes although clients cannot reach it"),
            format!("add \"{port}\" to local_ports, unless the port is only for health checks");

        /// A key is set where it has no effect.
        KeyIgnored "key_ignored" Warning [field] { field: String, applies_to: String }
            => format!("this key has no effect here, because it applies only to {applies_to}"),
            "remove this key";

        /// `expected_backends` exceeds the number of backends.
        ExpectedBackendsTooHigh "expected_backends_too_high" Warning [service]
            { service: String, expected: u64, backends: u64 }
            => format!("the service has at most {backends} backend{}, so it will never count as healthy", if *backends == 1 { "" } else { "s" }),
            "lower expected_backends, or add backends";

        /// An `active_backup` service keeps its connections to a failed backend.
        FormerActiveBackendKept "former_active_backend_kept" Warning [service] { service: String }
            => "connections stay on the former active backend, so two backends can be in use at once",
            "remove this setting if only one backend may accept writes";

        /// A node runs an earlier release, so the change uses that release's defaults for `timeout_ms` and `dead_backend`.
        FormerDefaultsUsed "former_defaults_used" Warning [] {}
            => "a node runs an earlier release, so the defaults of that release apply: timeout_ms = 500 instead of 2000, \
                and dead_backend = \"reset\" instead of \"auto\"",
            "upgrade every node, and then make this change again";

        /// An entry of `paths` contains `*`, which is matched literally.
        PathWildcardLiteral "path_wildcard_literal" Warning [service, path] { service: String, path: String }
            => "* is a wildcard only at the start of a path, as in *.png",
            format!("write \"{}\"", path.split('*').next().unwrap_or("/"));

        /// A header value contains an HAProxy variable, which is not expanded.
        HeaderVariableLiteral "header_variable_literal" Warning [service, key, header]
            { service: String, key: String, header: String }
            => "HAProxy variables are not expanded here, so the value is sent literally",
            "use a fixed value, or a custom line in http.haproxy";

        /// The access rules of a service deny all clients.
        NobodyAdmitted "nobody_admitted" Warning [service] { service: String, reason: String, remedy: String }
            => format!("the service denies all clients: {reason}"),
            remedy.clone();

        /// `allow` names a proxy of `forwarded_from`, although it applies to the visitors behind that proxy.
        ProxyInAllow "proxy_in_allow" Warning [service] { service: String, network: String }
            => "this entry admits no visitor behind the proxy, because allow applies to the visitor's own address",
            "to admit only the proxies of forwarded_from, remove them from allow and set http.forwarded_only = true";

        /// An IPv6 network in `deny` also denies all IPv4 clients of a proxied service without `allow`.
        Ipv4DeniedByIpv6Network "ipv4_denied_by_ipv6_network" Warning [service] { service: String, network: String }
            => "without allow, this network also denies all IPv4 clients in the modes http and tcp",
            "list the clients that may connect in allow, such as 0.0.0.0/0, or add 0.0.0.0/0 to deny";

        /// A service has `no_limit_from`, but no limit.
        ExemptionWithoutLimit "exemption_without_limit" Warning [service] { service: String }
            => "this key has no effect without client_rate, http.request_limits or http.client_requests",
            "add a limit, or remove this key";

        /// A service has `users` but no TLS.
        PasswordsWithoutTls "passwords_without_tls" Warning [service] { service: String }
            => "without TLS, clients send their passwords in clear text",
            "add tls = true";

        /// The configuration has a host that no certificate covers.
        HostWithoutCertificate "host_without_certificate" Warning [service]
            { service: String, host: String, hosts: u64 }
            => format!("no certificate covers this host (total hosts without a certificate: {hosts})"),
            "add a certificate: `komainu certificate add NAME CHAIN.pem KEY.pem`, or `komainu certificate \
                order NAME --host HOST`";

        /// No CA in `client_ca` has issued a CRL in `client_crl`.
        CrlIssuerUnknown "crl_issuer_unknown" Warning [service] { service: String, issuer: String }
            => "the issuer of this CRL is not in client_ca; the CRL revokes nothing unless its issuer is an \
                intermediate CA",
            "use the CRL of the CA in client_ca, or add the intermediate CA's certificate to client_ca";

        /// `client_ca` or `client_crl` makes the proxy reject valid client certificates.
        ClientCertificatesRejected "client_certificates_rejected" Warning [service]
            { service: String, reason: String }
            => format!("{reason}, so valid client certificates are rejected"),
            "use the CA's current certificate and a CRL that it has signed, and check the clock";

        /// The condition of a line in `http.haproxy` uses data that is not available to its rule.
        CustomLineNeverMatches "custom_line_never_matches" Warning [service] { service: String }
            => "HAProxy reports that a condition in this line will never match, because it uses data that \
                is not available to this kind of rule",
            "save the value in an http-request rule with set-var(txn.own_NAME), and test that variable";

        /// A VIP is outside the networks of the service interface.
        VipNotLocal "vip_not_local" Warning [address] { address: String, networks: String }
            => format!("the VIP is outside the networks of the service interface ({networks}), so clients may not \
                reach it"),
            "use a free address in that network, or give your router a route to the VIP through the \
                balancers; a VIP on another interface needs that interface under [networks] in the node files, \
                and a floating IP in another subnet of the same link needs the key subnets";

        /// An `snat` address is outside the networks of the balancer.
        SnatNotLocal "snat_not_local" Warning [address] { address: String, networks: String }
            => format!("the SNAT address is outside the balancer's networks ({networks}), so replies from backends may not \
                reach it"),
            "use a free address in a network that balancers and backends share";

        /// Another machine holds a new address. Only a node of an earlier release warns instead of failing the dry run.
        AddressInUse "address_in_use" Warning [address] { address: String, holder: String }
            => format!("the address is in use by {holder}, so this change would be rejected"),
            "use a free address, or move a VIP with `komainu apply --take-over`";

        /// `--take-over` moves a VIP from this machine.
        AddressTakenOver "address_taken_over" Info [address] { address: String, holder: String, ports: String }
            => format!("the address is taken over from {holder}, where {ports}; its open connections close"),
            "leave that machine running until you have checked the site";

        /// No port of the services answers on the machine that `--take-over` moves a VIP from.
        HolderServesNoPort "holder_serves_no_port" Warning [address] { address: String, holder: String }
            => format!("no port of the services answers on {holder}, so it may not be the old balancer, and a \
                rollback may not hand the address back"),
            "check the VIP, the ports and that machine's firewall";

        /// A take-over is confirmed while the former holder of a VIP still answers for it.
        FormerHolderStillRuns "former_holder_still_runs" Warning [address] { address: String, holder: String }
            => format!("{holder} still answers for the address, so connections break whenever a router or a client \
                resolves it again"),
            "stop the old balancer now; stop keepalived first on its standby";

        /// The router answers for a new address, possibly by proxy ARP.
        RouterAnswersForAddress "router_answers_for_address" Warning [address]
            { address: String, mac: String, interface: String }
            => format!("the router ({mac} on the network of {interface}) answers for this address; the cause \
                may be proxy ARP rather than an address conflict"),
            "make sure that no other host uses the address";

        /// The configuration has more backends than the eBPF program holds.
        EbpfCapacityExceeded "ebpf_capacity_exceeded" Warning [] { backends: u64, limit: u64 }
            => format!("the eBPF data path holds at most {limit} backends; services that do not fit are \
                forwarded much more slowly in user space"),
            "use several clusters, or accept lower throughput for those services";

        // Effects on clients

        /// The configuration change removes services.
        ServicesRemoved "services_removed" Warning [services]
            { services: String, count: u64, all: bool, backends: u64 }
            => format!("{}, so clients are no longer served", describe_removed_services(services, *count, *all, *backends)),
            "if this is not intended, check that the file is complete";

        /// The change removes host names or paths from a website, and no other service lists them.
        SitesRemoved "sites_removed" Warning [service] { service: String, sites: String }
            => format!("the visitors of {sites} no longer reach service {service}"),
            "if this is not intended, check that the file is complete";

        /// The change sends sticky clients to other backends.
        StickyClientsMoved "sticky_clients_moved" Warning [service, key] { service: String, key: String }
            => format!("this change sends sticky clients of {service} to other backends, where they have no session"),
            "make this change when traffic is low";

        /// Two services with `source_ip_shared`, or two VIPs of one service, send a client to different machines.
        SourceHashDiffers "source_hash_differs" Warning [service] { service: String, other: String, hash_by: String }
            => format!("{} identify their backends differently, so a client can reach two machines",
                if service == other { format!("the VIPs of {service}") } else { format!("{service} and {other}") }),
            format!("set hash_by = \"{hash_by}\" for them, which moves their clients once");

        /// A new backend is on the network of an interface that a node file does not list.
        BackendBehindUnlistedInterface "backend_behind_unlisted_interface" Warning [node, interface] { node: String, interface: String, backend: String }
            => format!("node {node} reaches {backend} through its interface {interface}, but forwards no clients there"),
            format!("list {interface} under [networks] in the node file, and restart the node");

        /// A new backend is on a machine that is draining or disabled in all other services.
        DrainedMachineUsed "drained_machine_used" Warning [service, address] { service: String, address: String }
            => format!("the machine {address} is out of service, but gets clients of {service}"),
            "if this is not intended, set admin = \"disabled\" for the backend";

        /// A new backend of a managed service starts out of service, like the rest of its machine.
        BackendAddedInactive "backend_added_inactive" Info [address] { address: String, state: AdminState }
            => format!("new backends at {address} start as {state}, like the other backends of that machine"),
            format!("run `komainu backend enable {address}` to send them traffic");

        /// A guarded drain takes out backends that are already down.
        DownBackendsDrained "down_backends_drained" Info [backends] { backends: String }
            => format!("the minimum does not apply to the backends that are already down: {backends}"),
            "see `komainu backend list` for the reason";

        /// A drain moves the active UDP senders of a service without stickiness.
        UdpSendersMove "udp_senders_move" Info [services] { services: String }
            => format!("active UDP senders of {services} move to other backends, after at most twice udp_idle_ms"),
            "if they have sessions, set persistence_ms";

        /// A drain cannot count the idle connections of a service that does not track them.
        IdleConnectionsUncounted "idle_connections_uncounted" Info [services] { services: String }
            => format!("the drain cannot see idle connections of {services}, because they are not tracked"),
            "check them on the backend, and set track_connections = true for later drains";

        /// An update of an address list shuts out clients with an open connection or a recent request.
        ClientsShutOut "clients_shut_out" Warning [list] { list: String, clients: String, count: u64 }
            => format!("the change shuts out {count} of the current clients: {clients}"),
            "check that this is intended";

        /// The new contents of an address list look like a failed download.
        AddressListNeedsForce "address_list_needs_force" Warning [list] { list: String, reason: String }
            => format!("{reason}, so a download may have failed"),
            "check the input, or use --force if this is intended";

        /// The change removes an access control setting.
        ProtectionRemoved "protection_removed" Warning [service, key] { service: String, key: String }
            => format!("protection is removed: {}", describe_access_key_removal(key)),
            "if this is not intended, put the setting back";

        /// The change lets more addresses in without a login.
        AccessWidened "access_widened" Warning [service, key] { service: String, key: String, example: String }
            => format!("more clients get in without a login, such as {example}"),
            "if this is not intended, list only the networks that you trust";

        /// More proxies are trusted on a port where a client's address grants access.
        TrustedProxiesWidened "trusted_proxies_widened" Warning [service, key]
            { service: String, key: String, example: String }
            => format!("more hosts on this port, such as {example}, can claim any client address, and so get in \
                without a login"),
            "list only proxies that replace the address that a client claims";

        /// Protected requests would reach a backend through a service or a path with weaker rules.
        ProtectedPageOpened "protected_page_opened" Warning [service] { service: String, page: String }
            => format!("protected pages such as {page} are now served to more clients without a login"),
            format!("if this is not intended, protect these pages in {service} too");

        /// The access rules are too large to be compared completely.
        AccessNotCompared "access_not_compared" Warning [] {}
            => "the access rules are too large to find out whether more clients get in without a login",
            "review the list of differences";

        /// Compression is turned on, and a balancer has a HAProxy before 3.0.
        CompressionWithOldProxy "compression_with_old_proxy" Warning [] { nodes: String }
            => format!("HAProxy on {nodes} is older than 3.0, so compression can delay streamed JSON and HTML, and \
                an HTTP/2 client may take part of a file for the whole if a backend dies"),
            "upgrade HAProxy, or let the backends send `Cache-Control: no-transform` with such responses";

        /// The change removes or weakens more than 20 access control settings.
        MoreProtectionRemoved "more_protection_removed" Warning [] { count: u64 }
            => format!("{count} more access control settings are removed or weakened"),
            "review the list of differences";

        /// A new VIP, port, protocol or mode closes open connections.
        ServiceEndpointChanged "service_endpoint_changed" Warning [service] { service: String, key: String }
            => format!("changing {key} closes the service's open connections"),
            format!("to keep the open connections, add a second service with the new {key}, and remove {service} when its \
                clients have moved");

        /// The new scheduler sends open connections to other backends.
        SchedulerChanged "scheduler_changed" Warning [service] { service: String }
            => "changing the scheduler sends most open connections to other backends, which reset them",
            format!("to keep the open connections, add a service with the new scheduler on another VIP or port, and \
                remove {service} when its clients have moved");

        /// A new address or port of a backend closes its open connections.
        BackendsMoved "backends_moved" Warning [service]
            { service: String, backends: String, first_backend: String }
            => format!("changing the address or port of {backends} closes the open connections to it"),
            format!("to keep the open connections, add the new backend under another name; then run `komainu \
                backend drain {service}/{first_backend} --wait` and remove the old backend");

        /// Removing an enabled backend closes its open connections.
        BackendsRemoved "backends_removed" Warning [service]
            { service: String, backends: String, first_backend: String }
            => format!("removing {backends} closes the open connections to it"),
            format!("to keep the open connections, run `komainu backend drain {service}/{first_backend} --wait` first");

        /// Removing an address from `snat` or `inside_vips` closes open connections.
        SourceAddressesRemoved "source_addresses_removed" Warning [group, key]
            { group: String, key: String, addresses: String }
            => format!("removing {addresses} closes the open connections that use it as their source \
                address"),
            "make this change when traffic is low";

        /// The change reloads a proxy that is close to its limit of old processes.
        ReloadMayCloseConnections "reload_may_close_connections" Warning [] { nodes: String }
            => format!("the change reloads the proxy, which can close open connections because too many old \
                 proxy processes are still running on {nodes}"),
            "let clients with long connections reconnect first; `komainu status` shows the limit";

        /// More than 20 changes close open connections.
        MoreConnectionsClosed "more_connections_closed" Warning [] { count: u64 }
            => format!("{count} more changes close open connections"),
            "review the diff lines that start with ~ or -";

        /// No backend of a service accepts new connections.
        ServiceWithoutBackend "service_without_backend" Critical [service, vip]
            { service: String, vip: String, reason: String, backends: u64, backend_to_enable: String }
            => format!("takes no new connections{}: {reason}", format_vip_suffix(vip)),
            backend_remedy(service, *backends, backend_to_enable);

        /// No backend has an address in the family of a VIP.
        VipWithoutBackend "vip_without_backend" Critical [service, vip]
            { service: String, vip: String, reason: String }
            => format!("the service cannot serve clients on this VIP: {reason}"),
            "give the backends an address of the VIP's IP version, such as addresses = [\"192.0.2.11\", \
                \"2001:db8::11\"]";

        /// No backend passed the changed health check.
        HealthCheckFails "health_check_fails" Critical [service]
            { service: String, node: String, reason: String }
            => format!("all backends would go down: none passed the changed health check from {node} \
                ({reason})"),
            "correct the health check, or prepare the backends for it first";

        /// The owner did not run the changed health check, or had no result in time.
        HealthCheckNotTried "health_check_not_tried" Warning [service] { service: String, reason: String }
            => format!("the changed health check was not tested against the backends: {reason}"),
            "apply the change with --confirm-within, and watch `komainu status`";

        /// A drained or disabled backend runs on a machine that other enabled backends still use.
        MachineStillNeeded "machine_still_needed" Info [backend]
            { backend: String, address: String, needed_by: String }
            => format!("the backend's machine {address} is also needed by {needed_by}"),
            format!("before you stop the machine, run `komainu backend drain {address} --wait`");

        /// A restored backend was draining or disabled when it was removed.
        BackendRestoredInactive "backend_restored_inactive" Info [backend]
            { backend: String, state: AdminState }
            => format!("the backend is restored as {state}, because it had that state before its removal"),
            format!("run `komainu backend enable {backend}` to send it traffic");

        // Changes to certificates

        /// After a change to the certificates, no certificate covers a host.
        HostLeftWithoutCertificate "host_left_without_certificate" Warning [service]
            { service: String, host: String, hosts: u64 }
            => format!("no certificate covers this host, so clients will reject the connection (total hosts \
                without a certificate: {hosts})"),
            "add a certificate with `komainu certificate add NAME CHAIN.pem KEY.pem`";

        /// The upload would replace a certificate that a service presents to its clients.
        CertificateInUse "certificate_in_use" Warning [certificate] { certificate: String, services: String }
            => format!("the certificate is in use by {services}, and replacing it cannot be undone");

        /// A host of a service would no longer have a certificate.
        CertificateHostsLost "certificate_hosts_lost" Warning [certificate]
            { certificate: String, hosts: String }
            => format!("no certificate would cover {hosts}, so clients would reject the connection");

        /// The upload would end automatic renewal with ACME.
        CertificateRenewalEnds "certificate_renewal_ends" Warning [certificate] { certificate: String }
            => "the certificate would no longer be renewed automatically";

        /// The proxies cannot serve the ACME challenge yet.
        CertificateOrderWaiting "certificate_order_waiting" Warning [certificate]
            { certificate: String, reason: String }
            => reason,
            "the certificate order starts as soon as this problem is fixed";

        /// The change was made in standalone mode, and other nodes may have different changes.
        ChangedInStandaloneMode "changed_in_standalone_mode" Warning [] {}
            => "this node is in standalone mode, so no other node has the change yet",
            "if the absent node has newer changes, check `komainu conflict` after it has returned";

        /// The uploaded certificate is not valid yet.
        UploadNotYetValid "upload_not_yet_valid" Warning [] { not_before: String }
            => format!("the certificate is not valid before {not_before}, and clients reject it until then");

        /// The uploaded certificate expires soon.
        UploadExpiresSoon "upload_expires_soon" Warning [] { not_after: String }
            => format!("the certificate expires on {not_after}");

        /// The uploaded chain lacks the certificate of the issuer.
        UploadChainIncomplete "upload_chain_incomplete" Warning [] { issuer: String }
            => format!("the chain has no certificate of its issuer \"{issuer}\", so clients that do not know \
                this issuer reject the certificate; upload the full chain, which most CAs provide as \
                fullchain.pem");

        /// The uploaded certificate has no subject alternative names.
        UploadWithoutHosts "upload_without_hosts" Warning [] {}
            => "the certificate has no subject alternative names, so current clients reject it for every \
                host";

        /// The uploaded key uses the curve P-521, which some browsers reject.
        UploadCurveUnsupported "upload_curve_unsupported" Warning [] {}
            => "the key uses the curve P-521, which some browsers do not support; all browsers support P-256";
    }
}
