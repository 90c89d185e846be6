//! The flags of `trireme restore` that select a backup or a point in time.

use std::path::{Path, PathBuf};

use host_base::Result;
use host_config::{options::Options, time};
use jiff::{Timestamp, tz::TimeZone};

use super::{
    age::Identities,
    download::Scratch,
    recovery::{Recovery, Wanted},
};

/// The backup or the point in time to restore.
#[derive(clap::Args, Clone, Debug)]
pub struct RestoreSource {
    /// Backup to restore: a file, or s3://BUCKET/KEY.
    #[arg(required_unless_present = "to_time")]
    pub file: Option<PathBuf>,
    /// Restore to this point in time, using the archive (the continuous record of changes) on this host or in
    /// the S3 bucket. Give a time (2026-11-25T17:40:00Z, "2026-11-25 18:40"), a duration before now (15m), or
    /// "latest".
    #[arg(long, value_name = "TIME", value_parser = parse_target_time, conflicts_with = "file")]
    pub to_time: Option<TargetTime>,
    /// Cluster to restore with --to-time, given as the name of its folder in the backup directory. The
    /// default is the last cluster in which this host was a master. If this host never was a master
    /// and only one cluster has backups, that cluster is restored. An encrypted file needs it if its path lacks that name.
    #[arg(long, value_name = "ID")]
    pub cluster: Option<String>,
    /// History to restore with --to-time. It is needed if a copy of the cluster has run at the same time as the
    /// original; restore then lists the histories.
    #[arg(long, value_name = "ID", conflicts_with = "file")]
    pub history: Option<String>,
    /// File with a private key of s3-age-recipients, as age-keygen writes it, in place of the password (repeatable).
    #[arg(long, value_name = "FILE")]
    pub identity: Vec<PathBuf>,
}

/// The value of `--to-time`.
#[derive(Clone, Copy, Debug)]
pub enum TargetTime {
    /// The latest point in the archive.
    Latest,
    /// A specific time.
    Time(Timestamp),
}

/// A clap value parser for a time in the past.
pub fn parse_past_time(text: &str) -> std::result::Result<Timestamp, String> {
    time::parse(text, Timestamp::now(), &TimeZone::system())
}

pub fn parse_target_time(text: &str) -> std::result::Result<TargetTime, String> {
    if text == "latest" { Ok(TargetTime::Latest) } else { parse_past_time(text).map(TargetTime::Time) }
}

impl RestoreSource {
    /// Locates the backup, unpacks it into a temporary directory near the store's, and loads it once. Changes
    /// nothing else.
    pub fn open(&self, options: &Options, store: &Path) -> Result<Recovery> {
        let identities = Identities::new(&self.identity, &options.backup)?;
        let scratch = Scratch::beside(store)?;
        let time = match (&self.file, self.to_time) {
            (Some(file), _) => {
                return Recovery::from_file(file, self.cluster.as_deref(), &identities, options, scratch);
            }
            (None, Some(TargetTime::Time(time))) => Some(time),
            (None, _) => None,
        };
        let (cluster, history) = (self.cluster.as_deref(), self.history.as_deref());
        Recovery::from_archive(&Wanted { time, cluster, history, identities }, options, scratch)
    }
}
