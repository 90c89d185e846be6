//! The version that every component reports: the Kubernetes version, with Trireme's own as build metadata.

use std::sync::OnceLock;

/// The version of Kubernetes whose API is served.
pub const KUBERNETES: &str = "v1.37.0";

/// The annotation of the namespace `kube-system` that announces a rollback. Its value is the version of Kubernetes that
/// the masters return to. API servers report it as theirs, because a release refuses masters that are too new for it.
pub const ROLLBACK_ANNOTATION: &str = "trireme.io/rollback-to";

static VERSION: OnceLock<String> = OnceLock::new();

/// Sets the build metadata. The binary calls this, so that a new commit does not recompile the libraries.
pub fn set_build(build: &str) {
    VERSION.get_or_init(|| format!("{KUBERNETES}+trireme.{build}"));
}

/// For example `v1.37.0+trireme.1.0.0.1a2b3c4`.
#[must_use]
pub fn git_version() -> &'static str {
    VERSION.get().map_or(KUBERNETES, String::as_str)
}

/// The minor number of a version of Kubernetes, such as `v1.37.0+trireme.1.0.0`.
#[must_use]
pub fn minor_of(version: &str) -> Option<u16> {
    version.strip_prefix("v1.")?.split('.').next()?.parse().ok()
}

/// The minor number of [`KUBERNETES`].
#[must_use]
pub fn minor() -> &'static str {
    KUBERNETES.split('.').nth(1).unwrap_or_default()
}

/// This build's architecture in Go's naming (`GOARCH`), as used by labels, images and `/version`.
#[must_use]
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}
