//! The kube-apiserver flags, and the validated [`Config`] built from them.
//!
//! A [`Config`] is complete and consistent, so callers need not validate it again. It holds only the paths of
//! files; the modules that use the files read them.

pub(crate) mod audit;
pub(crate) mod authorization;
pub(crate) mod oidc;
mod overrides;
pub(crate) mod reload;
pub(crate) mod token;

use api::meta::network::Ranges;
use authorization::AuthorizationFlags;
use clap::ArgAction;
use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

/// An invalid flag or combination of flags.
#[derive(Debug, thiserror::Error)]
pub enum Invalid {
    /// A flag has an invalid value.
    #[error("--{flag}: {why}")]
    Value {
        /// The flag.
        flag: &'static str,
        /// The reason.
        why: String,
    },
    /// Authorization is configured both by file and by flags.
    #[error(
        "--authorization-config can not be specified when --authorization-mode or --authorization-webhook-* flags are defined"
    )]
    Authorization,
}

/// The kube-apiserver flags that this server supports.
#[derive(clap::Args, Debug, Clone)]
pub struct Flags {
    /// The port on which to serve HTTPS with authentication and authorization.
    #[arg(long, default_value_t = 6443)]
    pub secure_port: u16,
    /// The IP address on which to listen for HTTPS connections.
    #[arg(long, default_value = "0.0.0.0")]
    pub bind_address: IpAddr,
    /// The IP address on which to advertise the apiserver to members of the cluster.
    #[arg(long)]
    pub advertise_address: Option<IpAddr>,
    /// Comma-separated list of store (etcd) servers to connect to (scheme://ip:port).
    #[arg(long, value_delimiter = ',')]
    pub etcd_servers: Vec<String>,
    /// Per-resource store overrides, comma-separated, each as group/resource#servers with semicolons between
    /// the servers. Only /events can be overridden. The connection uses the other --etcd flags.
    #[arg(long, value_delimiter = ',')]
    pub etcd_servers_overrides: Vec<String>,
    /// CA file used to verify the store's servers.
    #[arg(long)]
    pub etcd_cafile: Option<PathBuf>,
    /// TLS client certificate file for connections to the store.
    #[arg(long)]
    pub etcd_certfile: Option<PathBuf>,
    /// Private key file for --etcd-certfile.
    #[arg(long)]
    pub etcd_keyfile: Option<PathBuf>,
    /// Interval and timeout of keepalive pings on connections to the store. With etcd as the store, it must
    /// be at least etcd's --grpc-keepalive-min-time.
    #[arg(long, default_value = "250ms", value_parser = serve::flags::duration)]
    pub etcd_keepalive_interval: Duration,
    /// The prefix to prepend to all resource paths in the store.
    #[arg(long, default_value = "/registry")]
    pub etcd_prefix: String,
    /// How often this API server compacts the store, discarding the history that is older than this interval.
    /// 0 disables compaction by this API server.
    #[arg(long, default_value = "5m", value_parser = serve::flags::duration)]
    pub etcd_compaction_interval: Duration,
    /// CA bundle used to verify client certificates.
    #[arg(long)]
    pub client_ca_file: Option<PathBuf>,
    /// Trireme only: a master's copy of the revoked credentials, which a restored store may lack. It need not exist.
    #[arg(long)]
    pub revocations_file: Option<PathBuf>,
    /// File containing the x509 certificate for HTTPS.
    #[arg(long, requires = "tls_private_key_file")]
    pub tls_cert_file: Option<PathBuf>,
    /// Private key file for --tls-cert-file.
    #[arg(long, requires = "tls_cert_file")]
    pub tls_private_key_file: Option<PathBuf>,
    /// Directory containing apiserver.crt and apiserver.key. Ignored if --tls-cert-file is set.
    #[arg(long, default_value = "/var/run/kubernetes")]
    pub cert_dir: PathBuf,
    /// TLS client certificate file for connections to kubelets.
    #[arg(long)]
    pub kubelet_client_certificate: Option<PathBuf>,
    /// Private key file for --kubelet-client-certificate.
    #[arg(long)]
    pub kubelet_client_key: Option<PathBuf>,
    /// CA file used to verify the serving certificates of kubelets.
    #[arg(long)]
    pub kubelet_certificate_authority: Option<PathBuf>,
    /// Node address types to use for kubelet connections, in order of preference.
    #[arg(long, value_delimiter = ',', default_value = "InternalIP,Hostname,ExternalIP")]
    pub kubelet_preferred_address_types: Vec<String>,
    /// File with public or private keys used to verify service account tokens. May be repeated.
    #[arg(long)]
    pub service_account_key_file: Vec<PathBuf>,
    /// File with the private key used to sign service account tokens.
    #[arg(long)]
    pub service_account_signing_key_file: Option<PathBuf>,
    /// Issuer (iss claim) of service account tokens. May be repeated: the first is used for new tokens, and
    /// all are accepted.
    #[arg(long, default_value = "https://kubernetes.default.svc.cluster.local")]
    pub service_account_issuer: Vec<String>,
    /// The URI of the public keys in /.well-known/openid-configuration. Defaults to /openid/v1/jwks at the
    /// advertised address.
    #[arg(long)]
    pub service_account_jwks_uri: Option<String>,
    /// Extend the expiration of projected service account tokens from one hour to one year, for clients that
    /// do not reload their token.
    #[arg(long, default_value_t = true, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = clap::ArgAction::Set)]
    pub service_account_extend_token_expiration: bool,
    /// Maximum validity of a service account token issued for a TokenRequest.
    #[arg(long, value_parser = serve::flags::duration)]
    pub service_account_max_token_expiration: Option<Duration>,
    /// Token audiences that this API server accepts. Defaults to --service-account-issuer.
    #[arg(long, value_delimiter = ',')]
    pub api_audiences: Vec<String>,
    /// A CIDR from which to assign service cluster IPs, or one of each IP family with a comma. The first is the default.
    #[arg(long, default_value = "10.96.0.0/12")]
    pub service_cluster_ip_range: String,
    /// The range of ports from which Services get their node ports, as FIRST-LAST. Both ends are included.
    #[arg(long, default_value = "30000-32767")]
    pub service_node_port_range: String,
    /// Accept bootstrap tokens (Secrets of type bootstrap.kubernetes.io/token in kube-system).
    #[arg(long, default_value_t = false, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub enable_bootstrap_token_auth: bool,
    /// Admission plugins to enable in addition to the default ones.
    #[arg(long, value_delimiter = ',')]
    pub enable_admission_plugins: Vec<String>,
    /// Admission plugins to disable, even if they are enabled by default.
    #[arg(long, value_delimiter = ',')]
    pub disable_admission_plugins: Vec<String>,
    /// File with an AdmissionConfiguration, for the plugins PodSecurity and EventRateLimit.
    #[arg(long)]
    pub admission_control_config_file: Option<PathBuf>,
    /// CA bundle used to verify the client certificates of front proxies before their request headers are
    /// trusted.
    #[arg(long)]
    pub requestheader_client_ca_file: Option<PathBuf>,
    /// Common names allowed in front proxy client certificates. If empty, any certificate signed by a CA in
    /// --requestheader-client-ca-file is allowed.
    #[arg(long, value_delimiter = ',')]
    pub requestheader_allowed_names: Vec<String>,
    /// Request headers in which a front proxy passes the user name.
    #[arg(long, value_delimiter = ',', default_value = "X-Remote-User")]
    pub requestheader_username_headers: Vec<String>,
    /// Request headers in which a front proxy passes the user's UID. X-Remote-Uid is suggested.
    #[arg(long, value_delimiter = ',')]
    pub requestheader_uid_headers: Vec<String>,
    /// Request headers in which a front proxy passes the user's groups.
    #[arg(long, value_delimiter = ',', default_value = "X-Remote-Group")]
    pub requestheader_group_headers: Vec<String>,
    /// Prefixes of the request headers in which a front proxy passes extra information about the user.
    #[arg(long, value_delimiter = ',', default_value = "X-Remote-Extra-")]
    pub requestheader_extra_headers_prefix: Vec<String>,
    /// Client certificate that proves this server's identity to aggregated API servers.
    #[arg(long)]
    pub proxy_client_cert_file: Option<PathBuf>,
    /// Private key file for --proxy-client-cert-file.
    #[arg(long)]
    pub proxy_client_key_file: Option<PathBuf>,
    /// How many seconds a pod may stay on a node that is not ready before it is evicted. Applies to pods that
    /// have no toleration of their own for the node.kubernetes.io/not-ready:NoExecute taint.
    #[arg(long, default_value_t = 300)]
    pub default_not_ready_toleration_seconds: i64,
    /// How many seconds a pod may stay on an unreachable node before it is evicted. Applies to pods that have
    /// no toleration of their own for the node.kubernetes.io/unreachable:NoExecute taint.
    #[arg(long, default_value_t = 300)]
    pub default_unreachable_toleration_seconds: i64,
    /// Enable or disable built-in APIs with a comma-separated list of KEY=true or KEY=false. KEY is api/all,
    /// api/ga, api/beta, api/alpha, GROUP/VERSION or GROUP/VERSION/RESOURCE.
    #[arg(long, value_delimiter = ',')]
    pub runtime_config: Vec<String>,
    /// Treat requests without credentials as user system:anonymous instead of rejecting them.
    #[arg(long, default_value_t = true, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub anonymous_auth: bool,
    /// Enable API Priority and Fairness. The priority levels then share the sum of --max-requests-inflight
    /// and --max-mutating-requests-inflight, instead of the two limits applying separately.
    #[arg(long, default_value_t = true, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub enable_priority_and_fairness: bool,
    /// Maximum number of non-mutating requests in flight. 0 means no limit.
    #[arg(long, default_value_t = 400)]
    pub max_requests_inflight: usize,
    /// Maximum number of mutating requests in flight. 0 means no limit.
    #[arg(long, default_value_t = 200)]
    pub max_mutating_requests_inflight: usize,
    /// Timeout for requests. Does not apply to watches and streaming requests such as exec and logs.
    #[arg(long, default_value = "1m", value_parser = serve::flags::duration)]
    pub request_timeout: Duration,
    /// Minimum number of seconds that a watch without timeoutSeconds stays open. The actual timeout is
    /// between this value and twice this value.
    #[arg(long, default_value_t = 1800)]
    pub min_request_timeout: u64,
    /// Time to keep serving during shutdown after /readyz starts to fail, so that load balancers can stop
    /// sending traffic.
    #[arg(long, default_value = "0s", value_parser = serve::flags::duration)]
    pub shutdown_delay_duration: Duration,
    /// Allow privileged containers. If false, no pod or pod template gets one; existing pods keep running.
    #[arg(long, default_value_t = true, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub allow_privileged: bool,
    /// How the endpoints of the default/kubernetes Service are maintained: "lease" keeps them equal to the
    /// running API servers, and "none" leaves them alone.
    #[arg(long, default_value = "lease")]
    pub endpoint_reconciler_type: String,
    /// Amount of time to retain events.
    #[arg(long, default_value = "1h", value_parser = serve::flags::duration)]
    pub event_ttl: Duration,
    /// File with an EncryptionConfiguration, which says which resources (such as Secrets) are encrypted in
    /// the store, and with which keys.
    #[arg(long)]
    pub encryption_provider_config: Option<PathBuf>,
    /// Reload the --encryption-provider-config file when its contents change.
    #[arg(long, default_value_t = false, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set, requires = "encryption_provider_config")]
    pub encryption_provider_config_automatic_reload: bool,
    /// Authorization.
    #[command(flatten)]
    pub authorization: AuthorizationFlags,
    /// Auditing.
    #[command(flatten)]
    pub audit: audit::AuditFlags,
    /// OpenID Connect authentication.
    #[command(flatten)]
    pub oidc: oidc::OidcFlags,
    /// Static tokens and the token webhook.
    #[command(flatten)]
    pub token: token::TokenFlags,
}

