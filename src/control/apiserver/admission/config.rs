//! `--admission-control-config-file`: the settings of plugins, each inline or in a file of its own.

use std::{
    path::{Path, PathBuf},
    sync::OnceLock,
};

use serde::Deserialize;
use serde_json::Value;
use serve::config_file::{FileError, FileKind};

use super::{event_rate_limit::Limits, pod_security};
use crate::server::Server;

const FILE: FileKind = FileKind {
    flag: FLAG,
    versions: &["apiserver.config.k8s.io/v1", "apiserver.k8s.io/v1alpha1"],
    name: "AdmissionConfiguration",
};
const FLAG: &str = "admission-control-config-file";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    plugins: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    name: String,
    /// Relative to the folder of the file that names it.
    path: Option<PathBuf>,
    configuration: Option<Value>,
}

/// Sets one plugin up from the text of its configuration.
type Configure = fn(&Server, &FileKind, &str) -> Result<(), String>;

/// The plugins that have settings, and the kinds of those.
const PLUGINS: [(&str, FileKind, Configure); 2] = [
    (
        "PodSecurity",
        FileKind {
            flag: FLAG,
            versions: &[
                "pod-security.admission.config.k8s.io/v1",
                "pod-security.admission.config.k8s.io/v1beta1",
            ],
            name: "PodSecurityConfiguration",
        },
        |server, kind, text| set::<pod_security::Settings>(server, kind.parse(text)?),
    ),
    (
        "EventRateLimit",
        FileKind {
            flag: FLAG,
            versions: &["eventratelimit.admission.k8s.io/v1alpha1"],
            name: "Configuration",
        },
        |server, kind, text| set::<Limits>(server, kind.parse(text)?),
    ),
];

/// A plugin finds its settings in the server's extension `OnceLock<T>`.
fn set<T: Send + Sync + 'static>(server: &Server, settings: T) -> Result<(), String> {
    server.extension::<OnceLock<T>>().set(settings).map_err(|_| "the plugin is listed twice".into())
}

/// Reads the file, if the flag is set, and hands each plugin its settings.
pub(crate) fn install(server: &Server) -> Result<(), FileError> {
    if let Some(path) = &server.config().flags.admission_control_config_file {
        let file: File = FILE.load(path, |text| FILE.parse(text))?;
        file.plugins.into_iter().try_for_each(|entry| configure(server, path, entry))?;
    }
    if server.config().admission_enabled("EventRateLimit", false)
        && server.extension::<OnceLock<Limits>>().get().is_none()
    {
        tracing::warn!("the admission plugin EventRateLimit has no effect: give it limits with --{FLAG}");
    }
    Ok(())
}

fn configure(
    server: &Server,
    file: &Path,
    Entry { name, path, configuration }: Entry,
) -> Result<(), FileError> {
    let invalid = |why: &str| FILE.invalid(file, format!("plugin {name:?}: {why}"));
    let known = PLUGINS.into_iter().find(|(known, ..)| *known == name);
    match (known, configuration, path.filter(|path| !path.as_os_str().is_empty())) {
        (_, None, None) => Ok(()),
        (None, ..) => {
            Err(invalid("only PodSecurity and EventRateLimit have settings here: remove the entry"))
        }
        (Some((_, kind, apply)), Some(inline), _) => {
            apply(server, &kind, &inline.to_string()).map_err(|why| invalid(&why))
        }
        (Some((_, kind, apply)), None, Some(path)) => {
            kind.load(&file.parent().unwrap_or(file).join(path), |text| apply(server, &kind, text))
        }
    }
}
