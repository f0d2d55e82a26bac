//! The definitions of all commands and options. Their doc comments become the help text.

mod address_list;
mod backend;
mod certificate;
mod client;
pub mod dns_provider;
mod edit;
mod login;
mod maintenance;
mod service_add;
mod value;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use komainu_config::duration::parse_duration;
use komainu_config::node::DEFAULT_NODE_FILE_PATH;
use komainu_proto::domain::{Role, UserRole};
use komainu_view::completion::{self, CompletionKind};
use komainu_view::render::selection::ServiceSelection;

pub use self::address_list::{AddressListCommand, AddressListTarget};
pub use self::backend::*;
pub use self::certificate::{AccountArgs, CertificateCommand, SigningRequestArgs, SigningRequestCommand};
pub use self::client::ClientCommand;
pub use self::edit::*;
pub use self::login::{LoginCommand, LoginMethodName, LoginOptions, LoginSetCommand, TotpAction};
pub use self::maintenance::MaintenanceArgs;
pub use self::service_add::*;
pub use self::value::{BackendName, BackendSelector, NewBackend, TimeArgument};
use self::value::{
    parse_client_address, parse_ip, parse_keyword, parse_node_name, parse_peer_address, parse_time_argument,
};

/// A highly available load balancer for a pair of Linux machines.
#[derive(Debug, Parser)]
#[command(
    name = "komainu",
    version,
    propagate_version = true,
    max_term_width = 110,
    after_help = "Run `komainu help COMMAND` for the options of a command.\nManual: `man komainu`, /usr/share/doc/komainu"
)]
pub struct Cli {
    /// The node to connect to, and the output format.
    #[command(flatten)]
    pub client: ClientArgs,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The heading of the connection options in the help of every command.
const CONNECTION_HEADING: &str = "Connection options";

/// The options that all commands share.
#[derive(Clone, Debug, Default, Args)]
pub struct ClientArgs {
    /// Node to connect to: unix:/path/to/admin.sock or https://host:port [default: the socket in
    /// the run_dir of /etc/komainu/node.toml]
    #[arg(long, global = true, help_heading = CONNECTION_HEADING, env = "KOMAINU_NODE", hide_env_values = true, value_name = "ADDR")]
    pub node: Option<String>,
    /// CA certificates (PEM) that the node's certificate must chain to; needed for https
    #[arg(long, global = true, help_heading = CONNECTION_HEADING, env = "KOMAINU_CA", hide_env_values = true, value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// Client certificate (PEM); needed for https
    #[arg(long, global = true, help_heading = CONNECTION_HEADING, env = "KOMAINU_CERT", hide_env_values = true, value_name = "FILE")]
    pub cert: Option<PathBuf>,
    /// Private key (PEM) of the client certificate; needed for https
    #[arg(long, global = true, help_heading = CONNECTION_HEADING, env = "KOMAINU_KEY", hide_env_values = true, value_name = "FILE")]
    pub key: Option<PathBuf>,
    /// Print only JSON on standard output
    #[arg(long, global = true, display_order = 900)]
    pub json: bool,
}

/// The top-level commands. A new command also needs a group in `help.rs`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the daemon in the foreground
    Run {
        /// Path of the node file
        #[arg(short, long, value_name = "FILE", default_value = DEFAULT_NODE_FILE_PATH)]
        config: PathBuf,
    },
    /// Set up and run a witness from one directory, without root
    Witness(WitnessArgs),
    /// Check the node file and this machine, or a configuration file
    Check {
        /// Path of the node file
        #[arg(short, long, value_name = "FILE", default_value = DEFAULT_NODE_FILE_PATH)]
        config: PathBuf,
        /// Validate this cluster configuration instead, or - for standard input. No node is
        /// contacted; use `apply --dry-run` for the checks that need the cluster
        #[arg(short, long, value_name = "FILE", conflicts_with = "config")]
        file: Option<PathBuf>,
    },
    /// Run the monitor process. The daemon starts it; do not run it manually
    // A running daemon of an earlier release starts the monitor under this command name.
    #[command(name = "executor", hide = true)]
    Monitor {
        /// Process ID of the daemon
        #[arg(long)]
        process: i32,
        /// File descriptor of the daemon's liveness lock
        #[arg(long = "tether", value_name = "TETHER")]
        liveness_lock: i32,
        /// Address on which the daemon listens for its peers
        #[arg(long)]
        listen: IpAddr,
        /// Standard output is the lease map of the eBPF program
        #[arg(long)]
        leases: bool,
        /// File descriptor of the shared memory that holds the expiry times of the VIP routes
        #[arg(long)]
        routes: Option<i32>,
    },
    /// Run the gain and loss hooks. The daemon starts this process; do not run it manually
    #[command(hide = true)]
    HookRunner,
    /// Detach the eBPF programs that a terminated daemon left behind
    #[command(after_help = "The systemd unit runs this command after the daemon exits. It first waits for \
            `lease_ms`, because the eBPF programs may keep forwarding until the VIP leases expire. It also \
            runs any pending `on_loss` hook scripts. The command fails while the daemon is running.")]
    Cleanup {
        /// Path of the node file
        #[arg(short, long, value_name = "FILE", default_value = DEFAULT_NODE_FILE_PATH)]
        config: PathBuf,
    },
    /// Set up this machine as a node and start it
    #[command(
        after_help = "Setup prompts for the values that it cannot detect, writes the node file, the cluster secret and certificates, and starts the service. On the first machine, it also prints join codes for the other machines."
    )]
    Setup(Box<SetupArgs>),
    /// Translate keepalived and HAProxy files into a configuration
    #[command(
        after_help = "The configuration goes to standard output, and a report on every statement goes to standard \
            error. The command applies nothing and runs no script. The exit status is 0 if everything is imported, \
            3 if a blocked part must stay with keepalived or HAProxy, and 1 if there is no configuration."
    )]
    Import(super::import::ImportArgs),
    /// Run a demo cluster in network namespaces (needs root)
    Demo {
        /// Keep the cluster running until Ctrl-C, and make its web console reachable on this machine
        #[arg(long)]
        keep: bool,
    },
    /// Generate a cluster secret
    Keygen {
        /// File to write, readable only by its owner [default: standard output]
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// Replace the cluster secret
    #[command(subcommand)]
    Secret(SecretCommand),
    /// Manage certificates for HTTPS and for remote administration
    #[command(subcommand)]
    Certificate(CertificateCommand),
    /// Apply a cluster configuration and print the differences
    #[command(after_help = "In the output, + marks an addition, - a removal, and ~ a changed value.")]
    Apply(ApplyArgs),
    /// Keep a change that was applied with --confirm-within
    Confirm {
        /// Revision to confirm [default: the revision that is waiting for confirmation]
        revision: Option<u64>,
    },
    /// Undo a change that was applied with --confirm-within
    Rollback {
        /// Revision to roll back [default: the revision that is waiting for confirmation]
        revision: Option<u64>,
    },
    /// Print the cluster configuration as TOML
    #[command(
        after_help = "The configuration does not include certificates, users, login methods, alert receivers \
            and the services of managed groups. `komainu backup` saves those too."
    )]
    Export {
        /// Revision to print [default: the active revision]
        #[arg(long, value_name = "N")]
        revision: Option<u64>,
        /// Write the drained and disabled states of backends as keys instead of comments, so that
        /// applying the file restores them
        #[arg(long)]
        states: bool,
        /// Omit every key that has its default value. Applying the output gives the same
        /// configuration
        #[arg(long)]
        no_defaults: bool,
    },
    /// List the revisions of the configuration and what each changed
    History {
        /// Show the changes of this revision, key by key
        revision: Option<u64>,
    },
    /// Show, restore or delete changes that lost a conflict
    #[command(
        after_help = "If two nodes are changed while they cannot reach each other, one state stays active and the \
            cluster keeps the other. In the output, + marks what restoring the kept state would add, - what it \
            would remove, and ~ what it would change."
    )]
    Conflict(ConflictArgs),
    /// Apply an earlier revision of the configuration again
    Restore {
        /// Revision to restore
        revision: u64,
        /// Reject the change unless N is the active revision
        #[arg(long, value_name = "N")]
        if_revision: Option<u64>,
        /// Print the changes without applying them
        #[arg(long)]
        dry_run: bool,
        /// Skip the confirmation prompt. Warnings are still printed
        #[arg(short, long)]
        yes: bool,
    },
    /// Create or restore an encrypted backup of the cluster
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Restart this node with the installed version (rolling upgrade)
    #[command(
        after_help = "Run this command on one node at a time. It moves the node's VIP groups to another node \
            and restarts the daemon. It then waits until the node is in sync with the cluster, and prints \
            the next node to upgrade. The command fails while another node is unreachable."
    )]
    Upgrade {
        /// Only show the upgrade order, whether the upgrade can start, and whether a downgrade is possible
        #[arg(long)]
        check: bool,
        /// Only prepare a downgrade: move the earlier revisions that the previous release cannot read from
        /// the history to files in this directory
        #[arg(long, value_name = "DIRECTORY", conflicts_with = "check")]
        archive_revisions: Option<PathBuf>,
        /// Maximum time to wait for the node to rejoin
        #[arg(long, value_parser = parse_duration, default_value = "10m", value_name = "TIME")]
        timeout: Duration,
        /// Maximum time to wait for HTTP connections through this node's proxy to close before the
        /// restart
        #[arg(long, value_parser = parse_duration, default_value = "90s", value_name = "TIME")]
        drain: Duration,
    },
    /// Show the health of the cluster, its nodes and its services
    #[command(
        after_help = "The output fits one screen, with the problems grouped by cause. --all, --service and --down show details."
    )]
    Status {
        /// Act as a Nagios plugin. The exit status is 0 (healthy), 1 (degraded), 2 (failing) or 3
        /// (unknown). With --service, only the problems of that service count
        #[arg(long, conflicts_with_all = ["watch", "down", "all"])]
        check: bool,
        /// Refresh the output every second
        #[arg(long)]
        watch: bool,
        /// The services to show.
        #[command(flatten)]
        selection: ServiceSelection,
    },
    /// List, add, change and remove VIP groups
    #[command(subcommand)]
    Group(GroupCommand),
    /// List, add, change and remove virtual services
    #[command(subcommand)]
    Service(ServiceCommand),
    /// List, add, drain, disable and remove backends
    #[command(subcommand)]
    Backend(BackendCommand),
    /// Show backend machines across all their services
    #[command(subcommand)]
    Machine(MachineCommand),
    /// Move a VIP group to another balancer (manual failover)
    #[command(
        after_help = "The command fails if no other balancer is eligible. It waits up to 5 s for the new \
            owner to receive all tracked connections. To keep the group on its current node, name that node \
            in `--to`. This cancels an earlier switchover, and prevents failback to a preferred node \
            (`preempt`)."
    )]
    Switchover {
        /// Name of the group
        #[arg(add = completion::completion_candidates(CompletionKind::Groups))]
        group: String,
        /// Name of the new owner [default: any other eligible balancer]
        #[arg(long, value_name = "NODE", add = completion::completion_candidates(CompletionKind::Nodes))]
        to: Option<String>,
        /// Maximum time to wait for the new owner
        #[arg(long, value_parser = parse_duration, default_value = "15s", value_name = "TIME")]
        timeout: Duration,
    },
    /// List, add, drain and remove cluster nodes
    #[command(subcommand)]
    Node(NodeCommand),
    /// Manage the users of the web console
    #[command(subcommand)]
    User(UserCommand),
    /// Manage console logins through OpenID Connect or LDAP
    #[command(subcommand)]
    Login(LoginCommand),
    /// Manage alert receivers (webhooks and e-mail)
    #[command(subcommand)]
    Alert(AlertCommand),
    /// List tracked connections
    Flows {
        /// List only the connections of this service
        #[arg(long, value_name = "S", add = completion::completion_candidates(CompletionKind::Services))]
        service: Option<String>,
        /// List only the connections to this backend
        #[arg(long, value_name = "B")]
        backend: Option<String>,
        /// List only the connections of this client address or network
        #[arg(long, value_name = "IP[/LEN]")]
        client: Option<String>,
        /// Maximum number of connections to list
        #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=65536), value_name = "N")]
        limit: u32,
    },
    /// List the clients that have failed recently, and why
    Failures(FailuresArgs),
    /// List the latest HTTP requests
    #[command(
        after_help = "Each balancer keeps the latest 100 requests of each service, without query strings."
    )]
    Requests(RequestsArgs),
    /// Test websites with real requests, and say how to repair them
    #[command(
        after_help = "A visit uses only GET, and does not count as a client. The exit status is 1 unless \
                            every site works."
    )]
    Visit {
        /// Services in mode http. By default, all of them are visited.
        #[arg(value_name = "SERVICE", add = completion::completion_candidates(CompletionKind::Services))]
        services: Vec<String>,
    },
    /// Follow, reset or block a client by its address
    #[command(subcommand)]
    Client(ClientCommand),
    /// Manage named lists of client networks
    #[command(subcommand)]
    AddressList(AddressListCommand),
    /// Write one support file from all nodes, without secrets
    Support {
        /// File to create, or - for standard output [default: komainu-support-TIME.txt]
        file: Option<PathBuf>,
    },
    /// Show which backend a client's connection reaches, and why
    Trace {
        /// URL of a request, such as https://www.example.com/cart
        #[arg(required_unless_present = "service", conflicts_with = "service")]
        url: Option<String>,
        /// Name of the service, instead of a URL
        #[arg(long, value_name = "S", requires = "from", add = completion::completion_candidates(CompletionKind::Services))]
        service: Option<String>,
        /// Client's address, and optionally its port [default for a URL: 192.0.2.1:40000]
        #[arg(long, value_name = "IP:PORT", value_parser = parse_client_address)]
        from: Option<SocketAddr>,
        /// Destination port, for a service on a port range [default: the service's first port]
        #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
        port: Option<u16>,
    },
    /// List the events of the cluster
    #[command(
        after_help = "Without options, the newest 1024 events are listed. With --since, --until or -n, events of the last 14 days are available, even after all nodes have restarted. Examples of TIME are 2h (ago), 22:00, yesterday, 2026-03-01 and \"2026-03-01 22:00\" in this machine's time zone, and 2026-03-01T22:00:00Z."
    )]
    Events {
        /// Keep printing new events as they occur
        #[arg(long)]
        follow: bool,
        /// List only events at or after this time
        #[arg(long, value_name = "TIME", value_parser = parse_time_argument)]
        since: Option<TimeArgument>,
        /// List only events up to this time
        #[arg(long, value_name = "TIME", value_parser = parse_time_argument, conflicts_with = "follow")]
        until: Option<TimeArgument>,
        /// List only the newest N events
        #[arg(short = 'n', long = "newest", value_name = "N")]
        newest: Option<u32>,
    },
    /// Summarise the outages, traffic and response times of a period
    #[command(
        after_help = "The balancers keep 13 months of history. Examples of TIME are 8h (ago), 22:00, yesterday, 2026-03-01 and \"2026-03-01 22:00\" in this machine's time zone, and 2026-03-01T22:00:00Z."
    )]
    Report(ReportArgs),
    /// Print the versions of this binary and of the node
    Version,
    /// Print the tab completion script for a shell
    Completions {
        /// Name of the shell
        shell: clap_complete::Shell,
    },
    /// Write a manual page for each command. Package builds use this
    #[command(hide = true)]
    Manual {
        /// Directory for the manual pages
        directory: PathBuf,
    },
}

