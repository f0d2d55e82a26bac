//! `komainu address-list`: shows and changes the named address lists.

use std::fmt::Write;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::time::Duration;

use komainu_admin::address_file::{self, ParsedFile};
use komainu_proto::admin::{
    self, AddressListChangeRequest, AddressListChangeResponse, AddressListDeleteRequest, AddressListFile,
    AddressListGetRequest, AddressListGetResponse, AddressListListRequest, AddressListListResponse, Problem,
};
use komainu_proto::error_details::format_problem;
use komainu_proto::network::Network;
use komainu_state::{AddressListChange, Change, NetworkSet};
use komainu_view::json;
use komainu_view::render::clock::format_as_local_time;
use komainu_view::render::table::Table;
use komainu_view::render::{format_count, join_first};

use super::args::{AddressListCommand, AddressListTarget};
use super::connect::Client;
use super::output::Output;
use super::{CliError, confirm, version_compatibility};

/// The maximum size of a file. It leaves over 100 bytes for each network that the cluster can hold.
const MAX_FILE_BYTES: u64 = 64 << 20;
/// The most services that a row of the table names.
const MAX_NAMED_SERVICES: usize = 4;
/// The most shut-out clients that the text lists.
const MAX_PRINTED_CLIENTS: usize = 20;
/// The time limit for an update, which allows for the largest list on a slow link between the nodes.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(100);

#[derive(Clone, Copy)]
enum Operation {
    Load { force: bool },
    Add,
    Remove,
}

pub(super) async fn run(
    client: &Client,
    output: &Output,
    command: AddressListCommand,
) -> Result<(), CliError> {
    let any_change = Change::AddressList(AddressListChange::Delete { name: "list".to_owned() });
    version_compatibility::ensure_change_supported(client, &any_change).await?;
    match command {
        AddressListCommand::List => {
            let mut admin = client.admin_grpc_client.clone();
            let response: AddressListListResponse = client
                .await_response_with_timeout(admin.address_list_list(AddressListListRequest {}))
                .await?;
            output.print_json_or_text(&json::to_cli_json_list(&response.lists), || format_lists(&response))
        }
        AddressListCommand::Show { name, address } => show(client, output, name, address).await,
        AddressListCommand::Load { target, files, force } => {
            let files: Vec<AddressListFile> =
                files.iter().map(|path| read_file(output, path)).collect::<Result<_, _>>()?;
            update(client, output, Operation::Load { force }, target, files).await
        }
        AddressListCommand::Add { target, networks } => {
            update(client, output, Operation::Add, target, vec![pack_arguments(output, &networks)?]).await
        }
        AddressListCommand::Remove { target, networks } => {
            update(client, output, Operation::Remove, target, vec![pack_arguments(output, &networks)?]).await
        }
        AddressListCommand::Delete { target } => delete(client, output, target).await,
    }
}

/// Returns a list, and those of its networks that overlap `matching`. An empty text matches all.
pub(super) async fn fetch(
    client: &Client,
    name: String,
    matching: String,
) -> Result<(AddressListGetResponse, NetworkSet), CliError> {
    let mut admin = client.admin_grpc_client.clone();
    let request = AddressListGetRequest { name, matching, packed: true, ..AddressListGetRequest::default() };
    let mut response: AddressListGetResponse =
        client.await_response_with_timeout(admin.address_list_get(request)).await?;
    let networks: NetworkSet = NetworkSet::from_packed(std::mem::take(&mut response.packed))
        .ok_or_else(|| CliError::new("failed to decode the address list; upgrade komainu on this machine"))?;
    Ok((response, networks))
}

async fn show(
    client: &Client,
    output: &Output,
    name: String,
    address: Option<String>,
) -> Result<(), CliError> {
    let (mut response, networks) = fetch(client, name, address.unwrap_or_default()).await?;
    response.networks = networks.as_slice().iter().map(Network::to_string).collect();
    if output.is_json() {
        return output.print_json(&json::to_cli_json(&response), false);
    }
    if networks.is_empty() {
        output.print_progress("no network matches");
        return Ok(());
    }
    output.print_text(&(response.networks.join("\n") + "\n"))
}

fn read_file(output: &Output, path: &Path) -> Result<AddressListFile, CliError> {
    let is_standard_input: bool = path == Path::new("-");
    let name: String =
        if is_standard_input { "standard input".to_owned() } else { path.display().to_string() };
    let mut bytes: Vec<u8> = Vec::new();
    let read: io::Result<usize> = match is_standard_input {
        true => io::stdin().take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes),
        false => File::open(path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)),
    };
    read.map_err(|error| CliError::new(format!("{name}: failed to read the file: {error}")))?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(CliError::new(format!("{name}: the file is larger than {} MiB", MAX_FILE_BYTES >> 20)));
    }
    let parsed: ParsedFile = address_file::parse(&name, &address_file::decode(&bytes))
        .map_err(|problem| CliError::new(format_problem(&problem)))?;
    Ok(pack(output, name, parsed))
}

fn pack_arguments(output: &Output, networks: &[String]) -> Result<AddressListFile, CliError> {
    let parsed: ParsedFile = address_file::parse("", &networks.join("\n")).map_err(|problem| {
        CliError::new(format_problem(&Problem { field: "network".to_owned(), ..problem }))
    })?;
    Ok(pack(output, String::new(), parsed))
}

/// The text of a large list would not fit into a request, but its packed form does.
fn pack(output: &Output, name: String, parsed: ParsedFile) -> AddressListFile {
    if let Some(note) = &parsed.note {
        output.print_progress(note);
    }
    AddressListFile { name, text: String::new(), packed: parsed.networks.packed().to_owned() }
}

