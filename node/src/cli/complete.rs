//! Tab completion for the names of services, backends and other objects. The shell runs this
//! binary, which asks the selected node for the names. No names are offered if the node does not
//! respond quickly.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::CommandFactory;
use clap_complete::CompleteEnv;
use clap_complete::env::Shells;
use komainu_admin::api::backend_machines;
use komainu_proto::admin::{
    AddressListListRequest, AlertListRequest, StatusRequest, StatusResponse, UserListRequest,
};
use komainu_view::completion::{self, CompletionKind};
use komainu_view::render::format_count;
use komainu_view::render::keywords::health_keyword;

use super::CliError;
use super::args::{Cli, ClientArgs};
use super::connect::Client;

/// The environment variable that the shell's completion function sets when it runs this binary.
const COMPLETION_VARIABLE: &str = "KOMAINU_COMPLETE";
/// How long a completion waits for the node.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// If the shell is requesting completions, prints them and exits the process.
pub fn complete_if_requested() {
    completion::register_name_lookup(look_up_completion_candidates);
    CompleteEnv::with_factory(Cli::command).var(COMPLETION_VARIABLE).complete();
}

/// Returns the script that registers the completions in a shell.
///
/// # Errors
/// The shell is not supported.
pub fn completion_script(shell: &str) -> Result<Vec<u8>, CliError> {
    let mut script = Vec::new();
    let shells = Shells::builtins();
    let shell = shells
        .completer(shell)
        .ok_or_else(|| CliError::new(format!("completions are not available for {shell}")))?;
    shell
        .write_registration(COMPLETION_VARIABLE, "komainu", "komainu", "komainu", &mut script)
        .map_err(|error| CliError::new(format!("failed to write the completion script: {error}")))?;
    Ok(script)
}

/// Returns the names of all objects of one kind, such as services, with their descriptions. Returns
/// an empty list if the node does not respond in time.
fn look_up_completion_candidates(names: CompletionKind) -> Vec<(String, String)> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let lookup_result = runtime.ok().map(|runtime| {
        runtime.block_on(async {
            tokio::time::timeout(LOOKUP_TIMEOUT, connect_and_fetch_candidates(names)).await.ok().flatten()
        })
    });
    lookup_result.flatten().unwrap_or_default()
}

async fn connect_and_fetch_candidates(names: CompletionKind) -> Option<Vec<(String, String)>> {
    let client = Client::connect(&connection_options(std::env::args_os().collect())).await.ok()?;
    fetch_completion_candidates(&client, names).await
}

/// Returns the names of all objects of one kind, such as services, with their descriptions. Returns
/// `None` if the request fails.
pub(super) async fn fetch_completion_candidates(
    client: &Client,
    names: CompletionKind,
) -> Option<Vec<(String, String)>> {
    let mut admin = client.admin_grpc_client.clone();
    Some(match names {
        CompletionKind::Receivers => {
            let receivers = client
                .await_response_with_timeout(admin.alert_list(AlertListRequest {}))
                .await
                .ok()?
                .receivers;
            receivers.into_iter().map(|receiver| (receiver.name, receiver.address)).collect()
        }
        CompletionKind::AddressLists => {
            let call = admin.address_list_list(AddressListListRequest {});
            let lists = client.await_response_with_timeout(call).await.ok()?.lists;
            lists.into_iter().map(|list| (list.name, String::new())).collect()
        }
        CompletionKind::Users => {
            let users =
                client.await_response_with_timeout(admin.user_list(UserListRequest {})).await.ok()?.users;
            users.into_iter().map(|user| (user.name, String::new())).collect()
        }
        names => completion_candidates_in_status(
            names,
            &client
                .await_response_with_timeout(admin.status(StatusRequest { local_only: true }))
                .await
                .ok()?,
        ),
    })
}

fn completion_candidates_in_status(names: CompletionKind, status: &StatusResponse) -> Vec<(String, String)> {
    let services = status.services.iter();
    match names {
        CompletionKind::Services => services.map(|s| (s.name.clone(), s.vip.clone())).collect(),
        CompletionKind::Backends => services
            .flat_map(|s| s.backends.iter().map(move |b| (s, b)))
            .map(|(s, b)| {
                (format!("{}/{}", s.name, b.name), format!("{} {}", b.address, health_keyword(b.health)))
            })
            .collect(),
        CompletionKind::Machines => {
            let text = |backends: usize| format_count(backends as u64, "backend");
            backend_machines::group_by_machine(status)
                .into_iter()
                .map(|m| (m.address, text(m.backends.len())))
                .collect()
        }
        CompletionKind::BackendsAndMachines => [
            completion_candidates_in_status(CompletionKind::Backends, status),
            completion_candidates_in_status(CompletionKind::Machines, status),
        ]
        .concat(),
        CompletionKind::Groups => status.groups.iter().map(|g| (g.name.clone(), g.vips.join(" "))).collect(),
        CompletionKind::Nodes => {
            let members = status.cluster.iter().flat_map(|cluster| &cluster.members);
            members.map(|m| (m.name.clone(), m.address.clone())).collect()
        }
        CompletionKind::Certificates => {
            status.certificates.iter().map(|c| (c.name.clone(), c.hosts.join(" "))).collect()
        }
        CompletionKind::AddressLists | CompletionKind::Receivers | CompletionKind::Users => Vec::new(),
    }
}

/// Extracts the connection options from a partly typed command line.
fn connection_options(words: Vec<OsString>) -> ClientArgs {
    let text: Vec<String> = words.iter().map(|word| word.to_string_lossy().into_owned()).collect();
    let given = |option: &str| {
        let typed = text.iter().enumerate().rev().find_map(|(at, word)| match word.strip_prefix(option)? {
            "" => text.get(at + 1).cloned(),
            rest => rest.strip_prefix('=').map(str::to_owned),
        });
        typed.or_else(|| std::env::var(format!("KOMAINU_{}", option[2..].to_uppercase())).ok())
    };
    let file = |option: &str| given(option).map(PathBuf::from);
    ClientArgs {
        node: given("--node"),
        ca: file("--ca"),
        cert: file("--cert"),
        key: file("--key"),
        json: false,
    }
}

#[cfg(test)]
mod tests {
    use komainu_proto::admin::{BackendStatus, ServiceStatus};

    use super::*;

    #[test]
    fn completion_uses_the_typed_connection_options() {
        let words = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
        let args = connection_options(words(
            "komainu -- komainu --node https://lb1:7801 --ca=ca.crt status --service",
        ));
        assert_eq!((args.node.as_deref(), args.ca), (Some("https://lb1:7801"), Some("ca.crt".into())));
    }

    #[test]
    fn backend_completes_by_name_and_by_address() {
        let backend =
            BackendStatus { name: "be1".into(), address: "192.0.2.11".into(), ..Default::default() };
        let service = ServiceStatus { name: "web".into(), backends: vec![backend], ..Default::default() };
        let status = StatusResponse { services: vec![service], ..Default::default() };
        let found: Vec<String> =
            completion_candidates_in_status(CompletionKind::BackendsAndMachines, &status)
                .into_iter()
                .map(|(name, _)| name)
                .collect();
        assert_eq!(found, ["web/be1", "192.0.2.11"]);
    }
}
