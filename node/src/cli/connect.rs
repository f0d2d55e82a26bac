//! Selects a node and connects to its admin API.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::Duration;

use komainu_admin::api::client_release::format_user_agent;
use komainu_admin::authority::expiry::CertificateFile;
use komainu_admin::identity::sudo_user_agent;
use komainu_config::node::{DEFAULT_NODE_FILE_PATH, DEFAULT_RUN_DIR, SOCKET_NAME};
use komainu_config::{files, smart_quotes};
use komainu_proto::MAX_MESSAGE_LEN;
use komainu_proto::admin::admin_client::AdminClient;
use komainu_proto::admin::{ApplyRequest, ChangeResponse};
use komainu_proto::diagnostics::Warning;
use komainu_state::time::unix_time_ms;
use komainu_system::trust_store;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use super::CliError;
use super::args::ClientArgs;
use super::output::Output;
use super::secret_options::check_secret_file;

/// Timeout for connecting to a node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a request. It is longer than a leader election followed by a commit.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The additional time for each service of a submitted configuration, which the node and HAProxy must check.
const CALL_TIME_PER_SERVICE: Duration = Duration::from_millis(40);
/// The time limit for the start of any response, also in the loops that retry a call. It is longer than a login test.
const RESPONSE_START_TIMEOUT: Duration = Duration::from_secs(120);

/// A connection to the admin API of a node.
pub struct Client {
    /// The generated gRPC client. Wrap its unary calls in [`Client::await_response_with_timeout`].
    pub admin_grpc_client: AdminClient<Channel>,
    address: String,
}

/// The address of a node's admin API.
#[derive(Clone, Debug, PartialEq, Eq)]
enum NodeAddress {
    Unix(PathBuf),
    Https(String),
}

impl Client {
    /// Connects to the node that `args` selects.
    ///
    /// # Errors
    /// The address is invalid, or the connection fails.
    pub async fn connect(args: &ClientArgs) -> Result<Self, CliError> {
        let target = match &args.node {
            Some(address) => parse_node_address(address)?,
            None => NodeAddress::Unix(local_socket_path(Path::new(DEFAULT_NODE_FILE_PATH))),
        };
        let (address, endpoint) = match &target {
            NodeAddress::Unix(path) => {
                let address = format!("unix:{}", path.display());
                let endpoint = Endpoint::from_shared(address.clone())
                    .and_then(|endpoint| endpoint.user_agent(local_user_agent()));
                (address, endpoint.map_err(|error| CliError::new(format!("--node: {error}")))?)
            }
            NodeAddress::Https(url) => {
                let wrong = |error| CliError::new(format!("--node {url}: {}", root_cause_message(&error)));
                let endpoint = Endpoint::from_shared(url.clone()).map_err(wrong)?;
                let endpoint = endpoint.user_agent(format_user_agent()).map_err(wrong)?;
                (url.clone(), endpoint.tls_config(load_tls_config(args)?).map_err(wrong)?)
            }
        };
        let channel = endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(RESPONSE_START_TIMEOUT)
            .connect()
            .await
            .map_err(|error| connection_error(&target, &address, &error))?;
        let admin = AdminClient::new(channel)
            .max_decoding_message_size(MAX_MESSAGE_LEN)
            .max_encoding_message_size(MAX_MESSAGE_LEN);
        Ok(Client { admin_grpc_client: admin, address })
    }

    /// Waits for the response to a request, with a timeout.
    ///
    /// # Errors
    /// The node rejects the request or does not respond in time.
    pub async fn await_response_with_timeout<T>(
        &self,
        call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    ) -> Result<T, CliError> {
        self.call_within(CALL_TIMEOUT, call).await
    }

    /// Submits a configuration, and waits longer for a larger one. The inner result is the node's response.
    ///
    /// # Errors
    /// The node does not respond in time.
    pub async fn apply(
        &self,
        request: ApplyRequest,
    ) -> Result<Result<ChangeResponse, tonic::Status>, CliError> {
        let services: usize = request.document.as_ref().map_or(0, |document| document.services.len());
        let limit: Duration = CALL_TIMEOUT + CALL_TIME_PER_SERVICE * services.try_into().unwrap_or(u32::MAX);
        let mut admin: AdminClient<Channel> = self.admin_grpc_client.clone();
        let call = async { Ok(tonic::Response::new(admin.apply(request).await)) };
        let response = self.call_within(limit, call).await?;
        Ok(response.map(tonic::Response::into_inner))
    }

    /// Returns whether the connection uses the local admin socket.
    pub fn is_local(&self) -> bool {
        self.address.starts_with("unix:")
    }

