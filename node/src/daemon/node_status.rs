//! Collects the node's own status: warnings, metrics, readiness and the line in `systemctl status`.

use std::sync::Arc;

use komainu_admin::api::Context;
use komainu_admin::api::context::WarningSource;
use komainu_admin::api::status::warnings;
use komainu_admin::authority::expiry;
use komainu_admin::metrics;
use komainu_admin::metrics::flow_sync::FlowSyncSnapshot;
use komainu_admin::metrics::snapshot::{DataPathSnapshot, MetricsSnapshot};
use komainu_cluster::ClusterView;
use komainu_config::NodeConfig;
use komainu_http::acme;
use komainu_http::proxy::certificate;
use komainu_http::proxy::statistics::to_backend_counters;
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::Role;
use komainu_state::api::DataPath;
use komainu_state::encryption::ClusterKey;
use komainu_system::disk::low_space_warning;
use komainu_system::logging;
use tokio::runtime::Handle;

/// Returns the source of the warnings that balancers and witnesses have in common.
/// `of_components` returns those of the daemon's own components, such as its listeners.
pub(super) fn daemon_warning_source(
    config: &NodeConfig,
    cluster_secret: Option<ClusterKey>,
    of_components: impl Fn() -> Vec<Warning> + Send + Sync + 'static,
) -> WarningSource {
    let config = config.clone();
    Arc::new(move |view| {
        let mut warnings = Vec::from_iter(not_a_member_warning(view));
        warnings.extend(
            view.unmerged_states.iter().map(|state| Warning::StateNotMerged { revision: state.revision }),
        );
        warnings.extend(logging::dropped_lines_warning());
        warnings.extend(of_components());
        warnings.extend(low_space_warning(&config.data_dir));
        warnings.extend(expiry::expiry_warnings(
            &config,
            &view.state,
            (certificate::now_ms() / 1000).cast_signed(),
        ));
        warnings.extend(acme::expiry::expiry_warnings(&view.state, cluster_secret.as_ref()));
        warnings.extend(certificate::missing_certificate_warnings(&view.state));
        warnings.extend(acme::host_status::order_warnings(&view.state, certificate::now_ms()));
        warnings
    })
}

/// The source of the metrics and the readiness of this node.
pub(super) struct NodeStatus(pub(super) Context);

impl NodeStatus {
    /// Returns the status line for `systemctl status`.
    pub(super) fn status_line(view: &ClusterView) -> String {
        let name = |id| view.members.iter().find(|m| m.node.id == id).map_or("?", |m| m.node.name.as_str());
        let leader = match view.leader {
            Some(leader) => format!("leader {}", name(leader)),
            None => "no leader".to_owned(),
        };
        if view.node.role == Role::Witness {
            return format!("witness; {leader}");
        }
        let own: Vec<&str> = view
            .state
            .groups
            .iter()
            .filter(|g| g.owner == Some(view.node.id))
            .map(|g| g.config.name.as_str())
            .collect();
        let all_active_groups =
            view.state.groups.iter().filter(|g| g.config.all_active && g.owner != Some(view.node.id));
        let all_active_groups: Vec<&str> = all_active_groups
            .filter(|g| view.forwarding_nodes(g).contains(&view.node.id))
            .map(|g| g.config.name.as_str())
            .collect();
        match (own.is_empty(), view.leader) {
            (true, _) if !all_active_groups.is_empty() => {
                format!("forwards for {}; {leader}", all_active_groups.join(", "))
            }
            (true, _) => format!("standby; {leader}"),
            // Without a leader the leases are not renewed, so they will have expired before anyone
            // reads this status line.
            (false, None) => format!(
                "no leader: this node cannot renew its VIP lease for \
                {}",
                own.join(", ")
            ),
            (false, Some(_)) => format!("owner of {}; {leader}", own.join(", ")),
        }
    }
}

/// Returns a warning if this node receives a cluster's heartbeats but is not a member of that
/// cluster.
fn not_a_member_warning(view: &ClusterView) -> Option<Warning> {
    let me = &view.node;
    // Skip this warning if a member already has this node's name. The node cannot join then, and
    // the cluster layer reports the name conflict.
    // A node with a copy of the state is a member already, and waits for the leader's snapshot.
    let waits = view.leader.is_some_and(|l| l != me.id)
        && view.state_copy.is_none()
        && view.state.members.iter().all(|m| m.node.id != me.id && m.node.name != me.name);
    waits.then(|| Warning::NotAdmitted { command: me.join_command() })
}

