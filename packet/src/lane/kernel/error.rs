//! Errors from loading the eBPF program and from accessing its maps.

use std::io;

use super::program::hook::Hook;

/// An error from loading the eBPF program or from accessing its maps.
#[derive(Debug, thiserror::Error)]
pub enum EbpfError {
    /// The kernel rejected the eBPF program.
    #[error("the kernel rejected the eBPF program for {hook}: {reason}")]
    ProgramRejected {
        /// The hook that the eBPF program was loaded for.
        hook: &'static str,
        /// A one-line explanation.
        reason: String,
    },
    /// A map could not be read or written.
    #[error("failed to {doing}: {source}")]
    MapAccess {
        /// The operation that failed.
        doing: String,
        /// The error from the operating system.
        source: io::Error,
    },
}

impl EbpfError {
    pub(crate) fn map_access(doing: impl Into<String>) -> impl FnOnce(io::Error) -> EbpfError {
        let doing = doing.into();
        move |source| EbpfError::MapAccess { doing, source }
    }
}

/// Formats an error together with its chain of causes.
pub(crate) fn format_error_chain(e: &dyn std::error::Error) -> String {
    let mut text = e.to_string();
    let mut cause = e.source();
    while let Some(e) = cause {
        let more = e.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = e.source();
    }
    text
}

/// Summarises in one line why the kernel rejected the eBPF program, and what to do about it. The
/// verifier's log has a line for every instruction and is of no use to an operator, so it is logged
/// only at level `debug`.
pub(crate) fn summarize_verifier_rejection(hook: Hook, refusal: &str) -> String {
    let Some((doing, log)) = refusal.trim_end().split_once('\n') else { return refusal.to_owned() };
    tracing::debug!(hook = hook.as_str(), refusal, "the kernel rejected the eBPF program");
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    // The XDP program needs `bpf_xdp_get_buff_len`, which was added in Linux 5.18.
    let (oldest, fallback) = if hook == Hook::Xdp { ("5.18", "tc") } else { ("5.15", "af_packet") };
    // Check for a missing helper instead of comparing versions, because distributions backport
    // helpers to older kernels.
    if refusal.contains("invalid func unknown#") {
        return format!(
            "the eBPF program needs Linux {oldest} or later, but this machine runs {}; update the kernel or \
             set lane = \"{fallback}\"",
            release.trim()
        );
    }
    let is_statistics = |line: &str| VERIFIER_STATS_PREFIXES.iter().any(|count| line.starts_with(count));
    let reason = log.lines().rev().map(str::trim).find(|line| !line.is_empty() && !is_statistics(line));
    format!(
        "the eBPF verifier of Linux {} does not accept the program: \"{}\". Update the kernel or set lane = \
         \"{fallback}\". On Ubuntu 22.04, kernel 5.15.0-25 rejects the program and 5.15.0-208 accepts it",
        release.trim(),
        reason.unwrap_or(doing)
    )
}

/// Prefixes of the statistics lines that the verifier always appends to its log.
const VERIFIER_STATS_PREFIXES: [&str; 3] = ["processed ", "verification time ", "stack depth "];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_helper_is_reported_as_kernel_too_old() {
        // This is the log that Linux 5.15 produces.
        let log = "the BPF_PROG_LOAD syscall returned Invalid argument\n12: (85) call unknown#188\ninvalid func unknown#188";
        let text = summarize_verifier_rejection(Hook::Xdp, log);
        assert!(text.contains("5.18") && text.contains("lane = \"tc\""), "{text}");
    }

    #[test]
    fn long_verifier_log_is_reduced_to_its_reason() {
        let steps: String = (0..1300).map(|n| format!("{n}: (bf) r6 = r1\n")).collect();
        let log = format!(
            "the BPF_PROG_LOAD syscall returned Permission denied\n{steps}R1 invalid mem access 'inv'\nprocessed 9 insns (limit 1000000)\n"
        );
        let text = summarize_verifier_rejection(Hook::Tc, &log);
        assert!(text.contains("R1 invalid mem access") && text.contains("5.15.0-208"), "{text}");
        assert!(text.lines().count() == 1 && text.len() < 400, "{text}");
        assert_eq!(
            summarize_verifier_rejection(Hook::Tc, "Operation not permitted"),
            "Operation not permitted"
        );
    }
}
