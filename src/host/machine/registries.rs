//! The files that put the option `registries` into effect on a node.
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
use host_config::{
    components::Host,
    registries::{Name, Registry},
    runtime::Runtime,
};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde_json::json;
use toml_edit::{DocumentMut, Item, Table, value};

use crate::runtime::containerd_config::Config;

pub(crate) mod config_path;
#[cfg(test)]
mod tests;

const MANAGED_MARKER: &str = "Written by Trireme from the option registries";
const DOCKER_CERTIFICATES: &str = "/etc/docker/certs.d";

/// An entry of the option, with the contents of the files that it names.
pub(crate) struct Resolved {
    registry: Registry,
    login: Option<String>,
    ca: Option<String>,
}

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
fn basic_auth(registry: &Registry) -> Result<Option<String>, String> {
    let (username, password) = match (&registry.username, &registry.password, &registry.password_file) {
        (None, None, None) => return Ok(None),
        (Some(username), Some(password), None) => (username, password.0.clone()),
        (Some(username), None, Some(file)) => (username, read(file)?.trim_end_matches(['\r', '\n']).into()),
        _ => return Err("credentials are a username with either password or password-file".into()),
    };
    Ok(Some(BASE64_STANDARD.encode(format!("{username}:{password}"))))
}

/// The entry's CA certificates as PEM, if it has any.
fn ca_pem(registry: &Registry) -> Result<Option<String>, String> {
    let Some(file) = &registry.ca_file else { return Ok(None) };
    let text = read(file)?;
    match CertificateDer::from_pem_slice(text.as_bytes()) {
        Ok(_) => Ok(Some(text)),
        Err(_) => Err(format!("{} holds no certificate in PEM format", file.display())),
    }
}

fn read(file: &Path) -> Result<String, String> {
    if file.is_relative() {
        return Err(format!("{} must be an absolute path", file.display()));
    }
    let text =
        fs::read_to_string(file).map_err(|error| format!("cannot read {}: {error}", file.display()))?;
    Ok(text.trim_start_matches('\u{feff}').into())
}

/// Reads the files that the entries name. Fails for the first invalid entry.
pub(crate) fn resolve(registries: &[Registry], runtime: Runtime) -> Result<Vec<Resolved>, String> {
    if let Some((name, why)) = invalid_entries(registries, runtime).first() {
        return Err(format!("registry {name}: {why}"));
    }
    let one =
        |one: &Registry| Ok(Resolved { registry: one.clone(), login: basic_auth(one)?, ca: ca_pem(one)? });
    registries.iter().map(one).collect()
}

pub(crate) fn credentials_file(host: &Host) -> PathBuf {
    host.paths.kubelet.join("config.json")
}

/// The folder in which each registry has a folder, and the name of Trireme's file in that.
fn place(runtime: Runtime, containerd: &Config) -> Option<(PathBuf, &'static str)> {
    match runtime {
        Runtime::Containerd => Some((
            config_path::folder(&containerd.dump).unwrap_or_else(|| config_path::DEFAULT.into()),
            "hosts.toml",
        )),
        Runtime::Docker => Some((DOCKER_CERTIFICATES.into(), "trireme.crt")),
        Runtime::Other => None,
    }
}

/// The files that a host has at the places of [`texts`].
pub(crate) fn present(host: &Host, containerd: &Config) -> BTreeMap<PathBuf, String> {
    let mut paths = vec![credentials_file(host)];
    if let Some((root, name)) = place(host.runtime, containerd) {
        paths.extend(
            fs::read_dir(root).into_iter().flatten().flatten().map(|folder| folder.path().join(name)),
        );
    }
    paths.retain(|path| path.exists());
    paths.into_iter().map(|path| (path.clone(), fs::read_to_string(path).unwrap_or_default())).collect()
}

pub(crate) fn is_ours(text: &str) -> bool {
    text.contains(MANAGED_MARKER)
}

/// The files that these entries need.
pub(crate) fn texts(host: &Host, containerd: &Config, all: &[Resolved]) -> BTreeMap<PathBuf, String> {
    let of_registry = |one: &Resolved| {
        let (root, name) = place(host.runtime, containerd)?;
        let text = match host.runtime {
            Runtime::Containerd => needs_hosts_file(&one.registry).then(|| hosts_file(&one.registry, all))?,
            _ => one.ca.clone()?,
        };
        Some((root.join(one.registry.name.as_str()).join(name), format!("# {MANAGED_MARKER}\n{text}")))
    };
    let credentials = docker_config(all).map(|text| (credentials_file(host), text));
    all.iter().filter_map(of_registry).chain(credentials).collect()
}

/// The credentials in the format of `docker login`, if there are any.
fn docker_config(all: &[Resolved]) -> Option<String> {
    let entry = |one: &Resolved| Some(json!({ "auth": one.login.as_ref()? }));
    let auths: BTreeMap<_, _> =
        all.iter().filter_map(|one| Some((one.registry.name.as_str(), entry(one)?))).collect();
    (!auths.is_empty()).then(|| format!("{:#}\n", json!({ "comment": MANAGED_MARKER, "auths": auths })))
}

fn hosts_file(registry: &Registry, all: &[Resolved]) -> String {
    let ca = |of: &Registry| of.ca_file.as_ref().map(|file| ("ca", value(file.display().to_string())));
    let scheme = if registry.plain_http { "http" } else { "https" };
    let mut file = DocumentMut::new();
    file["server"] = value(format!("{scheme}://{}", server(&registry.name)));
    file.extend(ca(registry));
    // containerd 1.6 rejects a file without this table.
    let mut hosts = Table::new();
    hosts.set_implicit(!registry.mirrors.is_empty());
    for mirror in &registry.mirrors {
        let own = all.iter().find(|other| other.registry.name == mirror.name);
        let mut host = Table::new();
        host["capabilities"] = value(toml_edit::Array::from_iter(["pull", "resolve"]));
        host.extend(own.and_then(|own| ca(&own.registry)));
        host.extend(mirror.is_below_root.then(|| ("override_path", value(true))));
        // The kubelet selects credentials by image name and is unaware of mirrors, so a mirror's credentials
        // are set here.
        if let Some(login) = own.and_then(|own| own.login.as_ref()) {
            host["header"] = Item::Table(Table::from_iter([("Authorization", format!("Basic {login}"))]));
        }
        hosts.insert(&mirror.url, Item::Table(host));
    }
    file["host"] = Item::Table(hosts);
    file.to_string()
}

fn server(name: &Name) -> &str {
    match name.as_str() {
        "docker.io" => "registry-1.docker.io",
        name => name,
    }
}
