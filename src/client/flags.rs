//! Flags that scheduler and controller manager share, with upstream's names: leader election and serving.

use crate::ElectionConfig;
use clap::ArgAction;
use serve::flags::{ConfigError, invalid};
use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

/// Flags of leader election. They are optional so that a configuration file can supply what is not given.
#[derive(clap::Args, Debug, Clone, Default)]
pub struct ElectionFlags {
    /// Be active only while holding the election Lease (default true).
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub leader_elect: Option<bool>,
    /// How long the Lease lasts without renewal (default 2s).
    #[arg(long, value_parser = serve::flags::duration)]
    pub leader_elect_lease_duration: Option<Duration>,
    /// A leader that could not renew for this long steps down (default 1.5s).
    #[arg(long, value_parser = serve::flags::duration)]
    pub leader_elect_renew_deadline: Option<Duration>,
    /// Time between renewals (default 500ms).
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
    /// The election of `component` on `host`, unless it is disabled.
    ///
    /// # Errors
    /// When a leader could not renew its Lease, or would step down only after it is free.
    pub fn config(self, component: &str, host: &str) -> Result<Option<ElectionConfig>, ConfigError> {
        if self.leader_elect == Some(false) {
            return Ok(None);
        }
        let usual = ElectionConfig::new(component, host);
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

/// Flags of the server of health and metrics, except `--secure-port`, whose default is the component's.
#[derive(clap::Args, Debug, Clone)]
pub struct ServingFlags {
    /// Address for that port.
    #[arg(long, default_value = "0.0.0.0")]
    pub bind_address: IpAddr,
    /// Serving certificate; without one, a self-signed one is made.
    #[arg(long, requires = "tls_private_key_file")]
    pub tls_cert_file: Option<PathBuf>,
    /// Key of the serving certificate.
    #[arg(long, requires = "tls_cert_file")]
    pub tls_private_key_file: Option<PathBuf>,
    /// CA of client certificates that may read /metrics; without one, only this host may.
    #[arg(long)]
    pub client_ca_file: Option<PathBuf>,
    /// Accepted for compatibility; /metrics is open to client certificates of --client-ca-file.
    #[arg(long)]
    pub authentication_kubeconfig: Option<PathBuf>,
    /// Accepted for compatibility; /metrics is open to client certificates of --client-ca-file.
    #[arg(long)]
    pub authorization_kubeconfig: Option<PathBuf>,
}

impl ServingFlags {
    /// The server on this machine's `port`; none for port 0.
    #[must_use]
    pub fn status(self, port: u16) -> serve::Status {
        serve::Status {
            listen: (port != 0).then_some(SocketAddr::new(self.bind_address, port)),
            certificate: self.tls_cert_file.zip(self.tls_private_key_file),
            client_ca: self.client_ca_file,
            host: std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned(),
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
    }

    #[test]
    fn elections() {
        let check = |flag: &str, expect: &str| {
            let got = match Line::try_parse_from(["x", flag]).unwrap().election.config("x", "m1") {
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
