//! Regular expressions that are expensive to compile or to match.

use komainu_lab::standard::BACKEND_HTTP_PORT;
use komainu_tests::kit::Behaviour;

use super::fixture::{HealthCheckFixture, passing_check};

const LONG_RESPONSE_PORT: u16 = 9000;

#[test]
fn slow_patterns_are_rejected_without_compiling_them() {
    let lab = HealthCheckFixture::start();
    let steps = |classes: usize| {
        let step = |i| format!("'expect-regex (?iu){i}{}'", r"[\s\S]".repeat(classes));
        format!("type = 'tcp'; steps = [{}]", (0..32).map(step).collect::<Vec<_>>().join(", "))
    };
    for (classes, error) in [
        (50, "steps[0]: the regular expression takes too long to compile"),
        (10, "the new regular expressions together take too long to compile"),
    ] {
        let document = lab.document(&[passing_check(BACKEND_HTTP_PORT, &steps(classes))]);
        let output = lab.test_bed.cluster.try_apply_config("lb1", &document).unwrap();
        assert!(!output.status.success() && output.stderr.contains(error), "{output:?}");
    }

    // This response is long enough for the search to run on a background thread.
    let response = format!("{}READY!", " ".repeat(20_000));
    lab.serve(LONG_RESPONSE_PORT, Behaviour::tcp(move |connection| connection.send(&response)));
    lab.verify_cases(&[passing_check(
        LONG_RESPONSE_PORT,
        r"type = 'tcp'; steps = ['expect-regex (?iu)rea\w+[\s\S]']",
    )]);
}
