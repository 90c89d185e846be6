//! Command-line flags and the configuration file, merged and validated.

use std::path::PathBuf;
use std::time::Duration;

use client::{Elected, ElectionFlags, ServingFlags};
use serve::flags::{ConfigError, invalid};

use crate::extender::Extender;
use crate::file::{ElectionFile, File};
use crate::profile::{Profiles, percentage_of_nodes};
use crate::queue::Backoff;
use crate::state::Settings;

/// Command-line flags, named as in upstream's kube-scheduler. A flag overrides the configuration file.
#[derive(clap::Args, Debug, Clone)]
pub struct Flags {
    /// Path to the kubeconfig file for connecting to the API server.
    #[arg(long)]
    pub kubeconfig: Option<PathBuf>,
    /// Path to a KubeSchedulerConfiguration file (kubescheduler.config.k8s.io/v1).
    #[arg(long)]
    pub config: Option<PathBuf>,
    /// Feature gates, as NAME=true or NAME=false. GangScheduling (off by default) binds the pods of a
    /// Workload's pod group all at once or not at all.
    #[arg(long, value_delimiter = ',', value_parser = feature_gate)]
    pub feature_gates: Vec<(String, bool)>,
    /// Leader election.
    #[command(flatten)]
    pub election: ElectionFlags,
    /// HTTPS port for /healthz and /metrics; 0 disables it.
    #[arg(long, default_value_t = 10259)]
    pub secure_port: u16,
    /// Health and metrics endpoints.
    #[command(flatten)]
    pub serving: ServingFlags,
}

/// The validated configuration.
#[derive(Clone, Debug)]
pub struct Config {
    pub(crate) kubeconfig: PathBuf,
    pub(crate) elected: Elected,
    pub(crate) settings: Settings,
}

impl Flags {
    /// Fails if the configuration file has a setting without effect. A file that cannot be read has none.
    pub fn check_effect(&self) -> Result<(), String> {
        File::read(self.config.as_deref()).unwrap_or_default().check_effect()
    }
}

impl Config {
    /// Reads the configuration file, if there is one, and validates it together with the flags.
    pub fn new(flags: Flags) -> Result<Self, ConfigError> {
        let file = File::read(flags.config.as_deref())?;
        if let Err(mistake) = file.check_effect() {
            tracing::warn!("{mistake}");
        }
        let kubeconfig = flags.kubeconfig.clone().or_else(|| file.client_connection.kubeconfig.clone());
        let kubeconfig = kubeconfig.ok_or_else(|| {
            invalid("--kubeconfig is required", "the scheduler needs it to connect to the API server")
        })?;
        let election = election(flags.election, &file.leader_election)?;
        let gangs = flags.feature_gates.iter().rfind(|(name, _)| name == "GangScheduling");
        Ok(Self {
            kubeconfig,
            elected: Elected::new("kube-scheduler", election, flags.serving.status(flags.secure_port))?,
            settings: Settings { gang_scheduling: gangs.is_some_and(|(_, on)| *on), ..settings(file)? },
        })
    }
}

/// Parses `NAME=true` or `NAME=false`. `GenericWorkload` is accepted because upstream requires it for
/// `GangScheduling`.
fn feature_gate(text: &str) -> Result<(String, bool), String> {
    let (name, value) = text.trim().split_once('=').ok_or("expected NAME=true or NAME=false")?;
    if !["GangScheduling", "GenericWorkload"].contains(&name) {
        return Err(format!("unrecognized feature gate: {name}"));
    }
    Ok((name.to_owned(), value.parse().map_err(|_| format!("{name} must be true or false, not {value:?}"))?))
}

/// Validates the file's scheduling settings: profiles, extenders and backoff.
pub(crate) fn settings(file: File) -> Result<Settings, ConfigError> {
    let default = Backoff::default();
    let seconds = |given: Option<u64>, default| given.map_or(default, Duration::from_secs);
    let backoff = Backoff {
        first: seconds(file.pod_initial_backoff_seconds, default.first),
        last: seconds(file.pod_max_backoff_seconds, default.last),
    };
    if backoff.first.is_zero() {
        return Err(invalid("podInitialBackoffSeconds", "Invalid value: 0: must be greater than 0"));
    }
    if backoff.last < backoff.first {
        let why = format!(
            "Invalid value: {}: must be greater than or equal to PodInitialBackoffSeconds",
            backoff.last.as_secs()
        );
        return Err(invalid("podMaxBackoffSeconds", &why));
    }
    let percentage = percentage_of_nodes("", file.percentage_of_nodes_to_score.unwrap_or(0))?;
    let extenders = Extender::all(file.extenders)?;
    let ignored: Vec<String> = extenders.iter().flat_map(Extender::ignored).collect();
    let profiles = Profiles::new(file.profiles, percentage, &ignored)?;
    Ok(Settings { profiles, extenders: extenders.into(), backoff, gang_scheduling: false })
}

