//! `backend drain --min-available` and `backend enable --verify`.

use std::thread;
use std::time::Duration;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::standard::HTTP_PORT;

use super::fixture::{Release, Shop, service};

const EXIT_STATUS_BAD: i32 = 3;

#[test]
fn only_the_allowed_number_of_ten_simultaneous_drains_succeeds() {
    let shop = Shop::start_with(|lab| {
        let mut pool = service(lab, "pool", "nat", 81);
        let address = pool.backends[0].1;
        pool.health_toml = "type = \"none\"\n".to_owned();
        pool.backends = (0..10).map(|n| (format!("b{n}"), (address.ip(), 9000 + n).into())).collect();
        vec![service(lab, "shop", "nat", HTTP_PORT), pool]
    });
    let cluster = &shop.bed.cluster;
    let drain = |n: usize| {
        let arguments = ["backend", "drain", &format!("pool/b{n}"), "--min-available", "70%"];
        cluster.run_cli_on_node(["lb1", "lb2"][n % 2], &arguments).unwrap()
    };
    let outputs = thread::scope(|scope| {
        let jobs: [_; 10] = std::array::from_fn(|n| scope.spawn(move || drain(n)));
        jobs.map(|job| job.join().unwrap())
    });
    let (passed, rejected): (Vec<_>, Vec<_>) = outputs.iter().partition(|output| output.status.success());
    assert_eq!(passed.len(), 3, "{outputs:?}");
    assert!(rejected.iter().all(|output| output.stderr.contains("is draining")), "{rejected:?}");
    let status = cluster.status("lb1").unwrap();
    let backends = status.services.iter().flat_map(|service| &service.backends);
    assert_eq!(backends.filter(|backend| backend.admin == "draining").count(), 3);
}

#[test]
#[ignore = "needs nginx"]
fn drain_waits_until_the_previous_backend_is_verified() {
    let shop = Shop::start("nat");
    shop.run_ok("backend drain shop/be1 --min-available 2");
    let _verification = shop.start_verification("shop/be1");
    shop.wait_for_states(["enabled"; 3]);
    let output = shop.run("backend drain shop/be2 --min-available 2 --retry-for 30s");
    assert!(output.status.success() && output.stderr.contains("be1 is being verified"), "{output:?}");
    assert_eq!(shop.states("shop"), ["enabled", "draining", "enabled"]);
}

#[test]
#[ignore = "needs nginx"]
fn backend_with_a_cold_cache_passes() {
    for mode in ["nat", "http"] {
        let shop = Shop::start(mode);
        shop.run_ok("backend drain shop/be1 --min-available 2 --wait");
        shop.install("be1", Release::ColdCache);
        let clients = shop.start_clients();
        let output = shop.verify("shop/be1", 0);
        let counts = clients.stop();
        assert!(output.contains("shop/be1 served "), "{output}");
        assert_eq!(counts.failed, 0, "{counts:?}");
        assert!(counts.longest_success_gap > Duration::from_millis(1800), "no page was slow: {counts:?}");
    }
}

#[test]
#[ignore = "needs nginx"]
fn verification_continues_without_its_caller_and_after_a_failover() {
    for (mode, release) in [("nat", Release::Resets), ("http", Release::ServerErrors)] {
        let mut shop = Shop::start(mode);
        shop.run_ok("backend drain shop/be1 --min-available 2");
        // The failed check keeps the verdict open until the owner has failed.
        shop.install("be1", Release::Stopped);
        shop.install("be1", release);
        shop.wait_for_health("shop", "be1", "down");
        let caller = shop.start_verification("shop/be1");
        shop.wait_for_states(["enabled"; 3]);
        caller.sigkill();
        let owner = shop.bed.wait_for_owner();
        shop.bed.cluster.sigkill(&owner);
        shop.bed.wait_for_owner_other_than(&owner);
        shop.bed.send_requests_until("the new owner to serve", |counts| counts.failed == 0);

        let clients = shop.start_clients();
        shop.uninstall("be1", Release::Stopped);
        shop.wait_for_states(["disabled", "enabled", "enabled"]);
        assert!(clients.stop().failed <= 20);
        assert!(shop.events().contains("backend_verification_failed"));
    }
}

#[test]
#[ignore = "needs nginx"]
fn deployment_works_while_the_former_leader_is_down() {
    let mut shop = Shop::start("http");
    shop.run_ok("backend drain shop/be1 --min-available 2");
    let caller = shop.start_verification("shop/be1");
    shop.wait_for_states(["enabled"; 3]);
    caller.sigkill();
    let cluster = shop.bed.cluster.status("lb1").unwrap().cluster;
    let leader = cluster.members.iter().find(|member| Some(member.id) == cluster.leader).unwrap();
    shop.bed.cluster.sigkill(&leader.name);
    wait_for("the new leader's verdict", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let events = shop.events();
        events.contains("backend_verified").then_some(()).ok_or(events)
    })
    .unwrap();

    let clients = shop.start_clients();
    let machine = shop.address("be2");
    shop.run_ok(&format!("backend drain {machine} --min-available 50% --wait --deadline 30m"));
    shop.install("be2", Release::ServerErrors);
    let output = shop.verify(&machine, EXIT_STATUS_BAD);
    assert!(output.contains("got a server error (5xx)"), "{output}");
    assert_eq!(shop.states("shop"), ["enabled", "disabled", "enabled"]);
    shop.uninstall("be2", Release::ServerErrors);
    shop.verify(&machine, 0);
    assert_eq!(shop.states("shop"), ["enabled"; 3]);
    assert!(clients.stop().failed <= 20);
}