/// A validated configuration.
#[derive(Debug, Clone)]
pub struct Config {
    /// The original flags. Values that need no parsing are read from here.
    pub flags: Flags,
    /// The address at which other members of the cluster reach this server.
    pub advertise_address: IpAddr,
    /// The ranges of Service cluster IPs.
    pub service_cidr: Ranges,
    /// First and last NodePort.
    pub node_ports: (u16, u16),
    /// Audiences of this API.
    pub audiences: Vec<String>,
    /// The key prefix in the store, without a trailing slash.
    pub prefix: String,
    /// The servers of the store for Events; empty if they are in the main store.
    pub event_servers: Vec<String>,
    /// Parsed `--runtime-config`.
    pub runtime: Vec<(String, bool)>,
}

impl Flags {
    /// The time for which a request may be queued.
    pub(crate) fn queue_timeout(&self) -> Duration {
        self.request_timeout / 4
    }
}

impl TryFrom<Flags> for Config {
    type Error = Invalid;

    fn try_from(flags: Flags) -> Result<Self, Invalid> {
        let audiences = if flags.api_audiences.is_empty() {
            flags.service_account_issuer.clone()
        } else {
            flags.api_audiences.clone()
        };
        check_modes(&flags.authorization)?;
        Ok(Config {
            advertise_address: advertise(&flags),
            service_cidr: service_cidr(&flags)?,
            node_ports: node_ports(&flags.service_node_port_range)?,
            prefix: format!("/{}", flags.etcd_prefix.trim_matches('/')),
            runtime: flags.runtime_config.iter().map(|pair| runtime(pair)).collect::<Result<_, _>>()?,
            event_servers: overrides::event_servers(&flags.etcd_servers_overrides)?,
            audiences,
            flags,
        })
    }
}

