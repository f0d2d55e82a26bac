//! `komainu secret rotate`.

use komainu_proto::admin::SecretRotateRequest;

use super::CliError;
use super::connect::Client;
use super::output::Output;

/// Replaces the cluster secret on all nodes, and says how the skipped ones can return.
pub(super) async fn rotate(
    client: &Client,
    output: &Output,
    skip_unreachable: bool,
    replace_ca: bool,
) -> Result<(), CliError> {
    let mut admin = client.admin_grpc_client.clone();
    let done = client
        .await_response_with_timeout(
            admin.secret_rotate(SecretRotateRequest { skip_unreachable, replace_ca }),
        )
        .await?;
    let value = serde_json::json!({ "nodes": done.nodes, "skipped_nodes": done.skipped_nodes, "ca_replaced": done.ca_replaced });
    output.print_json_or_text(&value, || {
        let mut text = format!("the cluster secret was replaced on {}\n", done.nodes.join(", "));
        for node in &done.skipped_nodes {
            text += &format!("{node} is locked out. To let it return, run `komainu node invite {node}`, and use the code there\n");
        }
        text += match (replace_ca, done.ca_replaced) {
            (true, true) => {
                "The admin CA was replaced too. Renew each client certificate with `komainu certificate client NAME \
                 --renew`, and give its user the new ca.crt.\n"
            }
            (true, false) => {
                "The admin CA was not replaced, because the nodes do not use a CA of Komainu, or run an earlier release.\n"
            }
            (false, _) => {
                "The admin CA is unchanged. A removed balancer can fetch the new secret with it, so after a removal \
                 run: komainu secret rotate --replace-ca\n"
            }
        };
        text + "Create a new backup, because earlier ones contain the old secret.\n"
    })
}
