//! The store's flags, which are etcd's, and their validation.
//!
//! [`Config::new`] checks every URL, combination of files and number; its errors name the flag. `run.rs`
//! opens the files and ports.

mod retention;

pub(crate) use retention::Retention;

use crate::{
    certificates,
    consensus::pace::Pace,
    error::{FlagError, invalid_flag},
    ignored_flags::IgnoredFlags,
    level,
    network::transport::{PeerTls, is_loopback, is_url},
};
use clap::ArgAction;
use serve::{ServerTls, flags::duration};
use sha2::{Digest, Sha256};
use std::{collections::BTreeMap, path::PathBuf, time::Duration};

/// The default of `--data-dir`, as etcd's help shows it.
const DATA_DIR: &str = "${name}.etcd";

/// The etcd flags that the store supports. As in etcd, the last value of a repeated flag is used.
#[derive(clap::Args, Clone, Debug)]
#[command(args_override_self = true)]
pub struct Flags {
    /// Name of this member, as it appears in --initial-cluster.
    #[arg(long, env = "ETCD_NAME", default_value = "default")]
    pub name: String,
    /// Path to the data directory.
    #[arg(long, env = "ETCD_DATA_DIR", default_value = DATA_DIR)]
    pub data_dir: PathBuf,
    /// URLs to listen on for client traffic.
    #[arg(
        long,
        env = "ETCD_LISTEN_CLIENT_URLS",
        value_delimiter = ',', action = ArgAction::Set,
        default_value = "http://localhost:2379"
    )]
    pub listen_client_urls: Vec<String>,
    /// Client URLs to advertise for this member. Defaults to --listen-client-urls.
    #[arg(long, env = "ETCD_ADVERTISE_CLIENT_URLS", value_delimiter = ',', action = ArgAction::Set)]
    pub advertise_client_urls: Vec<String>,
    /// URLs to listen on for peer traffic.
    #[arg(
        long,
        env = "ETCD_LISTEN_PEER_URLS",
        value_delimiter = ',', action = ArgAction::Set,
        default_value = "http://localhost:2380"
    )]
    pub listen_peer_urls: Vec<String>,
    /// Peer URLs to advertise to the other members. Defaults to --listen-peer-urls.
    #[arg(long, env = "ETCD_INITIAL_ADVERTISE_PEER_URLS", value_delimiter = ',', action = ArgAction::Set)]
    pub initial_advertise_peer_urls: Vec<String>,
    /// Names and peer URLs of all initial members: NAME=URL,NAME=URL,...
    #[arg(long, env = "ETCD_INITIAL_CLUSTER")]
    pub initial_cluster: Option<String>,
    /// `new` to bootstrap a cluster, or `existing` to join a running one after `etcdctl member add`.
    #[arg(long, env = "ETCD_INITIAL_CLUSTER_STATE", default_value = "new", value_parser = ["new", "existing"])]
    pub initial_cluster_state: String,
    /// Make this member the only member of its cluster, to recover from a permanent loss of quorum. Use it
    /// for one start only, and never start the other members again.
    #[arg(long, env = "ETCD_FORCE_NEW_CLUSTER", num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set, default_value = "false")]
    pub force_new_cluster: bool,
    /// Token that distinguishes this cluster from other clusters with the same member URLs.
    #[arg(long, env = "ETCD_INITIAL_CLUSTER_TOKEN", default_value = "etcd-cluster")]
    pub initial_cluster_token: String,
    /// Path to the TLS server certificate for client traffic.
    #[arg(long, env = "ETCD_CERT_FILE")]
    pub cert_file: Option<PathBuf>,
    /// Path to the private key for --cert-file.
    #[arg(long, env = "ETCD_KEY_FILE")]
    pub key_file: Option<PathBuf>,
    /// Path to the CA certificate that verifies client certificates.
    #[arg(long, env = "ETCD_TRUSTED_CA_FILE")]
    pub trusted_ca_file: Option<PathBuf>,
    /// Require clients to present a certificate signed by --trusted-ca-file.
    #[arg(long, env = "ETCD_CLIENT_CERT_AUTH", num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set, default_value = "false")]
    pub client_cert_auth: bool,
    /// Encrypt client traffic with a generated self-signed certificate. Clients cannot verify the member's
    /// identity.
    #[arg(long, env = "ETCD_AUTO_TLS", num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set, default_value = "false")]
    pub auto_tls: bool,
    /// Path to the TLS certificate for peer traffic.
    #[arg(long, env = "ETCD_PEER_CERT_FILE")]
    pub peer_cert_file: Option<PathBuf>,
    /// Path to the private key for --peer-cert-file.
    #[arg(long, env = "ETCD_PEER_KEY_FILE")]
    pub peer_key_file: Option<PathBuf>,
    /// Path to the CA certificate that verifies peer certificates.
    #[arg(long, env = "ETCD_PEER_TRUSTED_CA_FILE")]
    pub peer_trusted_ca_file: Option<PathBuf>,
    /// Require peers to present a certificate signed by --peer-trusted-ca-file.
    #[arg(long, env = "ETCD_PEER_CLIENT_CERT_AUTH", num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set, default_value = "false")]
    pub peer_client_cert_auth: bool,
    /// Encrypt peer traffic with generated self-signed certificates. Peers are not authenticated: any host
    /// that can reach the peer port can act as a member.
    #[arg(long, env = "ETCD_PEER_AUTO_TLS", num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set, default_value = "false")]
    pub peer_auto_tls: bool,
    /// Time between the leader's heartbeats, in milliseconds.
    #[arg(long, env = "ETCD_HEARTBEAT_INTERVAL", default_value_t = 100)]
    pub heartbeat_interval: u64,
    /// Maximum time that a follower waits for the leader before it starts an election, in milliseconds.
    #[arg(long, env = "ETCD_ELECTION_TIMEOUT", default_value_t = 1000)]
    pub election_timeout: u64,
    /// Report the NOSPACE alarm and refuse writes that add data while the live keys and values reach this size.
    /// 0 means 2 GiB.
    #[arg(long, env = "ETCD_QUOTA_BACKEND_BYTES", default_value_t = 0)]
    pub quota_backend_bytes: i64,
    /// Number of committed Raft log entries after which a snapshot is taken and older entries are purged.
    #[arg(long, env = "ETCD_SNAPSHOT_COUNT", default_value_t = 10_000)]
    pub snapshot_count: u64,
    /// URLs to listen on for /metrics and /health (plain HTTP, loopback only).
    #[arg(long, env = "ETCD_LISTEN_METRICS_URLS", value_delimiter = ',', action = ArgAction::Set)]
    pub listen_metrics_urls: Vec<String>,
    /// How much history automatic compaction keeps: a duration (a bare number means hours) or a number of
    /// revisions, depending on --auto-compaction-mode. With or without it, history is compacted when it approaches
    /// the quota. 0 disables both, and history then counts against the quota.
    #[arg(long, env = "ETCD_AUTO_COMPACTION_RETENTION")]
    pub auto_compaction_retention: Option<String>,
    /// Whether --auto-compaction-retention is a duration (`periodic`) or a number of revisions (`revision`).
    #[arg(long, env = "ETCD_AUTO_COMPACTION_MODE", default_value = "periodic", value_parser = ["periodic", "revision"])]
    pub auto_compaction_mode: String,
    /// Maximum size of a client request, in bytes.
    #[arg(long, env = "ETCD_MAX_REQUEST_BYTES", default_value_t = 1_572_864)]
    pub max_request_bytes: usize,
    /// Maximum number of operations in a transaction.
    #[arg(long, env = "ETCD_MAX_TXN_OPS", default_value_t = 128)]
    pub max_txn_ops: usize,
    /// Time between progress notifications to watches that request them.
    #[arg(long, env = "ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL", alias = "experimental-watch-progress-notify-interval", value_parser = duration, default_value = "10m")]
    pub watch_progress_notify_interval: Duration,
    /// Time between comparisons of this member's keys with those of the others. 0 means one hour.
    #[arg(long, env = "ETCD_CORRUPT_CHECK_TIME", alias = "experimental-corrupt-check-time", value_parser = duration, default_value = "0s")]
    pub corrupt_check_time: Duration,
    /// Directory in which to archive every change, for point-in-time restore with `trireme store restore`.
    /// Use another disk or a network mount. Members may share the directory.
    #[arg(long)]
    pub archive_dir: Option<PathBuf>,
    /// How often new changes are written to --archive-dir. If the disks of all members are lost, changes made
    /// within the last interval may be lost.
    #[arg(long, value_parser = duration, default_value = "1s")]
    pub archive_interval: Duration,
    /// How often a full snapshot is written to --archive-dir. A restore starts from the last snapshot before
    /// the requested point, and replays the changes since then.
    #[arg(long, value_parser = duration, default_value = "24h")]
    pub archive_base_interval: Duration,
    /// How far back in time a restore from --archive-dir must remain possible. Files that are needed only to
    /// restore to earlier times are removed. 0 keeps everything.
    #[arg(long, value_parser = duration, default_value = "0")]
    pub archive_retention: Duration,
    /// Maximum total size of this member's files in --archive-dir. Above this size the oldest files are
    /// removed, even if --archive-retention would keep them. 0 means no limit.
    #[arg(long, default_value_t = 0)]
    pub archive_max_bytes: u64,
    /// Pause writing to --archive-dir while its file system has fewer free bytes than this.
    #[arg(long, default_value_t = 0)]
    pub archive_min_free_bytes: u64,
    /// Highest data format version ("cluster level") that this member allows. The cluster switches to a
    /// newer format once all members allow it. To keep a downgrade possible during an upgrade, set this to
    /// the previous release's level.
    #[arg(long, default_value_t = level::NEWEST)]
    pub max_cluster_level: u32,
    /// Trireme only: vote and keep the data, but leave leadership to the other members. A witness is elected only if no
    /// other member can be, and then transfers leadership as soon as one has caught up.
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set, default_value = "false")]
    pub witness: bool,
    /// etcd flags that are accepted and ignored.
    #[command(flatten)]
    pub ignored: IgnoredFlags,
}

