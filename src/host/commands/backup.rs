//! `trireme backup` and `trireme restore`: a whole cluster in one file.
//!
//! The file is a tar archive: `backup.json` first, then the cluster's authorities and its key of encryption at rest below
//! `pki/`, then `store.db`, which is what `etcdctl snapshot save` writes. Whoever has the file can do anything to the cluster, so only its owner reads it.
//!
//! Keeps true: a file under its final name is complete; a damaged or foreign one is refused before anything is changed.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Read, Write},
    net::IpAddr,
    path::{Path, PathBuf},
};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tar::{Archive, Builder, Header};
use tokio::runtime::Handle;

use crate::{
    Consent, Error, Result, Steps,
    cluster::{
        api::{endpoint, is_serving, stranger},
        ca_transfer,
        info::ClusterInfo,
        store_members::Group,
    },
    commands::init,
    config::{
        components::{API_PORT, Cluster, Host, Master, Places, Role, is_unbalanced, url},
        former::{self, sum},
        setup::Setup,
    },
    machine::{address, exec, files::create_private, kernel, preflight},
};

/// The form of these files; a newer one is refused by its number.
const FORMAT: u32 = 1;
const CONTENTS: &str = "backup.json";
const STORE: &str = "store.db";
/// `backup.json` and an authority are text of a few thousand bytes.
const MOST_TEXT: u64 = 1 << 20;

/// The flags of `trireme backup`.
#[derive(clap::Args, Clone, Debug)]
pub struct BackupFlags {
    /// The file to write.
    pub file: PathBuf,
}

/// The flags of `trireme restore`.
#[derive(clap::Args, Clone, Debug)]
pub struct RestoreFlags {
    /// A file that `trireme backup` has written.
    pub file: PathBuf,
    /// This host's name in the cluster instead of its host name.
    #[arg(long)]
    pub name: Option<String>,
    /// The address at which other hosts reach this one, instead of that of the default route.
    #[arg(long)]
    pub address: Option<IpAddr>,
    /// Go on although this host was last a master of another cluster than the saved one.
    #[arg(long)]
    pub other_cluster: bool,
    /// Consent to changes of the host.
    #[command(flatten)]
    pub consent: Consent,
}

/// What stands in `backup.json`.
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct Contents {
    format: u32,
    made: Timestamp,
    endpoint: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    virtual_address: Option<IpAddr>,
    /// The masters, if workers balance over them by themselves.
    #[serde(default)]
    masters: Vec<IpAddr>,
    /// The authorities' files, each with the SHA-256 of its text.
    pki: BTreeMap<String, String>,
}

/// Saves the cluster of this master.
pub(crate) fn backup(flags: &BackupFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    let setup = Setup::read()?;
    if setup.host.role == Role::Worker {
        return Err(Error::Refused(
            "a worker has nothing of the cluster's state: type this on a master".into(),
        ));
    }
    if flags.file.exists() {
        return Err(Error::Refused(format!("{} exists: name another file", flags.file.display())));
    }
    let mut name = flags.file.clone().into_os_string();
    name.push(".part");
    let part = PathBuf::from(name);
    let saved = steps.step("save", |_| save(&setup, &part, handle));
    let size = saved.inspect_err(|_| drop(fs::remove_file(&part)))?;
    fs::rename(&part, &flags.file).map_err(Error::file("write", &flags.file))?;
    Ok(format!(
        "\n{} has the whole cluster in {size} bytes, its secrets and authorities included: keep it where only you \
         read it. trireme restore makes a first master of it.\n",
        flags.file.display()
    ))
}