impl metrics::MetricsSource for NodeStatus {
    fn snapshot(&self) -> MetricsSnapshot {
        let NodeStatus(context) = self;
        let (view, balancer) = (self.view(), context.balancer.as_deref());
        let data_path = balancer.map(|balancer| {
            let (lane, http) = (balancer.lane(), balancer.proxy_statistics.poll_backends(&view.state));
            let mut counters = lane.counters();
            counters.backends.extend(http.iter().map(to_backend_counters));
            DataPathSnapshot {
                kind: lane.kind().as_str(),
                attach_mode: lane.attach_mode(),
                interfaces: lane.links(),
                counters,
                http_counters: http,
                response_times: balancer.proxy_statistics.response_times().totals(),
                limited_requests: balancer.proxy_statistics.response_times().client_usage.limited_requests(),
                installed_log_index: balancer.data_path.installed_tables_log_index(),
                forwarding_tables_rejected: balancer
                    .table_install_status()
                    .rejected_forwarding_plan
                    .is_some(),
                capacity: balancer.capacity.usage(),
                flow_sync: balancer.data_path.flow_sync().map(FlowSyncSnapshot::from_flow_sync),
            }
        });
        let (now, secret) = (certificate::now_ms(), context.cluster_secret.as_ref());
        let expiring = view.state.certificates.iter().filter(|c| certificate::expires_soon(c, secret, now));
        MetricsSnapshot {
            tracked_checks: balancer.map(|b| b.tracked_checks.results(&view.state)).unwrap_or_default(),
            warnings: warnings::conditions(context, &view),
            // `block_on` is allowed here, because the metrics snapshot is taken on a blocking
            // thread of the runtime.
            peer_warnings: Handle::current().block_on(warnings::query_peer_warnings(&context.cluster, &view)),
            expiring_certificates: expiring.map(|c| c.name.clone()).collect(),
            cluster_view: view,
            is_eligible_to_own_vips: balancer.is_some_and(|b| b.is_eligible()),
            data_path,
            health_checks: balancer.map(|b| b.health_checker.statuses()).unwrap_or_default(),
            vip_move_progress: balancer.map(|b| b.owner_hook_progress.move_progress()).unwrap_or_default(),
            excluded_backends: balancer.map(|b| b.exclusions.current()).unwrap_or_default(),
            client_totals: balancer.map(|b| b.outcomes.totals()).unwrap_or_default(),
            exclusion_counts: balancer.map(|b| b.exclusions.counts()).unwrap_or_default(),
            vip_probe_results: balancer.map(|b| b.vip_probes.service_results()).unwrap_or_default(),
            uptime: context.daemon_started_at.elapsed(),
            log_lines_dropped: logging::dropped_line_count(),
            version: env!("CARGO_PKG_VERSION"),
        }
    }

    fn not_ready_reasons(&self) -> Vec<String> {
        let mut reasons = Vec::new();
        if self.0.cluster.cluster_view_watch().borrow().leader.is_none() {
            reasons.push("the cluster has no leader, or this node cannot reach it".to_owned());
        }
        if let Some(balancer) = &self.0.balancer {
            if balancer.data_path.installed_tables_log_index() == 0 {
                reasons.push("the forwarding tables are not installed yet".to_owned());
            }
            reasons.extend(balancer.table_install_status().warnings().iter().map(ToString::to_string));
        }
        reasons
    }

    fn view(&self) -> ClusterView {
        self.0.cluster.current_cluster_view()
    }
}

#[cfg(test)]
mod tests {
    use komainu_cluster::{MemberView, QuorumKind};
    use komainu_config::document;
    use komainu_proto::diagnostics::testing::assert_raised_and_cleared;
    use komainu_proto::domain::NodeId;
    use komainu_protocol::flowsync::PeerStatus;
    use komainu_runtime::balancer::conditions::unsynced_standby_warnings;
    use komainu_state::api::NodeIdentity;
    use komainu_state::{Change, Command, Member, State};

    use super::*;

    const ONE_GROUP_CONFIG_TOML: &str = "[[group]]\nname = \"web\"\nvips = [\"192.0.2.100\"]\n";