impl Flags {
    /// Creates the slot through which clients in this process reach the member that has these flags.
    #[must_use]
    pub fn in_process(&self) -> etcd::InProcess {
        let urls = self.listen_client_urls.iter().chain(&self.advertise_client_urls);
        etcd::InProcess::new(urls.map(String::as_str))
    }

    /// Fills in the defaults that depend on other flags.
    pub(crate) fn with_defaults(mut self) -> Self {
        if self.data_dir.as_os_str() == DATA_DIR {
            self.data_dir = format!("{}.etcd", self.name).into();
        }
        if self.initial_advertise_peer_urls.is_empty() {
            self.initial_advertise_peer_urls = self.listen_peer_urls.clone();
        }
        self
    }

    /// Warns about ignored flags and about URLs without TLS.
    pub(crate) fn warn(&self) {
        self.ignored.warn();
        for url in self.listen_client_urls.iter().chain(&self.listen_peer_urls) {
            if url.starts_with("http://") {
                tracing::warn!("{url} has no TLS and no client authentication: use it on this machine only");
            }
        }
    }
}

#[cfg(test)]
impl Flags {
    /// Parses a command line without the program's name.
    pub(crate) fn parsed(arguments: &str) -> Result<Self, clap::Error> {
        let command = clap::Command::new("store").no_binary_name(true);
        let matches =
            <Self as clap::Args>::augment_args(command).try_get_matches_from(arguments.split_whitespace())?;
        clap::FromArgMatches::from_arg_matches(&matches)
    }
}

