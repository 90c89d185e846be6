//! The names and kernel namespaces of sysctls.

/// Prefixes of the sysctls of the IPC namespace.
const IPC_PREFIXES: [&str; 4] = ["kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."];

/// Converts a sysctl name to dot notation. In slash notation, a dot is part of a component.
#[must_use]
pub(crate) fn sysctl_name(name: &str) -> String {
    match name.find(['.', '/']).map(|at| name.as_bytes()[at]) {
        Some(b'/') => {
            let swap = |letter| match letter {
                '/' => '.',
                '.' => '/',
                other => other,
            };
            name.chars().map(swap).collect()
        }
        _ => name.to_owned(),
    }
}

/// The kernel namespace of a sysctl, as error messages name it; `None` if it is not namespaced.
#[must_use]
pub(crate) fn sysctl_namespace(name: &str) -> Option<&'static str> {
    if name.starts_with("net.") {
        return Some("Net");
    }
    IPC_PREFIXES.iter().any(|prefix| name.starts_with(prefix)).then_some("IPC")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_sysctls() {
        for (name, expect) in [
            ("net.ipv4.conf.eth0/1.rp_filter", "net.ipv4.conf.eth0/1.rp_filter"),
            ("net/ipv4/conf/eth0.1/rp_filter", "net.ipv4.conf.eth0/1.rp_filter"),
            ("plain", "plain"),
        ] {
            assert_eq!(sysctl_name(name), expect);
        }
    }
}