/// Options of `report`.
#[derive(Debug, Args)]
pub struct ReportArgs {
    /// Start of the period
    #[arg(long, value_name = "TIME", value_parser = parse_time_argument, default_value = "24h")]
    pub since: TimeArgument,
    /// End of the period [default: now]
    #[arg(long, value_name = "TIME", value_parser = parse_time_argument)]
    pub until: Option<TimeArgument>,
    /// Report only on this service, and show its backends and its traffic over time
    #[arg(long, value_name = "S", add = completion::completion_candidates(CompletionKind::Services))]
    pub service: Option<String>,
    /// Show the traffic over time of this backend of the service
    #[arg(long, value_name = "B", requires = "service")]
    pub backend: Option<String>,
    /// Show all rows of every table
    #[arg(long)]
    pub all: bool,
    /// Print CSV, with one row for each service and month, or for each interval of one service
    #[arg(long)]
    pub csv: bool,
}

/// Options of `apply`.
#[derive(Debug, Args)]
pub struct ApplyArgs {
    /// File with the cluster configuration, or - for standard input
    #[arg(short, long, value_name = "FILE", required_unless_present = "path")]
    pub file: Option<PathBuf>,
    /// The configuration file, as an alternative to -f
    #[arg(value_name = "FILE", conflicts_with = "file")]
    pub path: Option<PathBuf>,
    /// Take over the VIPs that another machine still holds. Until you confirm, by default within 10 minutes,
    /// a rollback hands them back
    #[arg(long)]
    pub take_over: bool,
    /// How the configuration is applied.
    #[command(flatten)]
    pub options: ChangeOptions,
}

