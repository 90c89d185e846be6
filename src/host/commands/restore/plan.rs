//! Verifies a restore and decides all of it. Only the staging directory is written.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
    time::Duration,
};

use backup::{
    file::{Contents, PkiFiles},
    recovery::Recovery,
    shared::for_restore,
    source::TargetTime,
};
use cluster::{
    api, ca_transfer,
    probe::{Server, server_at},
};
use host_base::{
    Error, Result, StepProgress, Steps,
    os::{address, disks},
};
use host_config::{
    components::{Cluster, Host, HostKind, Master, Role},
    options::Options,
    paths::{
        FORMER_CLUSTER_FILE, HISTORY_SEEN_FILE, HOST_JSON, KERNEL_FILES, REVOCATIONS_FILE, ROOT_KUBECONFIG,
    },
    settings::{NetworkPlugin, Settings, Transition, Tunnel},
    setup::Setup,
    table::{self, Difference},
};
use jiff::Timestamp;
use machine::{
    converge,
    keys::check_usable,
    preflight,
    records::{journal::Entry, previous_cluster, setup},
};
use tokio::runtime::Handle;

use super::{
    endpoint::{self, Endpoint},
    flags::RestoreFlags,
    journal::{Journal, Phase},
    keys, later,
    rivals::Rivals,
    stage::{Load, MEMBER_DIR, Stage},
    volume_backups,
};
use crate::{
    launch::{obstacles, request::Request},
    {init, recover},
};

/// The unit that every host of a cluster has.
const UNIT_FILE: &str = "/etc/systemd/system/trireme.service";
/// How far the archive of a running store may lag behind.
const MAX_ARCHIVE_LAG: Duration = Duration::from_secs(3);

/// A verified restore.
pub(super) struct Plan {
    pub(super) journal: Journal,
    pub(super) stage: Stage,
    /// The URLs at which other hosts still run the cluster. Only `--check` gets a plan with any.
    pub(super) running: Vec<String>,
    /// Whether this host's CAs are newer than the backup's, and stay.
    pub(super) keeps_authorities: bool,
    /// The settings that go back to the backup's values.
    pub(super) changes: Vec<Difference>,
    /// The result of `--check` for the local volumes.
    pub(super) volumes: String,
}

/// The inputs of a plan.
struct Planner<'a> {
    flags: &'a RestoreFlags,
    request: Request,
    /// This host's setup, if it is a master.
    old: Option<Setup>,
    /// This host's shared keys.
    own_keys: PkiFiles,
    handle: &'a Handle,
}

