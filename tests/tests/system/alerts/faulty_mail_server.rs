//! A faulty mail server must not exhaust the daemon's memory or cause a panic.

use std::io::Write;

use komainu_tests::kit::{Behaviour, Connection};
use komainu_tests::{TestBed, TestCpuDemand};

const MB: usize = 1 << 20;
/// The number of bytes that the faulty mail server sends in one response, unless the daemon
/// disconnects first.
const OVERSIZED_RESPONSE_BYTES: usize = 200 * MB;
/// How much the daemon's peak memory may grow.
const MAX_MEMORY_GROWTH_BYTES: usize = 32 * MB;

fn flood_with_text(stream: &mut Connection, text: &str) -> std::io::Result<()> {
    let block = text.repeat(MB / text.len());
    (0..OVERSIZED_RESPONSE_BYTES / MB).try_for_each(|_| stream.write_all(block.as_bytes()))
}

fn send_huge_line(stream: &mut Connection) -> std::io::Result<()> {
    stream.write_all(b"220 ")?;
    flood_with_text(stream, "x")
}

/// Responds to EHLO with a blank line among the extensions, and rejects the next command.
fn send_blank_ehlo_line(stream: &mut Connection) -> std::io::Result<()> {
    stream.write_all(b"220 test\r\n")?;
    let responses = ["250-test\r\n250- \r\n250 8BITMIME\r\n", "550 sender rejected\r\n", "221 bye\r\n"];
    responses.iter().try_for_each(|response| stream.next_line().and_then(|_| stream.send(response)))
}

fn peak_memory_bytes(bed: &TestBed) -> usize {
    let status =
        std::fs::read_to_string(format!("/proc/{}/status", bed.cluster.node_process("lb1").pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.split_whitespace().next().unwrap().parse::<usize>().unwrap() << 10
}

#[test]
fn faulty_mail_server_causes_an_error_in_bounded_memory() {
    type ConnectionHandler = fn(&mut Connection) -> std::io::Result<()>;
    let rows: [(&str, ConnectionHandler, &str); 2] = [
        ("huge-line", send_huge_line, "too large"),
        ("blank-ehlo-line", send_blank_ehlo_line, "sender rejected"),
    ];
    let bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let mut failed_rows = Vec::new();
    for (name, server, expected) in rows {
        let server = bed.serve_at("lb1", ([127, 0, 0, 1], 0).into(), Behaviour::tcp(server));
        let url = format!("smtp://{}", server.address());
        let before = peak_memory_bytes(&bed);
        let add = ["alert", "add", name, &url, "--from", "lb@example.com", "--to", "ops@example.com"];
        bed.cluster.cli_expect_success("lb1", &add).unwrap();
        let test = bed.cluster.run_cli_on_node("lb1", &["alert", "test", name]).unwrap();
        let output = test.stdout + &test.stderr;
        let growth = peak_memory_bytes(&bed).saturating_sub(before);
        let has_panicked = bed.cluster.node_log("lb1").contains("panicked");
        let result =
            format!("{name}: {} MB more memory, panic: {has_panicked}, output: {output}", growth / MB);
        println!("{result}");
        if test.status.success()
            || !output.contains(expected)
            || growth > MAX_MEMORY_GROWTH_BYTES
            || has_panicked
        {
            failed_rows.push(result);
        }
        bed.cluster.cli_expect_success("lb1", &["alert", "remove", name]).unwrap();
    }
    assert!(failed_rows.is_empty(), "{failed_rows:#?}");
}
