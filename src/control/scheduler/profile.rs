//! Scheduling profiles: the plug-ins, weights and arguments for each `schedulerName`.
//!
//! Invariants:
//! - Settings that the configuration omits have upstream's defaults.
//! - Profile names are unique.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use serve::flags::{ConfigError, invalid};

use crate::args::Args;
use crate::file::{ExtensionPoint, PluginFile, PluginSet, ProfileFile};
use crate::plugins::{ROWS, Row};
use crate::pod::{DEFAULT_SCHEDULER, PendingPod};

/// A plug-in that upstream enables by default, and its extension points.
type DefaultPlugin = (&'static str, &'static [ExtensionPoint]);

const FILTER: &[ExtensionPoint] = &[ExtensionPoint::PreFilter, ExtensionPoint::Filter];
const FILTER_AND_SCORE: &[ExtensionPoint] =
    &[ExtensionPoint::PreFilter, ExtensionPoint::Filter, ExtensionPoint::PreScore, ExtensionPoint::Score];

/// All plug-ins, with the cheap filters first. Those that are not in [`ROWS`] are implemented elsewhere:
/// scheduling gates and sorting in the queue; gang scheduling, preemption and binding in their own modules.
const PLUGINS: &[DefaultPlugin] = &[
    ("SchedulingGates", &[ExtensionPoint::PreEnqueue]),
    ("PrioritySort", &[ExtensionPoint::QueueSort]),
    ("NodeUnschedulable", FILTER),
    ("NodeName", FILTER),
    ("TaintToleration", FILTER_AND_SCORE),
    ("NodeAffinity", FILTER_AND_SCORE),
    ("NodePorts", FILTER),
    ("NodeResourcesFit", FILTER_AND_SCORE),
    ("VolumeRestrictions", FILTER),
    ("NodeVolumeLimits", FILTER),
    (
        "VolumeBinding",
        &[
            ExtensionPoint::PreFilter,
            ExtensionPoint::Filter,
            ExtensionPoint::PreScore,
            ExtensionPoint::Score,
            ExtensionPoint::Reserve,
            ExtensionPoint::PreBind,
        ],
    ),
    ("VolumeZone", FILTER),
    ("PodTopologySpread", FILTER_AND_SCORE),
    ("InterPodAffinity", FILTER_AND_SCORE),
    (
        "DynamicResources",
        &[
            ExtensionPoint::PreFilter,
            ExtensionPoint::Filter,
            ExtensionPoint::Reserve,
            ExtensionPoint::PreBind,
        ],
    ),
    ("NodeResourcesBalancedAllocation", &[ExtensionPoint::PreScore, ExtensionPoint::Score]),
    ("ImageLocality", &[ExtensionPoint::PreScore, ExtensionPoint::Score]),
    ("DefaultPreemption", &[ExtensionPoint::PostFilter]),
    ("GangScheduling", &[ExtensionPoint::PreEnqueue, ExtensionPoint::Reserve, ExtensionPoint::Permit]),
    ("DefaultBinder", &[ExtensionPoint::Bind]),
];

/// Upstream plug-ins that this scheduler lacks. Disabling them is accepted and has no effect.
const UNIMPLEMENTED: &[&str] = &["NodeDeclaredFeatures"];

/// A plug-in as one profile configures it.
#[derive(Clone, Copy)]
pub(crate) struct ConfiguredPlugin {
    pub(crate) row: &'static Row,
    /// Whether the plug-in is enabled as a filter.
    pub(crate) filters: bool,
    /// The weight of its score; 0 disables scoring.
    pub(crate) weight: i64,
}

/// Plug-ins, with their weights and arguments, for the pods of one scheduler name.
#[derive(Clone)]
pub struct Profile {
    pub(crate) rules: Vec<ConfiguredPlugin>,
    pub(crate) args: Args,
    /// `percentageOfNodesToScore`; 0 adapts to the size of the cluster.
    pub(crate) percentage: usize,
    /// Whether preemption is enabled.
    pub(crate) preempts: bool,
    /// Whether the GangScheduling plug-in is enabled. It also needs its feature gate.
    pub(crate) gangs: bool,
    /// Whether a pod waits for its claims to be bound.
    pub(crate) binds_volumes: bool,
    /// Whether a pod's ResourceClaims are allocated before it is bound.
    pub(crate) allocates_devices: bool,
}

impl std::fmt::Debug for Profile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let rules = self.rules.iter().map(|rule| (rule.row.name, rule.filters, rule.weight));
        f.debug_list().entries(rules).finish()
    }
}

impl Default for Profile {
    fn default() -> Self {
        Self::of(&BTreeMap::new(), Args::default(), 0)
    }
}

