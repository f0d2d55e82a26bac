//! Starts HAProxy, nginx, Caddy and Traefik with the short configurations that a user would write.

use std::fmt::Write as _;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use komainu_lab::{Lab, Process};
use komainu_tests::vip;

use super::workload::{TCP_PORT, host_name};
use crate::nginx;
use crate::programs::{CADDY, Program, TRAEFIK};

/// The buffer size and the retries of Komainu's proxy, for the `global` section and for each `backend` section.
const BUFFER_SETTINGS: &str = "  tune.bufsize 32768\n  tune.maxrewrite 8192\n";
const RETRY_SETTINGS: &str = "  option redispatch 1\n  retry-on conn-failure empty-response\n  \
                              http-request disable-l7-retry if !{ method GET HEAD OPTIONS }\n";

/// What a proxy serves on the ports 80 and 443 of the VIP.
pub struct Sites<'a> {
    pub count: usize,
    pub certificate: &'a Path,
    pub backend: SocketAddr,
}

/// Starts HAProxy on `host`. It also forwards [`TCP_PORT`] in mode `tcp`.
pub fn start_haproxy(lab: &Lab, host: &str, sites: &Sites<'_>, has_retries: bool) -> Result<Vec<Process>> {
    let map = lab.dir().join(format!("hosts-{host}.map"));
    let entries: Vec<String> =
        (0..sites.count).map(|site| format!("{} site{site}\n", host_name(site))).collect();
    fs::write(&map, entries.concat())?;
    let routing = match sites.count {
        1 => "default_backend site0".to_owned(),
        _ => format!("use_backend %[req.hdr(host),lower,map({})]", map.display()),
    };
    let (buffers, retries) = if has_retries { (BUFFER_SETTINGS, RETRY_SETTINGS) } else { ("", "") };
    let mut config = format!(
        "global\n  maxconn 8000\n{buffers}\
         defaults\n  mode http\n  timeout connect 5s\n  timeout client 60s\n  timeout server 60s\n  \
         option forwardfor\n  http-reuse safe\n\
         frontend web\n  bind {vip}:80\n  bind {vip}:443 ssl crt {} alpn h2,http/1.1\n  {routing}\n",
        sites.certificate.display(),
        vip = vip(0)
    );
    for site in 0..sites.count {
        writeln!(config, "backend site{site}\n{retries}  server be1 {}", sites.backend)?;
    }
    writeln!(
        config,
        "defaults\n  mode tcp\n  timeout connect 5s\n  timeout client 60s\n  timeout server 60s\n\
         listen plain\n  bind {}:{TCP_PORT}\n  server be1 {}",
        vip(0),
        sites.backend
    )?;
    let file = lab.dir().join(format!("haproxy-{host}.cfg"));
    fs::write(&file, config)?;
    let mut haproxy = Command::new("haproxy");
    haproxy.args(["-db", "-f"]).arg(file);
    Ok(vec![lab.host(host).start_process("haproxy", haproxy, &lab.dir().join("haproxy.log"))?])
}

pub fn start_nginx(lab: &Lab, sites: &Sites<'_>) -> Result<Vec<Process>> {
    let mut config = format!(
        "ssl_certificate {0}; ssl_certificate_key {0}; ssl_protocols TLSv1.2 TLSv1.3;\n\
         server_names_hash_max_size 4096; proxy_http_version 1.1; proxy_max_temp_file_size 0;\n\
         proxy_set_header Connection ''; proxy_set_header Host $host; proxy_set_header X-Forwarded-For $remote_addr;\n",
        sites.certificate.display()
    );
    for site in 0..sites.count {
        // nginx accepts the options of a socket only once.
        let options = if site == 0 { " reuseport" } else { "" };
        writeln!(
            config,
            "upstream site{site} {{ server {}; keepalive 64; }}\n\
             server {{ listen {vip}:80{options}; listen {vip}:443 ssl http2{options}; server_name {};\n\
             location / {{ proxy_pass http://site{site}; }} }}",
            sites.backend,
            host_name(site),
            vip = vip(0)
        )?;
    }
    nginx::start_nginx(lab, "lb1", &config)
}

pub fn start_caddy(lab: &Lab, sites: &Sites<'_>) -> Result<Vec<Process>> {
    // The load generators send no host name in the TLS handshake, so the certificate is in a block for any name.
    let mut config: String = format!(
        "{{\n  admin off\n  auto_https off\n  ocsp_stapling off\n}}\n:443 {{\n  tls {0} {0}\n}}\n",
        sites.certificate.display()
    );
    for host in (0..sites.count).map(host_name) {
        writeln!(config, "http://{host}, https://{host} {{\n  reverse_proxy {}\n}}", sites.backend)?;
    }
    fs::write(lab.dir().join("Caddyfile"), config)?;
    start_in_lab_directory(lab, CADDY, &["run", "--adapter", "caddyfile", "--config", "Caddyfile"])
}

pub fn start_traefik(lab: &Lab, sites: &Sites<'_>) -> Result<Vec<Process>> {
    let settings: &str = "[global]\ncheckNewVersion = false\nsendAnonymousUsage = false\n\
                          [entryPoints.web]\naddress = ':80'\n\
                          [entryPoints.websecure]\naddress = ':443'\n[entryPoints.websecure.http.tls]\n\
                          [providers.file]\nfilename = 'sites.toml'\nwatch = false\n";
    let mut config: String = format!(
        "[tls.stores.default.defaultCertificate]\ncertFile = '{0}'\nkeyFile = '{0}'\n",
        sites.certificate.display()
    );
    for site in 0..sites.count {
        writeln!(
            config,
            "[http.routers.site{site}]\nrule = 'Host(`{}`)'\nservice = 'site{site}'\n\
             [[http.services.site{site}.loadBalancer.servers]]\nurl = 'http://{}'",
            host_name(site),
            sites.backend
        )?;
    }
    fs::write(lab.dir().join("traefik.toml"), settings)?;
    fs::write(lab.dir().join("sites.toml"), config)?;
    start_in_lab_directory(lab, TRAEFIK, &["--configFile=traefik.toml"])
}

/// Starts `program` without the user's environment, which could name an outbound proxy or a directory for its state.
fn start_in_lab_directory(lab: &Lab, program: Program, arguments: &[&str]) -> Result<Vec<Process>> {
    let mut command: Command = Command::new(program.find()?);
    command.args(arguments).current_dir(lab.dir()).env_clear().env("HOME", lab.dir());
    let log: PathBuf = lab.dir().join("proxy.log");
    Ok(vec![lab.host("lb1").start_process("the proxy", command, &log)?])
}
