//! Parses the command line and runs the selected command.

use std::process::ExitCode;

use clap::FromArgMatches;
use komainu_proto::admin::RestoreRequest;

use komainu_proto::admin::FlowsRequest;

use super::args::{CertificateCommand, Cli, Command, NodeCommand, SecretCommand};
use super::connect::Client;
use super::error::CliError;
use super::node_identity::{IdentityChange, change_local_node};
use super::output::Output;
use super::{
    alert, backend, backup, certificate, cluster, complete, document, events_and_report, help, history,
    http_certificate, import, local, machine, manual, service, status, suggest, upgrade, usage, user,
};
use crate::cli::setup;
use crate::daemon::{hooks, monitor};

/// Parses the command line, runs the command, and returns its exit status.
pub fn main() -> ExitCode {
    complete::complete_if_requested();
    let parsed = help::command_with_grouped_help()
        .try_get_matches()
        .and_then(|matches| Ok((Cli::from_arg_matches(&matches)?, matches)));
    let (cli, matches) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => return usage::print_usage_error(error),
    };
    match super::secret_options::check_secret_files(&matches).and_then(|()| dispatch(cli)) {
        Ok(code) => code,
        Err(error) => error.report(),
    }
}

fn dispatch(cli: Cli) -> Result<ExitCode, CliError> {
    let output = Output::new(cli.client.json);
    match cli.command {
        Command::Run { config } => local::run_daemon(&config),
        Command::Witness(args) => {
            local::run_daemon(&block_on(super::witness::prepare_directory(&output, args))?)
        }
        Command::Node(NodeCommand::Rename { name, options }) => {
            block_on(change_local_node(&output, IdentityChange::Name(name), options))
                .map(|()| ExitCode::SUCCESS)
        }
        Command::Node(NodeCommand::Renumber { address, peers, options }) => {
            block_on(change_local_node(&output, IdentityChange::Address { address, peers }, options))
                .map(|()| ExitCode::SUCCESS)
        }
        Command::Monitor { process, liveness_lock, listen, leases, routes } => {
            Ok(monitor::run_monitor_process(process, liveness_lock, listen, leases, routes))
        }
        Command::HookRunner => Ok(hooks::run_hook_runner_process()),
        Command::Check { file: Some(document), .. } => local::check_cluster_config_file(&output, &document),
        Command::Check { config, file: None } => {
            let mut daemon = Default::default();
            // Ignore the error if no daemon is running.
            let _ = block_on(status::read_daemon_facts(&config, &mut daemon));
            local::check_node_file(&output, &config, &daemon)
        }
        Command::Certificate(
            command @ (CertificateCommand::Node { .. } | CertificateCommand::Client { .. }),
        ) => certificate::generate_certificate_files(&output, command).map(|()| ExitCode::SUCCESS),
        Command::Cleanup { config } => {
            local::detach_leftover_ebpf_programs(&output, &config).map(|()| ExitCode::SUCCESS)
        }
        Command::Import(args) => import::import_files(&output, args),
        Command::Demo { keep } => local::run_demo(&output, keep),
        Command::Keygen { output: file } => {
            local::keygen(&output, file.as_deref()).map(|()| ExitCode::SUCCESS)
        }
        Command::Setup(args) => {
            block_on(setup::run_setup_command(&output, *args)).map(|()| ExitCode::SUCCESS)
        }
        Command::Completions { shell } => {
            local::print_completions(&output, shell).map(|()| ExitCode::SUCCESS)
        }
        Command::Manual { directory } => manual::write_man_pages(&directory).map(|()| ExitCode::SUCCESS),
        Command::Apply(args) => {
            block_on(document::apply(&cli.client, &output, args)).map(|()| ExitCode::SUCCESS)
        }
        Command::Status { check: true, selection, .. } => {
            let check = status::run_nagios_check(&cli.client, &output, &selection.services);
            let state = block_on(async { Ok(check.await) })?;
            Ok(ExitCode::from(state as u8))
        }
        Command::Backup(command) => {
            block_on(backup::run_backup_subcommand(&cli.client, &output, command)).map(|()| ExitCode::SUCCESS)
        }
        Command::Upgrade { archive_revisions: Some(directory), .. } => {
            block_on(super::revision_archive::archive_revisions(&cli.client, &output, &directory))
                .map(|()| ExitCode::SUCCESS)
        }
        Command::Upgrade { check, timeout, drain, archive_revisions: None } => {
            block_on(upgrade::upgrade_local_node(&cli.client, &output, check, timeout, drain))
                .map(|()| ExitCode::SUCCESS)
        }
        command => {
            block_on(async {
                let mut client = Client::connect(&cli.client).await?;
                let names = suggest::object_names_in_command(&command);
                match run_remote_command(&mut client, &output, command).await {
                    Err(error) => Err(suggest::add_suggestion(&client, &names, error).await),
                    Ok(()) => Ok(()),
                }
            })?;
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Runs a command on a single-threaded runtime, which is enough for a client and starts quickly.
fn block_on<T>(work: impl Future<Output = Result<T, CliError>>) -> Result<T, CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime
        .map_err(|error| CliError::new(format!("failed to start the async runtime: {error}")))?
        .block_on(work)
}

async fn run_remote_command(client: &mut Client, output: &Output, command: Command) -> Result<(), CliError> {
    match command {
        Command::Confirm { revision } => document::confirm_pending_change(client, output, revision).await,
        Command::Rollback { revision } => document::rollback(client, output, revision).await,
        Command::Export { revision, states, no_defaults } => {
            document::export(client, output, revision, states, no_defaults).await
        }
        Command::History { revision } => history::run_history_command(client, output, revision).await,
        Command::Conflict(args) => super::conflict::run_conflict_command(client, output, args).await,
        Command::Group(command) => super::group::run_group_command(client, output, command).await,
        Command::Restore { revision, if_revision, dry_run, yes } => {
            let request = RestoreRequest { revision, if_revision, dry_run };
            document::restore(client, output, request, yes).await
        }
        Command::Status { watch, selection, .. } => {
            status::print_cluster_status(client, output, watch, &selection).await
        }
        Command::Service(command) => service::run_service_command(client, output, command).await,
        Command::Backend(command) => backend::run_backend_command(client, output, command).await,
        Command::Machine(command) => machine::run_machine_command(client, output, command).await,
        Command::Switchover { group, to, timeout } => {
            cluster::switchover(client, output, group, to, timeout).await
        }
        Command::Node(command) => cluster::run_node_command(client, output, command).await,
        Command::Certificate(command) => {
            http_certificate::run_certificate_command(client, output, command).await
        }
        Command::Secret(SecretCommand::Rotate { skip_unreachable, replace_ca }) => {
            super::secret::rotate(client, output, skip_unreachable, replace_ca).await
        }
        Command::Support { file } => super::support::write_support_file(client, output, file).await,
        Command::User(command) => user::run_user_command(client, output, command).await,
        Command::Login(command) => super::login::run_login_command(client, output, command).await,
        Command::Alert(command) => alert::run_alert_command(client, output, command).await,
        Command::Flows { service, backend, client: address, limit } => {
            let request = FlowsRequest { service, backend, limit: Some(limit), client: address };
            status::list_flows(client, output, request).await
        }
        Command::AddressList(command) => super::address_list::run(client, output, command).await,
        Command::Client(command) => super::clients::run(client, output, command).await,
        Command::Failures(args) => super::failures::list_failures(client, output, args).await,
        Command::Requests(args) => super::requests::list_requests(client, output, args).await,
        Command::Visit { services } => super::visit::visit_sites(client, output, services).await,
        Command::Trace { url, service, from, port } => {
            status::trace_connection(client, output, (url, service), from, port).await
        }
        Command::Events { follow, since, until, newest } => {
            events_and_report::list_events(client, output, follow, (since, until), newest).await
        }
        Command::Report(args) => events_and_report::print_report(client, output, args).await,
        Command::Version => status::print_versions(client, output).await,
        Command::Apply(_)
        | Command::Backup(_)
        | Command::Upgrade { .. }
        | Command::Run { .. }
        | Command::Witness(_)
        | Command::Monitor { .. }
        | Command::HookRunner
        | Command::Check { .. }
        | Command::Cleanup { .. }
        | Command::Import(_)
        | Command::Demo { .. }
        | Command::Keygen { .. }
        | Command::Setup(_)
        | Command::Completions { .. }
        | Command::Manual { .. } => {
            unreachable!("local commands are handled before the CLI connects to a node")
        }
    }
}
