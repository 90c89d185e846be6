//! The limits on a tenant's names. They bound the work of its own writes, and the work that it adds to those of others.

use api::Object;
use serde_json::Value;

use super::{Names, objects::items};

/// The longest name in DNS.
pub(crate) const NAME_BYTES: usize = 253;
pub(crate) const PATH_BYTES: usize = 4096;
/// The names of one object, and the Secrets that one write may newly name.
pub(crate) const NAMES: usize = 1000;
/// The sum of [`entries`] in one namespace. These are read at each write, unlike the names in certificates.
pub(crate) const ENTRIES: usize = 10_000;

/// The reason why an object cannot have `names`, if it adds any to those that it has `kept`.
pub(crate) fn excess(subject: &str, names: &Names, kept: &Names) -> Option<String> {
    let longest = names.difference(kept).map(String::len).max()?;
    if longest > NAME_BYTES {
        return Some(format!("{subject} has a name of {longest} bytes, and DNS allows {NAME_BYTES}"));
    }
    let count = names.len();
    (count > NAMES).then(|| {
        format!("{subject} has {count} names, and the limit is {NAMES}. Split it, or ask an administrator")
    })
}

/// The length of the lists that the checks read in an Ingress, a Gateway or a route. An empty one counts as 1.
pub(crate) fn entries(object: &Object) -> usize {
    let lists = ["spec.hostnames", "spec.listeners", "spec.parentRefs", "spec.rules", "spec.tls"];
    let with_inner = |item: &Value| {
        let inner = [&item["hosts"], &item["http"]["paths"], &item["tls"]["certificateRefs"]];
        1 + inner.into_iter().map(|list| items(list).len()).sum::<usize>()
    };
    lists.iter().flat_map(|path| object.list_at(path)).map(with_inner).sum::<usize>().max(1)
}

/// The paths of an Ingress that are longer than [`PATH_BYTES`].
pub(crate) fn long_paths(ingress: &Object) -> Names {
    let paths = ingress.list_at("spec.rules").iter().flat_map(|rule| items(&rule["http"]["paths"]));
    let paths = paths.filter_map(|one| one["path"].as_str());
    paths.filter(|path| path.len() > PATH_BYTES).map(str::to_owned).collect()
}
