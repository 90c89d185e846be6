//! Selects the resolver configuration that pods inherit if none is configured.

use std::{fs, net::IpAddr, path::PathBuf};

const RESOLV_CONF: &str = "/etc/resolv.conf";
/// The upstream servers of systemd-resolved.
const SYSTEMD_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";

/// Returns `/etc/resolv.conf`, unless it lists only a loopback stub resolver, which pods cannot reach. In
/// that case, returns systemd-resolved's list of upstream servers if that file exists.
#[must_use]
pub(crate) fn file() -> PathBuf {
    let stub = fs::read_to_string(RESOLV_CONF).is_ok_and(|text| is_stub(&text))
        && fs::exists(SYSTEMD_RESOLV_CONF).unwrap_or(false);
    PathBuf::from(if stub { SYSTEMD_RESOLV_CONF } else { RESOLV_CONF })
}

/// Whether all resolvers are on loopback.
fn is_stub(text: &str) -> bool {
    let servers = text.lines().filter_map(|line| line.trim().strip_prefix("nameserver"));
    let mut servers = servers.filter_map(|server| server.trim().parse::<IpAddr>().ok()).peekable();
    servers.peek().is_some() && servers.all(|server| server.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::is_stub;

    #[test]
    fn stubs_are_on_loopback() {
        for (text, expect) in [
            ("nameserver 127.0.0.53\noptions edns0 trust-ad\nsearch lan\n", true),
            ("nameserver 127.0.0.1\nnameserver 192.0.2.1\n", false),
            ("nameserver 192.0.2.1\n", false),
            ("search lan\n", false),
        ] {
            assert_eq!(is_stub(text), expect, "{text}");
        }
    }
}
