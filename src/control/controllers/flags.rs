//! Command-line flags, named as in kube-controller-manager, and the validated configuration.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use clap::ArgAction;
use client::{Elected, ElectionFlags, ServingFlags};
use ipnet::IpNet;

use crate::{
    Error,
    identity::csr::flags::{Pair, SignerFlags},
    node::lifecycle::Timing,
    volume::flags::VolumeFlags,
    workload::autoscaling::flags::AutoscalerFlags,
};

const KUBE_API_QPS: f64 = 20.0;
const KUBE_API_BURST: u32 = 30;

/// Command-line flags, named as in upstream's kube-controller-manager.
#[derive(clap::Args, Debug, Clone)]
pub struct Flags {
    /// Path to the kubeconfig file for connecting to the API server.
    #[arg(long)]
    pub kubeconfig: PathBuf,
    /// Leader election.
    #[command(flatten)]
    pub election: ElectionFlags,
    /// Controllers to enable: `*` enables all that are on by default, `NAME` enables one, `-NAME` disables
    /// one.
    #[arg(long, default_value = "*", value_delimiter = ',', allow_hyphen_values = true)]
    pub controllers: Vec<String>,
    /// CIDR range for pods in the cluster (comma separated, one per IP family).
    #[arg(long, value_delimiter = ',')]
    pub cluster_cidr: Vec<IpNet>,
    /// CIDR ranges for Services (comma separated). They must not overlap --cluster-cidr, so no node gets a part of them.
    #[arg(long)]
    pub service_cluster_ip_range: Option<String>,
    /// Allocate a pod CIDR from --cluster-cidr to each node.
    #[arg(long, default_value_t = false, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub allocate_node_cidrs: bool,
    /// Mask size of each node's pod CIDR (default: 24 for IPv4, 64 for IPv6).
    #[arg(long)]
    pub node_cidr_mask_size: Option<u8>,
    /// Mask size of each node's IPv4 pod CIDR. Overrides --node-cidr-mask-size.
    #[arg(long)]
    pub node_cidr_mask_size_ipv4: Option<u8>,
    /// Mask size of each node's IPv6 pod CIDR. Overrides --node-cidr-mask-size.
    #[arg(long)]
    pub node_cidr_mask_size_ipv6: Option<u8>,
    /// CA certificate used to sign approved CertificateSigningRequests.
    #[arg(long, requires = "cluster_signing_key_file")]
    pub cluster_signing_cert_file: Option<PathBuf>,
    /// Private key for --cluster-signing-cert-file.
    #[arg(long, requires = "cluster_signing_cert_file")]
    pub cluster_signing_key_file: Option<PathBuf>,
    /// Per-signer CAs.
    #[command(flatten)]
    pub signers: SignerFlags,
    /// Maximum validity period of signed certificates.
    #[arg(long, default_value = "8760h", value_parser = serve::flags::duration)]
    pub cluster_signing_duration: Duration,
    /// CA bundle that is published to every namespace as the ConfigMap kube-root-ca.crt.
    #[arg(long)]
    pub root_ca_file: Option<PathBuf>,
    /// Private key used to sign the tokens in Secrets of type kubernetes.io/service-account-token.
    #[arg(long)]
    pub service_account_private_key_file: Option<PathBuf>,
    /// Only false is supported: all controllers use the credentials from --kubeconfig. With true, trireme config check
    /// fails, and the log has a warning.
    #[arg(long, default_value_t = false, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub use_service_account_credentials: bool,
    /// Accepted for compatibility; has no effect. Nodes are checked on changes and at deadlines, not
    /// periodically.
    #[arg(long, default_value = "5s", value_parser = serve::flags::duration)]
    pub node_monitor_period: Duration,
    /// Time without a heartbeat after which a node's Ready condition is set to Unknown.
    #[arg(long, default_value = "50s", value_parser = serve::flags::duration)]
    pub node_monitor_grace_period: Duration,
    /// Time after which a new node that has never posted its status is set to Unknown.
    #[arg(long, default_value = "60s", value_parser = serve::flags::duration)]
    pub node_startup_grace_period: Duration,
    /// Maximum rate, in nodes per second and per zone, at which failed nodes are tainted to evict their pods.
    #[arg(long, default_value_t = 0.1)]
    pub node_eviction_rate: f64,
    /// Eviction rate used instead of --node-eviction-rate in a zone that is both unhealthy and large (see
    /// --unhealthy-zone-threshold and --large-cluster-size-threshold).
    #[arg(long, default_value_t = 0.01)]
    pub secondary_node_eviction_rate: f64,
    /// Fraction of not-ready nodes at which a zone is treated as unhealthy.
    #[arg(long, default_value_t = 0.55)]
    pub unhealthy_zone_threshold: f64,
    /// A zone with more nodes than this counts as large. When a zone is unhealthy, evictions slow down to
    /// --secondary-node-eviction-rate if it is large, and stop otherwise.
    #[arg(long, default_value_t = 50)]
    pub large_cluster_size_threshold: usize,
    /// Number of terminated pods to keep before the pod garbage collector deletes some; 0 keeps all.
    #[arg(long, default_value_t = 12_500)]
    pub terminated_pod_gc_threshold: usize,
    /// Horizontal pod autoscaling.
    #[command(flatten)]
    pub autoscaler: AutoscalerFlags,
    /// Number of Deployments that are synced concurrently.
    #[arg(long, default_value_t = 5)]
    pub concurrent_deployment_syncs: usize,
    /// Number of Jobs that are synced concurrently.
    #[arg(long, default_value_t = 5)]
    pub concurrent_job_syncs: usize,
    /// Number of CronJobs that are synced concurrently.
    #[arg(long, default_value_t = 5)]
    pub concurrent_cron_job_syncs: usize,
    /// Number of finished Jobs that the TTL-after-finished controller syncs concurrently.
    #[arg(long, default_value_t = 5)]
    pub concurrent_ttl_after_finished_syncs: usize,
    /// Number of ReplicaSets that are synced concurrently.
    #[arg(long, default_value_t = 5)]
    pub concurrent_replicaset_syncs: usize,
    /// Number of ReplicationControllers that are synced concurrently.
    #[arg(long, default_value_t = 5)]
    pub concurrent_rc_syncs: usize,
    /// Number of StatefulSets that are synced concurrently.
    #[arg(long, default_value_t = 5)]
    pub concurrent_statefulset_syncs: usize,
    /// Number of DaemonSets that are synced concurrently.
    #[arg(long, default_value_t = 2)]
    pub concurrent_daemonset_syncs: usize,
    /// Number of Services whose Endpoints are synced concurrently.
    #[arg(long, default_value_t = 5)]
    pub concurrent_endpoint_syncs: usize,
    /// Number of Services whose EndpointSlices are synced concurrently.
    #[arg(long, default_value_t = 5)]
    pub concurrent_service_endpoint_syncs: usize,
    /// Number of Endpoints objects that are mirrored to EndpointSlices concurrently.
    #[arg(long, default_value_t = 5)]
    pub mirroring_concurrent_service_endpoint_syncs: usize,
    /// Number of namespaces that are synced concurrently.
    #[arg(long, default_value_t = 10)]
    pub concurrent_namespace_syncs: usize,
    /// Number of objects that the garbage collector syncs concurrently.
    #[arg(long, default_value_t = 20)]
    pub concurrent_gc_syncs: usize,
    /// Persistent volumes.
    #[command(flatten)]
    pub volumes: VolumeFlags,
    /// Number of ResourceQuotas that are synced concurrently.
    #[arg(long, default_value_t = 5)]
    pub concurrent_resource_quota_syncs: usize,
    /// Interval at which the usage of every ResourceQuota is recalculated.
    #[arg(long, default_value = "5m", value_parser = serve::flags::duration)]
    pub resource_quota_sync_period: Duration,
    /// Number of service account token Secrets that are synced concurrently.
    #[arg(long, default_value_t = 5)]
    pub concurrent_serviceaccount_token_syncs: usize,
    /// HTTPS port for /healthz and /metrics; 0 disables it.
    #[arg(long, default_value_t = 10257)]
    pub secure_port: u16,
    /// Health and metrics endpoints.
    #[command(flatten)]
    pub serving: ServingFlags,
    /// Not supported: --secure-port trusts no front proxy. With it, trireme config check fails, and the log has a warning.
    #[arg(long)]
    pub requestheader_client_ca_file: Option<PathBuf>,
    /// Accepted for compatibility; has no effect. No controller uses the cluster's name.
    #[arg(long, default_value = "kubernetes")]
    pub cluster_name: String,
    /// Requests have no rate limit. With another value, trireme config check fails, and the log has a warning.
    #[arg(long, default_value_t = KUBE_API_QPS)]
    pub kube_api_qps: f64,
    /// Requests have no rate limit. With another value, trireme config check fails, and the log has a warning.
    #[arg(long, default_value_t = KUBE_API_BURST)]
    pub kube_api_burst: u32,
}

