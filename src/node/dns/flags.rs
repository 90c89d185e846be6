//! The DNS server's flags and their validation.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use hickory_server::proto::rr::Name;

use crate::Error;
use crate::forward::Domains;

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
    /// `ADDRESS[:PORT]`, or the path of a file in the format of /etc/resolv.conf. With the prefix `DOMAIN=`, the
    /// server gets only the queries for that domain and its subdomains. Names without a server are refused.
    #[arg(long, value_delimiter = ',', env = "DNS_FORWARD")]
    pub forward: Vec<String>,
    /// Maximum time for which a forwarded reply is cached; 0s disables the cache.
    #[arg(long, default_value = "30s", value_parser = serve::flags::duration)]
    pub cache_max_ttl: Duration,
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
    pub(crate) forward: Domains,
    pub(crate) cache_max_ttl: Duration,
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
        if domain.is_empty() || Name::from_ascii(&domain).is_err() {
            return Err(Error::Config { what: format!("--domain {} is not a domain name", flags.domain) });
        }
        let forward = domains(&flags.forward, &domain)?;
        Ok(Self {
            domain,
            listen: SocketAddr::new(flags.bind_address, flags.port),
            kubeconfig: flags.kubeconfig,
            forward,
            cache_max_ttl: flags.cache_max_ttl,
            ports: Ports { health: flags.health_port, ready: flags.ready_port, metrics: flags.metrics_port },
            lameduck: flags.lameduck,
        })
    }
}

/// Parses the items of `--forward`. White space separates them too, for a ConfigMap with one on each line.
fn domains(items: &[String], cluster: &str) -> Result<Domains, Error> {
    let mut domains = Domains::new();
    for item in items.iter().flat_map(|text| text.split_whitespace()) {
        let wrong = |reason: &str| Error::Config { what: format!("--forward {item}: {reason}") };
        let (domain, server) = item.split_once('=').filter(|_| !item.starts_with('/')).unwrap_or((".", item));
        let domain = domain.trim_matches('.').to_ascii_lowercase();
        if format!(".{domain}").ends_with(&format!(".{cluster}")) {
            return Err(wrong("names in the cluster's domain are not forwarded"));
        }
        let name = Name::from_ascii(format!("{domain}.")).ok().filter(|name| !name.is_wildcard());
        let name = name
            .ok_or_else(|| wrong("expected a domain such as example.org, which includes its subdomains"))?;
        domains.entry(name).or_default().extend(resolvers(server)?);
    }
    domains.retain(|_, servers| !servers.is_empty());
    Ok(domains)
}

/// The file in which systemd-resolved lists its upstream resolvers. It is used on hosts whose
/// /etc/resolv.conf names only the local stub resolver, 127.0.0.53.
const SYSTEMD_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";

fn resolvers(text: &str) -> Result<Vec<SocketAddr>, Error> {
    if text.starts_with('/') {
        let content = std::fs::read_to_string(text)
            .map_err(|source| Error::Resolvers { path: PathBuf::from(text), source })?;
        return Ok(parse_resolv_conf(&content, || {
            std::fs::read_to_string(SYSTEMD_RESOLV_CONF).unwrap_or_default()
        }));
    }
    let plain = text.parse::<IpAddr>().ok().map(|ip| SocketAddr::new(ip, 53));
    let address = plain.or_else(|| text.parse().ok());
    let wrong = || Error::Config { what: format!("--forward {text} is neither ADDRESS[:PORT] nor a file") };
    address.map(|a| vec![a]).ok_or_else(wrong)
}

/// Parses the resolvers of a resolv.conf file. Loopback addresses are skipped: in a pod they are this server,
/// so queries would loop. If no resolver remains, parses the text that `real` returns instead.
fn parse_resolv_conf(content: &str, real: impl FnOnce() -> String) -> Vec<SocketAddr> {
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

    use super::{Config, Flags, parse_resolv_conf};

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        flags: Flags,
    }

    #[test]
    fn flags_are_checked() {
        let config = |args: &[&str]| {
            let line = Cli::try_parse_from(std::iter::once(&"dns").chain(args)).map_err(|e| e.to_string())?;
            Config::new(line.flags).map_err(|e| e.to_string())
        };
        let plain = config(&[]).unwrap();
        assert_eq!((plain.domain.as_str(), plain.listen.port()), ("cluster.local", 53));
        let items = "--forward=192.0.2.1,Corp.Test=192.0.2.3\n 192.0.2.2:5353, corp.test.=192.0.2.4:54\n";
        let forward = config(&[items, "--domain", "Example.Org."]).unwrap();
        let found: Vec<String> =
            forward.forward.iter().map(|(name, all)| format!("{name} {all:?}")).collect();
        assert_eq!(found, [". [192.0.2.1:53, 192.0.2.2:5353]", "corp.test. [192.0.2.3:53, 192.0.2.4:54]"]);
        for wrong in ["corp.test=", "*.corp.test=192.0.2.1", "a..b=192.0.2.1", "svc.cluster.local=192.0.2.1"]
        {
            assert!(config(&["--forward", wrong]).is_err(), "{wrong}");
        }
        assert_eq!(forward.domain, "example.org");
        assert!(config(&["--forward=nobody"]).is_err());
        assert!(config(&["--forward=/nonexistent"]).is_err());
        assert!(config(&["--domain="]).is_err());
    }

    #[test]
    fn loopback_resolvers_are_skipped() {
        let real = "nameserver 192.0.2.1\nnameserver 192.0.2.2\n";
        for (content, expect) in [
            ("search a.b\nnameserver 198.51.100.1\nnameserver 127.0.0.53\n", &["198.51.100.1:53"][..]),
            ("nameserver 127.0.0.53\noptions edns0\n", &["192.0.2.1:53", "192.0.2.2:53"]),
            ("# This host knows no names.\n", &[]),
        ] {
            let found = parse_resolv_conf(content, || real.to_owned());
            assert_eq!(found.iter().map(ToString::to_string).collect::<Vec<_>>(), expect, "{content}");
        }
    }
}