impl Profile {
    fn of(plugins: &BTreeMap<ExtensionPoint, PluginSet>, args: Args, percentage: usize) -> Self {
        let [filters, scores] =
            [ExtensionPoint::Filter, ExtensionPoint::Score].map(|point| enabled(plugins, point));
        let weight =
            |name: &str| scores.iter().find(|(other, _)| *other == name).map_or(0, |(_, weight)| *weight);
        let row = |name: &str| ROWS.iter().find(|row| row.name == name);
        let filtering = filters.iter().filter_map(|(name, _)| row(name));
        let scoring = scores.iter().filter(|(name, _)| filters.iter().all(|(other, _)| other != name));
        let rules = filtering
            .map(|row| ConfiguredPlugin { row, filters: true, weight: weight(row.name) })
            .chain(scoring.filter_map(|(name, weight)| {
                Some(ConfiguredPlugin { row: row(name)?, filters: false, weight: *weight })
            }));
        let has = |point: ExtensionPoint, name: &str| {
            enabled(plugins, point).iter().any(|(other, _)| *other == name)
        };
        Self {
            rules: rules.collect(),
            args,
            percentage,
            preempts: has(ExtensionPoint::PostFilter, "DefaultPreemption"),
            gangs: has(ExtensionPoint::Permit, "GangScheduling"),
            binds_volumes: has(ExtensionPoint::Reserve, "VolumeBinding")
                && has(ExtensionPoint::PreBind, "VolumeBinding"),
            allocates_devices: has(ExtensionPoint::Reserve, "DynamicResources")
                && has(ExtensionPoint::PreBind, "DynamicResources"),
        }
    }

    /// Whether the queueing hints report every event that may help a rejected pod. Hints do not see the
    /// plug-in arguments, so they miss events if resources are ignored.
    pub(crate) fn has_exact_hints(&self) -> bool {
        self.args.fit.ignored_resources.is_empty() && self.args.fit.ignored_resource_groups.is_empty()
    }
}

/// The plug-ins at an extension point, with their weights, in order: those enabled at the point itself, those
/// enabled by `multiPoint`, then the defaults. `enabled` overrides `disabled`.
fn enabled(plugins: &BTreeMap<ExtensionPoint, PluginSet>, point: ExtensionPoint) -> Vec<(&'static str, i64)> {
    let (own, multi) = (plugins.get(&point), plugins.get(&ExtensionPoint::MultiPoint));
    let off = |set: Option<&PluginSet>, name: &str| {
        set.is_some_and(|set| set.disabled.iter().any(|plugin| plugin.name == "*" || plugin.name == name))
    };
    let find = |plugin: &PluginFile| {
        let (name, points) = PLUGINS.iter().find(|(name, _)| *name == plugin.name)?;
        points.contains(&point).then_some((*name, plugin.weight.max(1)))
    };
    let listed = |set: Option<&PluginSet>| -> Vec<_> {
        set.into_iter().flat_map(|set| &set.enabled).filter_map(find).collect()
    };
    let weight = |name: &str| ROWS.iter().find(|row| row.name == name).map_or(0, |row| row.weight);
    let defaults = PLUGINS.iter().filter(|(_, points)| points.contains(&point));
    let defaults = defaults.filter(|(name, _)| !off(multi, name)).map(|(name, _)| (*name, weight(name)));
    let mut all = listed(own);
    for (name, weight) in listed(multi).into_iter().chain(defaults) {
        if !off(own, name) && all.iter().all(|(other, _)| *other != name) {
            all.push((name, weight));
        }
    }
    all
}

/// All profiles, by scheduler name.
#[derive(Clone, Debug)]
pub(crate) struct Profiles(BTreeMap<String, Arc<Profile>>);

impl Default for Profiles {
    fn default() -> Self {
        Self([(DEFAULT_SCHEDULER.to_owned(), Arc::default())].into())
    }
}

impl Profiles {
    /// Validates the profiles of a configuration. `percentage` is the default for `percentageOfNodesToScore`;
    /// `ignored` lists the extended resources that only extenders check.
    pub(crate) fn new(
        files: Vec<ProfileFile>,
        percentage: usize,
        ignored: &[String],
    ) -> Result<Self, ConfigError> {
        let files = if files.is_empty() { vec![ProfileFile::default()] } else { files };
        let mut profiles = BTreeMap::new();
        let several = files.len() > 1;
        for (i, file) in files.into_iter().enumerate() {
            let path = format!("profiles[{i}]");
            let name = match &file.scheduler_name {
                Some(name) if !name.is_empty() => name.clone(),
                _ if several => {
                    return Err(invalid_field(
                        &path,
                        "schedulerName",
                        "Required value: give each profile its own",
                    ));
                }
                _ => DEFAULT_SCHEDULER.to_owned(),
            };
            let profile = profile(file, &path, &name, percentage, ignored)?;
            if profiles.insert(name.clone(), Arc::new(profile)).is_some() {
                let why = format!("Duplicate value: {name:?}: give each profile a name of its own");
                return Err(invalid_field(&path, "schedulerName", &why));
            }
        }
        Ok(Self(profiles))
    }