/// A member in `--initial-cluster`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct PeerConfig {
    pub(crate) name: String,
    /// Peer URLs, sorted.
    pub(crate) urls: Vec<String>,
}

/// A member's validated configuration.
#[derive(Clone, Debug)]
pub(crate) struct Config {
    pub(crate) flags: Flags,
    /// The member ID. Derived from `--initial-cluster`, then overridden by the data directory or the running
    /// cluster.
    pub(crate) id: u64,
    /// The cluster ID, derived and overridden like `id`.
    pub(crate) cluster: u64,
    /// Hash of `--initial-cluster-token`, overridden like `id`. It stays the same when members change their
    /// URLs.
    pub(crate) token: u64,
    /// The members of `--initial-cluster`, which bootstrap a new cluster.
    pub(crate) initial: BTreeMap<u64, PeerConfig>,
    pub(crate) client_urls: Vec<String>,
    pub(crate) client_tls: Option<ServerTls>,
    pub(crate) peer_tls: Option<PeerTls>,
    pub(crate) retention: Retention,
    pub(crate) quota: u64,
}

impl Config {
    pub(crate) fn new(flags: Flags) -> Result<Self, FlagError> {
        let flags = flags.with_defaults();
        if flags.heartbeat_interval < 10 {
            return invalid_flag("heartbeat-interval", "must be at least 10 ms");
        }
        if flags.election_timeout < 5 * flags.heartbeat_interval {
            return invalid_flag("election-timeout", "must be at least five times --heartbeat-interval");
        }
        if flags.archive_interval.is_zero() || flags.archive_base_interval.is_zero() {
            return invalid_flag("archive-interval", "and --archive-base-interval must be more than 0");
        }
        if !(level::FIRST..=level::NEWEST).contains(&flags.max_cluster_level) {
            return invalid_flag(
                "max-cluster-level",
                format!("must be from {} to {}", level::FIRST, level::NEWEST),
            );
        }
        check_urls("listen-client-urls", &flags.listen_client_urls)?;
        check_urls("advertise-client-urls", &flags.advertise_client_urls)?;
        check_urls("listen-metrics-urls", &flags.listen_metrics_urls)?;
        if let Some(url) = flags.listen_metrics_urls.iter().find(|url| url.starts_with("https://")) {
            return invalid_flag("listen-metrics-urls", format!("{url}: metrics are served over http"));
        }
        check_urls("listen-peer-urls", &flags.listen_peer_urls)?;
        check_urls("initial-advertise-peer-urls", &flags.initial_advertise_peer_urls)?;
        let peers = members(&flags)?;
        let cluster = hash_id(peers.keys().flat_map(|id| id.to_be_bytes()));
        let client_urls = match flags.advertise_client_urls.as_slice() {
            [] => flags.listen_client_urls.clone(),
            urls => urls.to_vec(),
        };
        Ok(Self {
            id: this_member(&flags, &peers)?,
            cluster,
            token: hash_id(flags.initial_cluster_token.bytes()),
            initial: peers,
            client_urls,
            client_tls: certificates::for_clients(&flags)?,
            peer_tls: certificates::for_peers(&flags)?,
            retention: retention::retention(&flags)?,
            quota: quota(flags.quota_backend_bytes),
            flags,
        })
    }