fn save(setup: &Setup, part: &Path, handle: &Handle) -> Result<u64> {
    let pki = setup.host.places.config.join("pki");
    let endpoint = endpoint(&setup.host.places.config)?;
    let read = |file: &str| {
        let path = pki.join(file);
        fs::read(&path).map(|text| (file.to_owned(), text)).map_err(Error::file("read", path))
    };
    let authorities: BTreeMap<String, Vec<u8>> = ca_transfer::files(&pki).map(read).collect::<Result<_>>()?;
    let masters: Vec<IpAddr> = setup.cluster.masters.iter().map(|master| master.address).collect();
    let contents = Contents {
        format: FORMAT,
        made: Timestamp::now(),
        masters: if is_unbalanced(&endpoint, &setup.cluster.masters) { masters.clone() } else { Vec::new() },
        endpoint,
        virtual_address: setup.cluster.virtual_address,
        pki: authorities.iter().map(|(file, text)| (file.clone(), sum(text))).collect(),
    };
    let failed = || Error::file("write", part);
    let mut tar = Builder::new(create_private(part)?);
    let mut add = |path: &str, bytes: &[u8]| {
        let mut header = header();
        header.set_size(bytes.len() as u64);
        tar.append_data(&mut header, path, bytes).map_err(failed())
    };
    add(CONTENTS, &serde_json::to_vec_pretty(&contents).expect("Contents is plain data"))?;
    authorities.iter().try_for_each(|(file, text)| add(&format!("pki/{file}"), text))?;
    let mut parts = handle.block_on(async {
        Group::reach(&pki, &[&[setup.host.address], &masters[..]].concat()).await?.snapshot().await
    })?;
    let mut header = header();
    let mut entry = tar.append_writer(&mut header, STORE).map_err(failed())?;
    while let Some(part) = handle.block_on(parts.message()).map_err(Error::api("save the store's keys"))? {
        entry.write_all(&part.blob).map_err(failed())?;
    }
    entry.finish().map_err(failed())?;
    let file = tar.into_inner().map_err(failed())?;
    file.sync_all().and_then(|()| file.metadata()).map(|found| found.len()).map_err(failed())
}

fn header() -> Header {
    let mut header = Header::new_gnu();
    header.set_mode(0o600);
    header
}

/// Makes this host the first master of a cluster that begins with what was saved.
pub(crate) fn restore(flags: &RestoreFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    steps.step("checks", |say| preflight::check(Role::Master, flags.consent, say))?;
    let (name, address) = (address::name(flags.name.clone())?, address::address(flags.address)?);
    let places = Places::standard();
    let saved = places.store.with_extension("restored");
    let (contents, authorities) = steps.step("the file", |_| unpack(&flags.file, &saved))?;
    let welcome = || {
        ca_transfer::same_cluster("the backup", &authorities, &places.config.join("pki"))?;
        if let Some(identity) = contents.pki.get(former::KEY).filter(|_| !flags.other_cluster) {
            former::check(Path::new(former::FILE), identity)?;
        }
        steps.step("the endpoint", |_| vacant(&contents, &authorities, handle))
    };
    let carried = welcome().inspect_err(|_| forget(&saved))?;
    let (endpoint, virtual_address) = match contents.masters.contains(&address) {
        // Workers try the former masters, of which this is one.
        true => (url(address, API_PORT), None),
        false => (contents.endpoint.clone(), carried),
    };
    let masters = vec![Master { name: name.clone(), address }];
    let token = admin::Token::random().id().to_owned();
    let cluster = Cluster { token, masters, hasty: false, joined: false, virtual_address };
    let host = Host { name: name.clone(), address, role: Role::Master, places: places.clone() };
    let restored = steps.step("the store", |_| make_store(&cluster, &host, &saved));
    forget(&saved);
    restored?;
    let made = steps.step("certificates and kubeconfigs", |_| {
        kernel::prepare()?;
        for (file, text) in &authorities {
            ca_transfer::write(&places.config.join("pki"), file, text)?;
        }
        Ok::<_, Error>(admin::ensure_host(&init::described(&name, address, &endpoint, &places.config))?)
    });
    // The next try makes it anew.
    made.inspect_err(|_| drop(fs::remove_dir_all(&places.store)))?;
    let setup = Setup { cluster, host };
    steps.step("start", |_| setup.start())?;
    let joining = init::open(&setup, &endpoint, &[], steps, handle)?;
    Ok(format!(
        "\nThe cluster is as it was at {}. Workers reconnect by themselves; other masters are to be reset and join again.\n\
         {joining}",
        contents.made.strftime("%Y-%m-%d %H:%M:%S UTC")
    ))
}

