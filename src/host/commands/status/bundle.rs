//! `trireme doctor --bundle FILE`: this host's logs and the cluster's state in one archive, for a bug report.
//!
//! Invariants:
//! - Only the sources in the tables below are collected. Keys, kubeconfigs, Secrets and ConfigMaps never are.
//! - Everything passes through [`Redactor`]; a configuration file that cannot be parsed is left out.
//! - A source that fails or hangs affects only its own file, which then contains the error.

use std::{
    fs,
    io::{self, Write},
    path::Path,
    time::Duration,
};

use cluster::api::connect;
use flate2::{Compression, write::GzEncoder};
use futures::future::join_all;
use host_base::{
    Error, Result, Steps,
    os::files::{self, read_text},
};
use host_config::{
    components::Host,
    paths::{CONFIG, HOST_JSON, HostPaths},
};
use machine::{records::setup, sources};
use process::Limit;
use serde_json::Value;
use tokio::runtime::Handle;

pub(super) mod redact;

use redact::Redactor;

/// How long a command or a request may take.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Stands for this program in [`COMMANDS`].
const SELF: &str = "trireme";

/// The commands whose output is collected, as (file name in the bundle, command line).
const COMMANDS: [(&str, &str); 26] = [
    ("doctor.txt", "trireme doctor"),
    ("status.txt", "trireme status"),
    ("certificates.txt", "trireme certs"),
    ("versions/trireme.txt", "trireme --version"),
    ("versions/kernel.txt", "uname -a"),
    ("versions/system.txt", "cat /etc/os-release"),
    ("versions/packages.txt", "dpkg-query --show trireme containerd* docker* runc nftables iptables systemd"),
    ("config/check.txt", "trireme config check"),
    ("config/flags.txt", "grep -v ^[[:space:]]*# /etc/trireme/flags"),
    ("config/containerd.toml", "containerd config dump"),
    ("config/units.txt", "systemctl cat trireme kubelet trireme-haproxy trireme-keepalived"),
    ("host/units.txt", "systemctl list-units --all trireme* kubelet* containerd* *docker*"),
    ("host/memory.txt", "cat /proc/meminfo /proc/loadavg"),
    ("host/disks.txt", "df --human-readable --local --exclude-type=tmpfs --exclude-type=overlay"),
    ("host/time.txt", "timedatectl"),
    ("network/addresses.txt", "ip -details address"),
    ("network/routes.txt", "ip route show table all"),
    ("network/routing-rules.txt", "ip rule"),
    ("network/sockets.txt", "ss --listening --numeric --tcp --udp --processes"),
    ("network/nftables.txt", "nft list ruleset"),
    ("network/iptables.txt", "iptables-save"),
    ("journal/trireme.log", "journalctl -o short-iso-precise -n 20000 -u trireme"),
    ("journal/kubelet.log", "journalctl -o short-iso-precise -n 20000 -u kubelet"),
    ("journal/balancer.log", "journalctl -o short-iso-precise -n 2000 -u trireme-*"),
    ("journal/runtime.log", "journalctl -o short-iso-precise -n 10000 -u containerd -u *docker -u crio"),
    ("journal/kernel.log", "journalctl -o short-iso-precise -n 1000 --dmesg --priority=warning"),
];

/// The API objects that are collected, as (file name in the bundle, API path, field selector key). A master
/// lists the whole path. A worker uses the field selector to list only the objects that its kubelet may read.
const OBJECTS: [(&str, &str, Option<&str>); 6] = [
    ("nodes", "/api/v1/nodes", Some("metadata.name")),
    ("pods", "/api/v1/pods", Some("spec.nodeName")),
    ("events", "/api/v1/events", None),
    ("services", "/api/v1/services", None),
    ("endpointslices", "/apis/discovery.k8s.io/v1/endpointslices", None),
    ("leases", "/apis/coordination.k8s.io/v1/leases", None),
];

/// The content of a file of the bundle, before redaction.
enum Content {
    Text(String),
    /// YAML or JSON as an operator wrote it.
    Configuration(String),
    Objects(Value),
}

