//! Locks the hosts, and reads what they have. It needs only a shell there, so they may lack Trireme.

use std::{collections::BTreeSet, net::IpAddr};

use host_base::parallel::in_parallel;
use host_base::{Error, Result, printable, release, ssh::Session};
use host_config::{
    bucket, components,
    paths::{self, CONFIG, HOST_JSON, HostPaths, PASSWORD_FILE},
    setup::{MAX_LAG_SECONDS, Setup, spares_master},
    sources::{Sources, set_keys},
};
use machine::records::{
    journal,
    last_known_good::{LastKnownGood, UNITS},
    unfinished::Job,
};
use pki::Kubeconfig;
use serde::{Deserialize, de::DeserializeOwned};

use crate::{
    bucket::{Files, PLACES},
    file::{ClusterFile, Entry, Keys, Role},
    kubeconfig,
    package::Package,
    refusal,
    remote::Ssh,
};

/// The file that a master has until cluster DNS has followed an upgrade.
pub(crate) const DNS_MARK: &str = "/var/cache/trireme-apply.dns";

#[derive(Default)]
pub(crate) struct Survey {
    /// Whether a `trireme change` is unfinished.
    pub(crate) has_change: bool,
    pub(crate) hosts: Vec<Site>,
    pub(crate) package: Option<Package>,
    /// Empty if there is no cluster yet.
    pub(crate) status: Status,
    /// Read only if a host is to be removed.
    pub(crate) volumes: Vec<Volume>,
    pub(crate) kubeconfig: Option<Kubeconfig>,
    pub(crate) files: Files,
}

/// A host of the file, with the state of its machine.
#[derive(Debug)]
pub(crate) struct Site {
    pub(crate) entry: Entry,
    /// Empty for a host that is to be removed, and does not answer.
    pub(crate) facts: Facts,
}

#[derive(Debug, Default)]
pub(crate) struct Facts {
    pub(crate) hostname: String,
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) architecture: String,
    pub(crate) has_program: bool,
    /// The version of the installed package.
    pub(crate) version: String,
    /// Whether a unit still runs the program of an earlier package, or has failed with the new one.
    pub(crate) needs_restart: bool,
    pub(crate) needs_dns_restart: bool,
    pub(crate) setup: Option<Setup>,
    /// The hashes of its cluster's CAs.
    pub(crate) authorities: BTreeSet<String>,
    /// The command that has begun to set the host up, or `leave`.
    pub(crate) unfinished: Option<String>,
    pub(crate) file: Keys,
    /// The text of [`paths::FLAGS`].
    pub(crate) flags: String,
    /// The keys with which each unit has started.
    pub(crate) running: Vec<Keys>,
    /// The output of sha256sum(1) for the bucket's files.
    pub(crate) sums: String,
    /// The content of the default password file.
    pub(crate) password: Option<String>,
    /// The host's copy of the cluster's password.
    pub(crate) cluster_password: Option<String>,
}

/// The output of `trireme status`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Status {
    pub(crate) endpoint: String,
    pub(crate) hosts: Vec<Member>,
    /// If this is set, the hosts lack the workers.
    pub(crate) api_failure: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) role: components::Role,
    pub(crate) ready: bool,
    /// Release 1.0 does not report it.
    pub(crate) lag: Option<Lag>,
}

/// How far a master's store member is behind the leader.
#[derive(Debug, Deserialize)]
pub(crate) struct Lag {
    pub(crate) seconds: u64,
}

/// An item of `trireme volume list`.
#[derive(Deserialize)]
pub(crate) struct Volume {
    pub(crate) claim: String,
    pub(crate) node: String,
    pub(crate) status: String,
}

