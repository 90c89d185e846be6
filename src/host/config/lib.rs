//! The configuration of a host, and the components, flags and units that follow from it.

#![expect(missing_docs, reason = "a part of `host`, in which a name that is clear has no comment")]

pub mod backup;
pub mod balancer;
pub mod bucket;
pub mod change;
pub mod components;
pub mod flags;
pub mod flags_file;
#[cfg(test)]
mod formats;
pub mod hardening;
pub mod kubelet;
mod list;
pub mod no_proxy;
pub mod options;
pub mod parse_error;
pub mod paths;
pub mod registries;
pub mod runtime;
pub mod schema;
pub mod settings;
pub mod setup;
pub mod sources;
pub mod table;
pub mod time;
pub mod units;
pub mod values;

/// A path as one word for a shell, in quotes only if it needs them.
pub fn quoted(path: &std::path::Path) -> String {
    let text = path.to_string_lossy();
    shlex::try_quote(&text).unwrap_or_default().into_owned()
}
