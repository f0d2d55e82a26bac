//! Warns when a change turns on compression although a balancer's HAProxy handles it badly.

use komainu_http::proxy::version::has_unsafe_compression;
use komainu_proto::admin::NodeShowResponse;
use komainu_proto::cluster::{DetailsQuery, node_answer::Answer, node_query::Query};
use komainu_proto::diagnostics::{ChangeWarning, FieldWarning};
use komainu_proto::domain::{Document, Service};
use komainu_state::State;
use prost::Message;

use crate::api::context::Context;
use crate::api::query::query_node;
use crate::api::status::backend_machines::join_names;
use crate::api::status::failures::balancers;

/// Returns one warning for all services that `document` starts to compress.
pub(super) async fn old_proxy_warning(
    context: &Context,
    state: &State,
    document: &Document,
) -> Option<FieldWarning> {
    let compresses = |service: &Service| service.http.as_ref().is_some_and(|http| http.compression);
    let is_new =
        |service: &&Service| !state.service_named(&service.name).is_some_and(|old| compresses(&old.config));
    let service: &Service = document.services.iter().filter(|service| compresses(service)).find(is_new)?;
    let view = context.cluster.current_cluster_view();
    let mut nodes: Vec<String> = Vec::new();
    for (node, name, is_alive) in balancers(&view) {
        if is_alive
            && let Ok(Answer::Details(bytes)) =
                query_node(context, node, Query::Details(DetailsQuery {})).await
            && NodeShowResponse::decode(&*bytes).is_ok_and(|details| has_unsafe_compression(&details.haproxy))
        {
            nodes.push(name.to_owned());
        }
    }
    (!nodes.is_empty()).then(|| {
        let data = ChangeWarning::CompressionWithOldProxy { nodes: join_names(&nodes) };
        FieldWarning::new(format!("service \"{}\".http.compression", service.name), "", data)
    })
}