impl Survey {
    pub(crate) fn take(file: &ClusterFile, ssh: &Ssh) -> Result<(Self, Vec<Session>)> {
        let mut survey = Self { kubeconfig: kubeconfig::read(&file.kubeconfig)?, ..Self::default() };
        // The first lock decides between two runs that begin together.
        let first = file.a_master();
        let mut locks = vec![ssh.lock(first).map_err(|error| refusal(&[error.with_cause()]))?];
        let visit = |host: &Entry| {
            let lock = (host.address != first.address).then(|| ssh.lock(host)).transpose()?;
            let facts = Facts::read(ssh, host)?;
            if facts.setup.is_some() && host.role != Role::Removed {
                ssh.run(host, &release::host_check(), b"")?;
            }
            Ok::<_, Error>((lock, facts))
        };
        let mut problems = Vec::new();
        for (entry, visited) in file.hosts.iter().cloned().zip(in_parallel(&file.hosts, visit)) {
            problems.extend(
                visited.as_ref().err().filter(|_| entry.role != Role::Removed).map(Error::with_cause),
            );
            let (lock, facts) = visited.unwrap_or_default();
            locks.extend(lock);
            survey.hosts.push(Site { entry, facts });
        }
        if !problems.is_empty() {
            return Err(refusal(&problems));
        }
        survey.files = Files::read(&file.sources, &survey.hosts)?;
        survey.package = file.package.as_ref().map(|file| Package::open(file, ssh, first)).transpose()?;
        if let Some(lead) = survey.lead().map(|site| site.entry.clone()) {
            survey.status = query(ssh, &lead, "status")?;
            let shown: serde_json::Value = query(ssh, &lead, "config show")?;
            survey.has_change = shown["unfinishedChange"] == true;
            if survey
                .hosts
                .iter()
                .any(|site| site.entry.role == Role::Removed && survey.member(site).is_some())
            {
                survey.volumes = query(ssh, &lead, "volume list")?;
            }
        }
        Ok((survey, locks))
    }

    /// The master that runs the commands for the whole cluster.
    pub(crate) fn lead(&self) -> Option<&Site> {
        let masters =
            self.hosts.iter().filter(|site| site.setup().is_some_and(|setup| setup.host.is_server()));
        masters.min_by_key(|site| (site.entry.role, !self.member(site).is_some_and(Member::is_reliable)))
    }

    /// A host as the cluster sees it.
    pub(crate) fn member(&self, site: &Site) -> Option<&Member> {
        // The cluster shows another address for a worker behind NAT. The name of a removed one may be its replacement's.
        let name = site.name();
        let is_hidden =
            [&site.entry.keys, &site.facts.file].iter().any(|keys| keys.contains_key("behind-nat"));
        let is_replaced = site.entry.role == Role::Removed
            && self.hosts.iter().any(|other| {
                other.entry.role != Role::Removed && other.setup().is_some() && other.name() == name
            });
        let has_name = |one: &Member| {
            is_hidden && !is_replaced && one.role == components::Role::Worker && one.name == name
        };
        self.status.hosts.iter().find(|one| one.address.parse() == Ok(site.entry.address) || has_name(one))
    }
}

impl Site {
    /// The setup of a host that belongs to a cluster, and is not on its way in or out.
    pub(crate) fn setup(&self) -> Option<&Setup> {
        self.facts.setup.as_ref().filter(|_| self.facts.unfinished.is_none())
    }

    pub(crate) fn name(&self) -> String {
        match &self.facts.setup {
            Some(setup) => printable(&setup.host.name),
            None => self.entry.host(&self.facts.hostname).name,
        }
    }
}

impl Member {
    /// Whether it is ready, and its store member does not lag.
    pub(crate) fn is_reliable(&self) -> bool {
        self.ready && self.lag.as_ref().is_none_or(|lag| lag.seconds < MAX_LAG_SECONDS)
    }
}

impl Status {
    /// Fails with the reason if the quorum depends on this host because another master is down or lags.
    pub(crate) fn check_spared(&self, name: &str) -> std::result::Result<(), String> {
        let masters = || self.hosts.iter().filter(|host| host.role == components::Role::Master);
        let (reliable, faulty): (Vec<_>, Vec<_>) =
            masters().filter(|master| master.name != name).partition(|master| master.is_reliable());
        match faulty.first() {
            Some(other)
                if masters().any(|master| master.name == name && master.ready)
                    && !spares_master(reliable.len(), masters().count()) =>
            {
                let fault = if other.ready { "lags" } else { "is down" };
                Err(format!(
                    "the quorum needs it while {} {fault}: repair that master first, or remove it",
                    other.name
                ))
            }
            _ => Ok(()),
        }
    }
}

