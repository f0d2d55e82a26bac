//! Declares the role that each call of the admin API needs.

use komainu_proto::domain::UserRole;
use tonic::Status;
use tracing::warn;

use crate::audit::AUDIT_LOG_TARGET;
use crate::identity::Caller;

/// Returns the lowest role that may make a call, given the call's name in `admin.proto`.
///
/// A call that is not listed needs `admin`. Some requests need more than the minimum: `Apply`,
/// `Restore` and `BackendDrain` need `operator` unless they are dry runs, and some changes need `admin` (see
/// `review/authorization.rs`). `ManagedServicesSet` needs `operator` or the group's manager.
pub fn minimum_role(call: &str) -> UserRole {
    match call {
        "Version"
        | "Status"
        | "Apply"
        | "Restore"
        | "BackendDrain"
        | "Export"
        | "ManagedServicesGet"
        | "ManagedServicesSet"
        | "History"
        | "ConflictList"
        | "DowngradeCheck"
        | "Verdict"
        | "CertificateList"
        | "SigningRequestList"
        | "ClientShow"
        | "ClientUsage"
        | "ClientBlockList"
        | "AddressListList"
        | "AddressListGet"
        | "AddressListLoad"
        | "AddressListAdd"
        | "AddressListRemove"
        | "AddressListDelete"
        | "CertificateAccount"
        | "DnsProviderShow"
        | "AdminCertificateListRevoked"
        | "MachineList"
        | "NodeList"
        | "NodeShow"
        | "UserList"
        | "LoginList"
        | "AlertList"
        | "Flows"
        | "BackendVerdict"
        | "Failures"
        | "Requests"
        | "Visit"
        | "Trace"
        | "Events"
        | "Report" => UserRole::Viewer,
        "Confirm"
        | "Rollback"
        | "ServiceAdd"
        | "ServiceRemove"
        | "BackendAdd"
        | "BackendRemove"
        | "BackendSetAdmin"
        | "BackendEnable"
        | "ServiceSetMaintenance"
        | "ClientReset"
        | "ClientBlock"
        | "ClientUnblock"
        | "BackendSetWeight"
        | "BackendCertificates"
        | "CertificateAdd"
        | "CertificatePreview"
        | "CertificateRemove"
        | "SigningRequestCreate"
        | "SigningRequestCancel"
        | "CertificateOrder"
        | "CertificateAccountSet"
        | "Switchover"
        | "NodeDrain"
        | "AlertTest" => UserRole::Operator,
        _ => UserRole::Admin,
    }
}

/// Checks that the caller has the required role (`needs`) or a higher one.
///
/// # Errors
/// Returns `PERMISSION_DENIED`, and writes the attempt to the audit log.
pub fn require_role(caller: &Caller, needs: UserRole) -> Result<(), Status> {
    let Caller { name: who, role, .. } = caller;
    if *role >= needs {
        return Ok(());
    }
    warn!(target: AUDIT_LOG_TARGET, who, %role, %needs, "permission denied");
    Err(Status::permission_denied(format!(
        "{who}: has the role {role}, and this needs {needs} permissions; use an account or certificate with \
         the role {needs}"
    )))
}

/// Checks that the caller is an admin. `reason` says why the request needs one.
///
/// # Errors
/// Fails like [`require_role`].
pub fn require_admin(caller: &Caller, reason: &str) -> Result<(), Status> {
    require_role(caller, UserRole::Admin)
        .map_err(|status| Status::permission_denied(format!("{reason}: {}", status.message())))
}

#[cfg(test)]
mod tests {
    use prost_reflect::DescriptorPool;
    use prost_reflect::prost_types::method_options::IdempotencyLevel;

    use super::*;

    #[test]
    fn viewers_may_make_exactly_the_read_only_calls_and_dry_runs() {
        let pool = DescriptorPool::decode(komainu_proto::FILE_DESCRIPTOR_SET).unwrap();
        for call in pool.get_service_by_name("komainu.admin.v1.Admin").unwrap().methods() {
            let options = call.method_descriptor_proto().options.clone().unwrap_or_default();
            let is_read_only = options.idempotency_level() == IdempotencyLevel::NoSideEffects;
            let has_dry_run = call.input().get_field_by_name("dry_run").is_some();
            let allows_viewers = minimum_role(call.name()) == UserRole::Viewer;
            assert_eq!(allows_viewers, is_read_only || has_dry_run, "{}", call.name());
        }
    }
}
