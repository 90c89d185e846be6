//! `trireme takeover`: makes this host the first master of a cluster that kubeadm set up.
//!
//! Invariants:
//! - Nothing is changed while the report has an obstacle, and etcd's data are only read.
//! - A takeover that fails before Trireme starts puts the old control plane back.

use std::{
    fs,
    net::{IpAddr, SocketAddr, TcpStream},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use backup::spool::Spool;
use cluster::{
    addons::built_in,
    api::{self, connect_to},
    ca_transfer,
};
use host_base::{
    Changes, Consent, DryRun, Error, Result, Steps, conclude,
    os::{address, files},
    steps,
};
use host_config::{
    components::{API_PORT, COMPONENTS, Cluster, Master, Role, host_of, url},
    options::Options,
    paths::{ADDED_FLAGS_FILE, KUBEADM_COPY_DIR, KUBERNETES_DIR},
    setup::Setup,
};
use machine::{
    converge, durable, inventory,
    keys::{self, sign_kubelets_with_cluster_ca},
    preflight,
    records::{
        setup,
        unfinished::{self, Job},
    },
};
use raft::backup::{EtcdKey, EtcdSnapshot, NewMember};
use tokio::runtime::Handle;

use crate::{
    certs, init,
    kubeadm::{
        data::Data,
        dependents::Facts,
        flags::{self, APISERVER, FlagSupport},
        kubeadm_dir::KubeadmDir,
        kubelets,
        plan::OldCluster,
        report::{Report, format_list},
        snapshot_file,
        static_pods::{self, ETCD, ETCD_CLIENTS},
        way_back,
    },
    launch::{check, command_line, request::Request},
    node,
};

/// The timeout for finding out whether an old API server runs.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The flags of `trireme takeover`.
#[derive(clap::Args, Clone, Debug)]
pub struct TakeoverFlags {
    /// Only report what would not work, and change nothing. Exits with 1 if there are obstacles.
    #[arg(long, visible_alias = "dry-run")]
    pub check: bool,
    /// URLs of the running etcd [default: those of the old API server].
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    pub etcd: Vec<String>,
    /// Read a file that `etcdctl snapshot save` wrote, instead of a running etcd.
    #[arg(long, value_name = "FILE", conflicts_with = "etcd")]
    pub snapshot: Option<PathBuf>,
    /// The /etc/kubernetes of an old master, or a copy of it.
    #[arg(long, value_name = "DIR", default_value = KUBERNETES_DIR)]
    pub from: PathBuf,
    /// Directory with the old cluster's CAs and service account key [default: pki in --from].
    #[arg(long, value_name = "DIR")]
    pub pki: Option<PathBuf>,
    /// The old cluster's EncryptionConfiguration [default: that of the old API server].
    #[arg(long, value_name = "FILE")]
    pub encryption_config: Option<PathBuf>,
    /// Continue without something that cannot be taken over, by its name in the report (repeatable).
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub without: Vec<String>,
    /// Consent to changes of the host.
    #[command(flatten)]
    pub consent: Consent,
    /// The options of the host.
    #[command(flatten)]
    pub options: Options,
}

/// The inputs of a takeover.
struct Takeover<'a> {
    flags: &'a TakeoverFlags,
    folder: KubeadmDir,
    admission_plugins: &'a [&'a str],
    steps: &'a Steps,
    handle: &'a Handle,
}

