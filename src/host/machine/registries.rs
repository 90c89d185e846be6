//! Puts the option `registries` into effect on a node.
//!
//! | what | containerd | Docker |
//! |---|---|---|
//! | credentials | the kubelet's `config.json` | the same |
//! | CA | `certs.d/NAME/hosts.toml` | `/etc/docker/certs.d/NAME/trireme.crt` |
//! | mirrors, plain HTTP | `certs.d/NAME/hosts.toml` | refused |
//!
//! The runtime reads these files at each pull. Trireme's files contain a marker; a file without it is never
//! replaced or removed.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use host_base::{Error, Result, os::files};
use host_config::{
    components::Host,
    registries::{Name, Registry},
    runtime::Runtime,
};
use pki::Mode;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde_json::json;
use toml_edit::{DocumentMut, Item, Table, value};

mod config_path;
#[cfg(test)]
mod tests;

const MANAGED_MARKER: &str = "Written by Trireme from the option registries";
const DOCKER_CERTIFICATES: &str = "/etc/docker/certs.d";

/// The texts of files by the name of their registry.
type Texts<'a> = BTreeMap<&'a str, String>;

/// The invalid entries for a node with this runtime, as (name, reason).
pub fn invalid_entries(registries: &[Registry], runtime: Runtime) -> Vec<(&str, String)> {
    let invalid = |index: usize, registry: &Registry| {
        if registries[..index].iter().any(|earlier| earlier.name == registry.name) {
            return Some("is listed twice: merge its entries".to_owned());
        }
        unsupported(registry, runtime).map(str::to_owned).or(basic_auth(registry).and(ca_pem(registry)).err())
    };
    let all = registries.iter().enumerate();
    all.filter_map(|(index, registry)| Some((registry.name.as_str(), invalid(index, registry)?))).collect()
}

fn unsupported(registry: &Registry, runtime: Runtime) -> Option<&'static str> {
    let has_mirrors = !registry.mirrors.is_empty();
    match runtime {
        Runtime::Docker if has_mirrors => Some(
            "Docker has mirrors for docker.io only: set registry-mirrors in /etc/docker/daemon.json instead",
        ),
        Runtime::Docker if registry.plain_http => {
            Some("for Docker, set insecure-registries in /etc/docker/daemon.json instead of plain-http")
        }
        Runtime::Other if needs_hosts_file(registry) => {
            Some("only credentials work with any runtime: set the rest in the runtime's own configuration")
        }
        _ if registry.plain_http && registry.ca_file.is_some() => Some("plain-http has no use for a ca-file"),
        _ => None,
    }
}

fn needs_hosts_file(registry: &Registry) -> bool {
    !registry.mirrors.is_empty() || registry.ca_file.is_some() || registry.plain_http
}

/// `USER:PASSWORD` in base64, if the entry has credentials.
fn basic_auth(registry: &Registry) -> std::result::Result<Option<String>, String> {
    let (username, password) = match (&registry.username, &registry.password, &registry.password_file) {
        (None, None, None) => return Ok(None),
        (Some(username), Some(password), None) => (username, password.0.clone()),
        (Some(username), None, Some(file)) => (username, read(file)?.trim_end_matches(['\r', '\n']).into()),
        _ => return Err("credentials are a username with either password or password-file".into()),
    };
    Ok(Some(BASE64_STANDARD.encode(format!("{username}:{password}"))))
}

/// The entry's CA certificates as PEM, if it has any.
fn ca_pem(registry: &Registry) -> std::result::Result<Option<String>, String> {
    let Some(file) = &registry.ca_file else { return Ok(None) };
    let text = read(file)?;
    match CertificateDer::from_pem_slice(text.as_bytes()) {
        Ok(_) => Ok(Some(text)),
        Err(_) => Err(format!("{} holds no certificate in PEM format", file.display())),
    }
}

fn read(file: &Path) -> std::result::Result<String, String> {
    if file.is_relative() {
        return Err(format!("{} must be an absolute path", file.display()));
    }
    let text =
        fs::read_to_string(file).map_err(|error| format!("cannot read {}: {error}", file.display()))?;
    Ok(text.trim_start_matches('\u{feff}').into())
}

