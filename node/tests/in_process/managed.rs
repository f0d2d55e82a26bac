//! Groups that belong to a manager, through the command line and with every role's certificate.

use std::path::Path;
use std::process::Command;

use komainu_config::document;
use komainu_proto::admin::admin_client::AdminClient;
use komainu_proto::admin::{Document, ManagedServicesGetRequest, ManagedServicesSetRequest};
use prost_reflect::DescriptorPool;
use tonic::Code;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use crate::nodes::{TestCluster, free_address};
use crate::site::{CONFIG_TOML, NODE_NAMES, Site, assert_contains, wait_for};

const GROUPS_TOML: &str = r#"
[[group]]
name = "apps"
vips = ["192.0.2.110"]
snat = ["192.0.2.111"]
managed_by = "prod"
[[group]]
name = "other"
vips = ["192.0.2.120"]
managed_by = "test"
"#;

/// Returns a service of the group `apps`. It has no health check, so nothing is sent to its backend.
fn service_toml(name: &str, port: u16) -> String {
    format!(
        "[[service]]\nname = \"{name}\"\ngroup = \"apps\"\nvip = \"192.0.2.110\"\nport = {port}\nmode = \"nat\"\n\
         health = {{ type = \"none\" }}\nbackend = [{{ name = \"n1\", address = \"192.0.2.11\", port = 80 }}]\n"
    )
}

