//! An index of resources by group and name, because one request makes about a dozen lookups. Copies share all that they
//! do not change.

use std::sync::Arc;

use foldhash::fast::RandomState;
use meta::group::is_same_group;
use rpds::HashTrieMapSync;

use super::resource::Resource;

/// The groups that have a name, each with its versions in the order in which they were added.
type Groups = Vec<Vec<Arc<Resource>>>;

#[derive(Clone, Debug)]
pub(super) struct Index(HashTrieMapSync<String, Groups, RandomState>);

impl Default for Index {
    fn default() -> Self {
        Self(HashTrieMapSync::new_with_hasher_and_ptr_kind(RandomState::default()))
    }
}

impl Index {
    pub(super) fn add(&mut self, name: &str, resource: &Arc<Resource>) {
        let mut groups = self.0.get(name).cloned().unwrap_or_default();
        match groups.iter_mut().find(|versions| versions[0].group == resource.group) {
            Some(versions) => versions.push(resource.clone()),
            None => groups.push(vec![resource.clone()]),
        }
        self.0.insert_mut(name.into(), groups);
    }

    pub(super) fn remove(&mut self, name: &str, resource: &Arc<Resource>) {
        let Some(groups) = self.0.get_mut(name) else { return };
        groups.retain_mut(|versions| {
            versions.retain(|version| !Arc::ptr_eq(version, resource));
            !versions.is_empty()
        });
        if groups.is_empty() {
            self.0.remove_mut(name);
        }
    }

    /// The versions of a resource.
    pub(super) fn get(&self, group: &str, name: &str) -> &[Arc<Resource>] {
        let mut groups = self.groups(name).iter();
        groups.find(|versions| is_same_group(&versions[0].group, group)).map_or(&[], Vec::as_slice)
    }

    /// The versions of the resources with this name, by group.
    pub(super) fn groups(&self, name: &str) -> &[Vec<Arc<Resource>>] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }
}
