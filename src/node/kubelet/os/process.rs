//! The limits of the kubelet's own process. Without `CAP_SYS_RESOURCE` they can be set only in part, which is harmless.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Sets the OOM score adjustment, so that the OOM killer takes pods before the kubelet and its watchdog, and the limit
/// of open files, so that many streams and probes leave a socket for the Lease.
pub(crate) fn set_limits(oom_score_adj: i32, open_files: u64) {
    let _ = std::fs::write("/proc/self/oom_score_adj", oom_score_adj.to_string());
    let set = |current: u64, maximum: u64| {
        setrlimit(Resource::Nofile, Rlimit { current: Some(current), maximum: Some(maximum) })
    };
    let hard = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
    let _ = set(open_files, hard.max(open_files)).or_else(|_| set(hard, hard));
}