/// Writes the files of these entries and removes those of former ones. Returns whether the runtime needs a restart.
pub fn configure(host: &Host, registries: &[Registry]) -> Result<bool> {
    if let Some((name, why)) = invalid_entries(registries, host.runtime).first() {
        return Err(Error::Refused(format!("registry {name}: {why}")));
    }
    let credentials = host.paths.kubelet.join("config.json");
    match docker_config(registries) {
        Some(text) => write(&credentials, &text)?,
        None if is_managed(&credentials) => files::remove(&credentials)?,
        None => {}
    }
    match host.runtime {
        Runtime::Containerd => containerd(&hosts_files(registries)),
        Runtime::Docker => {
            let certificates = registries.iter().filter_map(|registry| {
                Some((registry.name.as_str(), format!("# {MANAGED_MARKER}\n{}", ca_pem(registry).ok()??)))
            });
            sync(Path::new(DOCKER_CERTIFICATES), "trireme.crt", &certificates.collect()).map(|()| false)
        }
        Runtime::Other => Ok(false),
    }
}

fn containerd(texts: &Texts<'_>) -> Result<bool> {
    let configured = config_path::configured()?;
    sync(configured.as_deref().unwrap_or(Path::new(config_path::DEFAULT)), "hosts.toml", texts)?;
    match configured {
        _ if texts.is_empty() => config_path::unset(),
        Some(_) => Ok(false),
        None => config_path::set().map(|()| true),
    }
}

/// The credentials in the format of `docker login`, if there are any.
fn docker_config(registries: &[Registry]) -> Option<String> {
    let entry = |registry: &Registry| Some(json!({ "auth": basic_auth(registry).ok()?? }));
    let auths: BTreeMap<_, _> =
        registries.iter().filter_map(|one| Some((one.name.as_str(), entry(one)?))).collect();
    (!auths.is_empty()).then(|| format!("{:#}\n", json!({ "comment": MANAGED_MARKER, "auths": auths })))
}

fn hosts_files(registries: &[Registry]) -> Texts<'_> {
    let needed = registries.iter().filter(|registry| needs_hosts_file(registry));
    needed.map(|registry| (registry.name.as_str(), hosts_file(registry, registries))).collect()
}

fn hosts_file(registry: &Registry, all: &[Registry]) -> String {
    let ca = |of: &Registry| of.ca_file.as_ref().map(|file| ("ca", value(file.display().to_string())));
    let scheme = if registry.plain_http { "http" } else { "https" };
    let mut file = DocumentMut::new();
    file["server"] = value(format!("{scheme}://{}", server(&registry.name)));
    file.extend(ca(registry));
    // containerd 1.6 rejects a file without this table.
    let mut hosts = Table::new();
    hosts.set_implicit(!registry.mirrors.is_empty());
    for mirror in &registry.mirrors {
        let own = all.iter().find(|other| other.name == mirror.name);
        let mut host = Table::new();
        host["capabilities"] = value(toml_edit::Array::from_iter(["pull", "resolve"]));
        host.extend(own.and_then(ca));
        host.extend(mirror.is_below_root.then(|| ("override_path", value(true))));
        // The kubelet selects credentials by image name and is unaware of mirrors, so a mirror's credentials
        // are set here.
        if let Some(login) = own.and_then(|own| basic_auth(own).ok()?) {
            host["header"] = Item::Table(Table::from_iter([("Authorization", format!("Basic {login}"))]));
        }
        hosts.insert(&mirror.url, Item::Table(host));
    }
    file["host"] = Item::Table(hosts);
    format!("# {MANAGED_MARKER}\n{file}")
}

fn server(name: &Name) -> &str {
    match name.as_str() {
        "docker.io" => "registry-1.docker.io",
        name => name,
    }
}

/// Writes each of `texts` to `root/NAME/file`, where NAME is its registry. Removes such files that Trireme
/// wrote for registries that are no longer in `texts`.
fn sync(root: &Path, file: &str, texts: &Texts<'_>) -> Result<()> {
    let wanted: BTreeMap<PathBuf, _> =
        texts.iter().map(|(name, text)| (root.join(name).join(file), text)).collect();
    let present = fs::read_dir(root).into_iter().flatten().flatten().map(|folder| folder.path().join(file));
    for former in present.filter(|path| !wanted.contains_key(path) && is_managed(path)) {
        files::remove_with_empty_folder(&former)?;
    }
    wanted.iter().try_for_each(|(path, text)| write(path, text))
}

fn write(path: &Path, text: &str) -> Result<()> {
    if path.exists() && !is_managed(path) {
        return Err(Error::Refused(format!(
            "{} was not written by Trireme: remove it, or remove the same settings from the option registries",
            path.display()
        )));
    }
    files::update(path, text, Mode::Secret).map(drop)
}

fn is_managed(path: &Path) -> bool {
    fs::read_to_string(path).is_ok_and(|text| text.contains(MANAGED_MARKER))
}