/// The subcommands of `backup`.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Save the configuration, users, alert receivers and members, with this machine's node file,
    /// secrets and certificates
    Create {
        /// File to write
        file: PathBuf,
        /// Path of the node file
        #[arg(short, long, value_name = "FILE", default_value = DEFAULT_NODE_FILE_PATH)]
        config: PathBuf,
        /// File whose first line is the passphrase [default: prompt at the terminal]
        #[arg(long, value_name = "FILE")]
        passphrase_file: Option<PathBuf>,
    },
    /// Rebuild the cluster from a backup, with this machine as the node on which the backup was
    /// created
    #[command(
        after_help = "The command starts this node and prints a join code for each of the other nodes. It \
            restores the configuration and users as soon as a majority of the nodes is running, or at once \
            if this node starts alone."
    )]
    Restore {
        /// File that `backup create` wrote
        file: PathBuf,
        /// File whose first line is the passphrase [default: prompt at the terminal]
        #[arg(long, value_name = "FILE")]
        passphrase_file: Option<PathBuf>,
        /// Only list the content of the backup
        #[arg(long)]
        dry_run: bool,
        /// Only print the cluster configuration in the backup, as TOML
        #[arg(long, conflicts_with_all = ["dry_run", "no_start", "cluster_only"])]
        print_config: bool,
        /// Write the files without starting the daemon
        #[arg(long)]
        no_start: bool,
        /// Restore only the configuration, users and certificates into a running cluster, without
        /// writing files
        #[arg(long, conflicts_with = "no_start")]
        cluster_only: bool,
        /// Maximum time to wait for the other nodes
        #[arg(long, value_parser = parse_duration, default_value = "30m", value_name = "TIME")]
        timeout: Duration,
        #[command(flatten)]
        new_machine: super::backup::NewMachineOptions,
    },
}