/// The master to set up.
struct Plan {
    setup: Setup,
    request: Request,
    endpoint: String,
    /// The files below `pki/` that come from the old cluster.
    keys: Vec<(&'static str, String)>,
}

/// Reports on the old cluster and, unless `--check` is set, replaces its control plane.
pub(crate) fn takeover(
    flags: &TakeoverFlags,
    admission_plugins: &[&str],
    steps: &Steps,
    handle: &Handle,
) -> Result<String> {
    let job =
        Job::new(&["takeover"], &Options { data_dir: flags.options.data_dir.clone(), ..Options::default() });
    // A run with corrected flags must find an interrupted one.
    let setup = match (job.is_begun_with_any_options(), setup::exists()) {
        (true, _) if flags.check => {
            return Err(Error::Refused("a takeover was interrupted: run it again without --check".into()));
        }
        (true, true) => setup::read()?,
        (true, false) => {
            let aside = steps.step("undo the interrupted takeover", |_| way_back::take_back())?;
            return Err(Error::Refused(format!(
                "an interrupted takeover was undone: when the old control plane runs again, repeat the command{}",
                aside.map(|sentence| format!(". {sentence}")).unwrap_or_default()
            )));
        }
        (false, true) => return Err(Error::Refused("this host belongs to a Trireme cluster already".into())),
        (false, false) => {
            job.refuse_other()?;
            let folder = steps
                .step("the CAs and manifests", |_| KubeadmDir::read(&flags.from, flags.pki.as_deref()))?;
            match (Takeover { flags, folder, admission_plugins, steps, handle }).prepare(&job)? {
                Some(setup) => setup,
                None => return Ok("\nThe cluster can be taken over. Nothing was changed.\n".into()),
            }
        }
    };
    let text = start(&setup, steps, handle)?;
    // The old control plane's flags are the cluster's own: a reset must not remove them from config.yaml.
    files::remove(Path::new(ADDED_FLAGS_FILE))?;
    durable::sync()?;
    conclude(&text, unfinished::forget)
}

/// Starts the components, and returns the message for the operator.
fn start(setup: &Setup, steps: &Steps, handle: &Handle) -> Result<String> {
    let host = &setup.host;
    steps.step("start", |_| converge::start(setup))?;
    let joining = init::bootstrap_cluster(
        setup,
        &api::endpoint(&host.paths)?,
        &[built_in::RBAC.into()],
        steps,
        handle,
    )?;
    let silent = steps.step("the kubelets' certificates", |_| {
        handle.block_on(async {
            let client = connect_to(&host.paths.admin_conf(), &url(host.address, API_PORT)).await?;
            kubelets::record(&client, host.is_master_node().then_some(host.name.as_str())).await
        })
    })?;
    let mut text = format!("\nTrireme has taken over the cluster.\n{joining}");
    if !silent.is_empty() {
        text += &format!(
            "\nThe kubelets of {} did not respond. kubectl logs and exec work there once the kubelet has \
             serverTLSBootstrap: true in its configuration.\n",
            silent.join(", ")
        );
    }
    if Path::new(KUBEADM_COPY_DIR).exists() {
        text += &format!(
            "\nThe way back: etcd's data are as they were, and {KUBEADM_COPY_DIR} has the former /etc/kubernetes. Delete \
             that folder when you no longer need it: the cluster then gets the safe defaults of a new one.\n"
        );
    }
    Ok(text)
}

impl Takeover<'_> {
    /// Prints the report, and writes the store's data and the components' files. `None` with `--check`.
    fn prepare(&self, job: &Job) -> Result<Option<Setup>> {
        let Self { flags, steps, .. } = self;
        let mut report = Report::new(&flags.without);
        let spool = Spool::new(&snapshot_file::temporary_dir())?;
        let (snapshot, data) = steps.step("the old cluster's data", |_| self.read(&spool, &mut report))?;
        let plan =
            steps.step("checks", |_| self.plan(&OldCluster::new(&self.folder, &data), &data, &mut report))?;
        spool.check()?;
        steps::print(&summary(&plan, &snapshot, &data, &report))?;
        let unchanged = |error: Error| Error::Refused(format!("{error}\nNothing was changed."));
        report.ensure_no_blockers().map_err(unchanged)?;
        if flags.check {
            return Ok(None);
        }
        steps.step("consent", |progress| preflight::changes(&plan.setup, flags.consent, progress))?;
        // A running etcd is read again, once nothing writes to it.
        let earlier = flags.snapshot.is_some().then_some((snapshot, data));
        drop(spool);
        job.begin()?;
        let saved = steps.step("a copy of /etc/kubernetes", |_| way_back::prepare(&plan.setup));
        if let Err(error) = saved.and_then(|()| self.replace(&plan, earlier)) {
            let aside = steps.step("put the old control plane back", |_| way_back::take_back()).map_err(
                |second| {
                    Error::Refused(format!(
                        "{}. The old control plane is not back yet: {}. Run the command again for that",
                        error.with_cause(),
                        second.with_cause()
                    ))
                },
            )?;
            steps::print(&aside.map(|sentence| sentence + "\n").unwrap_or_default())?;
            return Err(error);
        }
        Ok(Some(plan.setup))
    }

