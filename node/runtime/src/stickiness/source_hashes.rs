//! Commits the changes that [keep the source IP hashes](komainu_state::placement) of other services.

use komainu_cluster::{ClusterHandle, ProposeError};
use komainu_proto::former_defaults::FORMAT_OF_CURRENT_DEFAULTS;
use komainu_state::Change;

/// Stores `hash_by` in each service whose clients `change` would otherwise move.
///
/// # Errors
/// Fails if the cluster cannot take a change now.
pub async fn protect_from(
    change: &Change,
    cluster: &ClusterHandle,
    author: &str,
) -> Result<(), ProposeError> {
    let view = cluster.current_cluster_view();
    if view.all_members_read_format(FORMAT_OF_CURRENT_DEFAULTS) {
        for protection in view.state.changes_that_keep_hashes(change) {
            cluster.propose(protection, author).await?;
        }
    }
    Ok(())
}
