//! The leader election and serving flags of the scheduler and controller manager, with upstream's names.

use crate::ElectionConfig;
use clap::ArgAction;
use serve::flags::{ConfigError, invalid};
use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

/// Leader election flags. They are optional so that a configuration file can supply the missing values.
#[derive(clap::Args, Debug, Clone, Default)]
pub struct ElectionFlags {
    /// Enable leader election, so that only the instance that holds the Lease is active (default true).
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub leader_elect: Option<bool>,
    /// Duration after which the Lease expires unless renewed (default 2s).
    #[arg(long, value_parser = serve::flags::duration)]
    pub leader_elect_lease_duration: Option<Duration>,
    /// Duration after which a leader that cannot renew the Lease steps down (default 1.5s). A leader whose writes are
    /// fenced goes on for at least 5s.
    #[arg(long, value_parser = serve::flags::duration)]
    pub leader_elect_renew_deadline: Option<Duration>,
    /// Interval between attempts to acquire or renew the Lease (default 500ms).
    #[arg(long, value_parser = serve::flags::duration)]
    pub leader_elect_retry_period: Option<Duration>,
    /// Name of the Lease (default: the component's name).
    #[arg(long)]
    pub leader_elect_resource_name: Option<String>,
    /// Namespace of the Lease (default kube-system).
    #[arg(long)]
    pub leader_elect_resource_namespace: Option<String>,
}

impl ElectionFlags {
    /// The election settings for `component`, which serves `status`; `None` if leader election is disabled.
    ///
    /// # Errors
    /// When the retry period, renew deadline and lease duration are not strictly increasing.
    pub fn config(
        self,
        component: &str,
        status: &serve::Status,
    ) -> Result<Option<ElectionConfig>, ConfigError> {
        if self.leader_elect == Some(false) {
            return Ok(None);
        }
        let usual = ElectionConfig::new(component, &status.host, status.advertised);
        let lease = self.leader_elect_lease_duration.unwrap_or(usual.lease);
        let renew = self.leader_elect_renew_deadline.unwrap_or(usual.renew);
        let retry = self.leader_elect_retry_period.unwrap_or(usual.retry);
        if renew >= lease || retry >= renew {
            let why = format!(
                "lease {lease:?}, renew deadline {renew:?}, retry period {retry:?}: each must be shorter than the one before"
            );
            return Err(invalid("--leader-elect-lease-duration", &why));
        }
        let name = self.leader_elect_resource_name.unwrap_or(usual.name);
        let namespace = self.leader_elect_resource_namespace.unwrap_or(usual.namespace);
        Ok(Some(ElectionConfig { namespace, name, identity: usual.identity, lease, renew, retry }))
    }
}

/// Flags of the health and metrics server, except `--secure-port`, whose default differs by component.
#[derive(clap::Args, Debug, Clone)]
pub struct ServingFlags {
    /// IP address to listen on for --secure-port.
    #[arg(long, default_value = "0.0.0.0")]
    pub bind_address: IpAddr,
    /// IP address at which standbys reach --secure-port, to take over as soon as this process or its host dies
    /// (default: that of an API server in the same process, or else --bind-address).
    #[arg(long)]
    pub advertise_address: Option<IpAddr>,
    /// Serving certificate for HTTPS. If unset, a self-signed certificate is generated.
    #[arg(long, requires = "tls_private_key_file")]
    pub tls_cert_file: Option<PathBuf>,
    /// Private key for --tls-cert-file.
    #[arg(long, requires = "tls_cert_file")]
    pub tls_private_key_file: Option<PathBuf>,
    /// CA file for client authentication. The API server decides which certificates and bearer tokens may read
    /// /metrics. If unset, clients that connect from a loopback address may read it too.
    #[arg(long)]
    pub client_ca_file: Option<PathBuf>,
    /// Ignored; accepted for compatibility. Bearer tokens are authenticated through --kubeconfig.
    #[arg(long)]
    pub authentication_kubeconfig: Option<PathBuf>,
    /// Ignored; accepted for compatibility. Bearer tokens are authorized through --kubeconfig.
    #[arg(long)]
    pub authorization_kubeconfig: Option<PathBuf>,
}

impl ServingFlags {
    /// The settings of the health and metrics server on `port`. Port 0 disables the server.
    #[must_use]
    pub fn status(self, port: u16) -> serve::Status {
        let on = |address: IpAddr| (port != 0).then_some(SocketAddr::new(address, port));
        // A loopback address counts only if it is named, as by masters that share a machine.
        let advertised = if self.bind_address.is_loopback() {
            self.advertise_address.filter(|ip| *ip == self.bind_address)
        } else {
            let ip = self.advertise_address.unwrap_or(self.bind_address);
            (!ip.is_unspecified() && !ip.is_loopback()).then_some(ip)
        };
        serve::Status {
            listen: on(self.bind_address),
            advertised: advertised.and_then(on),
            certificate: self.tls_cert_file.zip(self.tls_private_key_file),
            client_ca: self.client_ca_file,
            host: platform::current().hostname(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        election: ElectionFlags,
        #[command(flatten)]
        serving: ServingFlags,
    }

    #[test]
    fn only_an_address_that_others_can_reach_is_advertised() {
        let check = |flag: &str, port: u16, expect: &str| {
            let status = Line::parse_from(["x"].into_iter().chain(flag.split(' '))).serving.status(port);
            assert_eq!(status.advertised, expect.parse().ok(), "{flag} {port}");
        };
        check("--advertise-address=10.0.0.1", 7, "10.0.0.1:7");
        check("--advertise-address=10.0.0.1", 0, "none");
        check("--bind-address=fd00::1", 7, "[fd00::1]:7");
        check("--bind-address=127.0.0.1", 7, "none");
        check("--bind-address=127.0.0.1 --advertise-address=10.0.0.1", 7, "none");
        check("--bind-address=127.0.0.11 --advertise-address=127.0.0.11", 7, "127.0.0.11:7");
        check("--advertise-address=127.0.0.1", 7, "none");
        check("--leader-elect", 7, "none");
    }

    #[test]
    fn elections() {
        let check = |flag: &str, expect: &str| {
            let got = match Line::try_parse_from(["x", flag])
                .unwrap()
                .election
                .config("x", &serve::Status::default())
            {
                Ok(Some(e)) => {
                    format!("{}/{} {:?} {:?} {:?}", e.namespace, e.name, e.lease, e.renew, e.retry)
                }
                Ok(None) => "none".to_owned(),
                Err(error) => error.to_string(),
            };
            assert!(got.contains(expect), "{flag}: {got}");
        };
        check("--leader-elect", "kube-system/x 2s 1.5s 500ms");
        check("--leader-elect=false", "none");
        check("--leader-elect-lease-duration=15s", "x 15s 1.5s 500ms");
        check("--leader-elect-resource-name=y", "kube-system/y");
        check("--leader-elect-resource-namespace=ns", "ns/x");
        check("--leader-elect-renew-deadline=2s", "must be shorter");
        check("--leader-elect-retry-period=2s", "must be shorter");
    }
}
