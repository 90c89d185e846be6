//! The DNS server's flags and their validation.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use crate::Error;

/// Flags of the cluster DNS server.
#[derive(clap::Args, Debug, Clone)]
pub struct Flags {
    /// DNS domain of the cluster.
    #[arg(long, default_value = "cluster.local")]
    pub domain: String,
    /// IP address to listen on for UDP and TCP queries.
    #[arg(long, default_value = "0.0.0.0")]
    pub bind_address: IpAddr,
    /// Port to listen on for UDP and TCP queries.
    #[arg(long, default_value_t = 53)]
    pub port: u16,
    /// Kubeconfig file; without one, the pod's service account is used.
    #[arg(long)]
    pub kubeconfig: Option<PathBuf>,
    /// Comma-separated DNS servers to which queries for names outside the cluster are forwarded. Each is
    /// `ADDRESS[:PORT]`, or the path of a file in the format of /etc/resolv.conf. If unset, such queries are
    /// refused.
    #[arg(long, value_delimiter = ',', env = "DNS_FORWARD")]
    pub forward: Vec<String>,
    /// Port for /health; 0 disables it.
    #[arg(long, default_value_t = 8080)]
    pub health_port: u16,
    /// Port for /ready, /readyz and /livez; 0 disables it.
    #[arg(long, default_value_t = 8181)]
    pub ready_port: u16,
    /// Port for /metrics; 0 disables it.
    #[arg(long, default_value_t = 9153)]
    pub metrics_port: u16,
    /// How long to keep answering queries after a shutdown signal, while reporting not ready.
    #[arg(long, default_value = "5s", value_parser = serve::flags::duration)]
    pub lameduck: Duration,
}

/// The validated configuration.
#[derive(Clone, Debug)]
pub struct Config {
    pub(crate) domain: String,
    pub(crate) listen: SocketAddr,
    pub(crate) kubeconfig: Option<PathBuf>,
    pub(crate) forward: Vec<SocketAddr>,
    pub(crate) ports: Ports,
    pub(crate) lameduck: Duration,
}

/// Ports of the health, readiness and metrics servers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ports {
    pub(crate) health: u16,
    pub(crate) ready: u16,
    pub(crate) metrics: u16,
}

impl Config {
    /// Validates the flags.
    pub fn new(flags: Flags) -> Result<Self, Error> {
        let domain = flags.domain.trim_matches('.').to_ascii_lowercase();
        if domain.is_empty() || hickory_server::proto::rr::Name::from_ascii(&domain).is_err() {
            return Err(Error::Config { what: format!("--domain {} is not a domain name", flags.domain) });
        }
        let mut forward = Vec::new();
        for text in flags.forward.iter().filter(|t| !t.is_empty()) {
            forward.extend(resolvers(text)?);
        }
        Ok(Self {
            domain,
            listen: SocketAddr::new(flags.bind_address, flags.port),
            kubeconfig: flags.kubeconfig,
            forward,
            ports: Ports { health: flags.health_port, ready: flags.ready_port, metrics: flags.metrics_port },
            lameduck: flags.lameduck,
        })
    }
}

/// The file in which systemd-resolved lists its upstream resolvers. It is used on hosts whose
/// /etc/resolv.conf names only the local stub resolver, 127.0.0.53.
const RESOLVED: &str = "/run/systemd/resolve/resolv.conf";

fn resolvers(text: &str) -> Result<Vec<SocketAddr>, Error> {
    if text.starts_with('/') {
        let content = std::fs::read_to_string(text)
            .map_err(|source| Error::Resolvers { path: PathBuf::from(text), source })?;
        return Ok(listed(&content, || std::fs::read_to_string(RESOLVED).unwrap_or_default()));
    }
    let plain = text.parse::<IpAddr>().ok().map(|ip| SocketAddr::new(ip, 53));
    let address = plain.or_else(|| text.parse().ok());
    let wrong = || Error::Config { what: format!("--forward {text} is neither ADDRESS[:PORT] nor a file") };
    address.map(|a| vec![a]).ok_or_else(wrong)
}

/// Parses the resolvers of a resolv.conf file. Loopback addresses are skipped: in a pod they are this server,
/// so queries would loop. If no resolver remains, parses the text that `real` returns instead.
fn listed(content: &str, real: impl FnOnce() -> String) -> Vec<SocketAddr> {
    let servers = |content: &str| -> Vec<IpAddr> {
        let lines = content.lines().filter_map(|line| line.trim().strip_prefix("nameserver"));
        lines.filter_map(|line| line.trim().parse().ok()).collect()
    };
    let outer = |all: &[IpAddr]| -> Vec<SocketAddr> {
        all.iter().filter(|ip| !ip.is_loopback()).map(|ip| SocketAddr::new(*ip, 53)).collect()
    };
    let all = servers(content);
    let found = outer(&all);
    if found.is_empty() && !all.is_empty() { outer(&servers(&real())) } else { found }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::{Config, Flags, listed};

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: Flags,
    }

    #[test]
    fn flags_are_checked() {
        let config = |args: &[&str]| {
            let line =
                Line::try_parse_from(std::iter::once(&"dns").chain(args)).map_err(|e| e.to_string())?;
            Config::new(line.flags).map_err(|e| e.to_string())
        };
        let plain = config(&[]).unwrap();
        assert_eq!((plain.domain.as_str(), plain.listen.port()), ("cluster.local", 53));
        let forward = config(&["--forward=1.1.1.1,9.9.9.9:5353", "--domain", "Example.Org."]).unwrap();
        assert_eq!(forward.forward[0].to_string(), "1.1.1.1:53");
        assert_eq!(forward.forward[1].to_string(), "9.9.9.9:5353");
        assert_eq!(forward.domain, "example.org");
        assert!(config(&["--forward=nobody"]).is_err());
        assert!(config(&["--forward=/nonexistent"]).is_err());
        assert!(config(&["--domain="]).is_err());
    }

    #[test]
    fn a_resolver_on_loopback_would_be_ourselves() {
        let real = "nameserver 192.0.2.1\nnameserver 192.0.2.2\n";
        for (content, expect) in [
            ("search a.b\nnameserver 198.51.100.1\nnameserver 127.0.0.53\n", &["198.51.100.1:53"][..]),
            ("nameserver 127.0.0.53\noptions edns0\n", &["192.0.2.1:53", "192.0.2.2:53"]),
            ("# This host knows no names.\n", &[]),
        ] {
            let found = listed(content, || real.to_owned());
            assert_eq!(found.iter().map(ToString::to_string).collect::<Vec<_>>(), expect, "{content}");
        }
    }
}