    /// Waits for a call that needs its own time limit.
    ///
    /// # Errors
    /// The call fails, or takes longer than `limit`.
    pub async fn call_within<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    ) -> Result<T, CliError> {
        match tokio::time::timeout(limit, call).await {
            Ok(answer) => Ok(answer?.into_inner()),
            Err(_) => Err(CliError::new(format!(
                "{}: no response within {} s; check `komainu status`, or query another node with --node",
                self.address,
                limit.as_secs()
            ))),
        }
    }
}

/// Names this release's format, and lets the history name the person instead of root.
fn local_user_agent() -> String {
    match std::env::var("SUDO_USER").ok().and_then(|user| sudo_user_agent(&user)) {
        Some(agent) => format!("{agent} {}", format_user_agent()),
        None => format_user_agent(),
    }
}

fn parse_node_address(address: &str) -> Result<NodeAddress, CliError> {
    if let Some(path) = address.strip_prefix("unix://").or_else(|| address.strip_prefix("unix:")) {
        return Ok(NodeAddress::Unix(PathBuf::from(path)));
    }
    if address.starts_with("https://") {
        return Ok(NodeAddress::Https(address.to_owned()));
    }
    let action = if address.starts_with("http://") {
        "remote administration requires mutual TLS, so use https://host:port"
    } else {
        "expected unix:/path/to/admin.sock or https://host:port"
    };
    Err(CliError::new(format!("--node {address}: invalid node address; {action}")))
}

/// Returns the path of the local admin socket. It is read from the node file even if other keys in
/// that file are invalid.
fn local_socket_path(node_file: &Path) -> PathBuf {
    let run_dir = files::read_text(node_file)
        .ok()
        .and_then(|text| smart_quotes::normalise_quotes_and_spaces(&text).parse::<toml::Table>().ok())
        .and_then(|table| table.get("run_dir")?.as_str().map(PathBuf::from))
        .unwrap_or_else(|| PathBuf::from(DEFAULT_RUN_DIR));
    run_dir.join(SOCKET_NAME)
}

/// Returns the environment variable from which the value of a connection option comes, or else the option.
fn name_of_source(option: &str, value: &OsStr) -> String {
    let variable = format!("KOMAINU_{}", option.to_uppercase());
    if std::env::var_os(&variable).is_some_and(|set| set == value) { variable } else { format!("--{option}") }
}

fn load_tls_config(args: &ClientArgs) -> Result<ClientTlsConfig, CliError> {
    let pem = |file: &Option<PathBuf>, option: &str, kind| {
        let path = file.as_ref().ok_or_else(|| {
            CliError::new(format!(
                "--{option} is missing; a remote node requires mutual TLS with --ca, --cert and --key"
            ))
        })?;
        let source = name_of_source(option, path.as_os_str());
        if kind == files::PRIVATE_KEY_LABEL {
            check_secret_file(&source, path.as_os_str())?;
        }
        files::read_pem(path, kind)
            .map_err(|error| CliError::new(format!("{source} {}: {error}", path.display())))
    };
    let ca = pem(&args.ca, "ca", files::CERTIFICATE_LABEL)?;
    let cert = pem(&args.cert, "cert", files::CERTIFICATE_LABEL)?;
    let key = pem(&args.key, "key", files::PRIVATE_KEY_LABEL)?;
    args.cert.as_deref().map_or(Ok(()), check_certificate_expiry)?;
    Ok(ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(ca))
        .identity(Identity::from_pem(cert, key)))
}

/// Rejects a client certificate that has expired, which the node would only answer with a TLS alert.
/// Prints a warning if it expires soon.
fn check_certificate_expiry(path: &Path) -> Result<(), CliError> {
    static WARNED: Once = Once::new();
    let now = (unix_time_ms() / 1000).cast_signed();
    match CertificateFile::read(path, now).and_then(|file| file.warning(None)) {
        Some(warning @ Warning::AdminCertificateExpired { .. }) => {
            return Err(CliError::new(warning.to_string()));
        }
        Some(warning) => {
            WARNED.call_once(|| Output::new(false).print_progress(&format!("warning: {warning}")))
        }
        None => {}
    }
    Ok(())
}

/// Returns whether `socket` is the default one, and the node file is known not to exist.
fn is_not_set_up(socket: &Path, node_file: &Path) -> bool {
    node_file.try_exists().is_ok_and(|exists| !exists) && socket == local_socket_path(node_file)
}

