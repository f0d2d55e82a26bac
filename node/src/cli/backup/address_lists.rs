//! Saves and restores the address lists.

use komainu_admin::backup::Backup;
use komainu_proto::admin::{AddressListChangeRequest, AddressListFile, AddressListListRequest};
use komainu_state::{AddressList, AddressLists};
use tonic::{Code, Response};

use super::QuorumWaiter;
use crate::cli::connect::Client;
use crate::cli::output::Output;
use crate::cli::{CliError, address_list};

/// Fetches all lists. A node of an earlier release has none.
pub(super) async fn fetch_all(client: &Client) -> Result<AddressLists, CliError> {
    let mut admin = client.admin_grpc_client.clone();
    let call = async {
        match admin.address_list_list(AddressListListRequest {}).await {
            Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(Default::default())),
            result => result,
        }
    };
    let mut lists: Vec<AddressList> = Vec::new();
    for list in client.await_response_with_timeout(call).await?.lists {
        let (_, networks) = address_list::fetch(client, list.name.clone(), String::new()).await?;
        lists.push(AddressList { name: list.name, networks, who: list.who, wall_ms: list.changed_unix_ms });
    }
    Ok(lists.into_iter().collect())
}

/// Restores the lists that the cluster lacks. They must exist before the configuration that names them.
pub(super) async fn restore(
    client: &Client,
    output: &Output,
    backup: &Backup,
    quorum_wait: &mut QuorumWaiter,
) -> Result<(), CliError> {
    let mut admin = client.admin_grpc_client.clone();
    for list in backup.address_lists.iter() {
        let file =
            AddressListFile { packed: list.networks.packed().to_owned(), ..AddressListFile::default() };
        let request = AddressListChangeRequest {
            name: list.name.clone(),
            files: vec![file],
            dry_run: false,
            force: true,
            if_digest: Some(String::new()),
        };
        while let Err(status) = admin.address_list_load(request.clone()).await {
            // An attempt that has timed out may also have stored the list.
            if let Ok((_, networks)) = address_list::fetch(client, list.name.clone(), String::new()).await {
                if networks != list.networks {
                    output.print_progress(&format!(
                        "address list {} already exists and was not changed",
                        list.name
                    ));
                }
                break;
            }
            quorum_wait.sleep_if_retryable(output, status).await?;
        }
    }
    Ok(())
}
