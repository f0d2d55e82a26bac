//! The catalogue of events: things that happened at one moment.
//!
//! The entries have the same form as those of [`Warning`](super::Warning). The subject of an event
//! is stored separately, so no entry lists subject fields. Codes and field names are released and
//! stored: never change them.

use super::catalogue::catalogue;
use super::detail::HexId;
use crate::vocabulary::{AdminState, Health, Role, UserRole};

fn format_disable_deadline(seconds: u64) -> String {
    if seconds == 0 { String::new() } else { format!(", disabled in {seconds} s") }
}

fn count_of_changes(count: u64) -> String {
    if count == 1 { "1 change".to_owned() } else { format!("{count} changes") }
}

fn count_of_connections(count: u64) -> String {
    if count == 1 { "1 connection".to_owned() } else { format!("{count} connections") }
}

fn describe_voting_status(is_voter: bool) -> &'static str {
    if is_voter { "voting" } else { "not voting for now" }
}

fn name_or_none(name: &str) -> &str {
    if name.is_empty() { "none" } else { name }
}

/// Joins the non-empty lists with semicolons, and prefixes each with its label.
fn join_labelled_lists(lists: &[(&str, &String)]) -> String {
    let filled = lists.iter().filter(|(_, list)| !list.is_empty());
    filled.map(|(label, list)| format!("{label} {list}")).collect::<Vec<_>>().join("; ")
}

