//! Services in mode `http` in front of a real web server: Debian's Apache, on ports that clients
//! never see.

use std::fs::{self, Permissions};
use std::net::IpAddr;
use std::os::unix::fs::{PermissionsExt, chown};
use std::process::Command;

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::{Lab, Process, standard};
use komainu_tests::http_service::{self, assert_response_ends_with, curl};
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::{TestBed, vip};

const SITE_HOST_NAMES: [&str; 5] =
    ["www.example", "files.example", "inner.example", "team.example", "plain.example"];
/// Apache's port for HTTP/1.1, with the client address in `X-Forwarded-For`.
const PLAIN_PORT: u16 = 9601;
/// Apache's port for TLS and HTTP/2.
const TLS_PORT: u16 = 9602;
/// The port on which Apache expects the PROXY protocol.
const PROXY_PROTOCOL_PORT: u16 = 9603;
/// The port of the authentication service.
const AUTH_PORT: u16 = 9604;

const APACHE_MODULES: [&str; 14] = [
    "mpm_event",
    "authn_core",
    "authn_file",
    "authz_core",
    "authz_host",
    "authz_user",
    "auth_basic",
    "dir",
    "headers",
    "http2",
    "remoteip",
    "ssl",
    "dav",
    "dav_fs",
];

/// Starts one Apache process with a virtual host for each port.
fn start_apache(bed: &TestBed, authority: &CertificateAuthority) -> Process {
    let (lab, be1) = (&bed.cluster.lab, bed.host("be1"));
    let dir = lab.dir().join("apache");
    let root = dir.join("site");
    fs::create_dir_all(root.join("docs")).unwrap();
    fs::create_dir_all(root.join("files")).unwrap();
    fs::write(root.join("docs/index.html"), "the documents").unwrap();
    fs::write(root.join("index.html"), "the front page").unwrap();
    // Apache serves requests as the unprivileged user `www-data`.
    fs::set_permissions(lab.dir(), Permissions::from_mode(0o711)).unwrap();
    let www = nix::unistd::User::from_name("www-data").unwrap().unwrap();
    for path in [&root, &root.join("files")] {
        chown(path, Some(www.uid.as_raw()), Some(www.gid.as_raw())).unwrap();
    }
    let issued = authority.issue("inner", "inner.example");
    let (certificate, key) = issued.write(&dir, "inner");
    let hash = Command::new("openssl").args(["passwd", "-apr1", "secret"]).output().unwrap();
    fs::write(dir.join("users"), format!("anna:{}", String::from_utf8(hash.stdout).unwrap())).unwrap();

    let modules: String = APACHE_MODULES
        .iter()
        .map(|name| format!("LoadModule {name}_module modules/mod_{name}.so\n"))
        .collect();
    let at = be1.ipv4_address(SERVICE_SEGMENT);
    let listens: String = [PLAIN_PORT, TLS_PORT, PROXY_PROTOCOL_PORT, AUTH_PORT]
        .iter()
        .map(|port| format!("Listen {at}:{port}\n"))
        .collect();
    let (dir, root) = (dir.display(), root.display());
    let proxies =
        ["lb1", "lb2"].map(|node| bed.host(node).ipv4_address(SERVICE_SEGMENT).to_string()).join(" ");
    let text = format!(
        r#"ServerRoot /usr/lib/apache2
DefaultRuntimeDir {dir}
PidFile {dir}/pid
ErrorLog {dir}/error.log
{modules}{listens}
User www-data
Group www-data
ServerName inside.invalid
DocumentRoot {root}
DavLockDB {root}/files/.locks
<Directory {root}>
  Require all granted
</Directory>
Header always set X-Protocol "expr=%{{SERVER_PROTOCOL}}"
Header always set X-Client "expr=%{{REMOTE_ADDR}}"
<VirtualHost *:{PLAIN_PORT}>
  RemoteIPHeader X-Forwarded-For
  RemoteIPInternalProxy {proxies}
  <Location /files>
    Dav On
    Require expr "%{{HTTP:X-Forwarded-User}} == 'anna'"
  </Location>
  <Location /team>
    Require expr "%{{HTTP:Remote-User}} == 'anna'"
  </Location>
</VirtualHost>
<VirtualHost *:{TLS_PORT}>
  SSLEngine On
  SSLCertificateFile {certificate}
  SSLCertificateKeyFile {key}
  Protocols h2
</VirtualHost>
<VirtualHost *:{PROXY_PROTOCOL_PORT}>
  RemoteIPProxyProtocol On
</VirtualHost>
<VirtualHost *:{AUTH_PORT}>
  <Location />
    AuthType Basic
    AuthName team
    AuthUserFile {dir}/users
    Require valid-user
  </Location>
  Header set Remote-User "expr=%{{REMOTE_USER}}"
</VirtualHost>
"#,
        certificate = certificate.display(),
        key = key.display(),
    );
    let file = format!("{dir}/apache.conf");
    fs::write(&file, text).unwrap();
    let mut command = Command::new("/usr/sbin/apache2");
    command.args(["-X", "-f", &file]);
    be1.start_process("apache", command, &lab.dir().join("apache.log")).unwrap()
}