/// Options of `setup`.
#[derive(Clone, Debug, Default, Args)]
pub struct SetupArgs {
    /// Join the cluster of the machine that printed this code
    #[arg(long, value_name = "CODE")]
    pub join: Option<String>,
    /// Replace this failed node. The new machine must have the same address
    #[arg(long, value_name = "NODE", requires = "join", conflicts_with = "name")]
    pub replace: Option<String>,
    /// Name of this node [default: the host name]
    #[arg(long)]
    pub name: Option<String>,
    /// Interface on the clients' network, where the VIPs will be [default: taken from the default
    /// route]
    #[arg(long, value_name = "IF")]
    pub interface: Option<String>,
    /// Interfaces of further networks with VIPs, clients or backends, as eth1,bond0.20
    #[arg(long, value_name = "IF")]
    pub networks: Option<String>,
    /// The former name of --networks
    #[arg(long, value_name = "IF", conflicts_with = "networks")]
    pub inside: Option<String>,
    /// Router on the clients' network [default: taken from the default route]
    #[arg(long, value_name = "IP")]
    pub gateway: Option<String>,
    /// Cloud provider: aws, azure, google or hetzner. Use none for a network that moves addresses
    /// by ARP
    #[arg(long, value_name = "CLOUD")]
    pub cloud: Option<String>,
    /// Address at which the other nodes reach this machine. The default port is 7800
    #[arg(long, value_name = "IP[:PORT]")]
    pub listen: Option<String>,
    /// Address at which the other nodes reach a witness behind NAT. --listen is then its local address
    #[arg(long, value_name = "IP[:PORT]", requires = "join")]
    pub advertise: Option<String>,
    /// Whether `komainu witness` runs the setup. That witness has no remote API and no console.
    #[arg(skip)]
    pub is_bare_witness: bool,
    /// Address of the second balancer
    #[arg(long, value_name = "IP[:PORT]", conflicts_with = "join")]
    pub peer: Option<String>,
    /// Address of a witness
    #[arg(long, value_name = "IP[:PORT]", conflicts_with = "join")]
    pub witness: Option<String>,
    /// Policy for a balancer that has lost the quorum: wait for an operator, or continue in standalone
    /// mode after probing the network [default: standalone; wait in a cloud, behind a router or without a gateway]
    #[arg(long, value_name = "wait|standalone", conflicts_with = "join")]
    pub no_quorum: Option<String>,
    /// Address of the web console, or none to disable it [default: the --listen address, port 7803]
    #[arg(long, value_name = "IP[:PORT]")]
    pub console: Option<String>,
    /// Do not prompt. Use the given options and the detected defaults
    #[arg(short, long)]
    pub yes: bool,
    /// Write the files without starting the daemon
    #[arg(long)]
    pub no_start: bool,
    /// Path of the node file to write; the cluster secret is stored beside it
    #[arg(short, long, value_name = "FILE", default_value = DEFAULT_NODE_FILE_PATH)]
    pub config: PathBuf,
    /// Directory for the replicated state [default: /var/lib/komainu]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Directory for the admin socket [default: /run/komainu]
    #[arg(long, value_name = "DIR")]
    pub run_dir: Option<PathBuf>,
}