catalogue! {
    /// The kind of an event, with its values.
    #[derive(serde::Serialize, serde::Deserialize)]
    #[serde(tag = "code", rename_all = "snake_case")]
    EventData {
        /// The cluster configuration was changed.
        ConfigurationChanged "configuration_changed" Info [] { revision: u64, action: String, changes: u64 }
            => format!("revision {revision}: {action}, {}", count_of_changes(*changes));

        /// A revision was applied with a confirmation deadline.
        ConfirmationPending "confirmation_pending" Info [] { revision: u64, seconds: u64 }
            => format!("revision {revision} will be rolled back in {seconds} s unless it is confirmed");

        /// A pending revision was confirmed.
        RevisionConfirmed "revision_confirmed" Info [] { revision: u64 }
            => format!("revision {revision} confirmed");

        /// The cluster began to serve the VIPs of a change with `--take-over`.
        AddressesTakenOver "addresses_taken_over" Info [] { revision: u64, addresses: String }
            => format!("revision {revision} has taken over {addresses}");

        /// A revision was not rolled back, because the former holder of its VIPs no longer served them.
        RevisionKept "revision_kept" Warning [] { revision: u64, addresses: String }
            => format!("revision {revision} was not rolled back, because no other machine serves {addresses}");

        /// The cluster rolled a revision back by itself. Alerts and the timeline derive this event from
        /// `configuration_changed`, so `komainu events` omits it.
        RevisionRolledBack "revision_rolled_back" Warning [] { revision: u64, reason: String }
            => format!("revision {revision} was rolled back automatically: {reason}");

        /// A node discarded the changes that it made during a split brain, and saved them in a
        /// file.
        ChangesSetAside "changes_set_aside" Warning [] { file: String }
            => format!("the configuration changes that this node made during the split brain were saved in {file}");

        /// A node rejoined with changes that the cluster lacked, and the cluster adopted its state.
        StateAdopted "state_adopted" Info [] { revision: u64 }
            => format!("the cluster adopted this node's newer state, with revision {revision}");

        /// A node rejoined after both it and the cluster had been changed. Its state is kept.
        ConflictKept "conflict_kept" Warning [] { id: u64 }
            => format!("this node's state conflicts with the cluster's, and is kept as conflict {id}");

        /// An administrator activated the state that had lost a conflict.
        ConflictRestored "conflict_restored" Info [] { id: u64 }
            => format!("the state of conflict {id} was restored");

        /// An administrator deleted the state that had lost a conflict.
        ConflictDiscarded "conflict_discarded" Info [] { id: u64 }
            => format!("the state of conflict {id} was deleted");

        /// An administrator deleted earlier revisions from the history, to prepare a downgrade.
        RevisionsDiscarded "revisions_discarded" Info [] { revisions: String }
            => format!("these revisions were deleted from the history: {revisions}");

        /// A backend was enabled, drained or disabled.
        BackendAdminChanged "backend_admin_changed" Info [] { previous: AdminState, state: AdminState, deadline_s: u64 }
            => format!("{previous} -> {state}{}", format_disable_deadline(*deadline_s));

        /// The backends of `backend enable --verify` have passed their verification.
        BackendVerified "backend_verified" Info [] { verification: u64, evidence: String }
            => format!("verified: {evidence}");

        /// The backends of `backend enable --verify` got the verdict `bad`, or none in time.
        BackendVerificationFailed "backend_verification_failed" Warning [] { verification: u64, verdict: String, evidence: String }
            => format!("the verification failed with the verdict {verdict}: {evidence}");

        /// The maintenance of a service was started or changed.
        MaintenanceStarted "maintenance_started" Info [] { reason: String, allow: String, duration_s: u64 }
            => describe_maintenance(reason, allow, *duration_s);

        /// The maintenance of a service ended.
        MaintenanceEnded "maintenance_ended" Info [] {}
            => "the maintenance ended";

        /// An address list was created or changed.
        AddressListChanged "address_list_changed" Info [] { list: String, networks: u64, changes: String }
            => format!("address list {list}: {changes} ({networks} in all)");

        /// An address list was deleted.
        AddressListDeleted "address_list_deleted" Info [] { list: String }
            => format!("address list {list} was deleted");

        /// A client was blocked on all services.
        ClientBlocked "client_blocked" Info [] { client: String, reason: String, duration_s: u64 }
            => describe_block(client, reason, *duration_s);

        /// The block of a client ended.
        ClientUnblocked "client_unblocked" Info [] { client: String }
            => format!("client {client} is no longer blocked");

        /// A backend failed its health check.
        BackendDown "backend_down" Warning [] { previous: Health, reason: String }
            => format!("{previous} -> down: {reason}");

        /// A backend passed its health check.
        BackendUp "backend_up" Info [] { previous: Health, reason: String }
            => format!("{previous} -> up: {reason}");

        /// The health state of a backend is no longer known.
        BackendHealthUnknown "backend_health_unknown" Info [] { previous: Health, reason: String }
            => format!("{previous} -> unknown: {reason}");

        /// The passive health checks of a balancer excluded a backend that failed real clients.
        BackendExcluded "backend_excluded" Info [] { node: String, evidence: String }
            => format!("excluded on {node}: {evidence}");

        /// An excluded backend gets its full share of new connections again.
        BackendReadmitted "backend_readmitted" Info [] { node: String, reason: String }
            => format!("readmitted on {node}: {reason}");

        /// A balancer reset the connections of a broken backend that were not transferring data. Only that node
        /// records the event, so `events --follow` and the metrics omit it.
        BrokenBackendReset "broken_backend_reset" Warning [] { node: String, connections: u64 }
            => format!("{node} reset {} without a transfer in progress, because the backend stays broken",
                       count_of_connections(*connections));

        /// A backend of a service with `expected_backends = 1` lost its connections, because another backend took its
        /// role. Only the owner records the event, so `events --follow` and the metrics omit it.
        BackendRoleMoved "backend_role_moved" Warning [] {}
            => "all connections were reset, because another backend has taken over the role";

        /// Another backend became the active backend of an `active_backup` service. An empty name
        /// means none.
        ActiveBackendChanged "active_backend_changed" Warning [] { previous: String, backend: String }
            => format!("active backend: {} -> {}", name_or_none(previous), name_or_none(backend));

        /// DNS changed the backends of a service. Each field lists endpoints and may be empty.
        BackendPoolChanged "backend_pool_changed" Info [] { added: String, draining: String, removed: String, updated: String }
            => join_labelled_lists(&[("added", added), ("draining", draining), ("removed", removed), ("updated", updated)]);

        /// The services of a group that belongs to a manager were changed. Each field lists names and
        /// may be empty.
        ManagedServicesChanged "managed_services_changed" Info [] { added: String, changed: String, removed: String }
            => join_labelled_lists(&[("added", added), ("changed", changed), ("removed", removed)]);

        /// The HTTP proxy of a balancer stopped serving.
        ProxyDown "proxy_down" Warning [] { reason: String }
            => format!("up -> down: {reason}");

        /// The HTTP proxy of a balancer started serving.
        ProxyUp "proxy_up" Info [] {}
            => "down -> up";

        /// An operator requested a switchover.
        SwitchoverRequested "switchover_requested" Info [] { node: String }
            => format!("switchover to {} requested", if node.is_empty() { "another node" } else { node });

        /// A VIP group was assigned to an owner.
        GroupAssigned "group_assigned" Info [] { node: String, epoch: u64 }
            => format!("assigned to {node}");

        /// A group lost its owner.
        GroupReleased "group_released" Warning [] { node: String, epoch: u64 }
            => format!("released by {node}");

        /// A group had no owner because the cluster had no quorum, or because its owner had stalled. This event is
        /// derived from the recorded outages, so `events --follow` and the metrics omit it.
        LeaseExpired "lease_expired" Critical [] { seconds: u64 }
            => format!("the lease expired during a loss of quorum or a stall of the owner; the group had \
                        no owner for {seconds} s");

        /// A node's machine or daemon did not run for long enough to endanger its leases. Only that node records
        /// the event, so `events --follow` and the metrics omit it.
        NodeStalled "node_stalled" Warning [] { duration_ms: u64 }
            => format!("the node stalled for {duration_ms} ms, as a virtual machine does in a snapshot, in a \
                        live migration or on an overloaded host");

        /// A node was admitted and is expected to join.
        JoinRequested "join_requested" Info [] { role: Role, address: String }
            => format!("the node was invited to join as {role} at {address}");

        /// An admitted node was removed before it had joined the cluster.
        JoinCancelled "join_cancelled" Info [] {}
            => "invitation to join withdrawn";

        /// A node became a member.
        NodeJoined "node_joined" Info [] { role: Role, address: String, voter: bool, raft_id: HexId }
            => format!("the node joined as {role} at {address}, {}", describe_voting_status(*voter));

        /// A member's role, address or vote changed.
        NodeChanged "node_changed" Info [] { role: Role, address: String, voter: bool }
            => format!("is now a {role} at {address}, {}", describe_voting_status(*voter));

        /// An operator requested the removal of a node.
        LeaveRequested "leave_requested" Info [] {}
            => "the node's removal from the cluster was requested";

        /// A node is no longer a member.
        NodeLeft "node_left" Info [] { raft_id: HexId }
            => "the node left the cluster";

        /// A balancer was drained.
        NodeDrained "node_drained" Info [] {}
            => "the node was drained: it forwards traffic only if no other balancer can";

        /// A drained balancer was enabled.
        NodeEnabled "node_enabled" Info [] {}
            => "enabled again";

        /// A node entered standalone mode, in which it serves without a quorum.
        StandaloneStarted "standalone_started" Warning [] { term: u64, forced: bool }
            => format!("the node entered standalone mode in Raft term {term}: \
                        {}", if *forced { "forced by an operator" } else { "the peer node is unreachable or has stopped" });

        /// A node left standalone mode.
        StandaloneEnded "standalone_ended" Info [] { peer: String }
            => format!("left standalone mode: {peer} votes again");

        /// Too many stores were damaged, empty or outdated for a quorum, and the cluster continued
        /// from the best remaining state.
        ClusterRecovered "cluster_recovered" Warning [] { revision: u64 }
            => format!("too few stores were usable for a quorum, and the cluster recovered from this \
                        node's copy of revision {revision}");

        /// A certificate was uploaded.
        CertificateStored "certificate_stored" Info [] { replaced: bool, order_cancelled: bool }
            => format!("certificate {}{}", if *replaced { "replaced" } else { "added" }, if *order_cancelled { ", and no longer renewed automatically" } else { "" });

        /// A certificate was removed.
        CertificateRemoved "certificate_removed" Info [] {}
            => "certificate removed";

        /// A certificate signing request was created.
        SigningRequestCreated "signing_request_created" Info [] {}
            => "certificate signing request created";

        /// A certificate signing request was deleted with its private key.
        SigningRequestCancelled "signing_request_cancelled" Info [] {}
            => "certificate signing request cancelled";

        /// The ACME account was set.
        AcmeAccountSet "acme_account_set" Info [] { directory: String }
            => format!("certificates are ordered from {directory}");

        /// The provider for the DNS challenge was set.
        DnsProviderSet "dns_provider_set" Info [] { provider: String, zones: String }
            => format!("the DNS challenge uses {provider} for {zones}");

        /// The provider for the DNS challenge was removed with its token.
        DnsProviderRemoved "dns_provider_removed" Info [] {}
            => "DNS provider removed";

        /// An ACME certificate was requested.
        CertificateOrdered "certificate_ordered" Info [] { hosts: String }
            => format!("certificate ordered for {hosts}");

        /// The CA issued a certificate.
        CertificateIssued "certificate_issued" Info [] { issuer: String }
            => format!("certificate issued by {issuer}");

        /// An ACME order failed.
        CertificateNotIssued "certificate_not_issued" Warning [] { reason: String }
            => format!("certificate not issued: {reason}");

        /// An alert receiver was added or changed.
        AlertReceiverSet "alert_receiver_set" Info [] { target: String }
            => format!("receives alerts at {target}");

        /// An alert receiver was removed.
        AlertReceiverRemoved "alert_receiver_removed" Info [] {}
            => "no longer receives alerts";

        /// A console user was added.
        UserAdded "user_added" Info [] { role: UserRole }
            => format!("added as {role}");

        /// A console user's role was changed.
        UserRoleChanged "user_role_changed" Info [] { role: UserRole }
            => format!("role changed to {role}");

        /// A console user's password was changed.
        UserPasswordChanged "user_password_changed" Info [] {}
            => "password changed";

        /// A console user's second factor was required or reset, so the user enrols at the next login.
        UserTotpRequired "user_totp_required" Info [] {}
            => "must enrol a second factor at the next login";

        /// A console user has enrolled a second factor.
        UserTotpEnrolled "user_totp_enrolled" Info [] {}
            => "enrolled a second factor";

        /// A console user's second factor was turned off.
        UserTotpRemoved "user_totp_removed" Info [] {}
            => "no longer needs a second factor";

        /// The login method `oidc` or `ldap` was set.
        LoginMethodSet "login_method_set" Info [] { realm: String }
            => format!("login method set for {realm}");

        /// A login method was removed.
        LoginMethodRemoved "login_method_removed" Info [] {}
            => "login method removed";

        /// A console user was removed.
        UserRemoved "user_removed" Info [] {}
            => "removed";

        /// An admin client certificate was revoked.
        AdminCertificateRevoked "admin_certificate_revoked" Info [] { serial: String }
            => format!("admin certificate {serial} revoked");

        /// An earlier release stored an event that this release does not recognise.
        Unclassified "unclassified" Info [] { text: String }
            => text.to_string();
    }
}

fn describe_maintenance(reason: &str, allow: &str, duration_s: u64) -> String {
    let mut text = "the service is in maintenance".to_owned();
    if duration_s > 0 {
        text += &format!(" for {duration_s} s");
    }
    if !allow.is_empty() {
        text += &format!(", except for {allow}");
    }
    if !reason.is_empty() {
        text += &format!(": {reason}");
    }
    text
}

fn describe_block(client: &str, reason: &str, duration_s: u64) -> String {
    let duration = if duration_s == 0 { String::new() } else { format!(" for {duration_s} s") };
    let separator = if reason.is_empty() { "" } else { ": " };
    format!("client {client} is blocked{duration}{separator}{reason}")
}
