//! The hosts that are reached without the HTTP proxy.

use std::net::IpAddr;

use ipnet::IpNet;

/// Whether a host bypasses the proxy, by Go's rules for `NO_PROXY`.
pub fn bypasses_proxy(host: &str, no_proxy: &[String]) -> bool {
    let host = host.trim_matches(['[', ']']);
    let address = host.parse::<IpAddr>().ok();
    let covers = |entry: &String| {
        let domain = entry.trim().trim_start_matches(['*', '.']).to_ascii_lowercase();
        match entry.parse::<IpNet>() {
            Ok(network) => address.is_some_and(|address| network.contains(&address)),
            Err(_) => entry == "*" || host == domain || host.ends_with(&format!(".{domain}")),
        }
    };
    host == "localhost" || address.is_some_and(|address| address.is_loopback()) || no_proxy.iter().any(covers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_names_hosts_domains_and_networks() {
        let list = ["example.com", ".lan", "10.0.0.0/8"].map(str::to_owned);
        for host in ["example.com", "s3.example.com", "nas.lan", "10.1.2.3", "localhost", "[::1]"] {
            assert!(bypasses_proxy(host, &list), "{host}");
        }
        for host in ["badexample.com", "11.0.0.1"] {
            assert!(!bypasses_proxy(host, &list) && bypasses_proxy(host, &["*".into()]), "{host}");
        }
    }
}