    /// This member's advertised peer URLs, sorted.
    pub(crate) fn own_urls(&self) -> Vec<String> {
        let mut urls = self.flags.initial_advertise_peer_urls.clone();
        urls.sort();
        urls
    }

    /// Whether this member joins an existing cluster.
    pub(crate) fn joins(&self) -> bool {
        self.flags.initial_cluster_state == "existing"
    }

    /// A random ID for a new member, so that no ID is reused.
    pub(crate) fn new_member_id(&self, urls: &[String]) -> u64 {
        hash_id(urls.concat().bytes().chain(rand::random::<u64>().to_be_bytes()))
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.pace().election
    }

    /// The timers of a fast cluster.
    pub(crate) fn pace(&self) -> Pace {
        let millis = Duration::from_millis;
        Pace::new(millis(self.flags.heartbeat_interval), millis(self.flags.election_timeout))
    }

    /// The minimum lease TTL in seconds: one and a half election timeouts, as in etcd.
    pub(crate) fn min_lease(&self) -> i64 {
        i64::try_from((self.flags.election_timeout * 3 / 2).div_ceil(1000)).unwrap_or(i64::MAX)
    }
}

fn quota(bytes: i64) -> u64 {
    match bytes {
        0 => 2 << 30,
        bytes => u64::try_from(bytes).unwrap_or(u64::MAX),
    }
}

fn check_urls(flag: &'static str, urls: &[String]) -> Result<(), FlagError> {
    for url in urls {
        if !is_url(url) {
            return invalid_flag(flag, format!("{url:?} is not a URL like https://10.0.0.1:2380"));
        }
        if url.starts_with("http://") && !is_loopback(url) {
            return invalid_flag(flag, format!("{url}: http is for loopback only, use https"));
        }
    }
    Ok(())
}

/// The members of `--initial-cluster` by ID. An ID is a hash of the member's URLs and the cluster token.
fn members(flags: &Flags) -> Result<BTreeMap<u64, PeerConfig>, FlagError> {
    let this =
        || format!("{}={}", flags.name, flags.initial_advertise_peer_urls.join(&format!(",{}=", flags.name)));
    let text = flags.initial_cluster.clone().unwrap_or_else(this);
    let mut urls: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for part in text.split(',').filter(|part| !part.is_empty()) {
        let Some((name, url)) = part.split_once('=') else {
            return invalid_flag("initial-cluster", format!("{part:?} is not NAME=URL"));
        };
        urls.entry(name.into()).or_default().push(url.into());
    }
    let mut members = BTreeMap::new();
    for (name, mut urls) in urls {
        check_urls("initial-cluster", &urls)?;
        urls.sort();
        let id = hash_id(urls.concat().bytes().chain(flags.initial_cluster_token.bytes()));
        if let Some(other) = members.insert(id, PeerConfig { name: name.clone(), urls }) {
            return invalid_flag("initial-cluster", format!("{name} and {} have the same URLs", other.name));
        }
    }
    Ok(members)
}

fn hash_id(bytes: impl Iterator<Item = u8>) -> u64 {
    let digest = Sha256::digest(bytes.collect::<Vec<_>>());
    digest[..8].iter().fold(0, |number, byte| number << 8 | u64::from(*byte)).max(1)
}