/// The leader election flags, with unset values taken from the file.
fn election(flags: ElectionFlags, file: &ElectionFile) -> Result<ElectionFlags, ConfigError> {
    let pick = |flag: Option<Duration>, text: &Option<String>| match (flag, text) {
        (None, Some(text)) => serve::flags::duration(text)
            .map(Some)
            .map_err(|why| invalid("invalid duration in leaderElection", &why)),
        _ => Ok(flag),
    };
    let namespace = flags.leader_elect_resource_namespace.or_else(|| file.resource_namespace.clone());
    Ok(ElectionFlags {
        leader_elect: flags.leader_elect.or(file.leader_elect),
        leader_elect_lease_duration: pick(flags.leader_elect_lease_duration, &file.lease_duration)?,
        leader_elect_renew_deadline: pick(flags.leader_elect_renew_deadline, &file.renew_deadline)?,
        leader_elect_retry_period: pick(flags.leader_elect_retry_period, &file.retry_period)?,
        leader_elect_resource_name: flags.leader_elect_resource_name.or_else(|| file.resource_name.clone()),
        leader_elect_resource_namespace: namespace,
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clap::Parser;

    use super::{Config, Flags};

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: Flags,
    }

    fn config(args: &[&str]) -> Result<Config, String> {
        let line = Line::try_parse_from(std::iter::once(&"kube-scheduler").chain(args))
            .map_err(|e| e.to_string())?;
        Config::new(line.flags).map_err(|e| e.to_string())
    }

    #[test]
    fn flags_as_upstream_writes_them() {
        let plain = config(&["--kubeconfig", "/k"]).unwrap();
        assert_eq!(plain.elected.election.unwrap().lease, Duration::from_secs(2));
        assert_eq!(plain.elected.status.listen.unwrap().port(), 10259);
        assert_eq!(plain.settings.profiles.names().collect::<Vec<_>>(), ["default-scheduler"]);
        assert!(
            config(&["--kubeconfig=/k", "--leader-elect=false", "--secure-port=0"])
                .unwrap()
                .elected
                .election
                .is_none()
        );
        assert!(config(&["--kubeconfig=/k", "--leader-elect"]).unwrap().elected.election.is_some());
        let slow = config(&[
            "--kubeconfig=/k",
            "--leader-elect-lease-duration=15s",
            "--leader-elect-renew-deadline",
            "10s",
        ]);
        assert_eq!(slow.unwrap().elected.election.unwrap().renew, Duration::from_secs(10));
        assert!(config(&[]).is_err());
        assert!(config(&["--kubeconfig=/k", "--leader-elect-lease-duration=100ms"]).is_err());
    }

    #[test]
    fn the_file_supplies_unset_flags() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(
            file.path(),
            "apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\nclientConnection:\n  kubeconfig: /file\nleaderElection:\n  leaseDuration: 9s\nprofiles:\n- schedulerName: mine\n",
        )
        .unwrap();
        let config = config(&["--config", file.path().to_str().unwrap()]).unwrap();
        assert_eq!(config.kubeconfig.to_str(), Some("/file"));
        assert_eq!(config.elected.election.unwrap().lease, Duration::from_secs(9));
        assert_eq!(config.settings.profiles.names().collect::<Vec<_>>(), ["mine"]);
    }

    #[test]
    fn settings_without_effect_fail_the_check_but_not_the_start() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let words = ["kube-scheduler", "--kubeconfig=/k", "--config", file.path().to_str().unwrap()];
        let check = |rest: &str| {
            let head = "apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration";
            std::fs::write(file.path(), format!("{head}\n{rest}")).unwrap();
            config(&words[1..]).unwrap();
            Line::parse_from(words).flags.check_effect()
        };
        assert_eq!(check("parallelism: 16\nclientConnection: {qps: 50, burst: 100}"), Ok(()));
        let error = check("parallelism: 2\nclientConnection: {qps: 5}").unwrap_err();
        assert!(error.ends_with("parallelism, clientConnection.qps"), "{error}");
    }
}
