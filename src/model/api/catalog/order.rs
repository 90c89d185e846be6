//! The order in which clients prefer custom resources.

use std::cmp::Reverse;

use super::resource::Resource;

/// The result of [`version_priority`]. The greater one is preferred.
pub type VersionPriority = (u8, u32, u32, Reverse<String>);

/// The place of a custom resource: by group, then by version, then by name.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Place {
    group: String,
    within: Option<(Reverse<VersionPriority>, String, String)>,
}

impl Place {
    pub(super) fn of(resource: &Resource) -> Self {
        let within = Some((
            Reverse(version_priority(&resource.version)),
            resource.version.clone(),
            resource.plural.clone(),
        ));
        Self { group: resource.group.clone(), within }
    }

    /// The place before all resources of a group.
    pub(super) fn before(group: &str) -> Self {
        Self { group: group.into(), within: None }
    }
}

/// Kubernetes' version priority: GA before beta before alpha, newer before older, then all others by name.
#[must_use]
pub fn version_priority(name: &str) -> VersionPriority {
    let other = || (0, 0, 0, Reverse(name.to_owned()));
    let Some(rest) = name.strip_prefix('v') else { return other() };
    let digits = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
    let Ok(major) = rest[..digits].parse() else { return other() };
    let (level, minor) = match &rest[digits..] {
        "" => return (3, major, 0, Reverse(String::new())),
        text => match (text.strip_prefix("beta"), text.strip_prefix("alpha")) {
            (Some(minor), _) => (2, minor),
            (_, Some(minor)) => (1, minor),
            _ => return other(),
        },
    };
    minor.parse().map_or_else(|_| other(), |minor| (level, major, minor, Reverse(String::new())))
}