fn this_member(flags: &Flags, peers: &BTreeMap<u64, PeerConfig>) -> Result<u64, FlagError> {
    let Some((id, peer)) = peers.iter().find(|(_, peer)| peer.name == flags.name) else {
        return invalid_flag(
            "initial-cluster",
            format!("does not name this member: --name is {:?}", flags.name),
        );
    };
    let mut advertised = flags.initial_advertise_peer_urls.clone();
    advertised.sort();
    if advertised != peer.urls {
        return invalid_flag(
            "initial-advertise-peer-urls",
            format!("{advertised:?} differs from {:?} in --initial-cluster", peer.urls),
        );
    }
    Ok(*id)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(args: &str) -> Result<Config, FlagError> {
        Config::new(Flags::parsed(args).unwrap())
    }

    const THREE: &str = "--name b --initial-advertise-peer-urls http://127.0.0.1:2 --initial-cluster \
                         a=http://127.0.0.1:1,b=http://127.0.0.1:2,c=http://127.0.0.1:3";

    #[test]
    fn member_ids_derive_from_peer_urls_and_the_cluster_token() {
        let three = config(THREE).unwrap();
        assert_eq!((three.initial.len(), three.initial[&three.id].name.as_str()), (3, "b"));
        let other = config(&format!("{THREE} --initial-cluster-token=x")).unwrap();
        assert!(other.id != three.id && other.cluster != three.cluster);
        let alone = config("").unwrap();
        assert_eq!(alone.initial.len(), 1);
    }

    #[test]
    fn errors_name_the_invalid_flag() {
        let check = |args: &str, expect: &str| {
            let error = config(args).expect_err(args).to_string();
            assert!(error.starts_with(expect), "{args}: {error}");
        };
        check("--name x --initial-cluster y=http://127.0.0.1:2380", "--initial-cluster: does not name");
        check(
            "--listen-client-urls http://10.0.0.1:2379",
            "--listen-client-urls: http://10.0.0.1:2379: http is",
        );
        check("--listen-client-urls https://10.0.0.1:2379", "--cert-file: an https");
        check("--listen-peer-urls https://127.0.0.1:2380", "--peer-cert-file: an https");
        check("--listen-peer-urls localhost", "--listen-peer-urls: \"localhost\" is not a URL");
        check("--election-timeout 300", "--election-timeout: must be at least");
        check("--initial-cluster junk", "--initial-cluster: \"junk\" is not NAME=URL");
        check("--auto-compaction-retention 5x", "--auto-compaction-retention: ");
        check(
            "--listen-metrics-urls http://10.0.0.1:2381",
            "--listen-metrics-urls: http://10.0.0.1:2381: http is",
        );
        check(
            "--listen-metrics-urls https://127.0.0.1:2381",
            "--listen-metrics-urls: https://127.0.0.1:2381: metrics",
        );
    }

    /// The command lines of kubeadm 1.35, Kubernetes' own scripts and etcd's examples.
    #[test]
    fn etcd_command_lines_are_accepted() {
        let kubeadm = "--advertise-client-urls=http://127.0.0.1:2379 --client-cert-auth=true \
            --data-dir=/var/lib/etcd --feature-gates=InitialCorruptCheck=true \
            --initial-advertise-peer-urls=http://127.0.0.1:2380 --initial-cluster=m1=http://127.0.0.1:2380 \
            --listen-client-urls=http://127.0.0.1:2379 --listen-metrics-urls=http://127.0.0.1:2381 \
            --listen-peer-urls=http://127.0.0.1:2380 --name=m1 --snapshot-count=10000 \
            --watch-progress-notify-interval=5s";
        assert_eq!(config(kubeadm).unwrap().flags.data_dir, PathBuf::from("/var/lib/etcd"));
        let script = "--log-level warn --logger=zap --enable-pprof --experimental-initial-corrupt-check=true \
            --experimental-watch-progress-notify-interval=5s --name infra1";
        assert_eq!(config(script).unwrap().flags.data_dir, PathBuf::from("infra1.etcd"));
        // A flag that matters for security must be rejected, not ignored.
        assert!(Flags::parsed("--client-crl-file=x").is_err());
    }

    #[test]
    fn the_last_value_of_a_repeated_flag_wins() {
        let twice = "--name a --data-dir x --listen-client-urls http://127.0.0.1:1,http://127.0.0.1:2 \
            --listen-client-urls=http://127.0.0.1:3 --name=b --client-cert-auth --client-cert-auth=false \
            --logger zap --logger=zap --snapshot-count 5 --snapshot-count 7";
        let flags = config(twice).unwrap().flags;
        assert_eq!((flags.name.as_str(), flags.client_cert_auth, flags.snapshot_count), ("b", false, 7));
        assert_eq!(flags.listen_client_urls, ["http://127.0.0.1:3"]);
    }
}
