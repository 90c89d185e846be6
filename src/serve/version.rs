//! The version that every component reports: the Kubernetes version, with Trireme's own as build metadata.

use std::sync::OnceLock;

/// The version of Kubernetes whose API is served.
pub const KUBERNETES: &str = "v1.35.0";

static VERSION: OnceLock<String> = OnceLock::new();

/// Sets the build metadata. The binary calls this, so that a new commit does not recompile the libraries.
pub fn set_build(build: &str) {
    VERSION.get_or_init(|| format!("{KUBERNETES}+trireme.{build}"));
}

/// For example `v1.35.0+trireme.0.1.0.3c951b7`.
#[must_use]
pub fn git_version() -> &'static str {
    VERSION.get().map_or(KUBERNETES, String::as_str)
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