/// Checks the host and the backup, and stages the new store and keys.
pub(super) fn make(flags: &RestoreFlags, job: String, steps: &Steps, handle: &Handle) -> Result<Plan> {
    let (request, old) = (Request::new(&flags.options)?, current_master()?);
    let mut host = new_host(&request, old.as_ref())?;
    let own_keys = keys::of_host(&host.paths.pki());
    let planner = Planner { flags, request, old, own_keys, handle };
    let options = &planner.request.options;
    disks::check(&host.paths.store)?;
    let stage = Stage::create(&host.paths.store)?;
    let saved = steps.step("the backup", |_| {
        stage.check_space(needed_space(flags, &host))?;
        open(flags, options, &stage)
    })?;
    let is_same = planner.check_identity(&saved, &host)?;
    let own_endpoint = planner.own_endpoint();
    let former =
        own_endpoint.clone().filter(|_| is_same).unwrap_or_else(|| Endpoint::of_backup(&saved.contents));
    let given = planner.given_endpoint(&former)?;
    host.address = planner.address(&given.clone().unwrap_or_else(|| former.url()))?;
    let rivals = planner.rivals(&saved, own_endpoint.as_ref(), given.as_ref(), is_same);
    let running =
        steps.step("the other masters", |_| match handle.block_on(rivals.running(host.address)) {
            running if running.is_empty() || flags.check => Ok(running),
            running => Err(Error::Refused(format!("nothing was changed: {}", rivals.advice(&running)))),
        })?;
    let present = planner.old.as_ref().filter(|old| is_same && !old.cluster.masters.is_empty());
    let present = present.map(|old| &old.cluster.settings);
    // The newest backup may be from before the last change, or from its middle.
    let newest = present.filter(|_| flags.source.file.is_none()).unwrap_or(&saved.contents.settings);
    let settings = restored_settings(newest, present, options.pod_tunnel);
    let changes = table::differences(present.unwrap_or(&settings), &settings);
    let mut setup = steps.step("checks", |progress| planner.check_host(host, settings, &saved, progress))?;
    let endpoint = steps.step("the endpoint", |_| {
        let is_ours = !running.is_empty() || own_endpoint.as_ref() == Some(&former);
        planner.endpoint(&former, given.as_deref(), setup.host.address, is_ours, &rivals)
    })?;
    setup.cluster.virtual_address = endpoint.virtual_address();
    let keys = planner.keys(&saved, &setup.host, is_same);
    let bucket_options = &for_restore(options, &flags.options);
    steps.step("load the store and the keys", |progress| {
        if !is_same && !flags.check {
            later::stage_revocations(&flags.source, &saved, bucket_options, &stage, progress, handle)?;
        }
        stage.issue(&keys.files, converge::certificates(&setup, &endpoint.url(), options))?;
        stage.load(Load::First, &setup, &saved.tool)?;
        stage.check_space(0)
    })?;
    let check_volumes = |_: &mut StepProgress| volume_backups::check(&saved, bucket_options, handle);
    let volumes =
        if flags.check { steps.step("the volumes' backups", check_volumes)? } else { String::new() };
    let journal = Journal {
        job,
        phase: Phase::Staged,
        is_rolling_back: false,
        time: saved.time,
        history_floor: backup::newest::known().max(backup::newest::start_at(saved.latest)),
        was_master: planner.old.is_some(),
        former_store: planner.former_store(&setup.host),
        stage: stage.path().into(),
        replaced: planner.replaced(&setup, &stage)?,
        edited: request_for(flags, &endpoint)?.edited_files(),
        rewritten: keys.rewritten,
        set_aside: None,
        joined: Vec::new(),
        setup,
        endpoint,
        former,
        rivals,
    };
    Ok(Plan { journal, stage, running, keeps_authorities: keys.keeps_authorities, changes, volumes })
}

/// The backup's settings with the tunnel that the options name, or else the one that the workers have at present.
fn restored_settings(saved: &Settings, present: Option<&Settings>, given: Option<Tunnel>) -> Settings {
    let kept =
        present.filter(|_| saved.network_plugin == NetworkPlugin::Trireme).map(|present| present.pod_tunnel);
    let mut settings = Settings { pod_tunnel: kept.unwrap_or(saved.pod_tunnel), ..saved.clone() };
    settings.declined.extend(present.iter().flat_map(|present| &present.declined));
    if let Some(tunnel) = given {
        settings.choose_tunnel(tunnel);
    }
    if settings.standby_tunnel() == Some(settings.pod_tunnel) {
        settings.transition = Some(Transition::Tunnel(saved.pod_tunnel));
    }
    // Running pods have addresses of a family that was added since.
    if let Some(present) = present.filter(|present| {
        saved.pod_network != present.pod_network
            && saved.pod_network == present.pod_network.primary().into()
            && present.transition.is_none()
    }) {
        settings.pod_network = present.pod_network;
        settings.service_network = present.service_network;
    }
    settings.witnesses.clear();
    settings
}

/// An estimate of the space for unpacking and loading, in bytes, so that a running store does not find its disk full.
/// The size of an archive or an object is not known yet, and that of the present store stands in for it.
fn needed_space(flags: &RestoreFlags, host: &Host) -> u64 {
    match flags.source.file.as_ref().and_then(|file| fs::metadata(file).ok()) {
        Some(file) => file.len().saturating_mul(3),
        None => recover::size(&host.paths.store.join(MEMBER_DIR)).saturating_mul(2),
    }
}

/// The command's options. An endpoint in `config.yaml` that is no longer the cluster's is replaced.
pub(super) fn request_for(flags: &RestoreFlags, endpoint: &Endpoint) -> Result<Request> {
    let (request, url) = (Request::new(&flags.options)?, endpoint.url());
    if endpoint_url(&request.options)?.is_none_or(|configured| configured == url) {
        return Ok(request);
    }
    let endpoint = Some(url.trim_start_matches("https://").to_owned());
    Request::new(&Options { endpoint, ..flags.options.clone() })
}

