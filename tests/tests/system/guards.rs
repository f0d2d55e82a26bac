//! Guards hold for every spelling and size, and a change that weakens one gets a warning.

mod paths;
mod previews;
mod sizes_and_texts;
mod tokens;

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::{Lab, standard};
use komainu_tests::kit::Behaviour;
use komainu_tests::{TestBed, http_service, vip};

const BACKEND_PORT: u16 = 9002;
const VERSIONS: [&str; 2] = ["--http1.1", "--http2"];

/// A cluster with one backend, and a site `NAME.example` for each name and its keys.
struct Sites {
    bed: TestBed,
}

impl Sites {
    fn start(sites: &[(&str, &str)], behaviour: Behaviour, prepare: impl FnOnce(&mut TestBed)) -> Sites {
        let hosts: Vec<String> = sites.iter().map(|(name, _)| format!("{name}.example")).collect();
        let hosts: Vec<&str> = hosts.iter().map(String::as_str).collect();
        let prepare = |bed: &mut TestBed| {
            bed.serve("be1", BACKEND_PORT, behaviour);
            prepare(bed);
        };
        let (bed, _) = http_service::start_cluster(&hosts, prepare, |lab| config(lab, sites));
        Sites { bed }
    }

    /// Sends `target` unchanged. Returns the body, and a line with the status and the `Location` header.
    fn request(&self, site: &str, target: &str, options: &[&str]) -> String {
        let own: [&str; 4] = ["--request-target", target, "-w", "\n%{http_code} %header{location}"];
        let url = format!("https://{site}.example/");
        http_service::curl(&self.bed, vip(0), &url, &[&own, options].concat()).unwrap_or_else(|error| error)
    }

    fn wait_for_response(&self, site: &str, target: &str, end: &str) {
        wait_for("the proxy to follow a change", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let response: String = self.request(site, target, &[]);
            if response.ends_with(end) { Ok(()) } else { Err(response) }
        })
        .unwrap();
    }

    /// Returns everything that the dry run of a command prints.
    fn preview(&self, args: &[&str]) -> String {
        let output = self.bed.cluster.cli_expect_success("lb1", &[args, &["--dry-run"]].concat()).unwrap();
        output.stdout + &output.stderr
    }
}

fn config(lab: &Lab, sites: &[(&str, &str)]) -> ClusterConfigBuilder {
    let address = lab.host("be1").ipv4_address(SERVICE_SEGMENT);
    let service = |(name, keys): &(&str, &str)| Service {
        backends: vec![("app".to_owned(), (address, BACKEND_PORT).into())],
        health_toml: "type = \"tcp\"".to_owned(),
        ..http_service::https_service(lab, name, 0, &format!("hosts = ['{name}.example']\n{keys}"))
    };
    let group = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
    sites.iter().map(service).fold(group, ClusterConfigBuilder::with_service)
}
