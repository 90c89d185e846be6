//! The PersistentVolumes, indexed so that a node is judged by the volumes that can be on it.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolume;
use meta::rules::{local_volume::hosts, storage::claim_of};

type ByName = BTreeMap<String, Arc<PersistentVolume>>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Group {
    /// Volumes that name this host alone.
    On(String),
    /// Unclaimed volumes that need this host name; with `None`, all other unclaimed ones.
    Unclaimed(Option<String>),
}

#[derive(Clone, Debug, Default)]
pub(super) struct Volumes {
    all: ByName,
    groups: BTreeMap<Group, ByName>,
}

fn groups(volume: &PersistentVolume) -> impl Iterator<Item = Group> + use<> {
    let host = if let [host] = hosts(volume) { Some(host.clone()) } else { None };
    let required = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    let has_one_term = required.is_some_and(|required| required.node_selector_terms.len() == 1);
    let unclaimed =
        claim_of(volume).is_none().then(|| Group::Unclaimed(host.clone().filter(|_| has_one_term)));
    host.map(Group::On).into_iter().chain(unclaimed)
}

impl Volumes {
    /// Adds, updates or removes (`None`) a volume.
    pub(super) fn set(&mut self, name: &str, volume: Option<&Arc<PersistentVolume>>) {
        for group in self.all.remove(name).into_iter().flat_map(|old| groups(&old)) {
            if self.groups.get_mut(&group).is_some_and(|all| all.remove(name).is_some() && all.is_empty()) {
                self.groups.remove(&group);
            }
        }
        let Some(volume) = volume else { return };
        for group in groups(volume) {
            self.groups.entry(group).or_default().insert(name.to_owned(), volume.clone());
        }
        self.all.insert(name.to_owned(), volume.clone());
    }

    pub(super) fn get(&self, name: &str) -> Option<&Arc<PersistentVolume>> {
        self.all.get(name)
    }

    fn group<'a>(&'a self, group: &Group) -> impl Iterator<Item = &'a Arc<PersistentVolume>> + use<'a> {
        self.groups.get(group).into_iter().flat_map(BTreeMap::values)
    }

    pub(super) fn on(&self, host: &str) -> impl Iterator<Item = &PersistentVolume> {
        self.group(&Group::On(host.to_owned())).map(Arc::as_ref)
    }

    /// The unclaimed volumes that a node with this host name may match.
    pub(super) fn unclaimed<'a>(
        &'a self,
        host: Option<&String>,
    ) -> impl Iterator<Item = &'a Arc<PersistentVolume>> + use<'a> {
        let own = host.map(|host| self.group(&Group::Unclaimed(Some(host.clone()))));
        own.into_iter().flatten().chain(self.group(&Group::Unclaimed(None)))
    }
}
