//! Collects the support file from all nodes.
//!
//! No section is built from a private key or another stored credential, and the configuration is masked
//! as for a viewer. A backend or a script can still echo a secret into a log, so [`redaction`] removes
//! the known ones from all other text. Finally, [`file`] hides whatever looks like a secret in any section.

mod file;
mod node;
mod redaction;

use komainu_config::document;
use komainu_config::pem::{self, CERTIFICATE_LABEL, CRL_LABEL};
use komainu_proto::admin::{Event, FailuresRequest, FailuresResponse, StatusResponse, SupportFileResponse};
use komainu_proto::domain::Document;
use komainu_state::State;
use komainu_state::time::unix_time_ms;
use komainu_view::render::selection::ServiceSelection;
use komainu_view::render::status::format_status;
use komainu_view::render::time::format_timestamp;
use tokio::task::JoinSet;
use tonic::Status;

use self::file::SupportFile;
use self::node::NodeSections;
pub(super) use self::node::describe_local_node;
use self::redaction::Redactor;
use super::context::Context;
use super::status::{failures, response};
use super::{password_masking, token_masking};

/// The number of recent client failures in the file.
const MAX_FAILURES: u32 = 500;

/// The responses of the nodes.
struct ClusterResponses {
    status: StatusResponse,
    events: Vec<Event>,
    failures: FailuresResponse,
    nodes: Vec<NodeSections>,
}

/// Queries all nodes at the same time. It needs no quorum, and lists whatever it could not get.
pub(super) async fn collect(context: &Context) -> Result<SupportFileResponse, Status> {
    let mut queries = JoinSet::new();
    for member in &context.cluster.current_cluster_view().members {
        queries.spawn(node::query_sections(context.clone(), member.node.clone()));
    }
    let recent = FailuresRequest { limit: Some(MAX_FAILURES), ..FailuresRequest::default() };
    let history = context.history();
    let (status, events, failures, mut nodes) = tokio::join!(
        response::build_status(context, false),
        history.recent_events(),
        failures::list(context, recent),
        queries.join_all(),
    );
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let responses = ClusterResponses { status, events, failures: failures?, nodes };
    let context = context.clone();
    let written = tokio::task::spawn_blocking(move || write_file(&context, responses)).await;
    written.map_err(|error| Status::internal(error.to_string()))
}

fn write_file(context: &Context, responses: ClusterResponses) -> SupportFileResponse {
    let view = context.cluster.current_cluster_view();
    let redactor = Redactor::for_state(&view.state, context.cluster_secret.as_ref());
    let mut file = SupportFile::default();
    let everything = ServiceSelection { all: true, ..ServiceSelection::default() };
    file.add_section("status", &redactor.redact(&format_status(&responses.status, &everything, &[])));
    for node in responses.nodes {
        for (topic, result) in [("details and log", node.details), ("settings and peers", node.settings)] {
            let title = format!("{topic} of {}", node.name);
            match result {
                Ok(text) => file.add_section(&title, &redactor.redact(&text)),
                Err(reason) => file.add_missing(&title, &reason),
            }
        }
    }
    file.add_section("events", &redactor.redact(&format_events(&responses.events)));
    file.add_section("client failures", &redactor.redact(&format_failures(&responses.failures)));
    for name in &responses.failures.missing_nodes {
        file.add_missing(&format!("client failures of {name}"), "the node did not respond");
    }
    file.add_section("revisions", &format_revisions(&view.state));
    file.add_section("cluster configuration", &masked_configuration(view.state.full_document()));
    file.finish(&view.node.name, unix_time_ms())
}

fn format_events(events: &[Event]) -> String {
    let mut lines = String::new();
    for Event { at_unix_ms, who, subject, text, why, .. } in events {
        lines += &format!("{}  {who}  {subject}  {text}  {why}\n", format_timestamp(*at_unix_ms));
    }
    lines
}

/// Omits the requests, because a path can contain a client's token.
fn format_failures(response: &FailuresResponse) -> String {
    let mut lines = String::new();
    for failure in &response.failures {
        lines += &format!(
            "{}  {}  {}  {}/{}  {}: {}\n",
            format_timestamp(failure.at_unix_ms),
            failure.node,
            failure.client,
            failure.service,
            failure.backend,
            failure.reason,
            failure.detail
        );
    }
    lines
}

fn format_revisions(state: &State) -> String {
    let revisions = state.history.iter();
    revisions
        .map(|r| format!("{}  {}  {}  {}\n", format_timestamp(r.wall_ms), r.revision, r.who, r.how))
        .collect()
}

fn masked_configuration(mut document: Document) -> String {
    // The PEM file of a CA sometimes includes its private key.
    for http in document.services.iter_mut().filter_map(|service| service.http.as_mut()) {
        for text in
            [&mut http.client_ca, &mut http.client_crl, &mut http.backend_tls_ca].into_iter().flatten()
        {
            *text = pem::filter_by_label(text, CERTIFICATE_LABEL) + &pem::filter_by_label(text, CRL_LABEL);
        }
    }
    password_masking::hide_passwords(&mut document);
    token_masking::hide_secrets(&mut document);
    document::to_toml(&document)
}

#[cfg(test)]
mod tests {
    use komainu_config::pem::{PRIVATE_KEY_LABEL, PemBlock};
    use komainu_proto::domain::{Http, Mode, Service};

    use super::*;

    #[test]
    fn private_key_beside_a_ca_certificate_is_left_out() {
        let blocks =
            [CERTIFICATE_LABEL, PRIVATE_KEY_LABEL].map(|label| PemBlock::new(label, b"abc").to_string());
        let http = Http { client_ca: Some(blocks.concat()), ..Http::default() };
        let service = Service { mode: Mode::Http, http: Some(http), ..Service::default() };
        let text = masked_configuration(Document { groups: Vec::new(), services: vec![service] });
        assert!(text.contains(CERTIFICATE_LABEL) && !text.contains(PRIVATE_KEY_LABEL), "{text}");
    }
}
