//! Decides which devices of a resource a container gets. Pure.
//!
//! The devices of a pod's init containers go to its later containers first, because the scheduler counts them once.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::PodSpec;

use crate::podspec::{init_containers, resources::is_sidecar};

/// A container that has devices, as seen from the one that is starting.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Holder {
    /// Itself, or a container of its pod that never runs at the same time.
    Own,
    Other,
}

/// The relation of the container `other` to the container `name` of the same pod.
pub(super) fn holder(spec: &PodSpec, name: &str, other: &str) -> Holder {
    let inits = init_containers(spec);
    let place = |name: &str| inits.iter().position(|init| init.name == name).unwrap_or(inits.len());
    let has_ended = inits.get(place(name).min(place(other))).is_some_and(|first| !is_sidecar(first));
    if name == other || has_ended { Holder::Own } else { Holder::Other }
}

/// The devices among which a container's are chosen.
#[derive(Debug, Default, Eq, PartialEq)]
pub(super) struct Candidates {
    /// The healthy devices that the pod has already, and that the container can use.
    pub(super) reusable: Vec<String>,
    pub(super) free: Vec<String>,
}

impl Candidates {
    pub(super) fn new<'a>(healthy: impl Iterator<Item = &'a String>, held: &[(Holder, &String)]) -> Self {
        let ids = |holder: Holder| -> BTreeSet<&String> {
            held.iter().filter(|(by, _)| *by == holder).map(|(_, id)| *id).collect()
        };
        let (taken, own) = (ids(Holder::Other), ids(Holder::Own));
        let (reusable, free) =
            healthy.filter(|id| !taken.contains(id)).cloned().partition(|id| own.contains(id));
        Self { reusable, free }
    }

    pub(super) fn len(&self) -> usize {
        self.reusable.len() + self.free.len()
    }

    /// Whether there is more than one way to choose `count` devices.
    pub(super) fn leaves_choice(&self, count: usize) -> bool {
        self.reusable.len() < count && count < self.len()
    }

    /// Chooses `count` devices. Those among the `preferred` that are not free are ignored.
    pub(super) fn choose(&self, count: usize, preferred: &[String]) -> Option<BTreeSet<String>> {
        let mut chosen = BTreeSet::new();
        let preferred = preferred.iter().filter(|id| self.free.contains(id));
        for id in self.reusable.iter().chain(preferred).chain(&self.free) {
            if chosen.len() < count {
                chosen.insert(id.clone());
            }
        }
        (chosen.len() == count).then_some(chosen)
    }
}

#[cfg(test)]
mod tests {
    use super::{Holder::*, *};

    #[test]
    fn only_an_init_container_shares_devices_and_only_with_later_containers() {
        let sidecar = |name| serde_json::json!({"name": name, "restartPolicy": "Always"});
        let inits = serde_json::json!([sidecar("early"), {"name": "init"}, sidecar("late")]);
        let spec = serde_json::json!({"initContainers": inits, "containers": [{"name": "a"}, {"name": "b"}]});
        let spec: PodSpec = serde_json::from_value(spec).unwrap();
        let all = ["early", "init", "late", "a", "b"];
        let own = |name| {
            Vec::from_iter(all.into_iter().filter(|other| holder(&spec, name, other) == Own)).join(" ")
        };
        assert_eq!(all.map(own), ["early", "init late a b", "init late", "init a", "init b"]);
    }

    #[test]
    fn the_pods_own_devices_come_first_and_then_the_preferred_ones() {
        let ids = |text: &str| -> Vec<String> { text.chars().map(String::from).collect() };
        let check = |held: &[(Holder, &str)], count, preferred, expect: Option<&str>| {
            let held: Vec<_> = held.iter().map(|(by, id)| (*by, (*id).to_owned())).collect();
            let held: Vec<_> = held.iter().map(|(by, id)| (*by, id)).collect();
            let chosen = Candidates::new(ids("abcd").iter(), &held).choose(count, &ids(preferred));
            assert_eq!(chosen.map(String::from_iter).as_deref(), expect, "{held:?} {count} {preferred}");
        };
        check(&[], 2, "", Some("ab"));
        check(&[], 2, "dc", Some("cd"));
        check(&[(Other, "d")], 2, "dxcc", Some("ac"));
        check(&[(Own, "d")], 2, "bc", Some("bd"));
        check(&[(Own, "c"), (Own, "d")], 1, "", Some("c"));
        check(&[(Own, "a"), (Other, "a")], 1, "", Some("b"));
        check(&[(Own, "x")], 1, "", Some("a"));
        check(&[(Other, "a")], 4, "", None);
    }
}
