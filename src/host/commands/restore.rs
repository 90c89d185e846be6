//! `trireme restore`: makes this host the first master of a cluster restored from a backup, or from a point
//! in time in the archive.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr},
    path::Path,
};

use tokio::runtime::Handle;

use crate::{
    Consent, Error, Result, Steps,
    backup::{file::Contents, recovery::Recovery, source::RestoreSource},
    cluster::{
        api::{endpoint, insecure_client, is_serving},
        ca_transfer,
        info::ClusterInfo,
    },
    commands::{certs, init, node},
    config::{
        components::{API_PORT, Cluster, Host, Master, Role, url},
        options::Options,
        previous_cluster,
        request::Request,
        setup::Setup,
        unfinished::{self, Job},
    },
    machine::{address, exec, files, kernel, preflight},
};

/// The flags of `trireme restore`.
#[derive(clap::Args, Clone, Debug)]
pub struct RestoreFlags {
    /// The backup or the point in time to restore.
    #[command(flatten)]
    pub source: RestoreSource,
    /// Continue even if the backup belongs to a different cluster than the one this host was last a master
    /// of.
    #[arg(long)]
    pub other_cluster: bool,
    /// Consent to changes of the host.
    #[command(flatten)]
    pub consent: Consent,
    /// The options of the host.
    #[command(flatten)]
    pub options: Options,
}

/// Restores the cluster with this host as its first master.
pub(crate) fn restore(flags: &RestoreFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    // The job is identified by the raw arguments, because a relative time parses differently in each run.
    let words: Vec<String> = std::env::args().skip(1).collect();
    let job = Job::new(&words.iter().map(String::as_str).collect::<Vec<_>>(), &flags.options);
    let (setup, moment) = match job.resume()? {
        Some(setup) => (setup, "the time that the first run restored".to_owned()),
        None => prepare(flags, &job, steps, handle)?,
    };
    steps.step("start", |_| setup.start())?;
    let joining = init::bootstrap_cluster(&setup, &endpoint(&setup.host.paths.config)?, &[], steps, handle)?;
    unfinished::finish()?;
    Ok(format!(
        "\nThe cluster is as it was at {moment}. Workers reconnect automatically; reset the other masters and join them \
         again.\n{joining}"
    ))
}

/// Checks the host, and writes the store's data and the files that the components need. Also returns the
/// restored time.
fn prepare(flags: &RestoreFlags, job: &Job, steps: &Steps, handle: &Handle) -> Result<(Setup, String)> {
    let request = Request::new(&flags.options)?;
    // The host's address is chosen later, because it depends on the endpoint saved in the backup.
    let mut host = request.host(Role::Master, Ipv4Addr::UNSPECIFIED.into())?;
    steps.step("checks", |progress| preflight::check(&host, progress))?;
    let paths = host.paths.clone();
    let saved = steps.step("the backup", |_| flags.source.open(&request.options, &paths.store))?;
    let Recovery { contents, authorities, .. } = &saved;
    let address = address::choose(request.options.address, Some(&contents.endpoint))?;
    host.address = address;
    let masters = vec![Master { name: host.name.clone(), address }];
    let (token, settings) = (admin::Token::random().id().to_owned(), contents.settings.clone());
    let mut setup = Setup { cluster: Cluster { token, masters, settings, ..Cluster::default() }, host };
    ca_transfer::check_same_cluster("the backup", authorities, &paths.config.join("pki"))?;
    let is_chosen = flags.other_cluster || flags.source.cluster.is_some();
    if let Some(identity) = contents.pki.get(previous_cluster::IDENTITY_FILE).filter(|_| !is_chosen) {
        previous_cluster::check(Path::new(previous_cluster::FILE), identity)?;
    }
    steps.step("the cluster's settings", |progress| {
        request.check(&setup)?;
        preflight::changes(&setup, flags.consent, progress)
    })?;
    let virtual_ip = steps.step("the endpoint", |_| check_endpoint_free(contents, authorities, handle))?;
    let (endpoint, virtual_address) = if contents.masters.contains(&address) {
        // This host was one of the former masters, whose addresses the workers still try.
        (url(address, API_PORT), None)
    } else {
        (contents.endpoint.clone(), virtual_ip)
    };
    setup.cluster.virtual_address = virtual_address;
    if job.is_begun() {
        // An interrupted run left a store behind, which has never served requests.
        files::remove(&paths.store)?;
    }
    steps.step("the store", |_| restore_store(&setup.cluster, &setup.host, &saved.tool))?;
    job.begin()?;
    let made = steps.step("certificates and kubeconfigs", |_| {
        kernel::prepare()?;
        for (file, text) in authorities {
            ca_transfer::write(&paths.config.join("pki"), file, text)?;
        }
        Ok::<_, Error>(admin::ensure_host(&certs::pki_host(&setup, &endpoint, &request.options))?)
    });
    let made =
        made.and_then(|()| request.save()).and_then(|()| node::prepare(&setup, &request.options, steps));
    // On failure the store is removed, and the next attempt recreates it.
    made.inspect_err(|_| drop(fs::remove_dir_all(&paths.store)))?;
    Ok((setup, saved.time.strftime("%Y-%m-%d %H:%M:%S UTC").to_string()))
}

