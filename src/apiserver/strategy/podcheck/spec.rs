//! What the checks of a pod spec share: where the spec stands, and its containers.

use crate::strategy::values::list;
use api::{meta::field::Path, schema::defaults::pod::CONTAINERS};
use serde_json::{Map, Value};

pub(super) type Json = Map<String, Value>;

/// The kind of object that contains the spec.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    /// In a Pod.
    Pod,
    /// In a template, whose pods get their remaining defaults when they are created.
    Template,
}

/// All containers of a pod, each with its list name and field path, in Kubernetes' order.
pub(super) fn containers<'a>(
    spec: &'a Json,
    path: &'a Path,
) -> impl Iterator<Item = (&'static str, Path, &'a Json)> {
    CONTAINERS.into_iter().flat_map(move |field| {
        let numbered = list(spec, field).enumerate();
        numbered.filter_map(move |(i, c)| Some((field, path.child(field).index(i), c.as_object()?)))
    })
}