#[test]
fn managed_services_are_set_and_shown_beside_the_configuration() {
    let site = &Site::start();
    let config = format!("{CONFIG_TOML}{GROUPS_TOML}");
    assert!(site.apply("lb1", &config, &[]).status.success());
    let apply = |toml: &str, options: &[&str]| {
        let output = site.output("lb1", &[&["group", "apply", "apps", "-f", "-"], options].concat(), toml);
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let (history, both) = (site.json("lb1", "history"), service_toml("a", 80) + &service_toml("b", 81));
    assert_contains(&site.run("lb1", 0, "status --all"), &["managed by prod, not heard yet"]);
    assert_contains(&apply(&both, &["--dry-run"]), &["+ service \"b\"", "dry run"]);
    assert_contains(&site.run("lb1", 0, "group export apps"), &["service = []"]);
    assert_contains(&apply(&both, &[]), &["+ service \"a\"", "group apps has generation"]);
    assert_contains(&apply(&site.run("lb1", 0, "group export apps"), &[]), &["nothing to change"]);
    assert_contains(&apply(&both.replace("port = 81", "port = 80"), &[]), &["stdin:9: ", "the same vip"]);
    assert_contains(&apply(&both, &["--if-generation", "1"]), &["has changed in the meantime"]);
    assert_contains(&apply(&config, &[]), &["a group is part of the cluster configuration"]);
    assert_eq!(site.json("lb1", "history"), history);

    let unchanged = site.apply("lb1", &config, &["--dry-run"]);
    assert!(unchanged.stdout.starts_with(b"nothing to change"), "{unchanged:?}");
    assert!(!String::from_utf8_lossy(&unchanged.stderr).contains("\"a\""), "{unchanged:?}");
    assert!(
        site.apply("lb1", &config.replace("port = 7\n", "port = 8\n"), &["--confirm-within", "1m"])
            .status
            .success()
    );
    assert_contains(
        &apply(&service_toml("c", 82), &["--keep-others", "--remove", "b"]),
        &["- service \"b\""],
    );
    site.run("lb1", 0, "rollback");
    assert_contains(&site.run("lb1", 1, "restore 1"), &["manager prod", "would be lost"]);
    assert_contains(&site.run("lb1", 1, "service set a port=90"), &["manager prod", "group apply apps"]);
    assert_contains(&site.run("lb1", 0, "service show c"), &["managed by prod", "health check"]);
    assert_contains(
        &site.run("lb1", 0, "status --all"),
        &["service a: ", "managed by prod, last heard within a minute"],
    );
    assert!(!site.run("lb1", 0, "export").contains("name = \"a\""));
}

#[test]
fn manager_is_the_standby_only_while_its_copy_on_the_owner_calls() {
    let site = &Site::start();
    assert!(site.apply("lb1", &format!("{CONFIG_TOML}{GROUPS_TOML}"), &[]).status.success());
    let owner = wait_for("all nodes to know the owner", || {
        let owners = NODE_NAMES.map(|node| site.json(node, "status")["groups"][1]["owner"].clone());
        let owner = NODE_NAMES.iter().position(|name| owners.iter().all(|owner| owner == name));
        owner.ok_or(format!("{owners:?}"))
    });
    let is_standby = |node: usize| {
        let request = ManagedServicesGetRequest {
            group: "apps".into(),
            manager: "prod".into(),
            unless_generation: None,
        };
        let call = async { site.nodes[node].client().await.managed_services_get(request).await };
        site.runtime.block_on(call).unwrap().into_inner().is_standby
    };
    assert!(!is_standby(1 - owner));
    wait_for("the other copy to be the standby", || {
        assert!(!is_standby(owner));
        is_standby(1 - owner).then_some(()).ok_or(String::new())
    });
    wait_for("the witness to report the contact", || {
        let manager = site.json("lb3", "status")["groups"][1]["manager"].clone();
        manager["last_heard_unix_ms"].is_u64().then_some(()).ok_or(manager.to_string())
    });
}

fn run_offline(dir: &Path, line: &str) {
    let output =
        Command::new(env!("CARGO_BIN_EXE_komainu")).args(line.split(' ')).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Sends an empty request, and returns whether the caller's role was rejected.
async fn is_denied(channel: &Channel, call: &str) -> bool {
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    grpc.ready().await.unwrap();
    let (path, codec) =
        (format!("/komainu.admin.v1.Admin/{call}"), tonic_prost::ProstCodec::<(), ()>::default());
    let response = grpc.server_streaming(tonic::Request::new(()), path.parse().unwrap(), codec).await;
    response.is_err_and(|status| status.code() == Code::PermissionDenied)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_call_needs_its_role_and_a_manager_changes_only_its_own_services() {
    let (world, address) = (TestCluster::new(1), free_address());
    let dir = world.dir.path();
    run_offline(dir, "certificate node lb1 127.0.0.1");
    let [cert, key, ca] = ["lb1.crt", "lb1.key", "ca.crt"].map(|name| dir.join(name));
    let admin = format!(
        "[admin]\nlisten = \"{address}\"\ncert_file = {cert:?}\nkey_file = {key:?}\nclient_ca_file = {ca:?}\n"
    );
    let node = world.start_node(1, &admin).await;
    node.wait_for_status("leads", |s| s.cluster.as_ref().unwrap().leader == Some(1)).await;
    let wire = |toml: &str| Some(Document::from(&document::parse("test", toml).unwrap().document));
    let document = wire(&format!("{CONFIG_TOML}{GROUPS_TOML}"));
    node.client()
        .await
        .apply(komainu_proto::admin::ApplyRequest { document, ..Default::default() })
        .await
        .unwrap();
    let connect = async |name: &str, role: &str| {
        run_offline(dir, &format!("certificate client {name} --role {role}"));
        let read = |file: String| std::fs::read(dir.join(file)).unwrap();
        let identity = Identity::from_pem(read(format!("{name}.crt")), read(format!("{name}.key")));
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(read("ca.crt".into())))
            .identity(identity);
        Endpoint::from_shared(format!("https://{address}"))
            .unwrap()
            .tls_config(tls)
            .unwrap()
            .connect()
            .await
            .unwrap()
    };
    let (manager, other_manager) = (connect("prod", "manager").await, connect("test", "manager").await);
    let (viewer, operator) = (connect("ann", "viewer").await, connect("bob", "operator").await);
    let admin = connect("cy", "admin").await;

    let pool = DescriptorPool::decode(komainu_proto::FILE_DESCRIPTOR_SET).unwrap();
    for call in pool.get_service_by_name("komainu.admin.v1.Admin").unwrap().methods() {
        // Without `dry_run`, these calls need an operator.
        let needed = match call.name() {
            "Apply" | "BackendDrain" | "AddressListLoad" | "AddressListAdd" | "AddressListRemove"
            | "AddressListDelete" => "operator",
            name => komainu_admin::api::roles::minimum_role(name).as_str(),
        };
        let expected = [needed != "viewer", needed != "viewer", needed == "admin", false];
        let mut denied = Vec::new();
        for channel in [&manager, &viewer, &operator, &admin] {
            denied.push(is_denied(channel, call.name()).await);
        }
        // `Restore` checks the role of a real change after it has looked up the revision.
        assert!(denied == expected || call.name() == "Restore", "{}: {denied:?}", call.name());
    }

    let set = async |channel: &Channel, toml: &str, claimed: &str| {
        let (group, manager) = ("apps".to_owned(), claimed.to_owned());
        let request =
            ManagedServicesSetRequest { group, manager, document: wire(toml), ..Default::default() };
        let result = AdminClient::new(channel.clone()).managed_services_set(request).await;
        result.map_or_else(
            |status| format!("{:?}: {}", status.code(), status.message()),
            |_| "accepted".to_owned(),
        )
    };
    let plain = service_toml("a", 80);
    let on_balancer = plain.replace("192.0.2.11\"", "127.0.0.1\"");
    let script = plain.replace("type = \"none\"", "type = \"script\", script = \"check\"");
    let custom = plain.replace("\"nat\"", "\"http\"") + "http = { haproxy = [\"compression algo gzip\"] }\n";
    let shared = plain.clone() + "persistence_ms = 1000\npersistence_with = \"talk\"\n";
    for (channel, toml, claimed, expected) in [
        (&viewer, &plain, "", "PermissionDenied"),
        (&viewer, &plain, "prod", "PermissionDenied"),
        (&other_manager, &plain, "", "PermissionDenied"),
        (&other_manager, &plain, "prod", "PermissionDenied"),
        (&admin, &plain, "test", "belongs to the manager prod"),
        (&manager, &on_balancer, "", "programs that run on the nodes"),
        (&operator, &on_balancer, "", "programs that run on the nodes"),
        (&admin, &on_balancer, "prod", "programs that run on the nodes"),
        (&manager, &script, "", "cannot run a script"),
        (&manager, &custom, "", "custom HAProxy rules"),
        (&manager, &shared, "", "InvalidArgument"),
        (&manager, &plain, "", "accepted"),
        (&operator, &service_toml("b", 81), "", "accepted"),
    ] {
        assert_contains(&set(channel, toml, claimed).await, &[expected]);
    }
    let restore = komainu_proto::admin::RestoreRequest { revision: 1, ..Default::default() };
    let denied = AdminClient::new(manager.clone()).restore(restore).await.unwrap_err();
    assert_eq!(denied.code(), Code::PermissionDenied);

    let secret = "[[service]]\nname = \"s\"\ngroup = \"apps\"\nvip = \"192.0.2.110\"\nport = 90\nmode = \"nat\"\n\
                  health = { type = \"http\", path = \"/?token=sesame\" }\n";
    assert_eq!(set(&manager, secret, "").await, "accepted");
    for (channel, sees_secret) in
        [(&manager, true), (&operator, true), (&viewer, false), (&other_manager, false)]
    {
        let mut client = AdminClient::new(channel.clone());
        let request = ManagedServicesGetRequest { group: "apps".into(), ..Default::default() };
        let services = client.managed_services_get(request).await.unwrap().into_inner().services;
        assert_eq!((services.len(), format!("{services:?}").contains("sesame")), (3, sees_secret));
    }
    let exported =
        AdminClient::new(viewer).export(komainu_proto::admin::ExportRequest::default()).await.unwrap();
    assert!(exported.get_ref().managed_services.len() == 3 && !format!("{exported:?}").contains("sesame"));
    node.stop().await;
}