/// Checks that no cluster is running at the endpoint or at the former masters' addresses. Returns the virtual
/// IP, if the masters are to hold one.
fn check_endpoint_free(
    contents: &Contents,
    authorities: &[(String, String)],
    handle: &Handle,
) -> Result<Option<IpAddr>> {
    let virtual_ip = init::virtual_ip(&contents.endpoint)?;
    let urls = match contents.masters.as_slice() {
        [] if virtual_ip.is_some() => Vec::new(),
        [] => vec![contents.endpoint.clone()],
        masters => masters.iter().map(|address| url(*address, API_PORT)).collect(),
    };
    let saved = authorities.iter().find(|(file, _)| file == "ca.crt").map_or("", |(_, text)| text);
    urls.iter().try_for_each(|url| handle.block_on(check_not_serving(url, saved)))?;
    match (virtual_ip, contents.virtual_address) {
        (None, Some(address)) => Err(Error::Refused(format!(
            "{address} was the cluster's virtual IP, and is now in use or outside this host's subnet: free it, or \
             restore on a host in that subnet"
        ))),
        _ => Ok(virtual_ip),
    }
}

/// Fails if a ready API server responds at `url`; the check needs no credentials. `saved` is the backup's CA
/// bundle.
async fn check_not_serving(url: &str, saved: &str) -> Result<()> {
    let client = insecure_client(url)?;
    if is_serving(&client).await.is_err() {
        return Ok(());
    }
    let shown = ClusterInfo::get(&client).await.map(|info| info.authority).unwrap_or_default();
    Err(already_serving_error(url, &shown, saved))
}

/// Builds the error for a cluster that is already running at `url`. `shown` is that cluster's CA bundle, and
/// `saved` is the backup's. The error recommends a reset only if both belong to the same cluster.
fn already_serving_error(url: &str, shown: &str, saved: &str) -> Error {
    // A bundle has two CAs during a rotation.
    let hashes = |bundle| admin::ca_certificates(bundle).map(|(hash, _)| hash).collect::<Vec<_>>();
    let (shown, saved) = (hashes(shown), hashes(saved));
    Error::Refused(if shown.iter().any(|hash| saved.contains(hash)) {
        format!(
            "a cluster serves at {url}, and restoring would replace it: stop it first, with trireme reset on its \
         masters"
        )
    } else {
        format!(
            "a cluster serves at {url} without the backup's certificate authority: the backup is of another cluster, or \
         predates a CA rotation. Use a backup of the running cluster or, to replace that cluster, run trireme reset \
         on its masters first"
        )
    })
}

fn restore_store(cluster: &Cluster, host: &Host, tool: &[String]) -> Result<()> {
    let program = std::env::current_exe().map_err(Error::file("find", "this program"))?;
    let peer = url(host.address, 2380);
    let member = [
        format!("--data-dir={}", host.paths.store.display()),
        format!("--name={}", host.name),
        format!("--initial-cluster={}={peer}", host.name),
        format!("--initial-cluster-token={}", cluster.token),
        format!("--initial-advertise-peer-urls={peer}"),
    ];
    exec::run(&program.display().to_string(), &[&["store".into()], tool, &member].concat()).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_different_cluster_at_the_endpoint_is_detected_by_its_ca() {
        let authority = || {
            let pki = tempfile::tempdir().unwrap();
            admin::user(pki.path(), "https://10.0.0.1:6443", "ada", &[]).unwrap().authority
        };
        let (saved, other) = (authority(), authority());
        let is_foreign = |shown: &str| {
            already_serving_error("https://10.0.0.1:6443", shown, &saved)
                .to_string()
                .contains("another cluster")
        };
        assert!(!is_foreign(&saved) && !is_foreign(&format!("{other}{saved}")));
        assert!(is_foreign(&other) && is_foreign(""));
    }
}