/// The subcommands of `service`.
#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    /// List the virtual services with their hosts, paths, TLS and health checks
    List,
    /// Show a virtual service with its settings, backends and counters
    Show {
        /// Name of the service
        #[arg(add = completion::completion_candidates(CompletionKind::Services))]
        service: String,
    },
    /// Add a virtual service, such as a website
    #[command(
        after_help = "A website needs a host name, a VIP, backends and a certificate: `komainu service add shop \
            --host shop.example.com --vip 192.0.2.100 --backend http://10.0.0.11:8080 --tls`. A stored certificate for \
            the host name is used automatically."
    )]
    Add(Box<ServiceAddArgs>),
    /// Add a copy of a virtual service, with another host name, port or VIP
    #[command(alias = "clone", after_help = "`komainu service set --help` lists the keys.")]
    Copy(ServiceCopyArgs),
    /// Add a user with a password to a website (basic authentication), or change the password
    Password(ServicePasswordArgs),
    /// Set keys of a virtual service, such as port, health.path or http.hosts
    #[command(after_help = edit::service_set_help())]
    Set(ServiceSetArgs),
    /// Reset keys of a virtual service to their defaults
    #[command(after_help = "`komainu service set --help` lists the keys.")]
    Unset(ServiceUnsetArgs),
    /// Put a service into maintenance: a website responds with status 503, and other services refuse new
    /// connections
    Maintenance(MaintenanceArgs),
    /// End the maintenance of a service
    Enable {
        /// Name of the service
        #[arg(add = completion::completion_candidates(CompletionKind::Services))]
        service: String,
    },
    /// Remove a virtual service
    Remove {
        /// Name of the service
        #[arg(add = completion::completion_candidates(CompletionKind::Services))]
        service: String,
        /// Skip the confirmation prompt. Warnings are still printed
        #[arg(short, long)]
        yes: bool,
    },
}

