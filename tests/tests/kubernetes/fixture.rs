//! Provides a pair of balancers with their controllers, and a Kubernetes cluster behind them.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::process::Process;
use komainu_lab::topology::StandardTopology;
use komainu_lab::traffic::http::{Response, get};
use komainu_tests::vip_probe::VipProbe;
use komainu_tests::{TestBed, TestCpuDemand};
use serde_json::{Value, json};

pub(crate) const BALANCERS: [&str; 2] = ["lb1", "lb2"];
pub(crate) const GROUP: &str = "k8s";
pub(crate) const VIPS_ANNOTATION: &str = "komainu-lb.github.io/vips";
pub(crate) const MODE_ANNOTATION: &str = "komainu-lb.github.io/mode";
const TIMEOUT: Duration = Duration::from_secs(120);

/// The same pair balances the API server, and the nodes and `kubectl` use that VIP.
const API_TOML: &str = r#"
[[group]]
name = "web"
vips = ["192.0.2.100"]
snat = ["192.0.2.150"]
[[service]]
name = "kube-api"
group = "web"
vip = "192.0.2.100"
port = 6443
mode = "nat"
health = { type = "tcp", timeout_ms = 1000 }
backend = [{ name = "plane", address = "192.0.2.13", port = 6443 }]
"#;

pub(crate) struct Site {
    /// The programs besides Komainu's daemons, by `HOST-PROGRAM`. They end before the lab does.
    processes: BTreeMap<String, Process>,
    pub(crate) bed: TestBed,
}

impl Site {
    /// Starts the balancers and the control plane, and sets the controllers up as the manual says.
    pub(crate) fn start_without_nodes(vip_options: &str) -> Site {
        let mut topology = StandardTopology::default().topology();
        // Rename the backend hosts, so that the lab does not start its own test servers on them.
        for (old, new) in [("be1", "node1"), ("be2", "node2"), ("be3", "plane")] {
            let host = topology.host_mut(old);
            (host.name, host.loopback_addresses) = (new.to_owned(), Vec::new());
        }
        let mut site =
            Site { processes: BTreeMap::new(), bed: TestBed::new_stopped(TestCpuDemand::Shared, topology) };
        fs::create_dir(site.dir()).unwrap();
        site.run("plane", &script("control.sh"), &["prepare"]).unwrap();
        site.start_control_plane("etcd");
        site.start_control_plane("api");
        site.bed.start_nodes();
        site.bed.cluster.try_apply_config("lb1", API_TOML).unwrap().require_success("apply").unwrap();
        retry("the API server", || site.try_kubectl("get --raw /readyz"));
        site.start_control_plane("manager");

        let rbac = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/examples/kubernetes-rbac.yml");
        fs::copy(rbac, site.dir().join("rbac.yml")).unwrap();
        site.kubectl("apply -f rbac.yml");
        for balancer in BALANCERS {
            retry("the set-up", || site.set_up(balancer, &format!("{vip_options} --default")));
            site.start_controller(balancer);
        }
        site.owner();
        site
    }

    /// Runs `komainu-kubernetes setup` in a shell that has a proxy and a list of kubeconfigs.
    pub(crate) fn set_up(&self, balancer: &str, options: &str) -> Result<String, String> {
        let socket = self.bed.cluster.admin_socket_path(balancer);
        let controller = controller_binary();
        let line = format!("setup {GROUP} {options} -o {balancer}.toml --socket");
        let mut words = vec![
            "https_proxy=http://127.0.0.1:1",
            "no_proxy=192.0.2.13",
            "KUBECONFIG=none:direct.conf:vip.conf",
        ];
        words.extend(controller.to_str());
        words.extend(line.split_whitespace().chain(socket.to_str()));
        self.run(balancer, Path::new("env"), &words)
    }

    /// Runs a command of Komainu, and returns its output.
    pub(crate) fn komainu(&self, line: &str) -> String {
        self.bed.cluster.cli_expect_success("lb1", &line.split(' ').collect::<Vec<_>>()).unwrap().stdout
    }

    /// Waits for an event on a Service that contains `text`.
    pub(crate) fn wait_for_event(&self, service: &str, text: &str) {
        retry(text, || {
            let events =
                self.try_kubectl(&format!("get events --field-selector involvedObject.name={service}"))?;
            events.contains(text).then_some(()).ok_or(events)
        });
    }

    pub(crate) fn wait_for_warning(&self, code: &str) {
        retry(code, || {
            let warnings = self.bed.cluster.status("wit").map_err(|error| error.to_string())?.warnings;
            warnings.iter().any(|warning| warning.code == code).then_some(()).ok_or(format!("{warnings:?}"))
        });
    }

