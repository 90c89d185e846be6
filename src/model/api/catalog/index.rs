//! An index of resources by group and name, because one request makes about a dozen lookups.

use std::sync::Arc;

use meta::group::is_same_group;

use super::resource::Resource;

/// For each name, the groups that have it, each with its versions in the catalog's order.
#[derive(Debug, Default)]
pub(super) struct Index(foldhash::HashMap<String, Vec<Vec<Arc<Resource>>>>);

impl Index {
    pub(super) fn new(resources: &[Arc<Resource>], name: fn(&Resource) -> &String) -> Self {
        let mut index = Self::default();
        for resource in resources {
            let groups = index.0.entry(name(resource).clone()).or_default();
            match groups.iter_mut().find(|versions| versions[0].group == resource.group) {
                Some(versions) => versions.push(resource.clone()),
                None => groups.push(vec![resource.clone()]),
            }
        }
        index
    }

    /// The versions of a resource.
    pub(super) fn get(&self, group: &str, name: &str) -> &[Arc<Resource>] {
        let mut groups = self.0.get(name).into_iter().flatten();
        groups.find(|versions| is_same_group(&versions[0].group, group)).map_or(&[], Vec::as_slice)
    }
}