/// Options of `failures`.
#[derive(Debug, clap::Args)]
pub struct FailuresArgs {
    /// List only the failures of this service
    #[arg(long, value_name = "S", add = completion::completion_candidates(CompletionKind::Services))]
    pub service: Option<String>,
    /// List only the failures of this backend
    #[arg(long, value_name = "B")]
    pub backend: Option<String>,
    /// List only the failures of this client address or network
    #[arg(long, value_name = "IP[/LEN]")]
    pub client: Option<String>,
    /// List only the failures with this reason, such as denied or server_error
    #[arg(long)]
    pub reason: Option<String>,
    /// Maximum number of failures to list
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=2000), value_name = "N")]
    pub limit: u32,
}

/// Options of `requests`.
#[derive(Debug, Args)]
pub struct RequestsArgs {
    /// List only the requests of this service
    #[arg(long, value_name = "S", add = completion::completion_candidates(CompletionKind::Services))]
    pub service: Option<String>,
    /// List only the requests of this client address or network
    #[arg(long, value_name = "IP[/LEN]")]
    pub client: Option<String>,
    /// Maximum number of requests to list
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=2000), value_name = "N")]
    pub limit: u32,
}

/// The subcommands of `secret`.
#[derive(Debug, Subcommand)]
pub enum SecretCommand {
    /// Replace the cluster secret on all nodes, without a restart
    #[command(
        after_help = "If the command is interrupted, the cluster keeps working. Run the command again."
    )]
    Rotate {
        /// Go on without the members that do not respond. Each of them then needs a join code
        #[arg(long)]
        skip_unreachable: bool,
        /// Replace the CA for remote administration too, as is needed after a balancer has been removed.
        /// All client certificates become invalid
        #[arg(long)]
        replace_ca: bool,
    },
}

/// The subcommands of `machine`.
#[derive(Debug, Subcommand)]
pub enum MachineCommand {
    /// List the backend machines, and whether each can be stopped
    List,
    /// Show one machine: its state in each service, and whether it can be stopped
    #[command(
        after_help = "`komainu backend drain ADDRESS`, `disable` and `enable` act on all backends of a machine at once."
    )]
    Show {
        /// IP address of the machine
        #[arg(value_parser = parse_ip, add = completion::completion_candidates(CompletionKind::Machines))]
        address: IpAddr,
    },
}

