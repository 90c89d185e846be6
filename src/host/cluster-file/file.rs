//! The cluster file: its keys, its checks, and its JSON Schema.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
};

use host_base::{Error, Result, manual, os::files::read_text};
use host_config::{
    backup::BackupOptions,
    components::{self, Host, HostKind},
    options::{Options, endpoint_url},
    parse_error,
    paths::PASSWORD_FILE,
    schema,
    sources::set_keys,
    table::{KEYS, Key, Scope},
};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::bucket;

/// Keys of `config.yaml` with their values. An empty list is a value too.
pub(crate) type Keys = Map<String, Value>;

/// In the order in which hosts join.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Role {
    Master,
    Witness,
    Worker,
    /// The host must not belong to the cluster.
    Removed,
}

impl Role {
    pub(crate) fn of(host: &Host) -> Self {
        match host.kind {
            HostKind::Master | HostKind::MasterNode => Self::Master,
            HostKind::Witness => Self::Witness,
            HostKind::Worker => Self::Worker,
        }
    }

    pub(crate) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Written {
    package: Option<PathBuf>,
    kubeconfig: Option<PathBuf>,
    user: Option<String>,
    options: Option<Options>,
    hosts: Vec<WrittenHost>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenHost {
    address: IpAddr,
    role: Role,
    ssh: Option<String>,
    options: Option<Options>,
}

pub(crate) struct ClusterFile {
    pub(crate) package: Option<PathBuf>,
    pub(crate) kubeconfig: PathBuf,
    /// The keys of the cluster.
    pub(crate) settings: Keys,
    pub(crate) hosts: Vec<Entry>,
    /// The bucket's files on this machine.
    pub(crate) sources: bucket::Sources,
}

/// A host as the file wants it.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) address: IpAddr,
    pub(crate) role: Role,
    /// The argument of ssh(1).
    pub(crate) destination: String,
    /// The host's own keys, and those for all hosts that have an effect in its role.
    pub(crate) keys: Keys,
}

impl ClusterFile {
    pub(crate) fn read(path: &Path) -> Result<Self> {
        path.metadata().map_err(Error::file("read", path))?;
        Self::parse(&read_text(path)?, path)
            .map_err(|why| Error::Refused(format!("{}: {why}", path.display())))
    }

    /// The file on this machine that has the bucket's password.
    pub(crate) fn password(&self) -> Option<&Path> {
        self.sources.get(PASSWORD_FILE).map(PathBuf::as_path)
    }

    /// The master with the lowest address.
    pub(crate) fn a_master(&self) -> &Entry {
        self.hosts.iter().min_by_key(|host| (host.role, host.address)).expect("a cluster file has a master")
    }

    pub(crate) fn parse(text: &str, path: &Path) -> std::result::Result<Self, String> {
        let describe = |error| match parse_error::describe(&error, text) {
            (Some(line), why) => format!("line {line}: {why}"),
            (None, why) => why,
        };
        let mut written: Written = serde_saphyr::from_str(text).map_err(describe)?;
        let raw: Value = serde_saphyr::from_str(text).map_err(describe)?;
        let sources = written.options.as_mut().map(|options| bucket::relocate(&mut options.backup));
        let common = keys(written.options, &raw, is_for_all)?;
        let mut hosts: Vec<Entry> = Vec::new();
        for (index, WrittenHost { address, role, ssh, options }) in written.hosts.into_iter().enumerate() {
            if hosts.iter().any(|other| other.address == address) {
                return Err(format!("{address} is listed twice: keep one entry"));
            }
            let user = written.user.as_ref().map(|user| format!("{user}@")).unwrap_or_default();
            let keys =
                keys(options, &raw["hosts"][index], is_for_one).map_err(|why| format!("{address}: {why}"))?;
            hosts.push(
                Entry { address, role, destination: ssh.unwrap_or(format!("{user}{address}")), keys }
                    .with(&common),
            );
        }
        let count = |role: Role| hosts.iter().filter(|host| host.role == role).count();
        if count(Role::Master) <= count(Role::Witness) {
            return Err("a cluster needs a host with the role master, and more masters than witnesses".into());
        }
        let beside = |file: PathBuf| path.with_file_name("").join(in_home(&file).unwrap_or(file));
        let kubeconfig = written.kubeconfig.map(beside).unwrap_or_else(|| path.with_extension("kubeconfig"));
        let mut sources: bucket::Sources =
            sources.into_iter().flatten().map(|(place, file)| (place, beside(file))).collect();
        let needs_password =
            |options: BackupOptions| options.bucket().is_some() && options.password_file.is_none();
        if hosts.iter().any(|host| host.is_master() && needs_password(options(&host.keys).backup)) {
            sources.entry(PASSWORD_FILE).or_insert_with(|| kubeconfig.with_extension("password"));
        }
        Ok(Self {
            package: written.package.map(beside),
            kubeconfig,
            sources,
            settings: select(&common, |key| key.scope == Scope::Cluster),
            hosts,
        })
    }
}

impl Entry {
    /// Whether it has a store member.
    pub(crate) fn is_master(&self) -> bool {
        self.role < Role::Worker
    }

    fn with(mut self, common: &Keys) -> Self {
        let host = self.host("");
        let is_master_only = |key: &Key| key.name == "dedicated" && self.role == Role::Worker;
        let mut all = select(common, |key| {
            key.scope != Scope::Cluster && key.applies_to(&host) && !is_master_only(key)
        });
        all.append(&mut self.keys);
        all.insert("address".into(), json!(self.address));
        Self { keys: all, ..self }
    }

