//! The `backup` section of a host's options, and the policy derived from it.

use std::{
    net::IpAddr,
    num::NonZeroUsize,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::{list::comma_separated, paths::PASSWORD_FILE, settings::Settings, time::Period};

pub const HOUR: Duration = Duration::from_secs(3600);
pub const MINUTE: Duration = Duration::from_secs(60);
/// The archive's retention, unless an option sets it.
pub const DEFAULT_RETENTION: Duration = Duration::from_secs(48 * 3600);
/// The value that turns the bucket or the further recipients off.
pub const NONE: &str = "none";
const HELP_HEADING: &str = "Backups (keys below `backup:` in /etc/trireme/config.yaml)";

/// The options of scheduled backups and of the store's archive.
#[derive(clap::Args, Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct BackupOptions {
    /// Interval between scheduled backups. 0 turns them off, and also turns off the archive: the continuous
    /// record of changes that allows restoring to any point in time [default: 12h].
    #[arg(long = "backup-interval", help_heading = HELP_HEADING, value_name = "DURATION")]
    pub interval: Option<Period>,
    /// Number of backups that each master keeps [default: 14].
    #[arg(long = "backup-keep", help_heading = HELP_HEADING, value_name = "COUNT")]
    pub keep: Option<NonZeroUsize>,
    /// How long to keep the archive, the continuous record of changes that allows restoring to any point in
    /// time; 0 turns the archive off [default: 48h].
    #[arg(long = "backup-archive-retention", help_heading = HELP_HEADING, value_name = "DURATION")]
    pub archive_retention: Option<Period>,
    /// Directory for backups and the archive [default: /var/backups/trireme].
    #[arg(long = "backup-dir", help_heading = HELP_HEADING, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Maximum percentage of the backup directory's file system that backups and the archive may fill. If
    /// they need more, the oldest files are deleted early [default: 10].
    #[arg(long = "backup-max-disk-percent", help_heading = HELP_HEADING, value_name = "PERCENT")]
    pub max_disk_percent: Option<u8>,
    /// S3 bucket for the backups, the archive and the local volumes of the whole cluster, or "none" to stop using one.
    #[arg(long = "backup-s3-bucket", help_heading = HELP_HEADING, value_name = "NAME[/PREFIX]")]
    pub s3_bucket: Option<String>,
    /// URL of the S3 service [default: the AWS endpoint of the region].
    #[arg(long = "backup-s3-endpoint", help_heading = HELP_HEADING, value_name = "URL")]
    pub s3_endpoint: Option<String>,
    /// Region of the bucket [default: us-east-1].
    #[arg(long = "backup-s3-region", help_heading = HELP_HEADING, value_name = "REGION")]
    pub s3_region: Option<String>,
    /// AWS credentials file, or a file that sets AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY [default:
    /// /root/.aws/credentials].
    #[arg(long = "backup-s3-credentials-file", help_heading = HELP_HEADING, value_name = "FILE")]
    pub s3_credentials_file: Option<PathBuf>,
    /// CA certificates to verify the S3 service [default: the system's CAs].
    #[arg(long = "backup-s3-ca-file", help_heading = HELP_HEADING, value_name = "FILE")]
    pub s3_ca_file: Option<PathBuf>,
    /// Interval between uploads to the S3 bucket. If all masters are lost, the changes made since the last
    /// upload are lost too [default: 1m].
    #[arg(long = "backup-s3-interval", help_heading = HELP_HEADING, value_name = "DURATION")]
    pub s3_interval: Option<Period>,
    /// Whether the bucket's name is part of the URL's path or of its host name [default: virtual-host for AWS,
    /// path for an s3-endpoint].
    #[arg(long = "backup-s3-url-style", help_heading = HELP_HEADING, value_name = "STYLE")]
    pub s3_url_style: Option<Addressing>,
    /// Size in MiB above which a file is uploaded in parts of this size, from 5 to 1024 [default: 32].
    #[arg(long = "backup-s3-part-size", help_heading = HELP_HEADING, value_name = "MIB")]
    pub s3_part_size: Option<u16>,
    /// Public key in the format of age that opens the cluster's backups as the password does, but not the volumes'
    /// (repeatable).
    #[arg(long = "backup-s3-age-recipients", help_heading = HELP_HEADING, value_name = "KEY", value_delimiter = ',')]
    #[serde(deserialize_with = "comma_separated")]
    pub s3_age_recipients: Vec<String>,
    /// File with the password that encrypts everything in the bucket [default: /etc/trireme/backup.password].
    #[arg(long = "backup-password-file", alias = "backup-volumes-password-file", help_heading = HELP_HEADING, value_name = "FILE")]
    #[serde(alias = "volumes-password-file")]
    pub password_file: Option<PathBuf>,
    /// Interval between two backups of a local volume, unless its claim has the annotation trireme.io/backup-interval.
    /// 0 backs up only the claims that have it [default: 1h].
    #[arg(long = "backup-volumes-interval", help_heading = HELP_HEADING, value_name = "DURATION")]
    pub volumes_interval: Option<Period>,
    /// How long to keep the backups of local volumes. A volume's last backup always stays [default: 7d].
    #[arg(long = "backup-volumes-retention", help_heading = HELP_HEADING, value_name = "DURATION")]
    pub volumes_retention: Option<Period>,
}