impl Flags {
    /// Fails if a flag asks for a behavior that the controllers lack.
    pub fn check_effect(&self) -> Result<(), String> {
        let no_limit = "requests have no rate limit";
        let (flag, why) = if self.kube_api_qps > 0.0 && self.kube_api_qps != KUBE_API_QPS {
            ("--kube-api-qps", no_limit)
        } else if self.kube_api_burst != KUBE_API_BURST {
            ("--kube-api-burst", no_limit)
        } else if self.use_service_account_credentials {
            ("--use-service-account-credentials", "all controllers use the credentials of --kubeconfig")
        } else if self.requestheader_client_ca_file.is_some() {
            ("--requestheader-client-ca-file", "the controller manager trusts no front proxy")
        } else if let Some(range) = self.services_among_pods() {
            return Err(format!(
                "--service-cluster-ip-range {range} overlaps --cluster-cidr, so nodes would get its addresses: choose \
                 separate ranges"
            ));
        } else {
            return Ok(());
        };
        Err(format!("{flag} has no effect, because {why}: remove it"))
    }

    /// A range of Services from which nodes could get their pod CIDRs.
    fn services_among_pods(&self) -> Option<IpNet> {
        let listed = self.service_cluster_ip_range.as_deref().filter(|_| self.allocate_node_cidrs)?;
        let mut ranges = listed.split(',').filter_map(|text| text.trim().parse::<IpNet>().ok());
        ranges.find(|range| self.cluster_cidr.iter().any(|pods| pods.contains(range) || range.contains(pods)))
    }
}

