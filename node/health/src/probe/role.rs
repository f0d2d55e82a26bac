//! Compares a database server's replication role with the role that a check requires.

use komainu_proto::domain::{HealthCheck, ReplicationRole};

/// Returns a description of the server's replication role. Returns an error if the check requires a
/// different role.
pub(super) fn verify_replication_role(check: &HealthCheck, is_replica: bool) -> Result<String, String> {
    let actual = if is_replica { ReplicationRole::Replica } else { ReplicationRole::Primary };
    match check.role {
        Some(required) if required != actual => Err(format!("role is {actual}, expected {required}")),
        _ => Ok(format!("responded as {actual}")),
    }
}
