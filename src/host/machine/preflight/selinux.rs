//! SELinux, for which Trireme has no policy. The policy of Fedora and RHEL confines keepalived to its own files.

use std::fs;

pub(super) const WARNING: &str = "SELinux is enforcing, which Trireme does not support: run setenforce 0, and set \
    SELINUX=permissive in /etc/selinux/config";

pub(super) fn is_enforcing() -> bool {
    fs::read_to_string("/sys/fs/selinux/enforce").is_ok_and(|mode| mode.trim() == "1")
}

pub(super) fn balancer_problem() -> String {
    format!("this host needs keepalived, which SELinux confines. {WARNING}")
}