/// The validated configuration.
pub struct Config {
    /// The flags as given.
    pub(crate) flags: Flags,
    /// Settings for leader election and the health and metrics endpoints.
    pub(crate) elected: Elected,
    /// The cluster's pod CIDRs, each with the mask size of a node's CIDR.
    pub(crate) ranges: Vec<(IpNet, u8)>,
    /// Grace periods and eviction rates of the node lifecycle controller.
    pub(crate) timing: Timing,
    /// CA bundle for pods.
    pub(crate) root_ca: Option<String>,
    /// The CA of each signer.
    pub(crate) authorities: BTreeMap<&'static str, Pair>,
    /// PEM-encoded key that signs the tokens in service account token Secrets.
    pub(crate) token_key: Option<String>,
}

impl Config {
    /// Validates the flags and reads the files that they name.
    pub fn new(flags: Flags) -> Result<Self, Error> {
        if let Err(mistake) = flags.check_effect() {
            tracing::warn!("{mistake}");
        }
        let read = |path: &PathBuf| {
            std::fs::read_to_string(path).map_err(|source| Error::File { path: path.clone(), source })
        };
        let shared = match (&flags.cluster_signing_cert_file, &flags.cluster_signing_key_file) {
            (Some(certificate), Some(key)) => Some((read(certificate)?, read(key)?)),
            _ => None,
        };
        let status = flags.serving.clone().status(flags.secure_port);
        let timing = Timing {
            grace: flags.node_monitor_grace_period,
            startup_grace: flags.node_startup_grace_period,
            rate: flags.node_eviction_rate,
            secondary_rate: flags.secondary_node_eviction_rate,
            unhealthy: flags.unhealthy_zone_threshold,
            large: flags.large_cluster_size_threshold,
        };
        Ok(Self {
            elected: Elected::new("kube-controller-manager", flags.election.clone(), status)?,
            ranges: ranges(&flags)?,
            timing,
            root_ca: flags.root_ca_file.as_ref().map(read).transpose()?,
            authorities: flags.signers.read(shared.as_ref(), read)?,
            token_key: flags.service_account_private_key_file.as_ref().map(read).transpose()?,
            flags,
        })
    }
}