impl Config {
    /// The paths of the serving certificate and its private key.
    #[must_use]
    pub fn certificate(&self) -> (PathBuf, PathBuf) {
        let named = self.flags.tls_cert_file.clone().zip(self.flags.tls_private_key_file.clone());
        let folder = &self.flags.cert_dir;
        named.unwrap_or_else(|| (folder.join("apiserver.crt"), folder.join("apiserver.key")))
    }

    /// Whether an admission plugin is enabled, given the flags and its default.
    #[must_use]
    pub fn admission_enabled(&self, name: &str, by_default: bool) -> bool {
        let has = |list: &[String]| list.iter().any(|n| n == name);
        !has(&self.flags.disable_admission_plugins)
            && (by_default || has(&self.flags.enable_admission_plugins))
    }

    /// Whether a built-in resource is enabled by `--runtime-config`. The most specific entry wins.
    #[must_use]
    pub fn serves(&self, group_version: &str, plural: &str, by_default: bool) -> bool {
        let version = group_version.rsplit('/').next().unwrap_or_default();
        let level = if version.contains("alpha") {
            "api/alpha"
        } else if version.contains("beta") {
            "api/beta"
        } else {
            "api/ga"
        };
        let full = format!("{group_version}/{plural}");
        ["api/all", level, group_version, &full]
            .iter()
            .filter_map(|wanted| self.runtime.iter().rev().find(|(key, _)| key == wanted).map(|(_, on)| *on))
            .next_back()
            .unwrap_or(by_default)
    }
}