    fn encryption(&self) -> Option<PathBuf> {
        self.flags.encryption_config.clone().or_else(|| self.folder.file("--encryption-provider-config"))
    }

    /// Reads the snapshot file or the running etcd.
    fn read(&self, spool: &Spool, report: &mut Report) -> Result<(EtcdSnapshot, Data)> {
        let snapshot = match &self.flags.snapshot {
            Some(file) => snapshot_file::read(file)?,
            None => self
                .handle
                .block_on(async { self.folder.etcd(&self.flags.etcd).connect().await?.snapshot().await })?,
        };
        let data = Data::convert(&snapshot, self.encryption().as_deref(), spool, report, self.handle)?;
        Ok((snapshot, data))
    }

    fn plan(&self, old: &OldCluster<'_>, data: &Data, report: &mut Report) -> Result<Plan> {
        old.check_keys()?;
        let mut options = Request::new(&self.flags.options)?.options;
        let known =
            old.endpoint().map(|given| init::endpoint(Some(&given), IpAddr::from([0; 4]))).transpose()?;
        let advertised = old.flag(APISERVER, "--advertise-address").and_then(|text| text.parse().ok());
        let own = advertised.iter().chain(&data.servers).copied().find(|address| address::is_local(*address));
        let address = address::choose(options.address.or(own), known.as_deref())?;
        let endpoint = init::endpoint(options.endpoint.as_deref().or(known.as_deref()), address)?;
        if let Some(known) = known.filter(|known| *known != endpoint) {
            report.note(format!("Kubelets and kubeconfigs name {known}: change them to {endpoint}"));
        }
        if static_pods::has_kubelet() {
            options.no_kubelet = Some(true);
            report.note("This host's kubelet and its pods go on as they are; Trireme starts no kubelet here");
        }
        let host = options.host(Role::Master, address::name(options.name.clone())?, address);
        let mut settings = old.settings(&options, preflight::is_port_in_use(&10256), report);
        settings.way_back = Some(host.name.clone());
        old.findings(&settings, report);
        let (token, masters) =
            (pki::Token::random().id().to_owned(), vec![Master { name: host.name.clone(), address }]);
        let mut setup = Setup { cluster: Cluster { token, masters, settings, ..Cluster::default() }, host };
        let request = Request::new(&self.with_old_flags(old, &mut setup, &options, report))?;
        request.check_options(&setup)?;
        let port =
            old.flag(APISERVER, "--secure-port").and_then(|text| text.parse().ok()).unwrap_or(API_PORT);
        setup.cluster.virtual_address = check_servers(&data.servers, port, &endpoint, report);
        let mut keys = self.folder.keys.clone();
        if let Some(file) = self.encryption() {
            keys.push((
                pki::ENCRYPTION_CONFIG_FILE,
                fs::read_to_string(&file).map_err(Error::file("read", file))?,
            ));
        }
        ca_transfer::check_same_cluster(
            &self.folder.pki.display().to_string(),
            &keys,
            &setup.host.paths.pki(),
        )?;
        self.check_host(&setup, report);
        for dependent in self.handle.block_on(Facts::of(data).dependents(&[address])) {
            report
                .note(format!("{}. When other masters have joined: {}", dependent.problem, dependent.remedy));
        }
        Ok(Plan { setup, request, endpoint, keys })
    }

