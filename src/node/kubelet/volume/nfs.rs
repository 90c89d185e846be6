//! NFS volumes, mounted by mount(8) and its helper.

use std::path::Path;

use k8s_openapi::api::core::v1::NFSVolumeSource;
use volume_node::os::mountpoints::is_mounted;

use super::{files::make_private_dir, mount};
use crate::{Error, error::Result};

/// The directory of NFS volumes, below a pod's `volumes`.
pub(super) const PLUGIN: &str = "kubernetes.io~nfs";
/// Where mount(8) looks for its helpers.
const HELPER_PATHS: &str = "/sbin/mount.nfs";
const HELPER_MISSING: &str = "mount.nfs is not installed on this node: install the package nfs-common (Debian, Ubuntu), \
nfs-utils (Fedora, Red Hat, Arch) or nfs-client (SUSE)";

/// mount(8) passes the export to its helper without `--`, and interprets sources such as `LABEL=…` and paths.
fn source(export: &NFSVolumeSource) -> std::result::Result<String, String> {
    let (server, path) = (&export.server, &export.path);
    let is_plain = server.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_.:%[]".contains(letter));
    if server.is_empty() || server.starts_with('-') || !is_plain {
        return Err(format!("NFS server {server:?} is not a host name or an IP address"));
    }
    if !path.starts_with('/') || path.contains(char::is_control) {
        return Err(format!("NFS path {path:?} must be absolute and have no control characters"));
    }
    let needs_brackets = server.contains(':') && !server.starts_with('[');
    Ok(if needs_brackets { format!("[{server}]:{path}") } else { format!("{server}:{path}") })
}

fn arguments(
    export: &NFSVolumeSource,
    options: &[String],
    target: &Path,
) -> std::result::Result<Vec<String>, String> {
    let read_only = (export.read_only == Some(true)).then(|| "ro".to_owned());
    let options: Vec<String> = options.iter().cloned().chain(read_only).collect();
    mount::arguments("nfs", &options, &source(export)?, target)
}

/// Mounts the export at `target`, unless that is a mount point.
pub(super) async fn mount(export: &NFSVolumeSource, options: &[String], target: &Path) -> Result<()> {
    // A `stat` of the directory would hang if the server is unreachable.
    if is_mounted(target) {
        return Ok(());
    }
    let arguments = arguments(export, options, target).map_err(Error::Volume)?;
    make_private_dir(target)?;
    if !Path::new(HELPER_PATHS).exists() {
        return Err(Error::Volume(HELPER_MISSING.into()));
    }
    mount::run(&arguments, target).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_arguments() {
        let check = |server: &str, read_only: bool, options: &[&str], expect: &str| {
            let export =
                NFSVolumeSource { server: server.into(), path: "/data".into(), read_only: Some(read_only) };
            let options: Vec<String> = options.iter().map(|one| (*one).to_owned()).collect();
            assert_eq!(arguments(&export, &options, Path::new("/m")).unwrap().join(" "), expect);
        };
        check("files", false, &[], "-t nfs -- files:/data /m");
        check("files", true, &["soft", "vers=4.2"], "-t nfs -o soft,vers=4.2,ro -- files:/data /m");
        check("fd00::1", true, &[], "-t nfs -o ro -- [fd00::1]:/data /m");
    }

    #[test]
    fn only_checked_values_reach_mount() {
        for (server, path, options, expect) in [
            ("nfs-1.example.com", "/my data", "soft,vers=4.2,nolock", None),
            ("[fe80::1%eth0]", "/", "", None),
            ("-o", "/data", "", Some("not a host name")),
            ("LABEL=root", "/data", "", Some("not a host name")),
            ("/etc/x", "/data", "", Some("not a host name")),
            ("", "/data", "", Some("not a host name")),
            ("files", "data", "", Some("must be absolute")),
            ("files", "/a\nb", "", Some("control characters")),
            ("files", "/data", "soft,remount", Some("\"remount\" is not")),
            ("files", "/data", "X-mount.mkdir", Some("is not a mount option")),
        ] {
            let export = NFSVolumeSource { server: server.into(), path: path.into(), read_only: None };
            let error = arguments(&export, &[options.to_owned()], Path::new("/m")).err();
            let is_expected = error.as_ref().zip(expect).is_some_and(|(error, part)| error.contains(part));
            assert!(
                is_expected || (error.is_none() && expect.is_none()),
                "{server} {path} {options}: {error:?}"
            );
        }
    }
}