impl Config {
    /// The address and port at which other members of the cluster reach this server.
    pub(crate) fn advertised(&self) -> SocketAddr {
        SocketAddr::new(self.advertise_address, self.flags.secure_port)
    }
}

fn advertise(flags: &Flags) -> IpAddr {
    let bound = Some(flags.bind_address).filter(|a| !a.is_unspecified());
    flags.advertise_address.or(bound).unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST))
}

fn service_cidr(flags: &Flags) -> Result<Ranges, Invalid> {
    let parsed = flags.service_cluster_ip_range.parse().map(Ranges::trunc);
    parsed.map_err(|why| Invalid::Value { flag: "service-cluster-ip-range", why })
}

fn node_ports(text: &str) -> Result<(u16, u16), Invalid> {
    let parsed = text.split_once('-').and_then(|(a, b)| Some((a.parse().ok()?, b.parse().ok()?)));
    parsed.filter(|(first, last): &(u16, u16)| 0 < *first && first <= last).ok_or_else(|| Invalid::Value {
        flag: "service-node-port-range",
        why: format!("\"{text}\" is not a port range, expected for example 30000-32767"),
    })
}

fn runtime(pair: &str) -> Result<(String, bool), Invalid> {
    let (key, value) = pair.split_once('=').unwrap_or((pair, "true"));
    let on = match value {
        "true" | "" => true,
        "false" => false,
        _ => {
            let why = format!("invalid value {key}={value}, expected true or false");
            return Err(Invalid::Value { flag: "runtime-config", why });
        }
    };
    Ok((key.to_string(), on))
}