/// The place of a bucket's name in its URL.
#[derive(clap::ValueEnum, Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Addressing {
    /// SERVICE/BUCKET/KEY
    Path,
    /// BUCKET.SERVICE/KEY
    VirtualHost,
}

/// The schedule and retention of a master's backups.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Policy {
    /// The time between two backups; `None` if none are scheduled.
    pub interval: Option<Duration>,
    pub keep: usize,
    /// The archive's retention; `None` if the archive is off.
    pub archive: Option<Duration>,
    /// The share of the file system for backups and the archive together.
    pub disk_percent: u8,
    /// The time between two uploads, and before a failed backup is tried again.
    pub pause: Duration,
}

impl BackupOptions {
    /// The backup directory, which has one subfolder per cluster.
    pub fn dir(&self) -> &Path {
        self.dir.as_deref().unwrap_or(Path::new("/var/backups/trireme"))
    }

    /// The bucket's name and prefix.
    pub fn bucket(&self) -> Option<&str> {
        self.s3_bucket.as_deref().filter(|name| *name != NONE)
    }

    pub fn credentials_file(&self) -> &Path {
        self.s3_credentials_file.as_deref().unwrap_or(Path::new("/root/.aws/credentials"))
    }

    pub fn password_file(&self) -> &Path {
        self.password_file.as_deref().unwrap_or(Path::new(PASSWORD_FILE))
    }

    /// The values that cannot be used, each with the reason.
    pub fn invalid_values(&self) -> Vec<(String, &'static str)> {
        let paths = [&self.dir, &self.s3_credentials_file, &self.s3_ca_file, &self.password_file]
            .into_iter()
            .flatten();
        let relative = paths.filter(|path| path.is_relative());
        let percent = self.max_disk_percent.filter(|percent| !(1..=100).contains(percent));
        let is_url = |text: &str| {
            text.parse::<http::Uri>().is_ok_and(|uri| matches!(uri.scheme_str(), Some("http" | "https")))
        };
        let endpoint = self.s3_endpoint.clone().filter(|text| !is_url(text));
        let is_address = |text: &String| {
            let host = text.parse::<http::Uri>().ok().and_then(|uri| uri.host().map(str::to_owned));
            host.is_some_and(|host| host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok())
        };
        let is_virtual = self.s3_url_style == Some(Addressing::VirtualHost);
        let address = self.s3_endpoint.clone().filter(|text| is_virtual && is_address(text));
        let part = self.s3_part_size.filter(|size| !(5..=1024).contains(size));
        relative
            .map(|path| (path.display().to_string(), "must be an absolute path"))
            .chain(percent.map(|percent| (percent.to_string(), "max-disk-percent must be from 1 to 100")))
            .chain(
                endpoint.map(|text| (text, "s3-endpoint must be a URL such as https://s3.example.com:9000")),
            )
            .chain(
                address.map(|text| (text, "s3-url-style virtual-host needs an s3-endpoint with a DNS name")),
            )
            .chain(part.map(|size| (size.to_string(), "s3-part-size must be from 5 to 1024")))
            .chain(self.recipients().iter().filter_map(|key| invalid_recipient(key)))
            .collect()
    }