/// The subcommands of `node`.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List the nodes of the cluster
    #[command(
        after_help = "A node whose vote is `pending` has been admitted, but has not contacted the cluster yet."
    )]
    List,
    /// Show any node's version, resources, traffic, problems and recent log lines
    Show {
        /// Name or ID of the node [default: the queried node]
        #[arg(value_name = "NODE", value_parser = parse_node_name, add = completion::completion_candidates(CompletionKind::Nodes))]
        name: Option<String>,
        /// Number of log lines to show
        #[arg(long, value_name = "N", default_value_t = 10)]
        log: usize,
    },
    /// Admit a node that is not listed in the node files. It may be running already, or be set up
    /// later with `node invite`
    #[command(
        after_help = "The node joins as soon as it contacts the cluster. `node leave` withdraws the admission. The ID of a node that has left cannot be reused for another machine."
    )]
    Join {
        /// ID of the node, which must be unique in the cluster
        #[arg(value_parser = clap::value_parser!(u64).range(1..=65535))]
        id: u64,
        /// Name of the node
        name: String,
        /// Cluster address of the node (`cluster.listen`)
        #[arg(value_name = "IP:PORT", value_parser = parse_peer_address)]
        address: SocketAddr,
        /// Role of the node: balancer | witness
        #[arg(long, value_parser = parse_keyword::<Role>, default_value_t = Role::Balancer)]
        role: Role,
    },
    /// Print a join code for a new node, to be used with `komainu setup --join CODE` on that
    /// machine
    #[command(
        after_help = "The code expires after 30 minutes. It expires earlier if the node that issued it \
            restarts, or issues another code for the same ID."
    )]
    Invite {
        /// An unused ID for a new node, or the ID or name of a node that `node list` shows
        #[arg(value_name = "NODE", value_parser = parse_node_name, add = completion::completion_candidates(CompletionKind::Nodes))]
        name: String,
        /// Role of the node: balancer | witness [default: the role that the node was set up with,
        /// or else balancer]
        #[arg(long)]
        role: Option<Role>,
    },
    /// Remove a node permanently. Its groups are moved to other balancers first
    Leave {
        /// Name or ID of the node
        // This field cannot be named `node`, which is the clap ID of the global option.
        #[arg(value_name = "NODE", add = completion::completion_candidates(CompletionKind::Nodes))]
        name: String,
        /// Skip the confirmation prompt. Warnings are still printed
        #[arg(short, long)]
        yes: bool,
    },
    /// Move groups and new connections away from a balancer, as long as another one is available.
    /// Open connections continue, except those to programs on a floating IP
    Drain {
        /// Name of the node
        #[arg(value_name = "NODE", value_parser = parse_node_name, add = completion::completion_candidates(CompletionKind::Nodes))]
        name: String,
        /// Wait until stopping the node would close no connection that is in use
        #[arg(long)]
        wait: bool,
    },
    /// Return a drained balancer to service
    Enable {
        /// Name of the node
        #[arg(value_name = "NODE", value_parser = parse_node_name, add = completion::completion_candidates(CompletionKind::Nodes))]
        name: String,
    },
    /// Give this machine's node another name, and restart it without an outage
    Rename {
        /// The new name
        name: String,
        #[command(flatten)]
        options: RestartOptions,
    },
    /// Give this machine's node another cluster address, and restart it without an outage
    #[command(after_help = "Add the new address to the machine first, and remove the old one afterwards.")]
    Renumber {
        /// The new address [default port: the current one]
        #[arg(value_name = "IP[:PORT]")]
        address: String,
        /// The new address of another node that has moved at the same time. Can be repeated
        #[arg(long = "peer", value_name = "ID=IP[:PORT]")]
        peers: Vec<String>,
        #[command(flatten)]
        options: RestartOptions,
    },
    /// Make the queried node continue without a quorum (standalone mode) when its peers are
    /// unreachable. The risks are shown first
    Force {
        /// Enter standalone mode. Without this option, only the risks are shown
        #[arg(long)]
        yes: bool,
    },
}

/// The subcommands of `user`.
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// List the users with their roles
    List,
    /// Add a user. The password is prompted for, or read from the first line of standard input
    Add {
        /// Name of the user
        name: String,
        /// Role: viewer (read-only) | operator (can change services and backends, and switch over)
        /// | admin (full access)
        #[arg(long, value_parser = parse_keyword::<UserRole>)]
        role: UserRole,
        /// Make the user enrol a second factor at the first login
        #[arg(long)]
        totp: bool,
    },
    /// Turn a user's second factor on or off, or reset it, and log the user out of all sessions
    Totp {
        /// Name of the user
        #[arg(add = completion::completion_candidates(CompletionKind::Users))]
        name: String,
        /// Action: on | off | reset
        action: TotpAction,
    },
    /// Set a new password, and log the user out of all sessions
    Password {
        /// Name of the user
        #[arg(add = completion::completion_candidates(CompletionKind::Users))]
        name: String,
    },
    /// Change the role of a user
    Role {
        /// Name of the user
        #[arg(add = completion::completion_candidates(CompletionKind::Users))]
        name: String,
        /// New role: viewer | operator | admin
        #[arg(value_parser = parse_keyword::<UserRole>)]
        role: UserRole,
    },
    /// Remove a user, and log them out of all sessions
    Remove {
        /// Name of the user
        #[arg(add = completion::completion_candidates(CompletionKind::Users))]
        name: String,
    },
}