async fn update(
    client: &Client,
    output: &Output,
    operation: Operation,
    target: AddressListTarget,
    files: Vec<AddressListFile>,
) -> Result<(), CliError> {
    let AddressListTarget { name, dry_run, yes } = target;
    let force: bool = matches!(operation, Operation::Load { force: true });
    let mut request = AddressListChangeRequest { name, files, dry_run, force, if_digest: None };
    let mut shown_warnings: Vec<String> = Vec::new();
    if !dry_run && confirm::should_prompt(yes) {
        let trial = AddressListChangeRequest { dry_run: true, ..request.clone() };
        let preview: AddressListChangeResponse = send(client, operation, trial).await?;
        shown_warnings = preview.warnings.into_iter().map(|warning| warning.text).collect();
        confirm::prompt_if_warnings(output, &shown_warnings)?;
        if !shown_warnings.is_empty() {
            // The user has agreed to exactly this change, including any objection among the warnings.
            request.force = true;
            request.if_digest = Some(preview.previous_digest);
        }
    }
    let response: AddressListChangeResponse = send(client, operation, request).await?;
    for warning in response.warnings.iter().filter(|warning| !shown_warnings.contains(&warning.text)) {
        output.print_progress(&format!("warning: {}", warning.text));
    }
    output.print_json_or_text(&json::to_cli_json(&response), || format_update(&response, dry_run))
}

async fn send(
    client: &Client,
    operation: Operation,
    request: AddressListChangeRequest,
) -> Result<AddressListChangeResponse, CliError> {
    let mut admin = client.admin_grpc_client.clone();
    match operation {
        Operation::Load { .. } => client.call_within(UPDATE_TIMEOUT, admin.address_list_load(request)).await,
        Operation::Add => client.call_within(UPDATE_TIMEOUT, admin.address_list_add(request)).await,
        Operation::Remove => client.call_within(UPDATE_TIMEOUT, admin.address_list_remove(request)).await,
    }
}

async fn delete(client: &Client, output: &Output, target: AddressListTarget) -> Result<(), CliError> {
    let AddressListTarget { name, dry_run, yes } = target;
    let mut admin = client.admin_grpc_client.clone();
    let request = |dry_run: bool| AddressListDeleteRequest { name: name.clone(), dry_run };
    let describe = |response: &AddressListChangeResponse| format_count(response.removed.into(), "network");
    if !dry_run && confirm::should_prompt(yes) {
        let preview = client.await_response_with_timeout(admin.address_list_delete(request(true))).await?;
        let warning = format!("the list has {}, and no rollback brings it back", describe(&preview));
        confirm::prompt_if_warnings(output, &[warning])?;
    }
    let response = client.await_response_with_timeout(admin.address_list_delete(request(dry_run))).await?;
    output.print_json_or_text(&json::to_cli_json(&response), || {
        let verb: &str = if dry_run { "would be deleted" } else { "deleted" };
        format!("{name}: {verb}, with {}\n{}", describe(&response), format_notes(&response))
    })
}

fn network_count(list: &admin::AddressList) -> u64 {
    u64::from(list.ipv4_networks) + u64::from(list.ipv6_networks)
}

fn format_lists(response: &AddressListListResponse) -> String {
    if response.lists.is_empty() {
        return "there is no address list\n".to_owned();
    }
    let mut table = Table::new(["NAME", "IPV4", "IPV6", "CHANGED", "BY", "USED BY"]);
    for list in &response.lists {
        let uses: Vec<String> =
            list.uses.iter().map(|found| format!("{} ({})", found.service, found.key)).collect();
        table.row([
            list.name.clone(),
            list.ipv4_networks.to_string(),
            list.ipv6_networks.to_string(),
            format_as_local_time(list.changed_unix_ms),
            list.who.clone(),
            if uses.is_empty() { "-".to_owned() } else { join_first(&uses, MAX_NAMED_SERVICES) },
        ]);
    }
    let total: u64 = response.lists.iter().map(network_count).sum();
    format!("{table}\n{total} of at most {} networks\n", response.max_networks)
}

fn format_update(response: &AddressListChangeResponse, is_dry_run: bool) -> String {
    let list: admin::AddressList = response.list.clone().unwrap_or_default();
    let mut text = String::new();
    for (sign, count, examples) in
        [('-', response.removed, &response.removed_examples), ('+', response.added, &response.added_examples)]
    {
        if count as usize == examples.len() || is_dry_run {
            text.extend(examples.iter().map(|network| format!("{sign} {network}\n")));
        }
        if count as usize > examples.len() && is_dry_run {
            let _ = writeln!(text, "{sign} {} more", count as usize - examples.len());
        }
    }
    for client in response.shut_out.iter().take(MAX_PRINTED_CLIENTS) {
        let _ = writeln!(text, "shut out of {}: {}", client.service, client.address);
    }
    let outcome: String = match (response.changed, response.previous_digest.is_empty()) {
        (false, _) => "unchanged".to_owned(),
        (true, true) => "new list".to_owned(),
        (true, false) => format!("{} added, {} removed", response.added, response.removed),
    };
    let _ = writeln!(text, "{}: {} ({outcome})", list.name, format_count(network_count(&list), "network"));
    text += &format_notes(response);
    if is_dry_run {
        text += "dry run: nothing was changed\n";
    } else if list.uses.is_empty() {
        let _ =
            writeln!(text, "No service uses the list. Name it as \"@{}\" in a key such as allow.", list.name);
    }
    text
}

fn format_notes(response: &AddressListChangeResponse) -> String {
    response.notes.iter().map(|note| format!("{note}\n")).collect()
}
