//! Finds the files and programs that a configuration needs and that do not exist.

use std::path::Path;

use host_config::{components::COMPONENTS, options::Options, setup::Setup, sources::Sources};

use super::{ConfigError, Location, operator_flags};

/// The endings of the flags that name a file to read.
const INPUT_FLAGS: [&str; 7] = ["file", "config", "-conf", "-certificate", "-authority", "-cert", "-key"];
/// The flags with such an ending whose file a component creates, or can do without.
const OTHER_FLAGS: [&str; 2] = ["--network-policy-gate-file", "--bootstrap-kubeconfig"];

/// The missing files. Only commands ask: at a start, a file on a disk that is mounted late must not
/// invalidate the configuration.
pub(crate) fn missing_files(options: &Options, sources: &Sources, setup: &Setup) -> Vec<ConfigError> {
    let paths = &setup.host.paths;
    let pki = paths.pki();
    // Setup creates the certificates and kubeconfigs, and the kubelet its own files.
    let is_generated = |path: &Path| {
        let is_kubeconfig =
            path.starts_with(&paths.config) && path.extension().is_some_and(|end| end == "conf");
        (!pki.exists() && (path.starts_with(&pki) || is_kubeconfig)) || path.starts_with(&paths.kubelet)
    };
    let is_missing = |path: &Path| path.is_absolute() && !path.exists() && !is_generated(path);
    let missing = |location: Location, subject: &str, path: &Path| {
        let text = format!("{subject}: {} does not exist: create it, or correct the path", path.display());
        is_missing(path).then_some(ConfigError { location, text })
    };
    let mut found = Vec::new();
    for component in COMPONENTS.iter().filter(|component| component.runs_on(&setup.host)) {
        let program = component.program;
        for (location, word) in operator_flags(program, options, sources) {
            if let Some((flag, value)) = word.split_once('=')
                && is_input(flag)
            {
                found.extend(missing(location, &format!("{program}-arg {flag}"), Path::new(value)));
            }
        }
    }
    for (key, path) in [
        ("s3-credentials-file", &options.backup.s3_credentials_file),
        ("s3-ca-file", &options.backup.s3_ca_file),
    ] {
        let line = sources.line_of("backup", key);
        let (location, prefix) =
            line.map_or((Location::Option, "backup-"), |line| (Location::Config(Some(line)), ""));
        found.extend(path.as_deref().and_then(|path| missing(location, &format!("{prefix}{key}"), path)));
    }
    let location = sources
        .line_of("load-balancer-hook", "")
        .map_or(Location::Option, |line| Location::Config(Some(line)));
    found.extend(
        options.load_balancer_hook.as_deref().and_then(|path| missing(location, "load-balancer-hook", path)),
    );
    let is_master = setup.host.is_master();
    if let Some(why) = is_master.then(|| backup::check_encryption(&options.backup).err()).flatten() {
        found
            .push(ConfigError { location: Location::Config(sources.line_of("backup", "s3-age")), text: why });
    }
    found
}

fn is_input(flag: &str) -> bool {
    flag.starts_with("--")
        && INPUT_FLAGS.iter().any(|end| flag.ends_with(end))
        && !OTHER_FLAGS.contains(&flag)
}
