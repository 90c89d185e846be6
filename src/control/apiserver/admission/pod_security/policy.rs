//! A namespace's PodSecurity policy: a level and a version for each mode, from its
//! `pod-security.kubernetes.io/…` labels.

use api::{
    Object,
    meta::field::{FieldError, Path},
};
use std::fmt;

pub(super) const PREFIX: &str = "pod-security.kubernetes.io/";

/// A Pod Security Standard, the least strict first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    #[default]
    Privileged,
    Baseline,
    Restricted,
}

/// The Kubernetes version whose definition of a level applies: `v1.N` or `latest`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Version {
    #[default]
    Latest,
    Minor(u32),
}

/// A level at a specific version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LevelVersion {
    pub(super) level: Level,
    pub(super) version: Version,
}

pub(super) const BASELINE: LevelVersion = LevelVersion { level: Level::Baseline, version: Version::Latest };

/// The levels of a namespace. Violating `enforce` rejects the pod, `warn` adds a warning, and `audit` adds an
/// audit annotation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Policy {
    pub(super) enforce: LevelVersion,
    pub(super) warn: LevelVersion,
    pub(super) audit: LevelVersion,
}

impl fmt::Display for LevelVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.level {
            Level::Privileged => "privileged",
            Level::Baseline => "baseline",
            Level::Restricted => "restricted",
        })?;
        match self.version {
            Version::Latest => f.write_str(":latest"),
            Version::Minor(minor) => write!(f, ":v1.{minor}"),
        }
    }
}

impl Level {
    pub(super) fn parse(text: &str) -> Option<Self> {
        match text {
            "privileged" => Some(Self::Privileged),
            "baseline" => Some(Self::Baseline),
            "restricted" => Some(Self::Restricted),
            _ => None,
        }
    }
}

impl Version {
    pub(super) fn parse(text: &str) -> Option<Self> {
        if text == "latest" {
            return Some(Self::Latest);
        }
        let minor = text.strip_prefix("v1.")?;
        let plain = minor == "0" || (!minor.starts_with('0') && minor.bytes().all(|b| b.is_ascii_digit()));
        minor.parse().ok().filter(|_| plain).map(Self::Minor)
    }
}

impl Policy {
    /// The policy of a namespace, and the errors in its labels. An invalid `enforce` level counts as
    /// restricted; an invalid `warn` or `audit` level as privileged. A missing label is taken from `defaults`.
    pub(super) fn of(namespace: &Object, defaults: Self) -> (Self, Vec<FieldError>) {
        let mut errors = Vec::new();
        let mut level = |mode: &str| {
            let text = namespace.label(&format!("{PREFIX}{mode}"))?;
            let level = Level::parse(text);
            if level.is_none() {
                errors.push(label_error(mode, text, "must be one of privileged, baseline, restricted"));
            }
            Some(level)
        };
        let (enforce, warn, audit) = (level("enforce"), level("warn"), level("audit"));
        let mut version = |mode: &str| {
            let text = namespace.label(&format!("{PREFIX}{mode}"))?;
            let version = Version::parse(text);
            if version.is_none() {
                errors.push(label_error(mode, text, "must be \"latest\" or \"v1.x\""));
            }
            Some(version.unwrap_or_default())
        };
        let versions = (version("enforce-version"), version("warn-version"), version("audit-version"));
        let enforced = LevelVersion {
            level: enforce.map_or(defaults.enforce.level, |level| level.unwrap_or(Level::Restricted)),
            version: versions.0.unwrap_or(defaults.enforce.version),
        };
        let mut warned = LevelVersion {
            level: warn.map_or(defaults.warn.level, Option::unwrap_or_default),
            version: versions.1.unwrap_or(defaults.warn.version),
        };
        // Without a `warn` label, warn at the enforced level, because `enforce` does not apply to workloads.
        if warn.is_none() && enforce.flatten().is_some_and(|level| level > warned.level) {
            warned = LevelVersion { level: enforced.level, version: versions.1.unwrap_or(enforced.version) };
        }
        let audited = LevelVersion {
            level: audit.map_or(defaults.audit.level, Option::unwrap_or_default),
            version: versions.2.unwrap_or(defaults.audit.version),
        };
        (Self { enforce: enforced, warn: warned, audit: audited }, errors)
    }
}

fn label_error(label: &str, value: &str, why: &str) -> FieldError {
    let path = Path::new("metadata").child("labels").key(&format!("{PREFIX}{label}"));
    FieldError::invalid(&path, value, why)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn labels_become_a_policy() {
        let check = |labels: Value, enforce: &str, warn: &str, mistakes: &[&str]| {
            let labels: serde_json::Map<_, _> = labels
                .as_object()
                .unwrap()
                .iter()
                .map(|(k, v)| (format!("{PREFIX}{k}"), v.clone()))
                .collect();
            let namespace = Object::try_from(json!({"metadata": {"labels": labels}})).unwrap();
            let (policy, errors) = Policy::of(&namespace, Policy::default());
            assert_eq!((policy.enforce.to_string(), policy.warn.to_string()), (enforce.into(), warn.into()));
            assert_eq!(errors.iter().map(ToString::to_string).collect::<Vec<_>>(), mistakes);
        };
        check(json!({}), "privileged:latest", "privileged:latest", &[]);
        check(json!({"enforce": "baseline"}), "baseline:latest", "baseline:latest", &[]);
        check(
            json!({"enforce": "baseline", "enforce-version": "v1.24", "warn": "restricted"}),
            "baseline:v1.24",
            "restricted:latest",
            &[],
        );
        check(
            json!({"enforce": "baseline", "enforce-version": "v1.24"}),
            "baseline:v1.24",
            "baseline:v1.24",
            &[],
        );
        check(
            json!({"warn": "baseline", "audit": "restricted"}),
            "privileged:latest",
            "baseline:latest",
            &[],
        );
        check(
            json!({"enforce": "strict", "warn-version": "v1.07"}),
            "restricted:latest",
            "privileged:latest",
            &[
                "metadata.labels[pod-security.kubernetes.io/enforce]: Invalid value: \"strict\": must be one of privileged, baseline, restricted",
                "metadata.labels[pod-security.kubernetes.io/warn-version]: Invalid value: \"v1.07\": must be \"latest\" or \"v1.x\"",
            ],
        );
    }
}