fn endpoint_url(options: &Options) -> Result<Option<String>> {
    options
        .endpoint
        .as_deref()
        .map(|text| init::endpoint(Some(text), Ipv4Addr::UNSPECIFIED.into()))
        .transpose()
}

/// Opens the backup or the archive.
pub(super) fn open(flags: &RestoreFlags, options: &Options, stage: &Stage) -> Result<Recovery> {
    let source = &flags.source;
    if source.file.is_none() {
        disks::check(options.backup.dir())?;
    }
    if let Some(TargetTime::Time(time)) = source.to_time.filter(|_| setup::exists()) {
        let age = Duration::try_from(Timestamp::now().duration_since(time)).unwrap_or_default();
        std::thread::sleep(MAX_ARCHIVE_LAG.saturating_sub(age));
    }
    source.open(&for_restore(options, &flags.options), &stage.store(Load::First))
}

/// This host's setup if it is a master, also one whose `host.json` is lost or damaged.
fn current_master() -> Result<Option<Setup>> {
    if !setup::exists() && !Path::new(UNIT_FILE).exists() {
        return Ok(None);
    }
    let setup = match setup::read() {
        Ok(setup) => setup,
        Err(_) => setup::infer(address::name(None)?, address::choose(None, None)?),
    };
    if setup.host.is_worker() {
        return Err(Error::Refused(
            "this host is a worker, and a restore needs a master or a host that belongs to no cluster. After the \
             restore, it prints how workers find the cluster"
                .into(),
        ));
    }
    Ok(Some(setup))
}

/// The restored master, without its address. A master stays as it is, but for the name and the store's directory,
/// and a witness becomes a whole master.
fn new_host(request: &Request, old: Option<&Setup>) -> Result<Host> {
    let Some(Setup { host, .. }) = old else {
        return request.host(Role::Master, Ipv4Addr::UNSPECIFIED.into());
    };
    let options = &request.options;
    let mut host = host.clone();
    if host.is_witness() {
        host.kind = HostKind::Master;
    }
    host.name = address::name(options.name.clone().or(Some(host.name)))?;
    if options.data_dir.is_some() {
        host.paths.store = options.host(Role::Master, String::new(), host.address).paths.store;
    }
    Ok(host)
}