    /// Stops or starts kube-proxy on all nodes. Its rules stay in the kernel.
    pub(crate) fn set_kube_proxy_running(&self, is_running: bool) {
        let flag = self.dir().join("no-kube-proxy");
        if is_running { fs::remove_file(flag) } else { fs::write(flag, "") }.unwrap();
    }

    /// Also starts two nodes.
    pub(crate) fn start() -> Site {
        let vips = "--vip 192.0.2.110-192.0.2.119 --vip 2001:db8::110-2001:db8::119";
        let mut site = Site::start_without_nodes(&format!("{vips} --snat 192.0.2.151 --snat 2001:db8::151"));
        site.start_control_plane("scheduler");
        for number in ["1", "2"] {
            site.start_process(&format!("node{number}"), "node", &script("node.sh"), &["outside", number]);
        }
        for node in ["node1", "node2"] {
            retry(node, || site.try_kubectl(&format!("wait --for condition=Ready node/{node} --timeout 5s")));
        }
        // The controller that would remove this taint does not run.
        site.kubectl("taint nodes --all node.kubernetes.io/not-ready-");
        site
    }

    pub(crate) fn dir(&self) -> PathBuf {
        self.bed.cluster.lab.dir().join("kubernetes")
    }

    pub(crate) fn start_control_plane(&mut self, part: &str) {
        self.start_process("plane", part, &script("control.sh"), &[part]);
    }

    pub(crate) fn start_controller(&mut self, balancer: &str) {
        self.start_process(
            balancer,
            "controller",
            &controller_binary(),
            &["run", "-c", &format!("{balancer}.toml")],
        );
    }

    pub(crate) fn kill(&mut self, host: &str, name: &str) {
        self.processes.remove(&format!("{host}-{name}")).unwrap();
    }

    fn command(&self, program: &Path, arguments: &[&str]) -> Command {
        let variable = |name: &str| {
            std::env::var(name)
                .unwrap_or_else(|_| panic!("{name} is not set: run `make suite NAME=kubernetes`"))
        };
        let mut command = Command::new(program);
        command
            .args(arguments)
            .current_dir(self.dir())
            .stdin(Stdio::null())
            .env_clear()
            .env("HOME", self.dir());
        command.env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", variable("KOMAINU_KUBERNETES_PATH")));
        command.env("POD_PROGRAM", variable("KOMAINU_POD_PROGRAM"));
        command
    }

    fn start_process(&mut self, host: &str, name: &str, program: &Path, arguments: &[&str]) {
        let (key, command) = (format!("{host}-{name}"), self.command(program, arguments));
        let process =
            self.bed.host(host).start_process(name, command, &self.dir().join(format!("{key}.log")));
        self.processes.insert(key, process.unwrap());
    }

    fn run(&self, host: &str, program: &Path, arguments: &[&str]) -> Result<String, String> {
        let mut command = self.command(program, arguments);
        let output = self.bed.host(host).run_in_namespace(|| command.output()).unwrap();
        match output.status.success() {
            true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            false => Err(format!("{arguments:?}: {}", String::from_utf8_lossy(&output.stderr))),
        }
    }

    fn try_kubectl(&self, line: &str) -> Result<String, String> {
        let line = format!("120 kubectl --kubeconfig vip.conf {line}");
        self.run("client", Path::new("timeout"), &line.split(' ').collect::<Vec<_>>())
    }

    pub(crate) fn kubectl(&self, line: &str) -> String {
        retry(line, || self.try_kubectl(line))
    }

    /// Creates or replaces objects.
    pub(crate) fn apply(&self, objects: &[Value]) {
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": objects });
        fs::write(self.dir().join("objects.json"), list.to_string()).unwrap();
        self.kubectl("apply --server-side --validate=false -f objects.json");
    }

