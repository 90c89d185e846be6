//! The flags of the old control plane: which ones Trireme replaces, keeps or lacks. No I/O.

use std::path::Path;

use meta::Object;
use serde_json::Value;

use super::report::Report;
use crate::launch::{
    check::{Parser, is_unknown_flag, message_words},
    command_line::{merge_flags, name},
};

pub(crate) const APISERVER: &str = "kube-apiserver";
pub(crate) const CONTROLLERS: &str = "kube-controller-manager";
pub(crate) const PROGRAMS: [&str; 3] = [APISERVER, CONTROLLERS, "kube-scheduler"];

/// The flags for addresses, credentials and networks, which Trireme sets itself, and those without an effect.
const REPLACED_FLAGS: &[&str] = &[
    "--advertise-address",
    "--authentication-kubeconfig",
    "--authorization-kubeconfig",
    "--bind-address",
    "--cert-dir",
    "--cluster-cidr",
    "--cluster-name",
    "--cluster-signing-cert-file",
    "--cluster-signing-key-file",
    "--enable-bootstrap-token-auth",
    "--encryption-provider-config",
    "--encryption-provider-config-automatic-reload",
    "--etcd-cafile",
    "--etcd-certfile",
    "--etcd-keyfile",
    "--etcd-servers",
    "--kubeconfig",
    "--kubelet-certificate-authority",
    "--kubelet-client-certificate",
    "--kubelet-client-key",
    "--leader-elect",
    "--profiling",
    "--proxy-client-cert-file",
    "--proxy-client-key-file",
    "--secure-port",
    "--service-cluster-ip-range",
    "--tls-cert-file",
    "--tls-private-key-file",
    "--use-service-account-credentials",
];

/// The flags that ask for what Trireme does by default.
const DEFAULT_FLAGS: &[&str] = &[
    "--allow-privileged=true",
    "--authorization-mode=Node,RBAC",
    "--cloud-provider=external",
    "--kubelet-preferred-address-types=InternalIP,ExternalIP,Hostname",
    "--requestheader-client-ca-file=front-proxy-ca.crt",
    "--requestheader-extra-headers-prefix=X-Remote-Extra-",
    "--requestheader-group-headers=X-Remote-Group",
    "--requestheader-username-headers=X-Remote-User",
];

/// The flags that place data where the takeover does not read them.
const STORAGE_OVERRIDE_FLAGS: [&str; 2] = ["--etcd-prefix", "--etcd-servers-overrides"];

/// The flags of a static pod's first container, as `--NAME=VALUE`, with the host's paths for mounted files.
pub(crate) fn from_static_pod(pod: &Object) -> Vec<String> {
    let container = pod.list_at("spec.containers").first().unwrap_or(&Value::Null);
    let list = |name: &str| container[name].as_array().into_iter().flatten();
    let on_host = |path: &str| {
        let mounted = list("volumeMounts").filter_map(|mount| {
            let volume = pod.list_at("spec.volumes").iter().find(|volume| volume["name"] == mount["name"])?;
            let rest = Path::new(path).strip_prefix(mount["mountPath"].as_str()?).ok()?;
            Some((rest, Path::new(volume["hostPath"]["path"].as_str()?)))
        });
        let (rest, folder) = mounted.min_by_key(|(rest, _)| rest.as_os_str().len())?;
        Some(folder.components().chain(rest.components()).collect::<std::path::PathBuf>())
    };
    let words = join_values(list("command").chain(list("args")).filter_map(Value::as_str));
    let located = |flag: String| {
        let moved = flag
            .split_once('=')
            .and_then(|(name, path)| Some(format!("{name}={}", on_host(path)?.display())));
        moved.unwrap_or(flag)
    };
    words.into_iter().map(located).collect()
}

/// Joins each flag with the value in the next word. Words before the first flag are dropped.
pub(crate) fn join_values<'a>(words: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut flags: Vec<String> = Vec::new();
    for word in words {
        if word.starts_with('-') {
            flags.push(format!("--{}", word.trim_start_matches('-')));
        } else if let Some(last) = flags.last_mut().filter(|last| !last.contains('=')) {
            *last = format!("{last}={word}");
        }
    }
    flags
}