impl Planner<'_> {
    /// Refuses the backup of another cluster, unless the operator has chosen it. Returns whether this host is a
    /// master of the backup's cluster.
    fn check_identity(&self, saved: &Recovery, host: &Host) -> Result<bool> {
        let is_chosen = self.flags.other_cluster || self.flags.source.cluster.is_some();
        if self.old.is_none() {
            ca_transfer::check_same_cluster("the backup", &saved.authorities, &host.paths.pki())?;
        }
        let identity = saved.contents.pki.get(previous_cluster::IDENTITY_FILE).filter(|_| !is_chosen);
        match (keys::is_same_cluster(&saved.authorities, &self.own_keys), &self.old) {
            (Some(false), Some(_)) if !is_chosen => Err(previous_cluster::other_cluster_error()),
            (Some(is_same), Some(_)) => Ok(is_same),
            (None, Some(_)) if keys::is_trusted_by(&host.paths.admin_conf(), &saved.authorities) => Ok(true),
            _ => identity
                .map_or(Ok(()), |identity| previous_cluster::check(Path::new(FORMER_CLUSTER_FILE), identity))
                .map(|()| false),
        }
    }

    fn keys(&self, saved: &Recovery, host: &Host, is_same: bool) -> keys::Keys {
        if !is_same {
            return keys::choose(saved, later::keys(saved, &self.request.options), true, self.handle);
        }
        let is_usable = check_usable(&host.paths.pki(), false).is_ok();
        keys::choose(saved, Some(self.own_keys.clone()), is_usable, self.handle)
    }

    /// The directory of the old store, if the restored master has another.
    fn former_store(&self, host: &Host) -> Option<PathBuf> {
        Some(self.old.as_ref()?.host.paths.store.clone()).filter(|old| *old != host.paths.store)
    }

    /// The endpoint that this master uses now, which may be newer than the backup's.
    fn own_endpoint(&self) -> Option<Endpoint> {
        let old = self.old.as_ref().filter(|old| !old.cluster.masters.is_empty())?;
        Some(Endpoint::of_master(api::endpoint(&old.host.paths).ok()?, &old.cluster))
    }

    /// The URL of `--endpoint`, or that of `config.yaml` if it differs from the cluster's.
    fn given_endpoint(&self, former: &Endpoint) -> Result<Option<String>> {
        let is_flag = self.flags.options.endpoint.is_some();
        Ok(endpoint_url(&self.request.options)?.filter(|url| is_flag || !former.urls().contains(url)))
    }

    fn address(&self, toward: &str) -> Result<IpAddr> {
        let kept = self.old.as_ref().map(|old| old.host.address).filter(|old| address::is_local(*old));
        match self.request.options.address.or(kept) {
            Some(given) if !address::is_local(given) => Err(Error::Refused(format!(
                "the option address is {given}, which no interface of this host has: give another with --address"
            ))),
            given => address::choose(given, Some(toward)),
        }
    }

    fn rivals(
        &self,
        saved: &Recovery,
        own: Option<&Endpoint>,
        given: Option<&String>,
        is_same: bool,
    ) -> Rivals {
        let Contents { masters, endpoint, virtual_address, .. } = &saved.contents;
        let members = self.old.iter().flat_map(|old| &old.cluster.masters).map(|master| master.address);
        let shared = own.filter(|own| !matches!(own, Endpoint::Masters(_))).map(Endpoint::url);
        let of_backup = masters.is_empty().then(|| endpoint.clone());
        Rivals {
            masters: members.chain(masters.iter().copied()).collect(),
            endpoints: [shared.clone(), of_backup.clone(), given.cloned()].into_iter().flatten().collect(),
            own_endpoints: [shared, of_backup.filter(|_| is_same), given.cloned()]
                .into_iter()
                .flatten()
                .collect(),
            authorities: [&saved.authorities, &self.own_keys].map(|all| keys::text(all, "ca.crt")).join("\n"),
            has_virtual_ip: own.map_or(*virtual_address, Endpoint::virtual_address).is_some(),
        }
    }

    /// Judges the host by the restored settings, and returns its new setup.
    fn check_host(
        &self,
        mut host: Host,
        settings: Settings,
        saved: &Recovery,
        progress: &mut StepProgress,
    ) -> Result<Setup> {
        let kubeconfig = host.paths.kubelet_conf();
        let state = match &self.old {
            Some(_) => preflight::Before::Master,
            None if keys::is_trusted_by(&kubeconfig, &saved.authorities)
                && !saved.contents.settings.inherited_flags.is_empty() =>
            {
                host.kind = HostKind::Master;
                preflight::Before::KubeadmNode
            }
            None => preflight::Before::Nothing,
        };
        let masters = vec![Master { name: host.name.clone(), address: host.address }];
        let token = pki::Token::random().id().to_owned();
        // A restored witness becomes a Node in a cluster with a tunnel, which VXLAN needs.
        if !settings.pod_tunnel.is_none() && self.old.as_ref().is_some_and(|old| old.host.is_witness()) {
            host.kind = HostKind::MasterNode;
        }
        let setup = Setup { cluster: Cluster { token, masters, settings, ..Cluster::default() }, host };
        obstacles::check_disks(&setup.host)?;
        preflight::check_restore(&setup, state, progress)?;
        let networks =
            |setup: &Setup| (setup.cluster.settings.pod_network, setup.cluster.settings.service_network);
        // The routes of a master include those of its own cluster.
        if self
            .old
            .as_ref()
            .is_some_and(|old| old.cluster.masters.is_empty() || networks(old) == networks(&setup))
        {
            self.request.check_settings(&setup)?;
        } else {
            self.request.check(&setup)?;
        }
        Ok(setup)
    }

    /// Chooses the endpoint, and checks that this host can use it. `is_ours` says that this cluster's masters may
    /// hold the former virtual IP.
    fn endpoint(
        &self,
        former: &Endpoint,
        given: Option<&str>,
        address: IpAddr,
        is_ours: bool,
        rivals: &Rivals,
    ) -> Result<Endpoint> {
        let is_held =
            is_ours && former.virtual_address().is_some_and(|ip| address::shares_subnet(address, ip));
        let endpoint = former.next(given, address, is_held, endpoint::locate)?;
        match &endpoint {
            Endpoint::Virtual(..) => preflight::check_balancer(Role::Master)?,
            Endpoint::External(url)
                if self.handle.block_on(server_at(url, &rivals.authorities)) == Server::Foreign =>
            {
                return Err(Error::Refused(format!(
                    "a cluster serves at {url} without the backup's certificate authority: the backup is of another \
                     cluster, or predates a CA rotation. Use a backup of that cluster, point the endpoint to this \
                     host, or give another --endpoint"
                )));
            }
            _ => {}
        }
        Ok(endpoint)
    }

    /// The files that the restore sets aside. Others in their folders, such as the operator's CAs for OIDC, stay.
    /// `host.json` comes first, because no component starts without it.
    fn replaced(&self, Setup { cluster, host }: &Setup, stage: &Stage) -> Result<Vec<PathBuf>> {
        let own = &host.paths;
        let mut paths =
            vec![PathBuf::from(HOST_JSON), Entry::Recover.file().into(), Entry::KeyRotation.file().into()];
        paths.push(HISTORY_SEEN_FILE.into());
        paths.extend(stage.revocations().exists().then(|| REVOCATIONS_FILE.into()));
        paths.extend(stage.credentials()?.iter().map(|file| own.config.join(file)));
        let optional = ca_transfer::OPTIONAL_FILES.into_iter().chain([pki::TOKEN_PUBLIC_KEY_FILE]);
        let optional = optional.map(|file| own.pki().join(file));
        paths.extend(optional.filter(|path| !paths.contains(path)).collect::<Vec<_>>());
        let is_same = |one: &Path, other: &Path| fs::read(one).ok() == fs::read(other).ok();
        if is_same(Path::new(ROOT_KUBECONFIG), &own.admin_conf()) {
            paths.push(ROOT_KUBECONFIG.into());
        }
        if !is_same(&own.ca_cert(), &stage.paths().ca_cert()) {
            paths.push(Entry::Rotation.file().into());
        }
        if self.old.is_none() {
            paths.extend(KERNEL_FILES.map(PathBuf::from));
        }
        if host.is_master_node() {
            paths.extend([own.kubelet_conf(), own.bootstrap_conf(), own.kubelet_pki()]);
            let dns =
                |cluster: &Cluster| (cluster.settings.dns_address(), cluster.settings.cluster_domain.clone());
            let is_right = |old: &Setup| old.cluster.masters.is_empty() || dns(&old.cluster) == dns(cluster);
            if !self.old.as_ref().is_some_and(is_right) {
                paths.push(own.kubelet_yaml());
            }
        }
        Ok(paths)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_family_that_was_added_since_the_backup_stays_and_witnesses_do_not() {
        let saved = Settings { witnesses: ["m3".into()].into(), ..Settings::default() };
        let present = Settings {
            pod_network: "10.244.0.0/16,fd00:244::/56".parse().unwrap(),
            service_network: "10.96.0.0/12,fd00:96::/112".parse().unwrap(),
            ..Settings::default()
        };
        assert_eq!(restored_settings(&saved, Some(&present), None), present);
        assert_eq!(restored_settings(&saved, None, None), Settings::default());
    }

    #[test]
    fn another_service_range_goes_back_to_that_of_the_backup() {
        let present = Settings { service_network: "10.43.0.0/16".parse().unwrap(), ..Settings::default() };
        assert_eq!(restored_settings(&Settings::default(), Some(&present), None), Settings::default());
    }

    #[test]
    fn a_restore_keeps_the_present_tunnel_unless_it_is_given_one() {
        let present = Settings { pod_tunnel: Tunnel::Wireguard, ..Settings::default() };
        let tunnel = |present, given| restored_settings(&Settings::default(), present, given).pod_tunnel;
        assert_eq!(tunnel(Some(&present), None), Tunnel::Wireguard);
        assert_eq!(tunnel(Some(&present), Some(Tunnel::Vxlan)), Tunnel::Vxlan);
        assert_eq!(tunnel(None, Some(Tunnel::Wireguard)), Tunnel::Wireguard);
        assert_eq!(tunnel(None, None), Tunnel::None);
    }
}