    /// The keys to which uploads are encrypted besides the password.
    pub fn recipients(&self) -> &[String] {
        if self.s3_age_recipients == [NONE] { &[] } else { &self.s3_age_recipients }
    }

    /// The default time between two backups of a local volume; `None` if no volume is backed up.
    pub fn volume_interval(&self) -> Option<Duration> {
        self.bucket()?;
        Some(self.volumes_interval.as_ref().map_or(HOUR, |period| period.duration))
    }

    pub fn volume_retention(&self) -> Duration {
        self.volumes_retention.as_ref().map_or(7 * 24 * HOUR, |period| period.duration)
    }

    pub fn part_bytes(&self) -> u64 {
        u64::from(self.s3_part_size.unwrap_or(32)) << 20
    }

    pub fn policy(&self, settings: &Settings) -> Policy {
        let given = |period: &Option<Period>| period.as_ref().map(|period| period.duration);
        let interval = given(&self.interval).or(settings.scheduled_backups.then_some(12 * HOUR));
        let interval = interval.filter(|interval| !interval.is_zero());
        let archive = given(&self.archive_retention).unwrap_or(DEFAULT_RETENTION);
        Policy {
            interval,
            keep: self.keep.map_or(14, NonZeroUsize::get),
            // A restore takes the CAs from a backup, so the archive is useless without backups.
            archive: interval.and(Some(archive)).filter(|archive| !archive.is_zero()),
            disk_percent: self.max_disk_percent.unwrap_or(10).clamp(1, 100),
            pause: given(&self.s3_interval).unwrap_or(MINUTE).max(Duration::from_secs(1)),
        }
    }
}

/// The text to show for a value that is no public key, and the reason.
pub fn invalid_recipient(key: &str) -> Option<(String, &'static str)> {
    if key.contains("SECRET-KEY") || key.contains("PRIVATE KEY") {
        let why = "s3-age-recipients has a private key: keep that away from the masters, and give the public key, \
                   which age-keygen -y prints";
        return Some(("AGE-SECRET-KEY-…".into(), why));
    }
    let is_key = ["age1", "ssh-ed25519 ", "ssh-rsa "].iter().any(|start| key.starts_with(start));
    (!is_key).then(|| (key.into(), "s3-age-recipients must be public keys such as age1…"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_clusters_have_backups_by_default() {
        let check = |yaml: &str, scheduled_backups: bool, expect: (Option<u32>, Option<u32>)| {
            let options: BackupOptions = serde_saphyr::from_str(yaml).unwrap();
            let policy = options.policy(&Settings { scheduled_backups, ..Settings::default() });
            let hours = |count: Option<u32>| count.map(|count| count * HOUR);
            assert_eq!((policy.interval, policy.archive), (hours(expect.0), hours(expect.1)), "{yaml}");
        };
        check("{}", true, (Some(12), Some(48)));
        check("keep: 3", false, (None, None));
        check("interval: 1h", false, (Some(1), Some(48)));
        check("interval: 0", true, (None, None));
        check("archive-retention: 7d", true, (Some(12), Some(168)));
        check("archive-retention: 0", true, (Some(12), None));
        for wrong in ["interval: daily", "keep: 0", "bucket: b"] {
            assert!(serde_saphyr::from_str::<BackupOptions>(wrong).is_err(), "{wrong}");
        }
        for wrong in [
            "dir: here",
            "max-disk-percent: 101",
            "s3-endpoint: nas:9000",
            "s3-part-size: 4",
            "password-file: password",
            "volumes-password-file: password",
            "s3-age-recipients: bob",
            "{s3-endpoint: 'http://10.0.0.1:9000', s3-url-style: virtual-host}",
        ] {
            assert_eq!(
                serde_saphyr::from_str::<BackupOptions>(wrong).unwrap().invalid_values().len(),
                1,
                "{wrong}"
            );
        }
    }
}