    /// Runs `replicas` pods with the label `app=NAME`, on different nodes where possible.
    pub(crate) fn deploy(&self, name: &str, replicas: u32) {
        let labels = json!({ "app": name });
        let probe = json!({ "tcpSocket": { "port": 8080 }, "periodSeconds": 1, "timeoutSeconds": 5 });
        let apart =
            json!({ "labelSelector": { "matchLabels": labels }, "topologyKey": "kubernetes.io/hostname" });
        let pod = json!({
            "containers": [{ "name": "pod", "image": "test.invalid/pod:1", "args": ["serve"], "readinessProbe": probe }],
            "affinity": { "podAntiAffinity": {
                "preferredDuringSchedulingIgnoredDuringExecution": [{ "weight": 100, "podAffinityTerm": apart }],
            } },
            "automountServiceAccountToken": false,
            "terminationGracePeriodSeconds": 8,
        });
        let template = json!({ "metadata": { "labels": labels }, "spec": pod });
        let spec =
            json!({ "replicas": replicas, "selector": { "matchLabels": labels }, "template": template });
        self.apply(&[json!({ "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": name }, "spec": spec })]);
        self.wait_for_pods(name, replicas);
    }

    /// Waits until the deployment has exactly `count` pods, which are ready.
    pub(crate) fn wait_for_pods(&self, name: &str, count: u32) {
        retry("the pods", || {
            let pods = self.try_kubectl(&format!("get pods -l app={name} --no-headers"))?;
            let are_ready = pods.lines().all(|pod| pod.contains("1/1") && pod.contains("Running"));
            (are_ready && pods.lines().count() == count as usize).then_some(()).ok_or(pods)
        });
    }

    /// Waits until the Service has addresses in its status, and returns them.
    pub(crate) fn vips(&self, service: &str) -> Vec<IpAddr> {
        retry("the Service's address", || {
            let text = self.try_kubectl(&format!(
                "get service {service} -o jsonpath={{.status.loadBalancer.ingress[*].ip}}"
            ))?;
            text.split(' ').map(|vip| vip.parse().map_err(|_| text.clone())).collect()
        })
    }

    pub(crate) fn request(&self, at: impl Into<SocketAddr>) -> Result<Response, String> {
        let at = at.into();
        self.bed
            .client()
            .run_in_namespace(|| get(at, "/", Duration::from_secs(1)))
            .map_err(|error| format!("{at}: {error}"))
    }

    pub(crate) fn vip_probe(&self, at: impl Into<SocketAddr>) -> VipProbe<'_, Response> {
        let target: SocketAddr = at.into();
        VipProbe::new(target.to_string(), move || self.request(target)).within(TIMEOUT)
    }

    pub(crate) fn wait_until_closed(&self, at: impl Into<SocketAddr> + Copy) {
        retry("the port to close", || {
            self.request(at).map_or(Ok(()), |response| Err(format!("{response:?}")))
        });
    }

    pub(crate) fn owner(&self) -> String {
        self.bed.cluster.wait_for_owner(GROUP, CLUSTER_STATE_WAIT_TIMEOUT).unwrap()
    }

    /// Returns the generation and the services of the managed group.
    pub(crate) fn export(&self) -> Value {
        self.bed.cluster.run_cli_and_parse_json("wit", &["group", "export", GROUP]).unwrap()
    }

    /// Returns the generation in Komainu, and the number of the controllers' writes to Kubernetes.
    pub(crate) fn write_counts(&self) -> (Value, usize) {
        (
            self.export()["generation"].clone(),
            fs::read_to_string(self.dir().join("writes.json")).unwrap().lines().count(),
        )
    }

    pub(crate) fn wait_until_healthy(&self) {
        retry("a healthy status", || {
            let status = self.bed.cluster.status("wit").map_err(|error| error.to_string())?;
            (status.health.state == "healthy").then_some(()).ok_or(format!("{:?}", status.warnings))
        });
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let paths = fs::read_dir(self.dir()).into_iter().flatten().flatten().map(|entry| entry.path());
        for path in paths.filter(|path| path.extension().is_some_and(|extension| extension == "log")) {
            let log = fs::read_to_string(&path).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("--- {}\n{}", path.display(), lines[lines.len().saturating_sub(15)..].join("\n"));
        }
    }
}

/// Returns a Service on port 80 for the pods of `app`, with `spec` merged into it.
pub(crate) fn service(name: &str, app: &str, annotations: Value, spec: Value) -> Value {
    let mut whole =
        json!({ "type": "LoadBalancer", "selector": { "app": app }, "ports": [port("TCP", 80, 8080)] });
    whole.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
    json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": name, "annotations": annotations }, "spec": whole })
}

pub(crate) fn port(protocol: &str, port: u16, target: u16) -> Value {
    json!({ "name": format!("{}{port}", protocol.to_lowercase()), "protocol": protocol, "port": port, "targetPort": target })
}

/// Repeats `attempt` until it succeeds, and panics after [`TIMEOUT`].
pub(crate) fn retry<T>(what: &str, mut attempt: impl FnMut() -> Result<T, String>) -> T {
    wait_for(what, TIMEOUT, || attempt().inspect_err(|_| std::thread::sleep(Duration::from_millis(100))))
        .unwrap_or_else(|error| panic!("{error}"))
}

fn script(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/kubernetes/files").join(name)
}

fn controller_binary() -> PathBuf {
    std::env::var_os("KOMAINU_CONTROLLER")
        .expect("KOMAINU_CONTROLLER is not set: run `make suite NAME=kubernetes`")
        .into()
}