fn connection_error(target: &NodeAddress, address: &str, error: &tonic::transport::Error) -> CliError {
    let why = trust_store::explain_ca_certificate_error(root_cause_message(error));
    let action = match target {
        NodeAddress::Unix(path)
            if !path.exists() && is_not_set_up(path, Path::new(DEFAULT_NODE_FILE_PATH)) =>
        {
            "this machine is not set up yet; run `sudo komainu setup`, or select a node with --node"
        }
        NodeAddress::Unix(path) if !path.exists() => {
            "the daemon is not running on this machine; start it, or select a node with --node unix:/path/admin.sock"
        }
        NodeAddress::Unix(_) if is_permission_denied(error) => {
            "run as root or as a member of the socket's group"
        }
        NodeAddress::Unix(_) => "check that the daemon is running, and see its log",
        NodeAddress::Https(_) => {
            "check that the node is running, and that its [admin] listen address and the certificates are \
             correct"
        }
    };
    CliError::new(format!("{address}: failed to connect ({why}); {action}"))
}

fn is_permission_denied(error: &(dyn std::error::Error + 'static)) -> bool {
    let kind = error.downcast_ref::<std::io::Error>().map(std::io::Error::kind);
    kind == Some(std::io::ErrorKind::PermissionDenied) || error.source().is_some_and(is_permission_denied)
}

/// Returns the message of the innermost error, because the outer errors only say "transport error".
pub fn root_cause_message(error: &dyn std::error::Error) -> String {
    let mut innermost = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    innermost.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setup_is_advised_only_without_a_node_file_and_for_the_default_socket() {
        let dir = tempfile::tempdir().unwrap();
        let node_file = dir.path().join("node.toml");
        let socket = local_socket_path(&node_file);
        assert!(is_not_set_up(&socket, &node_file));
        assert!(!is_not_set_up(&dir.path().join("other.sock"), &node_file));
        std::fs::write(&node_file, "").unwrap();
        assert!(!is_not_set_up(&socket, &node_file));
    }

    #[test]
    fn node_address_is_parsed_or_rejected_with_advice() {
        assert_eq!(parse_node_address("unix:/a/b").unwrap(), NodeAddress::Unix("/a/b".into()));
        assert_eq!(parse_node_address("unix:///a/b").unwrap(), NodeAddress::Unix("/a/b".into()));
        assert_eq!(
            parse_node_address("https://lb1:7801").unwrap(),
            NodeAddress::Https("https://lb1:7801".into())
        );
        for (wrong, advice) in [("http://lb1:7801", "mutual TLS"), ("lb1", "unix:/path")] {
            let CliError::Failed(lines) = parse_node_address(wrong).unwrap_err() else { panic!("{wrong}") };
            assert!(lines[0].contains(wrong) && lines[0].contains(advice), "{lines:?}");
        }
    }

    #[test]
    fn local_socket_path_comes_from_the_node_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node.toml");
        assert_eq!(local_socket_path(&file), Path::new("/run/komainu/admin.sock"));
        std::fs::write(&file, "\u{feff}run_dir = “/somewhere”\nid = \"wrong\"\n").unwrap();
        assert_eq!(local_socket_path(&file), Path::new("/somewhere/admin.sock"));
    }

    #[test]
    fn tls_needs_all_three_files() {
        let args = ClientArgs { ca: Some("/nonexistent".into()), ..Default::default() };
        let CliError::Failed(lines) = load_tls_config(&args).unwrap_err() else {
            panic!("expected an error message")
        };
        assert!(lines[0].starts_with("--ca /nonexistent: "), "{lines:?}");
        let CliError::Failed(lines) = load_tls_config(&ClientArgs::default()).unwrap_err() else {
            panic!("expected an error message")
        };
        assert!(lines[0].contains("mutual TLS"), "{lines:?}");
    }

    #[tokio::test]
    async fn call_to_a_stopped_daemon_ends_even_without_its_own_time_limit() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("admin.sock");
        let _never_accepts = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let node = Some(format!("unix:{}", socket.display()));
        let mut client = Client::connect(&ClientArgs { node, ..Default::default() }).await.unwrap();
        tokio::time::pause();
        let call = client.admin_grpc_client.version(komainu_proto::admin::VersionRequest {});
        let status = tokio::time::timeout(2 * RESPONSE_START_TIMEOUT, call).await.unwrap().unwrap_err();
        let CliError::Failed(lines) = status.into() else { panic!("expected an error message") };
        assert!(lines[0].contains("stopped responding"), "{lines:?}");
        assert!(RESPONSE_START_TIMEOUT > komainu_login::provider::CALLER_TIMEOUT);
    }

    #[tokio::test]
    async fn missing_socket_error_names_the_path_and_a_remedy() {
        let dir = tempfile::tempdir().unwrap();
        let node = Some(format!("unix:{}/admin.sock", dir.path().display()));
        let error = Client::connect(&ClientArgs { node, ..Default::default() }).await.err().unwrap();
        let CliError::Failed(lines) = error else { panic!("expected an error message") };
        assert!(
            lines[0].contains("admin.sock: failed to connect") && lines[0].contains("running"),
            "{lines:?}"
        );
    }
}