    /// Returns the command's options with the old flags that this host keeps. Removes from the cluster's settings
    /// the old flags that are not supported.
    fn with_old_flags(
        &self,
        old: &OldCluster<'_>,
        setup: &mut Setup,
        given: &Options,
        report: &mut Report,
    ) -> Options {
        let admission_plugins = self.admission_plugins;
        let abilities =
            FlagSupport { parser: &check::parse_strictly, admission_plugins, has_file: &Path::exists };
        let mut options = self.flags.options.clone();
        for (program, arguments) in [
            (APISERVER, &mut options.kube_apiserver_arg),
            (flags::CONTROLLERS, &mut options.kube_controller_manager_arg),
            ("kube-scheduler", &mut options.kube_scheduler_arg),
        ] {
            let components = COMPONENTS.iter().filter(|one| one.program == program);
            let ours: Vec<String> =
                components.flat_map(|one| inventory::flags(one, &setup.cluster, &setup.host)).collect();
            if let Some(inherited) = setup.cluster.settings.inherited_flags.get_mut(program) {
                *inherited = abilities.supported(program, &ours, std::mem::take(inherited), report);
            }
            let is_own = |flag: &String| !command_line::is_inherited(program, flag);
            let given: Vec<String> = flags::join_values(given.arguments(program).iter().map(String::as_str));
            let is_given =
                |flag: &str| given.iter().any(|new| command_line::name(new) == command_line::name(flag));
            let extra = old
                .flags(program)
                .iter()
                .filter(|flag| is_own(flag) && !is_given(flag) && flags::is_extra(flag, &ours));
            let kept = abilities.supported(program, &ours, extra.cloned().collect(), report);
            if !kept.is_empty() {
                let names: Vec<&str> = kept.iter().filter_map(|flag| command_line::name(flag)).collect();
                report.note(format!(
                    "These flags of {program} go to /etc/trireme/config.yaml; give further masters the same, with the \
                     files that they name: {}",
                    names.join(" ")
                ));
            }
            *arguments = kept.into_iter().chain(given.into_iter().filter(is_own)).collect();
        }
        options
    }

    fn check_host(&self, setup: &Setup, report: &mut Report) {
        let freed = [static_pods::ports(ETCD_CLIENTS), static_pods::ports(ETCD)].concat();
        let (warnings, problems) = preflight::check_takeover(setup, &freed);
        report.notes.extend(warnings.into_iter().map(|text| format!("On this host, {text}")));
        report.blockers.extend(problems.into_iter().map(|text| format!("On this host, {text}")));
        let store = &setup.host.paths.store;
        if Path::new(KUBEADM_COPY_DIR).exists() {
            report.blocker(format!("{KUBEADM_COPY_DIR} is left from an earlier takeover: move it away"));
        }
        if files::entries(store).is_ok_and(|entries| !entries.is_empty()) {
            report.blocker(format!(
                "{} is not empty: move its contents away, or give --data-dir",
                store.display()
            ));
        }
        if !freed.is_empty() {
            report.note(
                "The control plane's static pods on this host are stopped; the API is away for some seconds",
            );
        }
        if let Some(file) = &self.flags.snapshot {
            report.note(format!("Changes since {} was saved are not imported", file.display()));
        }
    }

    /// Stops the old control plane, imports its data, and writes the components' files.
    fn replace(&self, plan: &Plan, earlier: Option<(EtcdSnapshot, Data)>) -> Result<()> {
        let (Self { steps, handle, .. }, Plan { setup, request, endpoint, keys }) = (self, plan);
        steps.step("stop the old control plane", |progress| {
            handle.block_on(static_pods::stop(ETCD_CLIENTS, progress))
        })?;
        let (snapshot, data) = match earlier {
            Some(read) => read,
            None => steps.step("the old cluster's final data", |progress| {
                handle.block_on(async {
                    self.folder.etcd(&self.flags.etcd).connect().await?.wait_until_idle(progress).await
                })?;
                let mut report = Report::new(&self.flags.without);
                let read = self.read(&Spool::new(&snapshot_file::temporary_dir())?, &mut report)?;
                report.ensure_no_blockers().map(|()| read)
            })?,
        };
        steps.step("the store", |_| import(snapshot, data, setup))?;
        steps.step("stop etcd", |progress| handle.block_on(static_pods::stop(ETCD, progress)))?;
        let changes = &Changes::new(DryRun::default(), steps);
        node::prepare_kernel(setup, changes)?;
        let wanted = converge::certificates(setup, endpoint, &request.options);
        certs::issue_first(setup, &wanted, changes, || {
            let pki = setup.host.paths.pki();
            // A file with this name would turn on encryption, even if the old API server did not use it.
            ["etcd", pki::ENCRYPTION_CONFIG_FILE].iter().try_for_each(|old| files::remove(&pki.join(old)))?;
            keys.iter().try_for_each(|(file, text)| keys::write(&pki, file, text))?;
            sign_kubelets_with_cluster_ca(&pki)
        })?;
        request.save()?;
        node::prepare(setup, &request.options, changes)
    }
}