/// The last value of a flag.
pub(crate) fn value<'a>(flags: &'a [String], flag: &str) -> Option<&'a str> {
    flags.iter().rev().find_map(|word| word.strip_prefix(flag)?.strip_prefix('='))
}

/// A flag with only the file's name, if its value is a path.
fn without_folder(flag: &str) -> String {
    match flag.split_once("=/") {
        Some((name, path)) => format!("{name}={}", path.rsplit('/').next().unwrap_or_default()),
        None => flag.to_owned(),
    }
}

/// Whether an old flag asks for more than `ours`, the flags that Trireme gives the program.
pub(crate) fn is_extra(flag: &str, ours: &[String]) -> bool {
    let short = without_folder(flag);
    !REPLACED_FLAGS.contains(&name(flag).unwrap_or_default())
        && flag != "--etcd-prefix=/registry"
        && !DEFAULT_FLAGS.contains(&short.as_str())
        && !ours.iter().any(|our| without_folder(our) == short)
}

/// The checks of flags that depend on this program and this host.
pub(crate) struct FlagSupport<'a> {
    pub(crate) parser: Parser<'a>,
    pub(crate) admission_plugins: &'a [&'a str],
    pub(crate) has_file: &'a dyn Fn(&Path) -> bool,
}

impl FlagSupport<'_> {
    /// Returns the flags that `program` can take besides `ours`, and reports the others. Values may be secret, so
    /// the report has only names and paths.
    pub(crate) fn supported(
        &self,
        program: &str,
        ours: &[String],
        mut flags: Vec<String>,
        report: &mut Report,
    ) -> Vec<String> {
        let mut lose = |flag: &str, why: &str| {
            let flag = name(flag).unwrap_or(flag);
            report.unsupported(flag.trim_start_matches('-'), &format!("The flag {flag} of {program} {why}"));
        };
        while !flags.is_empty() {
            let words = [vec![program.to_owned()], merge_flags(ours.to_vec(), flags.clone())].concat();
            let Err(why) = (self.parser)(&words) else { break };
            // The message names the wrong flag first, and may then suggest a similar one.
            let named = |part: &str| flags.iter().position(|flag| name(flag) == Some(part));
            let wrong = flags.remove(message_words(&why).find_map(named).unwrap_or(0));
            lose(
                &wrong,
                if is_unknown_flag(&why) { "is not supported" } else { "has a value that is not supported" },
            );
        }
        flags.retain(|flag| self.unsupported_reason(flag).inspect(|why| lose(flag, why)).is_none());
        let plugins = flags.iter().filter_map(|flag| flag.strip_prefix("--enable-admission-plugins="));
        for plugin in
            plugins.flat_map(|list| list.split(',')).filter(|one| !self.admission_plugins.contains(one))
        {
            report.unsupported(plugin, &format!("The admission plug-in {plugin} is not supported"));
        }
        flags
    }

    fn unsupported_reason(&self, flag: &str) -> Option<String> {
        let (name, value) = flag.split_once('=')?;
        let is_missing = value.starts_with('/')
            && (name.ends_with("file") || name.ends_with("config"))
            && !(self.has_file)(Path::new(value));
        if STORAGE_OVERRIDE_FLAGS.contains(&name) {
            Some("keeps objects where the takeover does not read them".into())
        } else if is_missing {
            Some(format!("names {value}, which this host lacks: copy it here"))
        } else if name == "--admission-control-config-file" {
            let plugin = unsupported_settings(&std::fs::read_to_string(value).ok()?)?;
            Some(format!("has settings for {plugin}, which are not supported: remove them from {value}"))
        } else {
            None
        }
    }
}

/// The first plug-in in an AdmissionConfiguration whose settings would keep the API server from starting.
pub(super) fn unsupported_settings(file: &str) -> Option<String> {
    let file: Value = serde_saphyr::from_str(file).ok()?;
    let mut names = file["plugins"].as_array()?.iter().filter_map(|plugin| plugin["name"].as_str());
    names.find(|name| !["PodSecurity", "EventRateLimit"].contains(name)).map(str::to_owned)
}
