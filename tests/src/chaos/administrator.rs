//! An administrator who changes and reads the cluster's state through the CLI of one node.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, CliOutput, Cluster};
use komainu_lab::standard::BACKEND_HTTP_PORT;
use komainu_lab::topology::SERVICE_SEGMENT;
use serde::Deserialize;
use serde_json::Value;

use crate::http_service::issue_pem_bundle;
use crate::pki::CertificateAuthority;
use crate::{GROUP_NAME, vip};

/// The password of every user.
pub const PASSWORD_LINE: &str = "correct horse battery\n";

/// Runs CLI commands against one node. It does not borrow the [`Cluster`], so other threads can
/// stop and start nodes while a command runs.
#[derive(Clone, Debug)]
pub struct Administrator {
    binary: PathBuf,
    socket: String,
    lab_dir: PathBuf,
    backend: SocketAddr,
    timeout: Duration,
}

/// An entry of `komainu conflict --json`.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Conflict {
    /// The ID that selects this conflict on the command line.
    pub id: u64,
    /// The node whose state is kept.
    pub node: String,
    /// The differences between the active and the kept state.
    pub differences: Vec<Value>,
}

impl Conflict {
    /// Returns whether a difference contains `name`.
    pub fn mentions(&self, name: &str) -> bool {
        self.differences.iter().any(|difference| difference.to_string().contains(name))
    }
}

impl Administrator {
    /// Returns an administrator of `node`.
    pub fn new(cluster: &Cluster, node: &str) -> Administrator {
        Administrator {
            binary: cluster.binary().to_owned(),
            socket: format!("unix:{}", cluster.admin_socket_path(node).display()),
            lab_dir: cluster.lab.dir().to_owned(),
            backend: (cluster.lab.host("be1").ipv4_address(SERVICE_SEGMENT), BACKEND_HTTP_PORT).into(),
            timeout: CLUSTER_STATE_WAIT_TIMEOUT,
        }
    }

    /// Sets the time after which a command is killed. Its change may still be applied.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Administrator {
        Administrator { timeout, ..self }
    }

    /// Adds a service that forwards `port` of the IPv4 VIP to the HTTP server of `be1`.
    ///
    /// # Errors
    /// Fails unless the cluster acknowledges the change.
    pub fn add_service(&self, name: &str, port: u16) -> Result<()> {
        let command = format!(
            "service add {name} --group {GROUP_NAME} --vip {} --port {port} --mode nat --check none \
             --backend be1={}",
            vip(0),
            self.backend
        );
        self.run_json(&command.split(' ').collect::<Vec<_>>(), "").map(drop)
    }

    /// Adds a user with the role `admin`.
    ///
    /// # Errors
    /// Fails unless the cluster acknowledges the change.
    pub fn add_user(&self, name: &str) -> Result<()> {
        self.run_json(&["user", "add", name, "--role", "admin"], PASSWORD_LINE).map(drop)
    }

    /// Removes a user.
    ///
    /// # Errors
    /// Fails unless the user existed and the cluster acknowledges the change.
    pub fn remove_user(&self, name: &str) -> Result<()> {
        let response = self.run_json(&["user", "remove", name], "")?;
        ensure!(response["applied"] == true, "the user {name} was not removed: {response}");
        Ok(())
    }

    /// Adds a certificate for the host `NAME.example.com`.
    ///
    /// # Errors
    /// Fails unless the cluster acknowledges the change.
    pub fn add_certificate(&self, name: &str, authority: &CertificateAuthority) -> Result<()> {
        let file = self.lab_dir.join(format!("{name}.pem"));
        std::fs::write(&file, issue_pem_bundle(authority, name, &format!("{name}.example.com")))?;
        self.run_json(&["certificate", "add", name, &file.display().to_string()], "").map(drop)
    }

    /// Returns the names of the services, users and certificates in the node's active state.
    ///
    /// # Errors
    /// Fails if the node does not respond.
    pub fn active_names(&self) -> Result<BTreeSet<String>> {
        let lists = [
            self.run_json(&["status"], "")?["services"].take(),
            self.run_json(&["user", "list"], "")?,
            self.run_json(&["certificate", "list"], "")?,
        ];
        let mut names = BTreeSet::new();
        for list in &lists {
            for item in list.as_array().with_context(|| format!("expected a list, got {list}"))? {
                names.insert(item["name"].as_str().context("expected a name")?.to_owned());
            }
        }
        Ok(names)
    }

    /// Returns the conflicts that the node lists. A release without `komainu conflict` has none.
    ///
    /// # Errors
    /// Fails if the node does not respond.
    pub fn conflicts(&self) -> Result<Vec<Conflict>> {
        let output = self.run(&["conflict"], "")?;
        if output.stderr.contains("unrecognized subcommand") {
            return Ok(Vec::new());
        }
        let mut response: Value = serde_json::from_str(&output.require_success("conflict")?.stdout)?;
        Ok(serde_json::from_value(response["conflicts"].take())?)
    }

    fn run_json(&self, args: &[&str], input: &str) -> Result<Value> {
        let output = self.run(args, input)?.require_success(&args.join(" "))?;
        serde_json::from_str(&output.stdout)
            .with_context(|| format!("invalid output of {args:?}: {output:?}"))
    }

    fn run(&self, args: &[&str], input: &str) -> Result<CliOutput> {
        let mut command = Command::new("timeout");
        command.args(["--foreground", "--signal=KILL", &self.timeout.as_secs_f64().to_string()]);
        command.arg(&self.binary).args(args).args(["--json", "--node", &self.socket]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().context("failed to run timeout")?;
        // A command that fails early does not read its input. Its exit status reports the failure.
        let _ = child.stdin.take().context("the command has no standard input")?.write_all(input.as_bytes());
        let output = child.wait_with_output()?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Ok(CliOutput { status: output.status, stdout: text(&output.stdout), stderr: text(&output.stderr) })
    }
}
