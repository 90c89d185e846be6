//! The files that kubeadm keeps on a master: the CAs and keys, the static pods' manifests and `admin.conf`.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use host_base::{Error, Result, os::files::read_text};
use host_config::paths::HostPaths;
use meta::Object;

use super::{
    etcd::Access,
    flags::{self, APISERVER, PROGRAMS},
};

/// The contents of a master's `/etc/kubernetes`, or of a copy.
#[derive(Debug, Default)]
pub(crate) struct KubeadmDir {
    path: PathBuf,
    pub(crate) pki: PathBuf,
    /// The files that the new cluster keeps, by their paths below `pki/`. The store gets a new CA, so that no
    /// old API server can write to it.
    pub(crate) keys: Vec<(&'static str, String)>,
    /// The names and addresses in the API server's certificate.
    pub(crate) names: Vec<String>,
    /// The server in `admin.conf`.
    pub(crate) endpoint: Option<String>,
    /// The flags of each program that has a manifest.
    pub(crate) flags: BTreeMap<&'static str, Vec<String>>,
}

impl KubeadmDir {
    pub(crate) fn read(path: &Path, pki: Option<&Path>) -> Result<Self> {
        let paths = HostPaths::with_config(path);
        let pki = pki.map_or_else(|| paths.pki(), Path::to_owned);
        let mut flags = BTreeMap::new();
        for program in PROGRAMS {
            let file = paths.manifests().join(format!("{program}.yaml"));
            let manifest = read_text(&file)?;
            if !manifest.is_empty() {
                let pod: Object = serde_saphyr::from_str(&manifest).map_err(|error| {
                    Error::Refused(format!("{} is not a pod: {}", file.display(), error.without_snippet()))
                })?;
                flags.insert(program, flags::from_static_pod(&pod));
            }
        }
        Ok(Self {
            path: path.to_owned(),
            keys: keys(&pki)?,
            names: pki::alternative_names(&read_text(&pki.join("apiserver.crt"))?),
            endpoint: pki::Kubeconfig::parse_cluster(&read_text(&paths.admin_conf())?).map(|(url, _)| url),
            flags,
            pki,
        })
    }

    /// The file that a flag of the API server names. A file below `/etc/kubernetes` is looked for in this folder.
    pub(crate) fn file(&self, flag: &str) -> Option<PathBuf> {
        let (file, usual) =
            (Path::new(flags::value(self.flags.get(APISERVER)?, flag)?), HostPaths::standard());
        let below = |old: PathBuf, new: &Path| file.strip_prefix(old).ok().map(|rest| new.join(rest));
        Some(below(usual.pki(), &self.pki).or(below(usual.config, &self.path)).unwrap_or(file.to_owned()))
    }

    /// The old API server's access to etcd, at `urls` if there are any.
    pub(crate) fn etcd(&self, urls: &[String]) -> Access {
        let servers = self.flags.get(APISERVER).and_then(|flags| flags::value(flags, "--etcd-servers"));
        let servers = servers.unwrap_or("https://127.0.0.1:2379").split(',').map(str::to_owned);
        let file = |flag, usual| self.file(flag).unwrap_or_else(|| self.pki.join(usual));
        Access {
            urls: if urls.is_empty() { servers.collect() } else { urls.to_vec() },
            ca: file("--etcd-cafile", "etcd/ca.crt"),
            certificate: file("--etcd-certfile", "apiserver-etcd-client.crt"),
            key: file("--etcd-keyfile", "apiserver-etcd-client.key"),
        }
    }
}

/// Reads the CAs and the service account key, and checks that each key matches its public part.
fn keys(pki: &Path) -> Result<Vec<(&'static str, String)>> {
    let read = |file: &'static str| {
        let path = pki.join(file);
        fs::read_to_string(&path).map(|text| (file, text)).map_err(|error| {
            Error::Refused(format!(
                "cannot read {}: {error}. A takeover needs the pki folder of a master, with the keys of its CAs",
                path.display()
            ))
        })
    };
    let mut pairs = vec![["ca.crt", "ca.key"], ["sa.pub", "sa.key"]];
    pairs.extend(
        pki.join("front-proxy-ca.crt").exists().then_some(["front-proxy-ca.crt", "front-proxy-ca.key"]),
    );
    let mut keys = Vec::new();
    for [public, private] in pairs {
        let pair = [read(public)?, read(private)?];
        if !pki::matches_key(&pair[0].1, &pair[1].1) {
            return Err(Error::Refused(format!(
                "{private} is not the key of {public} in {}: one of them is damaged, or of another cluster",
                pki.display()
            )));
        }
        keys.extend(pair);
    }
    Ok(keys)
}
