//! Replaces the cluster secret on all nodes while they keep running.
//!
//! The node that gets the call takes every [`Participant`] through the steps of a
//! [`Keyring`](komainu_state::keyring::Keyring). The new secret never enters the Raft log. It
//! travels under a key from an X25519 exchange, so whoever has the old secret and records the
//! traffic learns nothing.
//!
//! An interrupted rotation leaves all nodes able to talk. The next rotation starts from there with
//! another secret, because a node that has been removed in the meantime may know the first one.

mod exchange;
mod participant;
#[cfg(test)]
mod tests;

use std::time::Duration;

use komainu_proto::cluster::rotation_query::Step;
use komainu_proto::cluster::{RotationAnswer, RotationQuery};
use komainu_proto::domain::NodeId;
use komainu_state::encryption::ClusterKey;
use prost::Message as _;
use tonic::{Code, Status};

pub use self::participant::Participant;
use crate::authority::CertificateAuthority;

/// The former secret stays valid for this long after the last node has stopped using it. Messages
/// in transit arrive meanwhile, and the nodes prepare new death notices.
const OVERLAP: Duration = Duration::from_secs(2);
/// The admin API has closed the connections of the former CA's clients after this time.
const CA_RELOAD_TIME: Duration = Duration::from_millis(2500);

/// A rotation that has begun, and has changed nothing yet.
pub(crate) struct Rotation {
    id: u64,
    /// The nodes that take part, with their responses to the first step.
    nodes: Vec<(NodeId, RotationAnswer)>,
}

impl Rotation {
    /// Begins a rotation on those of `nodes` that are reachable.
    pub(crate) async fn begin<F>(
        nodes: &[NodeId],
        ask: &impl Fn(NodeId, RotationQuery) -> F,
    ) -> Result<Rotation, Status>
    where
        F: Future<Output = Result<RotationAnswer, Status>>,
    {
        let id = getrandom::u64().map_err(|error| Status::internal(error.to_string()))?;
        let mut rotation = Rotation { id, nodes: Vec::new() };
        for &node in nodes {
            match ask(node, rotation.query(Step::Begin)).await {
                Ok(answer) => rotation.nodes.push((node, answer)),
                Err(status) if status.code() == Code::Unavailable => {}
                Err(status) => {
                    let reason = format!("the secret was not changed: {}", status.message());
                    return Err(Status::failed_precondition(reason));
                }
            }
        }
        Ok(rotation)
    }

    /// Returns whether `node` takes part.
    pub(crate) fn includes(&self, node: NodeId) -> bool {
        self.nodes.iter().any(|(id, _)| *id == node)
    }

    /// Returns the first node that runs a release which cannot replace the CA.
    pub(crate) fn node_that_keeps_ca(&self) -> Option<NodeId> {
        self.nodes.iter().find(|(_, answer)| answer.ca_files.is_none()).map(|(node, _)| *node)
    }

    /// Gives all nodes a new CA instead of a new secret. Returns whether any node uses Komainu's CA.
    ///
    /// The secret must be replaced afterwards and not before, because the former CA's certificates can
    /// fetch the current secret with a join code.
    pub(crate) async fn replace_ca<F>(
        &self,
        ask: &impl Fn(NodeId, RotationQuery) -> F,
    ) -> Result<bool, Status>
    where
        F: Future<Output = Result<RotationAnswer, Status>>,
    {
        let ca = CertificateAuthority::generate().map_err(Status::internal)?;
        let mut is_used = false;
        for (node, answer) in &self.nodes {
            let Some(files) = answer.ca_files.as_ref().filter(|files| files.trusts_ca) else { continue };
            let new = ca.replacement_for(files).map_err(Status::internal)?.encode_to_vec();
            let (public_key, sealed_secret) =
                exchange::seal(&new, &answer.public_key).map_err(Status::internal)?;
            ask(*node, RotationQuery { public_key, sealed_secret, ..self.query(Step::ReplaceCa) }).await?;
            is_used = true;
        }
        if is_used {
            tokio::time::sleep(CA_RELOAD_TIME).await;
        }
        Ok(is_used)
    }

    /// Takes all nodes through the remaining steps.
    pub(crate) async fn complete<F>(&self, ask: &impl Fn(NodeId, RotationQuery) -> F) -> Result<(), Status>
    where
        F: Future<Output = Result<RotationAnswer, Status>>,
    {
        let new =
            ClusterKey::generate().map_err(|error| Status::internal(error.to_string()))?.keyring().current();
        let fingerprints_in_use: Vec<Vec<u8>> =
            self.nodes.iter().map(|(_, node)| node.fingerprint.clone()).collect();
        for (node, answer) in &self.nodes {
            let (public_key, sealed_secret) =
                exchange::seal(&new.0, &answer.public_key).map_err(Status::internal)?;
            let fingerprints_in_use = fingerprints_in_use.clone();
            ask(
                *node,
                RotationQuery { public_key, sealed_secret, fingerprints_in_use, ..self.query(Step::Accept) },
            )
            .await?;
        }
        for (node, _) in &self.nodes {
            ask(*node, self.query(Step::Activate)).await?;
        }
        tokio::time::sleep(OVERLAP).await;
        for (node, _) in &self.nodes {
            ask(*node, self.query(Step::Retire)).await?;
        }
        Ok(())
    }

    fn query(&self, step: Step) -> RotationQuery {
        RotationQuery { id: self.id, step: step.into(), ..RotationQuery::default() }
    }
}