/// Runs a command of Trireme that prints JSON.
pub(crate) fn query<T: DeserializeOwned>(ssh: &Ssh, master: &Entry, command: &str) -> Result<T> {
    let text = ssh.run(master, &format!("trireme {command} --output json"), b"")?;
    serde_json::from_str(&text)
        .map_err(Error::api(format!("understand trireme {command} on {}", master.address)))
}

/// Takes the output of a query, unless that is empty.
type Take = fn(&mut Facts, &str);

impl Facts {
    fn read(ssh: &Ssh, host: &Entry) -> Result<Self> {
        let stale = "for pid in $(systemctl show --value -p MainPID trireme kubelet); do readlink /proc/$pid/exe || :; done";
        let cat = |file: &std::path::Path| format!("cat {}", file.display());
        let queries: [(&str, Take); 19] = [
            ("uname -n", |facts, text| facts.hostname = printable(text)),
            ("hostname -I", |facts, text| facts.addresses = text.split(' ').flat_map(str::parse).collect()),
            ("dpkg --print-architecture", |facts, text| facts.architecture = printable(text)),
            ("command -v trireme", |facts, _| facts.has_program = true),
            ("dpkg-query --show --showformat '${db:Status-Status} ${Version}' trireme", |facts, text| {
                facts.version = printable(text.strip_prefix("installed ").unwrap_or_default());
            }),
            (stale, |facts, text| facts.needs_restart = text.contains("trireme (deleted)")),
            (&format!("ls {}", paths::UPGRADE_MARK), |facts, _| facts.needs_restart = true),
            (&format!("ls {DNS_MARK}"), |facts, _| facts.needs_dns_restart = true),
            (&cat(HOST_JSON.as_ref()), |facts, text| facts.setup = serde_json::from_str(text).ok()),
            (&cat(&HostPaths::standard().ca_cert()), |facts, text| facts.authorities = hashes(text)),
            (&cat(journal::Entry::Setup.file()), |facts, text| {
                facts.unfinished = Some(printable(&Job::parse(text).command))
            }),
            (&cat(journal::Entry::Leave.file()), |facts, _| facts.unfinished = Some("leave".into())),
            (&cat(CONFIG.as_ref()), |facts, text| {
                facts.file = keys(&Sources { config: text.trim_start_matches('\u{feff}').into() });
            }),
            (&cat(paths::FLAGS.as_ref()), |facts, text| facts.flags = text.into()),
            (&format!("sha256sum {}", PLACES.join(" ")), |facts, text| facts.sums = text.into()),
            (&cat(PASSWORD_FILE.as_ref()), |facts, text| {
                facts.password = Some(text.trim_start_matches('\u{feff}').trim().into())
            }),
            (&cat(&bucket::file(bucket::PASSWORD)), |facts, text| facts.cluster_password = Some(text.into())),
            (&cat(&paths::last_known_good(UNITS[0])), Self::add_running),
            (&cat(&paths::last_known_good(UNITS[1])), Self::add_running),
        ];
        let script: String =
            queries.iter().map(|(query, _)| format!("({query}) 2>/dev/null || :; printf '\\0'; ")).collect();
        let mut facts = Self::default();
        for (text, (_, take)) in ssh.run(host, &script, b"")?.split('\0').zip(queries) {
            if !text.trim().is_empty() {
                take(&mut facts, text.trim_end());
            }
        }
        Ok(facts)
    }

    fn add_running(&mut self, record: &str) {
        self.running
            .extend(serde_json::from_str(record).ok().and_then(LastKnownGood::in_use).as_ref().map(keys));
    }
}

fn keys(sources: &Sources) -> Keys {
    set_keys(&sources.options().unwrap_or_default())
}

/// The hashes of the CAs in a bundle.
pub(crate) fn hashes(bundle: &str) -> BTreeSet<String> {
    pki::ca_certificates(bundle).map(|(hash, _)| hash).collect()
}