    /// Returns the cluster view of node 4, which owns the cluster's only group.
    fn sample_cluster_view(role: Role, leader: Option<u64>) -> ClusterView {
        let document = document::parse("services.toml", ONE_GROUP_CONFIG_TOML).unwrap().document;
        let mut state = State::default();
        let change = Change::Apply { document, if_revision: None, confirm_within_ms: None };
        state.apply(1, &Command::from_leader(0, change)).unwrap();
        let mut group = (*state.groups[0]).clone();
        group.owner = Some(NodeId(4));
        state.groups[0] = group.into();
        let address = "192.0.2.4:7800".parse().unwrap();
        ClusterView {
            state: Arc::new(state),
            node: NodeIdentity { id: NodeId(4), name: "lb4".to_owned(), role, address },
            raft_id: 4,
            leader: leader.map(NodeId),
            term: 1,
            is_voter: false,
            members: vec![],
            leases: vec![],
            quorum_kind: QuorumKind::Witness,
            is_standalone_mode: false,
            pair_status: komainu_protocol::consensus::TwoNodeClusterStatus::unpaired("a test"),
            warnings: vec![],
            log_has_busy_backend: false,
            redundancy: Default::default(),
            state_copy: None,
            has_lost_state: false,
            unmerged_states: Vec::new(),
            heartbeat_stall_stats: Default::default(),
            snapshot_taken_at: komainu_state::time::Instant(0),
        }
    }

    #[test]
    fn an_owner_without_a_leader_is_not_shown_as_owner() {
        assert_eq!(
            NodeStatus::status_line(&sample_cluster_view(Role::Balancer, None)),
            "no leader: this node cannot renew its VIP lease for web"
        );
        assert!(
            NodeStatus::status_line(&sample_cluster_view(Role::Balancer, Some(1)))
                .starts_with("owner of web; leader")
        );
        assert_eq!(NodeStatus::status_line(&sample_cluster_view(Role::Witness, None)), "witness; no leader");
    }

    #[test]
    fn owner_warns_about_unsynchronised_standbys() {
        let mut view = sample_cluster_view(Role::Balancer, Some(4));
        let other = NodeIdentity {
            id: NodeId(5),
            name: "lb5".to_owned(),
            role: Role::Balancer,
            address: "192.0.2.5:7800".parse().unwrap(),
        };
        view.members.push(MemberView {
            node: other,
            raft_id: Some(5),
            is_voter: true,
            alive: true,
            since_last_heartbeat: None,
            version: String::new(),
            format: None,
            health: None,
            forwards_active_active_groups: false,
        });
        let peer = |caught_up| PeerStatus {
            node: NodeId(5),
            is_reachable: true,
            caught_up,
            unapplied_change_count: caught_up.then_some(0),
            full_sync_count: 1,
            retransmit_count: 0,
        };
        assert!(unsynced_standby_warnings(&view, vec![peer(true)]).is_empty());
        assert!(
            unsynced_standby_warnings(&view, vec![peer(false)])
                == [Warning::StandbyNotSynchronised { node: "lb5".to_owned() }]
        );
        // An unreachable node gets a different warning, and a node that owns no group sends no
        // flows.
        view.members[0].alive = false;
        assert!(unsynced_standby_warnings(&view, vec![peer(false)]).is_empty());
        view.members[0].alive = true;
        view.node.id = NodeId(9);
        assert!(unsynced_standby_warnings(&view, vec![peer(false)]).is_empty());
    }

    #[test]
    fn non_member_warning_includes_the_join_command() {
        let warning =
            not_a_member_warning(&sample_cluster_view(Role::Balancer, Some(1))).unwrap().to_string();
        assert!(warning.contains("komainu node join 4 lb4 192.0.2.4:7800 --role balancer"), "{warning}");
        // Expect a warning only if another node is the leader. Otherwise this node may still create
        // the cluster itself.
        assert_eq!(not_a_member_warning(&sample_cluster_view(Role::Balancer, None)), None);
        assert_eq!(not_a_member_warning(&sample_cluster_view(Role::Balancer, Some(4))), None);
    }

    #[test]
    fn daemon_warns_until_its_node_is_admitted_and_its_former_state_is_merged() {
        let config: NodeConfig = "id = 4\nname = \"lb4\"\nrole = \"witness\"\n".parse().unwrap();
        let warnings = daemon_warning_source(&config, None, Vec::new);
        let mut view = sample_cluster_view(Role::Witness, Some(1));
        view.unmerged_states.push(view.state.clone());
        let outside = warnings(&view);
        let member = Member { raft_id: 4, node: view.node.clone(), voter: true, format: 0 };
        Arc::make_mut(&mut view.state).members.push(member);
        let admitted = warnings(&view);
        assert_raised_and_cleared("not_admitted", outside, &admitted);
        view.unmerged_states.clear();
        assert_raised_and_cleared("state_not_merged", admitted, warnings(&view));
    }
}
