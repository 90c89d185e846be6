//! `trireme restore`: makes this host the first master of a cluster that starts from a backup.

use std::{
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
};

use tokio::runtime::Handle;

use crate::{
    Consent, Error, Result, Steps,
    backup::file::{Contents, forget, unpack},
    cluster::{
        api::{is_serving, stranger},
        ca_transfer,
        info::ClusterInfo,
    },
    commands::{certs, init, node},
    config::{
        components::{API_PORT, Cluster, Host, Master, Role, url},
        former,
        options::Options,
        request::Request,
        setup::Setup,
    },
    machine::{address, exec, kernel, preflight},
};

/// The flags of `trireme restore`.
#[derive(clap::Args, Clone, Debug)]
pub struct RestoreFlags {
    /// A file that `trireme backup` has written.
    pub file: PathBuf,
    /// Go on although this host was last a master of another cluster than the saved one.
    #[arg(long)]
    pub other_cluster: bool,
    /// Consent to changes of the host.
    #[command(flatten)]
    pub consent: Consent,
    /// The options of the host.
    #[command(flatten)]
    pub options: Options,
}

/// Makes this host the first master of a cluster that begins with what was saved.
pub(crate) fn restore(flags: &RestoreFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    let request = Request::new(&flags.options)?;
    let host = request.host(Role::Master, address::address(request.options.address)?)?;
    steps.step("checks", |say| preflight::check(&host, say))?;
    let (address, places) = (host.address, host.places.clone());
    let saved = places.store.with_extension("restored");
    let (contents, authorities) = steps.step("the file", |_| unpack(&flags.file, &saved))?;
    let masters = vec![Master { name: host.name.clone(), address }];
    let token = admin::Token::random().id().to_owned();
    let mut setup = Setup { cluster: Cluster { token, masters, ..Cluster::default() }, host };
    let welcome = || {
        ca_transfer::same_cluster("the backup", &authorities, &places.config.join("pki"))?;
        if let Some(identity) = contents.pki.get(former::KEY).filter(|_| !flags.other_cluster) {
            former::check(Path::new(former::FILE), identity)?;
        }
        steps.step("the cluster's settings", |say| {
            request.check(&setup)?;
            preflight::changes(&setup, flags.consent, say)
        })?;
        steps.step("the endpoint", |_| vacant(&contents, &authorities, handle))
    };
    let carried = welcome().inspect_err(|_| forget(&saved))?;
    let (endpoint, virtual_address) = match contents.masters.contains(&address) {
        // Workers try the former masters, of which this is one.
        true => (url(address, API_PORT), None),
        false => (contents.endpoint.clone(), carried),
    };
    setup.cluster.virtual_address = virtual_address;
    let restored = steps.step("the store", |_| make_store(&setup.cluster, &setup.host, &saved));
    forget(&saved);
    restored?;
    let made = steps.step("certificates and kubeconfigs", |_| {
        kernel::prepare()?;
        for (file, text) in &authorities {
            ca_transfer::write(&places.config.join("pki"), file, text)?;
        }
        Ok::<_, Error>(admin::ensure_host(&certs::described(&setup, &endpoint, &request.options))?)
    });
    let made =
        made.and_then(|()| request.save()).and_then(|()| node::prepare(&setup, &request.options, steps));
    // The next try makes it anew.
    made.inspect_err(|_| drop(fs::remove_dir_all(&places.store)))?;
    steps.step("start", |_| setup.start())?;
    let joining = init::open(&setup, &endpoint, &[], steps, handle)?;
    Ok(format!(
        "\nThe cluster is as it was at {}. Workers reconnect by themselves; other masters are to be reset and join again.\n\
         {joining}",
        contents.made.strftime("%Y-%m-%d %H:%M:%S UTC")
    ))
}

/// Makes sure that no cluster serves at the endpoint, nor at a master that workers try; the endpoint's address, if masters
/// are to carry it.
fn vacant(contents: &Contents, authorities: &[(String, String)], handle: &Handle) -> Result<Option<IpAddr>> {
    let carried = init::carried(&contents.endpoint)?;
    let urls = match contents.masters.as_slice() {
        [] if carried.is_some() => Vec::new(),
        [] => vec![contents.endpoint.clone()],
        masters => masters.iter().map(|address| url(*address, API_PORT)).collect(),
    };
    let saved = authorities.iter().find(|(file, _)| file == "ca.crt").map_or("", |(_, text)| text);
    urls.iter().try_for_each(|url| handle.block_on(nobody_serves(url, saved)))?;
    match (carried, contents.virtual_address) {
        (None, Some(address)) => Err(Error::Refused(format!(
            "{address} was carried by the masters, and another host has it now or it is not of this host's network: free \
             it, or restore on a host of that network"
        ))),
        _ => Ok(carried),
    }
}

/// Refuses if a ready API server is there, which everybody may ask. `saved`: the backup's authorities.
async fn nobody_serves(url: &str, saved: &str) -> Result<()> {
    let client = stranger(url)?;
    if is_serving(&client).await.is_err() {
        return Ok(());
    }
    let shown = ClusterInfo::get(&client).await.map(|info| info.authority).unwrap_or_default();
    Err(occupied(url, &shown, saved))
}

/// The refusal for a cluster that shows these authorities. Only the saved cluster itself is to be reset for its backup.
fn occupied(url: &str, shown: &str, saved: &str) -> Error {
    // During a rotation there are two.
    let hashes = |text: &str| -> Vec<String> {
        let certificates = text.split_inclusive("-----END CERTIFICATE-----");
        certificates.filter_map(|one| admin::ca_hash(one.trim_start()).ok()).collect()
    };
    let (shown, saved) = (hashes(shown), hashes(saved));
    Error::Refused(match shown.iter().any(|hash| saved.contains(hash)) {
        true => format!(
            "a cluster serves at {url}, and restoring would take its place: stop it first, with trireme reset on its \
             masters"
        ),
        false => format!(
            "a cluster serves at {url} without the backup's certificate authority: the backup is of another cluster, or \
             older than a replacement of authorities. Use a backup of that cluster; only if this one is to take its place, \
             type trireme reset on its masters first"
        ),
    })
}

fn make_store(cluster: &Cluster, host: &Host, saved: &Path) -> Result<()> {
    let program = std::env::current_exe().map_err(Error::file("find", "this program"))?;
    let (saved, data) = (saved.display().to_string(), host.places.store.display().to_string());
    let peer = url(host.address, 2380);
    let members = format!("{}={peer}", host.name);
    let words = [
        "store",
        "snapshot",
        "restore",
        &saved,
        "--data-dir",
        &data,
        "--name",
        &host.name,
        "--initial-cluster",
        &members,
        "--initial-cluster-token",
        &cluster.token,
        "--initial-advertise-peer-urls",
        &peer,
    ];
    exec::run(&program.display().to_string(), &words).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_cluster_at_the_endpoint_is_told_from_the_saved_one() {
        let authority = || {
            let pki = tempfile::tempdir().unwrap();
            admin::user(pki.path(), "https://10.0.0.1:6443", "ada", &[]).unwrap().authority
        };
        let (saved, other) = (authority(), authority());
        let is_foreign = |shown: &str| {
            occupied("https://10.0.0.1:6443", shown, &saved).to_string().contains("another cluster")
        };
        assert!(!is_foreign(&saved) && !is_foreign(&format!("{other}{saved}")));
        assert!(is_foreign(&other) && is_foreign(""));
    }
}
