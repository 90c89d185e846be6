//! Makes Docker rotate the logs of containers. The kubelet can do that only on some file systems, because Docker
//! does not reopen a log.
//!
//! Invariants:
//! - The operator's own limit, log driver or flags for logs stay. Docker would not start with options that conflict.
//! - Docker is restarted only if no container stops for that.

use std::{
    fs,
    io::ErrorKind,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use host_base::os::exec;
use host_config::{components::Host, runtime::Runtime};
use serde_json::{Map, Value, json};

use super::docker::docker;
use crate::inventory::kubelet_settings;

const FILE: &str = "/etc/docker/daemon.json";
const DRIVER: &str = "json-file";
/// The kubelet's defaults.
const MAX_BYTES: i128 = 10 << 20;
const MAX_FILES: u64 = 5;

/// Docker's file, and the kubelet's settings, from which its limits follow.
pub(crate) struct DaemonFile {
    pub(crate) path: PathBuf,
    pub(crate) text: String,
    /// The file may have the password of a proxy.
    pub(crate) is_private: bool,
    pub(crate) kubelet: Map<String, Value>,
}

impl DaemonFile {
    /// `None` unless Docker is the runtime, and takes the options of logs from a file that can be read.
    pub(crate) fn read(host: &Host) -> Option<Self> {
        if host.runtime != Runtime::Docker || !takes_options_from_file() {
            return None;
        }
        let path = fs::canonicalize(FILE).unwrap_or_else(|_| FILE.into());
        let is_private = fs::metadata(&path).is_ok_and(|file| file.permissions().mode() & 0o004 == 0);
        Some(Self { text: read(&path)?, path, is_private, kubelet: kubelet_settings(host) })
    }

    /// The text with the limits that it lacks. They apply to the containers that Docker creates after its next start.
    pub(crate) fn with_limits(&self) -> Option<String> {
        with_limits(&self.text, &self.kubelet)
    }
}

/// Whether Docker can restart without stopping a container.
pub(crate) fn is_idle() -> bool {
    let format = "{{.ContainersRunning}} {{.ContainersPaused}} {{.LiveRestoreEnabled}}";
    docker(&["info", "--format", format]).is_ok_and(|state| survives_restart(&state))
}

/// The change that the kubelet's unit may make, for the operator's consent.
pub(super) fn change() -> Option<String> {
    with_limits(&read(Path::new(FILE))?, &Map::new())?;
    Some(format!("{FILE} will limit the size of containers' logs"))
}

fn read(path: &Path) -> Option<String> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Some(String::new()),
        other => other
            .inspect_err(|error| tracing::warn!(%error, "cannot read {FILE}, so it gets no limit for logs"))
            .ok(),
    }
}

/// Whether Docker runs, and its flags leave the logs to [`FILE`].
fn takes_options_from_file() -> bool {
    let pid = exec::systemctl(&["show", "--value", "--property=MainPID", "docker"]).unwrap_or_default();
    fs::read_to_string(format!("/proc/{}/cmdline", pid.trim())).is_ok_and(|line| leaves_logs_to_file(&line))
}

/// The words of `command_line` end with NUL.
fn leaves_logs_to_file(command_line: &str) -> bool {
    let words: Vec<&str> = command_line.split(['\0', '=']).collect();
    let conflicts = |pair: &[&str]| match pair[0] {
        "--log-opt" => true,
        "--log-driver" => pair[1] != DRIVER,
        "--config-file" => pair[1] != FILE,
        _ => false,
    };
    words[0].ends_with("dockerd") && !words.windows(2).any(conflicts)
}

/// Docker's file with the limits of the kubelet's file; `None` if it needs none, or is not understood.
fn with_limits(text: &str, kubelet: &Map<String, Value>) -> Option<String> {
    let mut file: Map<String, Value> =
        if text.trim().is_empty() { Map::new() } else { serde_json::from_str(text).ok()? };
    if file.get("log-driver").is_some_and(|driver| driver != DRIVER) {
        return None;
    }
    let options = file.entry("log-opts").or_insert_with(|| json!({})).as_object_mut()?;
    if options.contains_key("max-size") {
        return None;
    }
    let size = kubelet.get("containerLogMaxSize").and_then(Value::as_str).and_then(meta::quantity::milli);
    let bytes = size.map(|milli| milli / 1000).filter(|bytes| *bytes > 0).unwrap_or(MAX_BYTES);
    let files = kubelet.get("containerLogMaxFiles").and_then(Value::as_u64).unwrap_or(MAX_FILES).max(2);
    options.insert("max-size".into(), bytes.to_string().into());
    options.entry("max-file").or_insert_with(|| files.to_string().into());
    Some(format!("{:#}\n", Value::Object(file)))
}

/// `state` has the numbers of running and of paused containers, and whether Docker has `live-restore`.
fn survives_restart(state: &str) -> bool {
    matches!(state.split_whitespace().collect::<Vec<_>>()[..], ["0", "0", _] | [_, _, "true"])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docker_gets_the_kubelets_limits_unless_it_has_its_own() {
        let limited = |text: &str, kubelet: Value| {
            let text = with_limits(text, kubelet.as_object().unwrap())?;
            assert_eq!(with_limits(&text, &Map::new()), None);
            serde_json::from_str::<Value>(&text).ok()
        };
        assert_eq!(
            limited("", json!({})),
            Some(json!({"log-opts": {"max-size": "10485760", "max-file": "5"}}))
        );
        assert_eq!(
            limited(
                r#"{"debug": true, "log-opts": {"tag": "a"}}"#,
                json!({"containerLogMaxSize": "1Ki", "containerLogMaxFiles": 3})
            ),
            Some(json!({"debug": true, "log-opts": {"tag": "a", "max-size": "1024", "max-file": "3"}}))
        );
        for kept in [r#"{"log-opts": {"max-size": "1g"}}"#, r#"{"log-driver": "journald"}"#, "{", "[]"] {
            assert_eq!(limited(kept, json!({})), None, "{kept}");
        }
    }

    #[test]
    fn no_option_is_added_that_a_flag_contradicts() {
        for (line, expect) in [
            ("/usr/sbin/dockerd -H fd:// ", true),
            ("dockerd --log-driver json-file --config-file=/etc/docker/daemon.json ", true),
            ("dockerd --log-opt max-size=1m ", false),
            ("dockerd --log-driver=journald ", false),
            ("dockerd --config-file /srv/docker.json ", false),
            ("", false),
        ] {
            assert_eq!(leaves_logs_to_file(&line.replace(' ', "\0")), expect, "{line}");
        }
    }

    #[test]
    fn no_container_stops_for_the_limits() {
        let states = ["0 0 false\n", "3 0 true\n", "3 0 false\n", "0 1 false\n", ""];
        assert_eq!(states.map(survives_restart), [true, true, false, false, false]);
    }
}