/// The subcommands of `alert`.
#[derive(Debug, Subcommand)]
pub enum AlertCommand {
    /// List the alert receivers, and whether the last message was delivered
    List,
    /// Add an alert receiver, or replace its settings
    Add {
        /// Name of the receiver
        name: String,
        /// https://HOST/PATH (a webhook), smtp://HOST (e-mail with STARTTLS), smtp+plain://HOST (a relay
        /// without encryption or login) or smtps://HOST
        /// (e-mail with TLS). Use - to read the URL from standard input
        #[arg(value_name = "URL")]
        url: String,
        /// User name for authentication. The password is prompted for, or read from a line of
        /// standard input
        #[arg(long)]
        user: Option<String>,
        /// Sender address for e-mail
        #[arg(long, value_name = "ADDRESS")]
        from: Option<String>,
        /// Recipient address for e-mail. Repeat the option for several recipients
        #[arg(long, value_name = "ADDRESS")]
        to: Vec<String>,
        /// CA certificates (PEM) that the server's certificate must chain to [default: the CAs that
        /// the nodes trust]
        #[arg(long, value_name = "FILE")]
        trust: Option<PathBuf>,
    },
    /// Send a test alert. The exit status is 1 if a delivery fails
    Test {
        /// Receiver to test [default: all receivers]
        #[arg(add = completion::completion_candidates(CompletionKind::Receivers))]
        name: Option<String>,
    },
    /// Remove a receiver
    Remove {
        /// Name of the receiver
        #[arg(add = completion::completion_candidates(CompletionKind::Receivers))]
        name: String,
    },
}

#[cfg(test)]
mod tests;

/// Options of `witness`.
#[derive(Clone, Debug, Args)]
pub struct WitnessArgs {
    /// Directory for the node file, the cluster secret, the state and the admin socket
    #[arg(long, value_name = "DIR", default_value = "/var/lib/komainu")]
    pub dir: PathBuf,
    /// Join code from `komainu node invite ID --role witness`; needed at the first start, and after a
    /// missed rotation of the secret
    #[arg(long, value_name = "CODE")]
    pub join: Option<String>,
    /// Name of this node [default: the host name]
    #[arg(long)]
    pub name: Option<String>,
    /// Address at which the other nodes reach this witness, if NAT or a container forwards it
    #[arg(long, value_name = "IP[:PORT]")]
    pub advertise: Option<String>,
    /// Address to listen on [default: detected, or with --advertise all addresses and the same port]
    #[arg(long, value_name = "IP[:PORT]")]
    pub listen: Option<String>,
    /// Replace this failed witness, whose address the new one must have
    #[arg(long, value_name = "NODE", requires = "join", conflicts_with = "name")]
    pub replace: Option<String>,
}

/// The arguments of `komainu conflict`.
#[derive(Debug, Args)]
pub struct ConflictArgs {
    /// Conflict to show, restore or delete [default: show all, or change the oldest one that has not
    /// been restored]
    pub id: Option<u64>,
    /// Activate the kept state, and keep the active state instead. Removed users stay removed
    #[arg(long, conflicts_with = "discard")]
    pub restore: bool,
    /// Delete the kept state
    #[arg(long)]
    pub discard: bool,
    /// Skip the confirmation prompt
    #[arg(short, long)]
    pub yes: bool,
}

/// The options of `backup restore` for a machine that differs from the one in the backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
#[group(id = "new_machine", multiple = true, conflicts_with = "cluster_only")]
pub struct NewMachineOptions {
    /// Serve at once without the other nodes, which can join later. The options below imply this, and so
    /// does a machine that lacks the old address
    #[arg(long)]
    pub alone: bool,
    /// Address at which the other nodes will reach this machine [default: the old one, or else that of
    /// the interface]
    #[arg(long, value_name = "IP[:PORT]")]
    pub listen: Option<String>,
    /// Interface on the clients' network [default: the old one, or else taken from the default route]
    #[arg(long, value_name = "IF")]
    pub interface: Option<String>,
    /// Interfaces of further networks, as eth1,eth2, or none [default: the old ones]
    #[arg(long, visible_alias = "networks", value_name = "IF")]
    pub inside: Option<String>,
    /// Router on the clients' network [default: taken from the default route, or else the old one]
    #[arg(long, value_name = "IP")]
    pub gateway: Option<String>,
}

/// The options that `node rename` and `node renumber` share.
#[derive(Clone, Debug, Args)]
pub struct RestartOptions {
    /// Path of the node file
    #[arg(short, long, value_name = "FILE", default_value = DEFAULT_NODE_FILE_PATH)]
    pub config: PathBuf,
    /// Maximum time to wait for connections through this node's proxy to close before the restart
    #[arg(long, value_parser = parse_duration, default_value = "90s", value_name = "TIME")]
    pub drain: Duration,
}