    /// The profile for the pod's `schedulerName`.
    pub(crate) fn of(&self, pod: &PendingPod) -> Option<&Arc<Profile>> {
        self.0.get(pod.scheduler_name())
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }
}

fn invalid_field(path: &str, field: &str, why: &str) -> ConfigError {
    invalid(format!("{path}.{field}").trim_start_matches('.'), why)
}

fn profile(
    file: ProfileFile,
    path: &str,
    name: &str,
    percentage: usize,
    ignored: &[String],
) -> Result<Profile, ConfigError> {
    for (point, set) in &file.plugins {
        check_plugins(*point, set)
            .map_err(|why| invalid_field(path, &format!("plugins.{}", point.name()), &why))?;
    }
    let mut args = Args::default();
    for (i, config) in file.plugin_config.iter().enumerate() {
        let field = format!("pluginConfig[{i}]");
        if file.plugin_config[..i].iter().any(|other| other.name == config.name) {
            return Err(invalid_field(path, &field, &format!("Duplicate value: {:?}", config.name)));
        }
        extension_points(&config.name).map_err(|why| invalid_field(path, &field, &why))?;
        let set = args.set(&config.name, config.args.clone());
        set.map_err(|why| invalid_field(path, &format!("{field}.args"), &format!("{}: {why}", config.name)))?;
    }
    args.fit.ignored_resources.extend_from_slice(ignored);
    for (point, kind) in [(ExtensionPoint::QueueSort, "queue sort"), (ExtensionPoint::Bind, "bind")] {
        if enabled(&file.plugins, point).is_empty() {
            let default =
                PLUGINS.iter().find(|(_, points)| points.contains(&point)).map_or("", |(name, _)| *name);
            let why = format!(
                "at least one {kind} plugin is needed for profile with scheduler name {name:?}: enable {default}"
            );
            return Err(invalid_field(path, &format!("plugins.{}", point.name()), &why));
        }
    }
    let own = file.percentage_of_nodes_to_score.map(|own| percentage_of_nodes(path, own)).transpose()?;
    Ok(Profile::of(&file.plugins, args, own.unwrap_or(percentage)))
}

/// Validates the `percentageOfNodesToScore` of the object at `path`.
pub(crate) fn percentage_of_nodes(path: &str, value: i64) -> Result<usize, ConfigError> {
    usize::try_from(value).ok().filter(|value| *value <= 100).ok_or_else(|| {
        let why = format!("Invalid value: {value}: not in valid range [0, 100]");
        invalid_field(path, "percentageOfNodesToScore", &why)
    })
}

fn check_plugins(point: ExtensionPoint, set: &PluginSet) -> Result<(), String> {
    for (i, plugin) in set.enabled.iter().enumerate() {
        let name = &plugin.name;
        let points = extension_points(name)?;
        if point != ExtensionPoint::MultiPoint && !points.contains(&point) {
            return Err(format!("plugin {name:?} does not extend this point: remove it here"));
        }
        if !(0..=i64::from(i32::MAX) / 100).contains(&plugin.weight) {
            return Err(format!("weight of {name:?}: Invalid value: {}: give a positive one", plugin.weight));
        }
        if set.enabled[..i].iter().any(|other| other.name == *name) {
            return Err(format!("plugin {name:?} already registered: name it once"));
        }
    }
    let unknown = |plugin: &&PluginFile| plugin.name != "*" && !UNIMPLEMENTED.contains(&plugin.name.as_str());
    set.disabled.iter().filter(unknown).try_for_each(|plugin| extension_points(&plugin.name).map(drop))
}

/// The extension points of a plug-in; an error if the plug-in is unknown.
fn extension_points(name: &str) -> Result<&'static [ExtensionPoint], String> {
    PLUGINS.iter().find(|(known, _)| *known == name).map(|(_, points)| *points).ok_or_else(|| {
        let names: Vec<&str> = PLUGINS.iter().map(|(name, _)| *name).collect();
        format!("plugin {name:?} does not exist: the available plugins are {}", names.join(", "))
    })
}