fn invalid_flag(what: &'static str, why: String) -> Error {
    Error::Flag { what, why }
}

fn ranges(flags: &Flags) -> Result<Vec<(IpNet, u8)>, Error> {
    if !flags.allocate_node_cidrs {
        return Ok(Vec::new());
    }
    if flags.cluster_cidr.is_empty() {
        return Err(invalid_flag(
            "--cluster-cidr",
            "required by --allocate-node-cidrs, e.g. 10.244.0.0/16".into(),
        ));
    }
    let sized = |net: &IpNet| {
        let (given, default, most) = match net {
            IpNet::V4(_) => (flags.node_cidr_mask_size_ipv4, 24, 32),
            IpNet::V6(_) => (flags.node_cidr_mask_size_ipv6, 64, 128),
        };
        let size = given.or(flags.node_cidr_mask_size).unwrap_or(default);
        if size < net.prefix_len() || size > most {
            let why = format!("/{size} does not fit into {net}");
            return Err(invalid_flag("--node-cidr-mask-size", why));
        }
        Ok((net.trunc(), size))
    };
    flags.cluster_cidr.iter().map(sized).collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: Flags,
    }

    #[test]
    fn command_lines() {
        let check = |words: &[&str], expect: Result<usize, &str>| {
            let words = ["kube-controller-manager", "--kubeconfig=/x"].iter().chain(words);
            let config = Config::new(Line::try_parse_from(words).unwrap().flags);
            let got = config.map(|c| c.ranges.len()).map_err(|e| e.to_string());
            match (got, expect) {
                (Err(text), Err(part)) => assert!(text.contains(part), "{text}"),
                (got, expect) => assert_eq!(got.ok(), expect.ok()),
            }
        };
        check(&[], Ok(0));
        check(&["--allocate-node-cidrs", "--cluster-cidr=10.244.0.0/16"], Ok(1));
        check(&["--allocate-node-cidrs=true", "--cluster-cidr", "10.244.0.0/16,fd00::/48"], Ok(2));
        check(&["--allocate-node-cidrs=true"], Err("--cluster-cidr"));
        check(
            &["--allocate-node-cidrs", "--cluster-cidr=10.0.0.0/25", "--node-cidr-mask-size=24"],
            Err("does not fit"),
        );
        check(&["--leader-elect-lease-duration=1s"], Err("shorter"));
        check(
            &["--leader-elect=false", "--controllers=*,-podgc", "--use-service-account-credentials"],
            Ok(0),
        );
        check(&["--root-ca-file=/does/not/exist"], Err("/does/not/exist"));
    }

    #[test]
    fn a_rate_limit_fails_the_check() {
        let passes = |flag| Line::parse_from(["x", "--kubeconfig=/x", flag]).flags.check_effect().is_ok();
        assert_eq!(
            ["--kube-api-qps=20", "--kube-api-qps=-1", "--kube-api-qps=5", "--kube-api-burst=5"].map(passes),
            [true, true, false, false]
        );
    }

    #[test]
    fn a_behavior_that_the_controllers_lack_fails_the_check() {
        let mistake = |flag| {
            let words = ["x", "--kubeconfig=/x", "--allocate-node-cidrs", "--cluster-cidr=10.0.0.0/12", flag];
            Line::parse_from(words).flags.check_effect().err()
        };
        for flag in [
            "--use-service-account-credentials=true",
            "--requestheader-client-ca-file=/ca",
            "--service-cluster-ip-range=fd00::/112,10.1.0.0/16",
        ] {
            assert!(mistake(flag).unwrap().starts_with(flag.split_once('=').unwrap().0));
        }
        assert_eq!(mistake("--use-service-account-credentials=false"), None);
        assert_eq!(mistake("--service-cluster-ip-range=10.96.0.0/12"), None);
    }
}
