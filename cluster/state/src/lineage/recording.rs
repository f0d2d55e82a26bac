//! Decides which commands are an administrator's changes, and records them in the lineage.

use std::sync::Arc;

use komainu_proto::diagnostics::EventData;

use super::{Access, ChangeId, Lineage};
use crate::author::is_automatic_author;
use crate::change::{Change, Command};
use crate::events::Event;
use crate::limits::MAX_EVENTS;
use crate::model::State;

impl State {
    /// Adds a command that has changed the state to the lineage, if it came from an administrator.
    pub(crate) fn record_in_lineage(&mut self, command: &Command) {
        if let Some(access) = administrators_change(command) {
            Arc::make_mut(&mut self.lineage).record(ChangeId::new(self.index, command.wall_ms), access);
        }
    }

    /// Derives the lineage of a state that an earlier release stored from the state's events.
    pub(crate) fn derive_lineage_from_events(&mut self) {
        let mut lineage = Lineage::default();
        for event in &self.events {
            if let Some(access) = administrators_event(event) {
                lineage.record(ChangeId::of_event(event), access);
            }
        }
        // The events of all changes have expired. An ID that no other state has ensures that this
        // state is never taken for an older one.
        let has_lost_events = self.revision > 0 && self.events.len() >= MAX_EVENTS;
        if let Some(oldest) = self.events.front().filter(|_| lineage.is_empty() && has_lost_events) {
            lineage.record(ChangeId::of_event(oldest), Vec::new());
        }
        self.lineage = Arc::new(lineage);
    }
}

/// Returns whether a command is an administrator's change, which must never be lost.
pub fn is_administrators_change(command: &Command) -> bool {
    administrators_change(command).is_some()
}

/// Classifies every command. Returns the access that an administrator's change affects, or `None`
/// for a command that the cluster would repeat by itself if it were lost.
fn administrators_change(command: &Command) -> Option<Vec<Access>> {
    match &command.change {
        Change::Apply { .. }
        | Change::ApplyAndVerify { .. }
        | Change::ApplyAndTakeOver { .. }
        | Change::Restore { .. }
        // A manager such as Ansible does not repeat a change by itself.
        | Change::ManagedServices(_)
        | Change::ServiceAdd { .. }
        | Change::ServiceRemove { .. }
        | Change::BackendAdd { .. }
        | Change::BackendRemove { .. }
        | Change::BackendWeight { .. }
        | Change::BackendAdmin { .. }
        | Change::MachineAdmin { .. }
        | Change::GuardedDrain { .. }
        | Change::EnableAndVerify { .. }
        | Change::ServiceMaintenance { .. }
        | Change::AddressList(_)
        | Change::ClientBlock { .. }
        | Change::ClientUnblock { .. }
        | Change::CertificatePut { .. }
        | Change::CertificatePutAndVerify { .. }
        | Change::CertificateRemove { .. }
        | Change::SigningRequestAdd { .. }
        | Change::SigningRequestComplete { .. }
        | Change::SigningRequestCancel { .. }
        | Change::AcmeAccount { .. }
        | Change::CertificateOrder { .. }
        | Change::AdminCertificateRevoke { .. }
        | Change::AlertPut { .. }
        | Change::AlertRemove { .. }
        | Change::NodeDrain { .. }
        | Change::ConflictRestore { .. }
        | Change::ConflictDiscard { .. } => Some(Vec::new()),
        Change::DnsProvider(change) => change.is_by_administrator().then(Vec::new),
        // Timeouts and verdicts confirm and roll back too.
        Change::Confirm { .. } | Change::Rollback { .. } => {
            (!is_automatic_author(&command.who)).then(Vec::new)
        }
        Change::UserAdd { name, totp: Some(_), .. } => {
            Some([user_access(name, true, true), vec![Access::SecondFactor(name.clone())]].concat())
        }
        Change::UserTotp { name, .. } | Change::UserEnrol { name, .. } => Some(vec![Access::SecondFactor(name.clone())]),
        Change::LoginPut { method } => Some(vec![Access::LoginMethod(method.name.clone())]),
        Change::LoginRemove { name } => Some(vec![Access::LoginMethod(name.clone())]),
        Change::UserAdd { name, .. } | Change::UserRemove { name } => Some(user_access(name, true, true)),
        Change::UserSet { name, role, password } => {
            Some(user_access(name, role.is_some(), password.is_some()))
        }
        Change::NodeJoin { node } => Some(vec![Access::Membership(node.id)]),
        Change::NodeLeave { node } => Some(vec![Access::Membership(*node)]),
        // A merge sets the lineage itself.
        Change::Merge { .. }
        // A switchover concerns the owners of the moment, and they change when nodes rejoin.
        | Change::Switchover { .. }
        // Revisions that return in a merge do no harm, so their deletion must not cause a conflict.
        | Change::HistoryDiscard { .. }
        // DNS and the CA give the same answers again.
        | Change::ServerMoved { .. }
        | Change::PoolResolved { .. }
        | Change::OrderProgress { .. }
        | Change::AutomaticOrders { .. }
        // These are observations and decisions of the running nodes.
        | Change::Proxy { .. }
        | Change::BackendExclusion { .. }
        | Change::CutoverProgress { .. }
        | Change::BackendVerdict { .. }
        | Change::DrainExpired { .. }
        | Change::MaintenanceExpired { .. }
        | Change::ClientBlockExpired { .. }
        | Change::PoolDrainExpired { .. }
        | Change::Health { .. }
        | Change::Assign { .. }
        | Change::Release { .. }
        | Change::SlowStart { .. }
        | Change::Settle { .. }
        | Change::Free { .. }
        | Change::SetAside { .. }
        | Change::AlertReported { .. }
        | Change::AlertTrouble { .. }
        | Change::MemberPut { .. }
        | Change::MemberRemove { .. } => None,
    }
}

/// Classifies an event of release 0.7.0 or earlier, as [`administrators_change`] classifies its
/// command.
fn administrators_event(event: &Event) -> Option<Vec<Access>> {
    let user = |role, password| Some(user_access(&event.subject, role, password));
    match &event.data {
        EventData::ConfigurationChanged { action, .. } => {
            (event.as_automatic_rollback().is_none() && !action.contains(" leads to ")).then(Vec::new)
        }
        EventData::RevisionConfirmed { .. } | EventData::BackendAdminChanged { .. } => {
            (!is_automatic_author(&event.who)).then(Vec::new)
        }
        EventData::UserAdded { .. } | EventData::UserRemoved {} => user(true, true),
        EventData::UserRoleChanged { .. } => user(true, false),
        EventData::UserPasswordChanged {} => user(false, true),
        EventData::CertificateStored { .. }
        | EventData::CertificateRemoved {}
        | EventData::AcmeAccountSet { .. }
        | EventData::CertificateOrdered { .. }
        | EventData::AdminCertificateRevoked { .. }
        | EventData::AlertReceiverSet { .. }
        | EventData::AlertReceiverRemoved {}
        | EventData::NodeDrained {}
        | EventData::NodeEnabled {}
        | EventData::JoinRequested { .. }
        | EventData::JoinCancelled {}
        | EventData::LeaveRequested {} => Some(Vec::new()),
        _ => None,
    }
}

fn user_access(name: &str, role: bool, password: bool) -> Vec<Access> {
    let role = role.then(|| Access::Role(name.to_owned()));
    role.into_iter().chain(password.then(|| Access::Password(name.to_owned()))).collect()
}
