//! Parsing of flag values in the formats of Kubernetes and etcd, loading of configuration files, and the
//! errors of both.

use serde::de::DeserializeOwned;
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

/// Why a component's configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A flag or a field of the configuration file is invalid.
    #[error("{what}: {why}")]
    Value {
        /// The flag or field.
        what: String,
        /// Why it is invalid.
        why: String,
    },
    /// The configuration file cannot be read.
    #[error("cannot read the configuration file {}: check --config", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The operating system's reason.
        source: std::io::Error,
    },
}

/// The error for an invalid flag or field.
#[must_use]
pub fn invalid(what: &str, why: &str) -> ConfigError {
    ConfigError::Value { what: what.to_owned(), why: why.to_owned() }
}

/// Parses the configuration file, or returns the default if `path` is `None`.
///
/// # Errors
/// When the file cannot be read or parsed.
pub fn file<T: DeserializeOwned + Default>(path: Option<&Path>) -> Result<T, ConfigError> {
    let Some(path) = path else { return Ok(T::default()) };
    let text = std::fs::read_to_string(path)
        .map_err(|source| ConfigError::File { path: path.to_owned(), source })?;
    // Omit the parser's snippet of the file, which may contain a private key.
    serde_saphyr::from_str(&text).map_err(|error| {
        invalid(&format!("{} is not usable", path.display()), &error.without_snippet().to_string())
    })
}

/// A duration as Go writes it: `10s`, `1m30s`, `1.5h`, `500ms`, `0`. Negative durations are refused.
pub fn duration(text: &str) -> Result<Duration, String> {
    let seconds = if text == "0" { Some(0.0) } else { go_duration::seconds(text) };
    let parsed = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    parsed
        .ok_or_else(|| format!("time: invalid duration \"{text}\": expected for example 10s, 1m30s or 500ms"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_as_go_writes_them() {
        let check = |text: &str, millis: Option<u128>| {
            assert_eq!(duration(text).ok().map(|d| d.as_millis()), millis, "{text}");
        };
        check("10s", Some(10_000));
        check("1m30s", Some(90_000));
        check("500ms", Some(500));
        check("1.5h", Some(5_400_000));
        check("0", Some(0));
        for bad in ["", "5", "s", "-1s", "1x", "1s2"] {
            check(bad, None);
        }
    }

    #[test]
    fn fuzz_durations() {
        support::fuzz::text(["0", "1h30m", "1.5s", "5ms4µs3us2ns"], |text| {
            let Ok(parsed) = duration(text) else { return };
            assert_eq!(duration(&format!("{}s", parsed.as_secs_f64())), Ok(parsed));
        });
    }
}