/// Reads what the file says and the authorities, and puts the store's part beside the place where it will be.
fn unpack(file: &Path, store: &Path) -> Result<(Contents, Vec<(String, String)>)> {
    let damaged = |why: String| Error::Refused(format!("{} is no whole backup: {why}", file.display()));
    let broken = |error: io::Error| damaged(format!("{error}. Use another copy"));
    let mut archive = Archive::new(File::open(file).map_err(Error::file("read", file))?);
    let mut contents: Option<Contents> = None;
    let mut authorities = Vec::new();
    for entry in archive.entries().map_err(broken)? {
        let mut entry = entry.map_err(broken)?;
        let path = entry.path().map_err(broken)?.display().to_string();
        if path == STORE {
            let contents = contents.ok_or_else(|| damaged(format!("it has no {CONTENTS}")))?;
            if authorities.len() != contents.pki.len() {
                return Err(damaged("authorities are missing. Use another copy".into()));
            }
            let folder = store.parent().unwrap_or(Path::new("/"));
            fs::create_dir_all(folder).map_err(Error::file("make", folder))?;
            let mut target = create_private(store)?;
            let size = entry.size();
            return match io::copy(&mut entry, &mut target) {
                Ok(copied) if copied == size => Ok((contents, authorities)),
                Ok(_) => Err(damaged("it ends early. Use another copy".into())),
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    Err(Error::file("write", store)(error))
                }
                Err(error) => Err(broken(error)),
            }
            .inspect_err(|_| forget(store));
        }
        let mut text = String::new();
        entry.by_ref().take(MOST_TEXT).read_to_string(&mut text).map_err(broken)?;
        match (&contents, path.strip_prefix("pki/")) {
            (None, _) if path == CONTENTS => contents = Some(parse(&text).map_err(&damaged)?),
            (Some(known), Some(name)) if known.pki.get(name) == Some(&sum(text.as_bytes())) => {
                authorities.push((name.to_owned(), text));
            }
            _ => return Err(damaged(format!("{path} is not what was saved. Use another copy"))),
        }
    }
    Err(damaged("it ends early. Use another copy".into()))
}

fn parse(text: &str) -> std::result::Result<Contents, String> {
    let value: serde_json::Value = serde_json::from_str(text).map_err(|error| error.to_string())?;
    match value["format"].as_u64() {
        Some(format) if format > u64::from(FORMAT) => {
            Err(format!("it has format {format}, and this program knows {FORMAT}: install a newer one"))
        }
        _ => serde_json::from_value(value).map_err(|error| error.to_string()),
    }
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

fn forget(file: &Path) {
    let _ = fs::remove_file(file);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A file as `save` writes it.
    fn saved(folder: &Path, store: &[u8]) -> Vec<u8> {
        let authorities = BTreeMap::from([("ca.crt".to_owned(), sum(b"authority"))]);
        let (made, endpoint) = (Timestamp::UNIX_EPOCH, "https://10.0.0.1:6443".to_owned());
        let (format, masters) = (FORMAT, Vec::new());
        let contents = Contents { format, made, endpoint, virtual_address: None, masters, pki: authorities };
        let file = folder.join("made");
        let mut tar = Builder::new(File::create(&file).unwrap());
        let text = serde_json::to_vec(&contents).unwrap();
        for (path, bytes) in [(CONTENTS, &text[..]), ("pki/ca.crt", b"authority"), (STORE, store)] {
            let mut header = header();
            header.set_size(bytes.len() as u64);
            tar.append_data(&mut header, path, bytes).unwrap();
        }
        tar.into_inner().unwrap();
        fs::read(file).unwrap()
    }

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

    #[test]
    fn a_whole_file_is_taken_and_a_damaged_one_is_not() {
        let folder = tempfile::tempdir().unwrap();
        let (file, store) = (folder.path().join("file"), folder.path().join("store"));
        let whole = saved(folder.path(), b"keys");
        let check = |bytes: &[u8], expect: &str| {
            fs::write(&file, bytes).unwrap();
            let said = unpack(&file, &store).map(|(_, authorities)| authorities);
            match said {
                Ok(authorities) => {
                    assert_eq!((expect, fs::read(&store).unwrap().as_slice()), ("", &b"keys"[..]));
                    assert_eq!(authorities, [("ca.crt".to_owned(), "authority".to_owned())]);
                }
                Err(error) => {
                    assert!(!expect.is_empty() && error.to_string().contains(expect), "{error}");
                    assert!(!store.exists());
                }
            }
            let _ = fs::remove_file(&store);
        };
        check(&whole, "");
        for length in [0, 100, 600, 1024, whole.len() - 1536 - 510] {
            check(&whole[..length], "is no whole backup");
        }
        check(b"no archive", "is no whole backup");
        let text = String::from_utf8(whole).unwrap();
        check(text.replace("authority\0", "authoritx\0").as_bytes(), "pki/ca.crt is not what was saved");
        check(text.replace("\"format\":1", "\"format\":9").as_bytes(), "install a newer one");
    }
}
