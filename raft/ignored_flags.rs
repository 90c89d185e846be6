//! etcd flags that are accepted and ignored, so that scripts written for etcd can start the store.
//!
//! Each ignored flag logs a warning. Flags that matter for security are never ignored: if the store does not
//! implement one, it is rejected as unknown.

use clap::{Arg, ArgMatches, Command, parser::ValueSource};

/// Each flag with the reason why it has no effect.
const IGNORED: &[(&str, &str)] = &[
    ("auth-token", "user authentication is not supported"),
    ("auth-token-ttl", "user authentication is not supported"),
    ("backend-batch-interval", "concurrent writes share an fsync automatically"),
    ("backend-batch-limit", "concurrent writes share an fsync automatically"),
    ("bcrypt-cost", "user authentication is not supported"),
    ("cors", "the store does not serve browsers"),
    ("debug", "use -v"),
    ("enable-pprof", "use perf"),
    ("enable-v2", "the v2 API is not supported"),
    ("experimental-backend-bbolt-freelist-type", "the store uses RocksDB, not bbolt"),
    ("experimental-compact-hash-check-enabled", "members always compare checksums of their data"),
    ("experimental-compaction-batch-limit", "compaction does not block requests"),
    ("experimental-enable-lease-checkpoint", "lease TTLs always restart after a leader change"),
    ("experimental-initial-corrupt-check", "members always compare their keys at a start"),
    ("experimental-warning-apply-duration", "see the metrics"),
    ("feature-gates", "the store has no feature gates"),
    ("grpc-keepalive-interval", "keepalive pings are always sent to clients"),
    ("grpc-keepalive-min-time", "clients may send keepalive pings at any rate"),
    ("grpc-keepalive-timeout", "keepalive pings are always sent to clients"),
    ("host-whitelist", "the store does not serve browsers"),
    ("initial-election-tick-advance", "the first election does not wait"),
    ("log-level", "use -v"),
    ("log-outputs", "logs go to standard error"),
    ("log-package-levels", "use RUST_LOG"),
    ("logger", "logs go to standard error"),
    ("max-concurrent-streams", "there is no limit"),
    ("max-snapshots", "the database itself serves as the snapshot"),
    ("max-wals", "the log is purged by number of entries and by size"),
    ("metrics", "all metrics are always exported"),
    ("pre-vote", "pre-vote is always on"),
    ("proxy-dial-timeout", "there is no proxy"),
    ("proxy-failure-wait", "there is no proxy"),
    ("proxy-read-timeout", "there is no proxy"),
    ("proxy-refresh-interval", "there is no proxy"),
    ("proxy-write-timeout", "there is no proxy"),
    ("strict-reconfig-check", "removals are always checked, and new members begin as learners"),
    ("unsafe-no-fsync", "every write is synced"),
    ("wal-dir", "the log is stored in --data-dir"),
];

/// The ignored flags that are on the command line.
#[derive(Clone, Debug, Default)]
pub struct IgnoredFlags(Vec<(&'static str, &'static str)>);

impl IgnoredFlags {
    pub(crate) fn warn(&self) {
        for (flag, why) in &self.0 {
            tracing::warn!("--{flag} has no effect here: {why}");
        }
    }
}

impl clap::FromArgMatches for IgnoredFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = |(name, _): &&(&str, &str)| matches.value_source(name) == Some(ValueSource::CommandLine);
        Ok(Self(IGNORED.iter().filter(given).copied().collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl clap::Args for IgnoredFlags {
    fn augment_args(command: Command) -> Command {
        let arg = |(name, _): &(&'static str, &str)| Arg::new(*name).long(*name).num_args(0..=1).hide(true);
        command.args(IGNORED.iter().map(arg))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}
