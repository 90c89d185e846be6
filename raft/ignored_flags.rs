//! etcd's flags that have no effect here, so that the store starts where a script started etcd.
//!
//! Keeps true: who gives one is told so. What an operator relies on for security is not among them: such a flag is
//! refused like any unknown one.

use clap::{Arg, ArgMatches, Command, parser::ValueSource};

/// Each with why it has none.
const IGNORED: &[(&str, &str)] = &[
    ("auth-token", "there are no users"),
    ("auth-token-ttl", "there are no users"),
    ("backend-batch-interval", "writes share a sync as they come"),
    ("backend-batch-limit", "writes share a sync as they come"),
    ("bcrypt-cost", "there are no users"),
    ("cors", "nothing here is for browsers"),
    ("debug", "use -v"),
    ("enable-pprof", "use perf"),
    ("enable-v2", "there is no API v2"),
    ("experimental-backend-bbolt-freelist-type", "there is no bbolt"),
    ("experimental-compact-hash-check-enabled", "members always compare what they write"),
    ("experimental-compaction-batch-limit", "compaction holds up nobody"),
    ("experimental-corrupt-check-time", "members always compare what they write"),
    ("experimental-enable-lease-checkpoint", "leases get their whole time again after a change of leaders"),
    ("experimental-initial-corrupt-check", "members always compare what they write"),
    ("experimental-warning-apply-duration", "see the metrics"),
    ("feature-gates", "there are none"),
    ("grpc-keepalive-interval", "clients are always asked whether they live"),
    ("grpc-keepalive-min-time", "clients may ask as often as they want"),
    ("grpc-keepalive-timeout", "clients are always asked whether they live"),
    ("host-whitelist", "nothing here is for browsers"),
    ("initial-election-tick-advance", "the first election does not wait"),
    ("log-level", "use -v"),
    ("log-outputs", "logs go to the standard error"),
    ("log-package-levels", "use RUST_LOG"),
    ("logger", "logs go to the standard error"),
    ("max-concurrent-streams", "there is no limit"),
    ("max-snapshots", "the state is the snapshot"),
    ("max-wals", "the log is cut by entries and bytes"),
    ("metrics", "all are always there"),
    ("pre-vote", "it is always on"),
    ("proxy-dial-timeout", "there is no proxy"),
    ("proxy-failure-wait", "there is no proxy"),
    ("proxy-read-timeout", "there is no proxy"),
    ("proxy-refresh-interval", "there is no proxy"),
    ("proxy-write-timeout", "there is no proxy"),
    ("strict-reconfig-check", "removals are always checked, and new members begin as learners"),
    ("unsafe-no-fsync", "every write is synced"),
    ("wal-dir", "the log lies in --data-dir"),
];

/// Those that were given.
#[derive(Clone, Debug, Default)]
pub struct IgnoredFlags(Vec<(&'static str, &'static str)>);

impl IgnoredFlags {
    /// Tells whoever gave them.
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