fn check_modes(flags: &AuthorizationFlags) -> Result<(), Invalid> {
    const MODES: [&str; 5] = ["Node", "RBAC", "Webhook", "AlwaysAllow", "AlwaysDeny"];
    if flags.authorization_config.is_some() && flags.has_more_than_a_file() {
        return Err(Invalid::Authorization);
    }
    let mut seen = BTreeSet::new();
    for mode in &flags.authorization_mode {
        let why = if !MODES.contains(&mode.as_str()) {
            format!("\"{mode}\" is not a valid mode, expected one of {}", MODES.join(", "))
        } else if !seen.insert(mode.as_str()) {
            format!("mode {mode} is given more than once")
        } else {
            continue;
        };
        return Err(Invalid::Value { flag: "authorization-mode", why });
    }
    let (flag, why) = match (seen.contains("Webhook"), &flags.authorization_webhook_config_file) {
        (true, None) => ("authorization-mode", "mode Webhook needs --authorization-webhook-config-file"),
        (false, Some(_)) => {
            ("authorization-webhook-config-file", "requires --authorization-mode to include Webhook")
        }
        _ => return Ok(()),
    };
    Err(Invalid::Value { flag, why: why.into() })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use clap::Parser;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        flags: Flags,
    }

    /// Parses the minimal command line plus `extra`.
    pub(crate) fn flags(extra: &[&str]) -> Flags {
        let base = ["kube-apiserver", "--tls-cert-file=x", "--tls-private-key-file=y"];
        Line::try_parse_from(base.iter().chain(extra)).unwrap().flags
    }

    #[test]
    fn the_serving_certificate_comes_from_tls_flags_or_cert_dir() {
        let check = |args: &[&str], expect: [&str; 2]| {
            let line = Line::try_parse_from([&["kube-apiserver"], args].concat()).unwrap();
            let (certificate, key) = Config::try_from(line.flags).unwrap().certificate();
            assert_eq!([certificate, key], expect.map(PathBuf::from), "{args:?}");
        };
        check(&["--cert-dir=/c"], ["/c/apiserver.crt", "/c/apiserver.key"]);
        check(&["--cert-dir=/c", "--tls-cert-file=x", "--tls-private-key-file=y"], ["x", "y"]);
        assert!(Line::try_parse_from(["kube-apiserver", "--tls-cert-file=x"]).is_err());
    }

    #[test]
    fn values_are_validated() {
        let check = |args: &[&str], expect: &str| {
            let text = Config::try_from(flags(args)).map(|_| String::new()).unwrap_or_else(|e| e.to_string());
            assert_eq!(text, expect, "{args:?}");
        };
        check(&[], "");
        check(&["--anonymous-auth=false", "--allow-privileged", "--runtime-config=api/all=true"], "");
        check(
            &["--authorization-mode=Node,RBAC,RBAC"],
            "--authorization-mode: mode RBAC is given more than once",
        );
        check(
            &["--authorization-mode=Webhook"],
            "--authorization-mode: mode Webhook needs --authorization-webhook-config-file",
        );
        check(
            &["--authorization-webhook-config-file=x"],
            "--authorization-webhook-config-file: requires --authorization-mode to include Webhook",
        );
        let both = "--authorization-config can not be specified when --authorization-mode or --authorization-webhook-* flags are defined";
        check(&["--authorization-config=x", "--authorization-mode=RBAC"], both);
        check(&["--authorization-config=x", "--authorization-webhook-version=v1"], both);
        check(
            &["--service-node-port-range=9-3"],
            "--service-node-port-range: \"9-3\" is not a port range, expected for example 30000-32767",
        );
        check(
            &["--service-cluster-ip-range=10.0.0.0/40"],
            "--service-cluster-ip-range: \"10.0.0.0/40\" is not a CIDR, expected for example 10.96.0.0/12 or fd00:96::/112",
        );
    }

    #[test]
    fn the_most_specific_runtime_config_wins() {
        let config = Config::try_from(flags(&["--runtime-config=api/beta=true,x/v1beta1=false"])).unwrap();
        assert!(config.serves("y/v1beta1", "things", false));
        assert!(!config.serves("x/v1beta1", "things", false));
        assert!(config.serves("apps/v1", "deployments", true));
    }
}