/// Writes the bundle. This also works on a host that is not set up, for reports about a failed `init`.
pub(crate) fn bundle(file: &Path, steps: &Steps, handle: &Handle) -> Result<String> {
    if !nix::unistd::geteuid().is_root() {
        return Err(Error::Refused("only root can read the logs and the configuration: use sudo".into()));
    }
    if fs::symlink_metadata(file).is_ok() {
        return Err(Error::Refused(format!("{} exists: remove it, or name another file", file.display())));
    }
    let archive = files::create_private(file)?;
    let host = setup::read().ok().map(|setup| setup.host);
    let paths = host.as_ref().map_or_else(HostPaths::standard, |host| host.paths.clone());
    let written = steps.step("collect logs and state", |_| {
        let commands = join_all(COMMANDS.map(|(name, line)| {
            let output = handle.spawn_blocking(move || run(line));
            async move { (name.to_owned(), Content::Text(output.await.unwrap_or_default())) }
        }));
        let objects = async { Some(Box::pin(objects(host.as_ref()?)).await) };
        let (commands, objects) = handle.block_on(async { tokio::join!(commands, objects) });
        let contents = configuration(&paths).chain(commands).chain(objects.into_iter().flatten());
        let mut redactor = Redactor::new();
        password_files().for_each(|password| redactor.add_secret(&password));
        write(archive, redact(contents.collect(), redactor))
    });
    written.inspect_err(|_| drop(fs::remove_file(file))).map_err(Error::file("write", file))?;
    Ok(format!(
        "Wrote {}. Keys, tokens and passwords are removed; names and addresses are not. Read it before you share it.\n",
        file.display()
    ))
}

fn run(line: &str) -> String {
    let own = std::env::current_exe().map_or(SELF.into(), |path| path.display().to_string());
    let mut words: Vec<&str> = line.split(' ').collect();
    if words[0] == SELF {
        words[0] = &own;
    }
    let printed = match process::output(words[0], &words[1..], Limit::Total(TIMEOUT)) {
        Ok(output) => output.text() + &output.errors,
        Err(ref error @ process::Error::Late { ref printed, .. }) => format!("{printed}{error}\n"),
        Err(error) => Error::from(error).with_cause(),
    };
    format!("# {line}\n{printed}")
}

fn configuration(paths: &HostPaths) -> impl Iterator<Item = (String, Content)> {
    let files = [("config", CONFIG.into()), ("host", HOST_JSON.into()), ("kubelet", paths.kubelet_yaml())];
    files.into_iter().map(|(name, path): (&str, std::path::PathBuf)| {
        let content = read_text(&path).map_or_else(|e| Content::Text(e.with_cause()), Content::Configuration);
        (format!("config/{name}.json"), content)
    })
}

/// The passwords that `config.yaml` refers to.
fn password_files() -> impl Iterator<Item = String> {
    let registries = sources::current_options().registries.into_iter();
    registries.filter_map(|registry| fs::read_to_string(registry.password_file?).ok())
}

async fn objects(host: &Host) -> Vec<(String, Content)> {
    let is_master = host.is_master();
    let kubeconfig = &host.kubeconfig();
    let lists = OBJECTS.iter().filter_map(|(name, path, field)| {
        let selector = if is_master { String::new() } else { format!("{}%3D{}", (*field)?, host.name) };
        let url = format!("{path}?limit=10000&fieldSelector={selector}");
        Some(async move {
            let list = tokio::time::timeout(TIMEOUT / 2, Box::pin(list(kubeconfig, &url))).await;
            match list.map_err(Error::api(format!("list {url}"))).flatten() {
                Ok(list) => (format!("cluster/{name}.json"), Content::Objects(list)),
                Err(error) => (format!("cluster/{name}.error"), Content::Text(error.with_cause())),
            }
        })
    });
    join_all(lists).await
}

async fn list(kubeconfig: &Path, url: &str) -> Result<Value> {
    let request = http::Request::get(url).body(Vec::new()).map_err(Error::api(format!("list {url}")))?;
    connect(kubeconfig).await?.request(request).await.map_err(Error::api(format!("list {url}")))
}

/// Redacts the contents. Secret fields are removed from all files first, because their values are then
/// searched for in the remaining text.
fn redact(contents: Vec<(String, Content)>, mut redactor: Redactor) -> Vec<(String, String)> {
    let fields = |(name, content)| match content {
        Content::Text(text) => (name, Value::String(text)),
        Content::Objects(mut value) => {
            redactor.objects(&mut value);
            (name, value)
        }
        Content::Configuration(text) => {
            let parsed =
                serde_saphyr::from_str(&text).ok().filter(|it: &Value| it.is_object() || it.is_null());
            let mut value = parsed.unwrap_or_else(|| "left out: the file is not a valid YAML map".into());
            redactor.configuration(&mut value);
            (name, value)
        }
    };
    let values: Vec<(String, Value)> = contents.into_iter().map(fields).collect();
    let text = |(name, mut value)| {
        redactor.strings(&mut value);
        (name, if let Value::String(text) = value { text } else { format!("{value:#}\n") })
    };
    values.into_iter().map(text).collect()
}

fn write(archive: impl Write, files: Vec<(String, String)>) -> io::Result<()> {
    let mut tar = tar::Builder::new(GzEncoder::new(archive, Compression::default()));
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(jiff::Timestamp::now().as_second().unsigned_abs());
        tar.append_data(&mut header, format!("trireme-bundle/{name}"), text.as_bytes())?;
    }
    tar.into_inner()?.finish()?.flush()
}

#[cfg(test)]
mod tests;