    /// The host that `init` or `join` would make of a machine with this name.
    pub(crate) fn host(&self, name: &str) -> Host {
        let options = options(&self.keys);
        let role =
            if self.role == Role::Worker { components::Role::Worker } else { components::Role::Master };
        let host = options.host(role, options.name.as_deref().unwrap_or(name).to_lowercase(), self.address);
        if self.role == Role::Witness { Host { kind: HostKind::Witness, ..host } } else { host }
    }
}

/// The meaning of a path that begins with `~/`.
fn in_home(file: &Path) -> Option<PathBuf> {
    Some(std::env::home_dir()?.join(file.strip_prefix("~").ok()?))
}

fn is_for_all(key: &Key) -> bool {
    !matches!(key.name, "name" | "address" | "external-address" | "setup")
}

fn is_for_one(key: &Key) -> bool {
    key.scope != Scope::Cluster && !matches!(key.name, "address" | "setup")
}

/// The checked keys of the section `options` in `parent`.
fn keys(
    options: Option<Options>,
    parent: &Value,
    is_allowed: fn(&Key) -> bool,
) -> std::result::Result<Keys, String> {
    let options = options.unwrap_or_default();
    let mut all = set_keys(&options);
    let written = parent["options"].as_object().cloned().unwrap_or_default();
    all.extend(written.into_iter().filter(|(_, value)| *value == json!([])));
    for key in rows(&all) {
        if !is_allowed(key) {
            return Err(format!(
                "{} cannot be among these options: see {}",
                key.name,
                manual::page("apply.md")
            ));
        }
        if let Some((item, why)) = key.items(&all).iter().find_map(|item| Some((item, (key.check)(item)?))) {
            return Err(format!("{} {item:?}: {why}", key.name));
        }
    }
    if let Some((value, why)) = options.backup.invalid_values().pop() {
        return Err(format!("backup {value:?}: {why}"));
    }
    options
        .endpoint
        .as_deref()
        .map(endpoint_url)
        .transpose()
        .map_err(|error| format!("endpoint: {error}"))?;
    Ok(all)
}

/// The rows of these keys in the table.
pub(crate) fn rows(keys: &Keys) -> impl Iterator<Item = &'static Key> {
    KEYS.iter().filter(|key| keys.contains_key(key.name))
}

pub(crate) fn select(keys: &Keys, is_chosen: impl Fn(&Key) -> bool) -> Keys {
    rows(keys).filter(|key| is_chosen(key)).map(|key| (key.name.into(), keys[key.name].clone())).collect()
}

/// Parses keys that came from options.
pub(crate) fn options(keys: &Keys) -> Options {
    serde_json::from_value(keys.clone().into()).unwrap_or_default()
}

/// The JSON Schema of a cluster file.
pub fn schema() -> Value {
    let text = |description: &str| json!({"type": "string", "description": description});
    let roles = [Role::Master, Role::Witness, Role::Worker, Role::Removed].map(Role::name);
    let mut host = schema::object(json!({
        "address": text("IP address at which the other hosts reach this one"),
        "role": {"enum": roles},
        "ssh": text("Destination for ssh, such as admin@host or ssh://admin@host:2222 [default: USER@ADDRESS]"),
        "options": schema::of_options(is_for_one),
    }));
    host["required"] = json!(["address", "role"]);
    let mut all = schema::object(json!({
        "package": text("Debian package of Trireme for all hosts. Without one, they keep the program that they have"),
        "kubeconfig": text("File for an administrator's kubeconfig [default: this file, with the ending .kubeconfig]"),
        "user": text("User for SSH: root, or one who may use sudo without a password"),
        "options": schema::of_options(is_for_all),
        "hosts": {"type": "array", "items": host},
    }));
    all["required"] = json!(["hosts"]);
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_beside_the_file_or_in_the_home_folder() {
        let text = "package: a.deb\nkubeconfig: ~/k\nhosts: [{address: 10.0.0.1, role: master}]";
        let file = ClusterFile::parse(text, "site/c.yaml".as_ref()).unwrap();
        assert_eq!(file.package.unwrap(), Path::new("site/a.deb"));
        assert_eq!(file.kubeconfig, std::env::home_dir().unwrap().join("k"));
    }

    #[test]
    fn the_masters_get_the_files_of_a_bucket_that_have_relative_paths() {
        let check = |backup: &str| {
            let text =
                format!("options: {{backup: {{{backup}}}}}\nhosts: [{{address: 10.0.0.1, role: master}}]");
            let file = ClusterFile::parse(&text, "site/c.yaml".as_ref()).unwrap();
            (
                Vec::from_iter(file.sources.values().map(|path| path.display().to_string())).join(" "),
                file.hosts[0].keys["backup"].clone(),
            )
        };
        assert_eq!(
            check("s3-bucket: b, s3-credentials-file: s3.env, s3-ca-file: /ca"),
            (
                "site/s3.env site/c.password".into(),
                json!({"s3-bucket": "b", "s3-credentials-file": bucket::PLACES[0], "s3-ca-file": "/ca"})
            )
        );
        assert_eq!(check("s3-bucket: b, password-file: p"), ("site/p".into(), json!({"s3-bucket": "b"})));
        for backup in ["s3-bucket: b, volumes-password-file: /p", "s3-bucket: none", "keep: 1"] {
            assert_eq!(check(backup).0, "", "{backup}");
        }
    }
}
