//! Failover with slow disks.

use std::time::Duration;

use komainu_lab::topology::StandardTopology;
use komainu_tests::faults::disk::set_fsync_delay;
use komainu_tests::faults::preload::PreloadLibrary;
use komainu_tests::{TestBed, TestCpuDemand, standard_web_cluster_config};

/// The delay added to each `fsync`. The leader repeats its proposal after one second. A Raft log
/// write needs two syncs, so the write is still in progress at that time.
const FSYNC_DELAY_MS: u32 = 600;
/// Time limit for the failover. It allows for three consecutive disk writes, each of which may wait
/// for a write in progress.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Regression test: a disk write took as long as the leader's retry interval, so the leader wrote
/// continuously and never processed a response. The VIP had no owner until the disks recovered.
#[test]
fn dead_owner_is_replaced_while_every_disk_is_slow() {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
    let library = PreloadLibrary::SlowFsync.build(bed.cluster.lab.dir()).unwrap();
    bed.cluster.set_env("LD_PRELOAD", &library.display().to_string());
    let owner = bed.form_cluster(standard_web_cluster_config);
    let stream = bed.start_udp_stream();
    set_fsync_delay(&bed.cluster, &bed.cluster.node_names(), Some(FSYNC_DELAY_MS)).unwrap();
    let killed = bed.cluster.kill_daemon_and_monitor(&owner);
    assert!(stream.wait_for_replies(300, RECOVERY_TIMEOUT), "{:?}", stream.report());
    println!("served after {:?}", stream.stop().longest_packet_loss_after(killed));
}