/// Reports old API servers that would go on, and an endpoint that would not lead to this host. Returns the virtual
/// IP, if the masters are to hold one.
fn check_servers(servers: &[IpAddr], port: u16, endpoint: &str, report: &mut Report) -> Option<IpAddr> {
    let is_stopped_here =
        |address: IpAddr| address::is_local(address) && static_pods::ports(ETCD_CLIENTS).contains(&API_PORT);
    for address in servers.iter().filter(|address| !is_stopped_here(**address)) {
        let server = SocketAddr::new(*address, port);
        if TcpStream::connect_timeout(&server, PROBE_TIMEOUT).is_ok() {
            report.blocker(format!(
                "An API server runs at {server}: stop it, with its controller manager and scheduler, just before the takeover"
            ));
        }
    }
    let target = host_of(endpoint).and_then(|host| host.parse().ok()).filter(|host| servers.contains(host));
    let is_here = target.is_some_and(address::is_local);
    let virtual_ip = if is_here { Ok(None) } else { init::virtual_ip(endpoint) };
    let virtual_ip = virtual_ip.unwrap_or_else(|error| {
        report.blocker(format!("The endpoint {endpoint} cannot be used: {error}"));
        None
    });
    match (target.filter(|host| endpoint == url(*host, port)), virtual_ip) {
        (_, Some(address)) => report.note(format!("No host has {address}, so it becomes the masters' virtual IP")),
        (Some(_), None) if is_here && port != API_PORT => report.blocker(format!(
            "The endpoint is {endpoint}, and Trireme serves on port {API_PORT}: give another --endpoint"
        )),
        (Some(host), None) if !is_here => report.blocker(format!(
            "The endpoint is the address of the old master {host}: run the takeover there, or switch that host off"
        )),
        _ => {}
    }
    virtual_ip
}

/// Writes the data of the store's first member. They are built inside the store's folder, because that may be a
/// mount point or a link, which cannot be replaced.
fn import(snapshot: EtcdSnapshot, data: Data, Setup { cluster, host }: &Setup) -> Result<()> {
    let (peer, store) = (url(host.address, 2380), &host.paths.store);
    let built = store.join("import");
    let member = NewMember {
        name: host.name.clone(),
        initial_cluster: Some(format!("{}={peer}", host.name)),
        initial_cluster_token: cluster.token.clone(),
        initial_advertise_peer_urls: vec![peer],
        ..NewMember::alone(built.clone())
    };
    let value = |one: &EtcdKey| data.value(&one.key).map_err(std::io::Error::other);
    snapshot.import(member, value).map_err(Error::api("import the data"))?;
    fs::set_permissions(store, fs::Permissions::from_mode(0o700))
        .and_then(|()| fs::rename(built.join("member"), store.join("member")))
        .and_then(|()| fs::remove_dir(&built))
        .and_then(|()| fs::File::open(store)?.sync_all())
        .map_err(Error::file("write", store))
}

fn summary(plan: &Plan, snapshot: &EtcdSnapshot, data: &Data, report: &Report) -> String {
    let settings = &plan.setup.cluster.settings;
    let is_encrypted = plan.keys.iter().any(|(file, _)| *file == pki::ENCRYPTION_CONFIG_FILE);
    let facts = [
        ("Objects", format!("{} at revision {}", data.count(), snapshot.revision)),
        ("Endpoint", plan.endpoint.clone()),
        ("Pod network", settings.pod_network.to_string()),
        ("Service network", settings.service_network.to_string()),
        ("Cluster domain", settings.cluster_domain.clone()),
        ("Encryption at rest", if is_encrypted { "as configured" } else { "none" }.into()),
        (
            "Flags of all masters",
            settings.inherited_flags.values().flatten().cloned().collect::<Vec<_>>().join(" "),
        ),
    ];
    let facts: String = facts.iter().map(|(name, value)| format!("  {name:<22}{value}\n")).collect();
    format!("\nThe cluster:\n{facts}\nNotes:\n{}\n", format_list(&report.notes))
}