/// Returns a service for `name`.example whose backend is Apache at `port`.
fn apache_backed_service(lab: &Lab, name: &str, port: u16, http: &str) -> Service {
    let server = (lab.host("be1").ipv4_address(SERVICE_SEGMENT), port);
    Service {
        health_toml: String::new(),
        backends: vec![("apache".to_owned(), server.into())],
        ..http_service::https_service(lab, name, 0, &format!("hosts = [\"{name}.example\"]\n{http}"))
    }
}

#[test]
fn apache_works_unchanged_behind_the_proxy() {
    let authority = CertificateAuthority::new("inner authority");
    let ca = authority.certificate_pem();
    let hash = Command::new("openssl").args(["passwd", "-6", "secret"]).output().unwrap();
    let hash = String::from_utf8(hash.stdout).unwrap();
    let document = |lab: &Lab| {
        let login =
            format!("auth_url = \"http://{}:{AUTH_PORT}/\"", lab.host("be1").ipv4_address(SERVICE_SEGMENT));
        let inner =
            format!("backend_tls = \"verified\"\nbackend_tls_ca = '''{ca}'''\nbackend_protocol = \"h2\"");
        let below = Service {
            name: "wiki".to_owned(),
            ..apache_backed_service(lab, "www", PLAIN_PORT, "paths = [\"/wiki\"]\nbackend_path = \"/\"")
        };
        ClusterConfigBuilder::default()
            .with_group(standard::web_group(lab))
            .with_service(apache_backed_service(lab, "www", PLAIN_PORT, "redirect_from = 80"))
            .with_service(below)
            .with_service(apache_backed_service(
                lab,
                "files",
                PLAIN_PORT,
                &format!("users = [\"anna:{}\"]", hash.trim()),
            ))
            .with_service(apache_backed_service(lab, "inner", TLS_PORT, &inner))
            .with_service(apache_backed_service(lab, "team", PLAIN_PORT, &login))
            .with_service(apache_backed_service(
                lab,
                "plain",
                PROXY_PROTOCOL_PORT,
                "backend_proxy_protocol = true",
            ))
    };
    let mut server = None;
    let prepare = |bed: &mut TestBed| server = Some(start_apache(bed, &authority));
    let (bed, _) = http_service::start_cluster(&SITE_HOST_NAMES, prepare, document);
    let at = vip(0);
    let client = bed.client().ipv4_address(SERVICE_SEGMENT);
    let heads = |url: &str, more: &[&str]| {
        let more: Vec<&str> = more.iter().copied().chain(["-i"]).collect();
        curl(&bed, at, url, &more).unwrap().to_ascii_lowercase()
    };

    // Apache puts its own port into the redirect for a path without a trailing `/`.
    assert_response_ends_with(&bed, at, "https://www.example/docs", &[], "\n301 2 https://www.example/docs/");
    assert_response_ends_with(
        &bed,
        at,
        "https://www.example/wiki/docs",
        &[],
        "\n301 2 https://www.example/wiki/docs/",
    );
    let by_tls = ["--resolve", &format!("www.example:443:{at}"), "-L"];
    assert_response_ends_with(&bed, at, "http://www.example/docs", &by_tls, "the documents\n200 2 ");
    for url in ["https://www.example/", "https://plain.example/"] {
        let head = heads(url, &[]);
        assert!(head.contains(&format!("\nx-client: {client}\r")), "{url}: {head}");
    }
    // Conditional requests and range requests work.
    let head = heads("https://www.example/", &[]);
    let etag = head.lines().find_map(|line| line.strip_prefix("etag: ")).unwrap();
    let known = format!("If-None-Match: {}", etag.trim());
    assert_response_ends_with(&bed, at, "https://www.example/", &["-H", &known], "\n304 2 ");
    assert_response_ends_with(&bed, at, "https://www.example/", &["-r", "4-8"], "front\n206 2 ");
    let head = heads("https://inner.example/", &[]);
    assert!(head.contains("\nx-protocol: http/2.0\r") && head.contains("the front page"), "{head}");

    check_webdav_transfers(&bed, at);
    // The authentication service is another Apache virtual host, which uses basic authentication.
    let asked = heads("https://team.example/", &[]);
    assert!(
        asked.contains("\nwww-authenticate: basic realm=\"team\"") && asked.ends_with("\n401 2 "),
        "{asked}"
    );
    assert_response_ends_with(&bed, at, "https://team.example/team", &["-u", "anna:secret"], "\n404 2 ");
    assert_response_ends_with(&bed, at, "https://team.example/team", &["-u", "anna:wrong"], "\n401 2 ");

    // A restarted backend returns to service automatically.
    drop(server.take());
    bed.cluster.wait_for_backend_health("www", "apache", "down", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    assert_response_ends_with(&bed, at, "https://www.example/", &["--max-time", "20"], "\n503 2 ");
    let _server = start_apache(&bed, &authority);
    wait_for("Apache to serve again", CLUSTER_STATE_WAIT_TIMEOUT, || {
        match curl(&bed, at, "https://www.example/", &[]) {
            Ok(answer) if answer.ends_with("\n200 2 ") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .unwrap();
}

/// Uploads and downloads a file by WebDAV, with basic authentication.
fn check_webdav_transfers(bed: &TestBed, at: IpAddr) {
    let dir = bed.cluster.lab.dir();
    let file = dir.join("file");
    let content: Vec<u8> = (0..1_250_000_u32).flat_map(u32::to_le_bytes).collect();
    fs::write(&file, &content).unwrap();
    let (url, file) = ("https://files.example/files/a b%26c", file.display().to_string());
    let url = url.replace(' ', "%20");
    // Use HTTP/1.1. With HTTP/2, HAProxy resets the unfinished upload, and curl does not show the
    // response. By default, curl also starts the upload if the response takes a second.
    assert_response_ends_with(
        bed,
        at,
        &url,
        &["--http1.1", "--expect100-timeout", "5", "-T", &file],
        "\n401 1.1 ",
    );
    for version in ["--http1.1", "--http2"] {
        let (with, back) = (["-u", "anna:secret", "--max-time", "60", version], dir.join("back"));
        let up = curl(bed, at, &url, &[&with[..], &["-T", &file]].concat()).unwrap();
        assert!(["\n201 ", "\n204 "].iter().any(|status| up.contains(status)), "{version}: {up}");
        let to = ["-o", &back.display().to_string()];
        curl(bed, at, &url, &[&with[..], &to].concat()).unwrap();
        assert!(fs::read(&back).unwrap() == content, "{version}: the download differs from the upload");
    }
}
