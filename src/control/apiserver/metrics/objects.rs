//! The numbers of stored objects, by resource.

use api::catalog::Resource;
use prometheus_client::{
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};

type Gauges<const N: usize> = Family<[(&'static str, String); N], Gauge>;

#[derive(Default)]
pub(super) struct Counts {
    objects: Gauges<2>,
    /// The same numbers under the name that Kubernetes 1.34 deprecated.
    stored: Gauges<1>,
    damaged: Gauges<1>,
}

impl Counts {
    pub(super) fn register(&self, registry: &mut Registry) {
        let help = "Number of stored objects, by resource";
        registry.register("apiserver_resource_objects", help, self.objects.clone());
        registry.register("apiserver_storage_objects", help, self.stored.clone());
        let help = "Number of stored objects that cannot be read, for resources that have any";
        registry.register("trireme_apiserver_damaged_objects", help, self.damaged.clone());
    }

    /// Replaces all series. Each item is a resource, the number of its objects, and that of its damaged ones.
    pub(super) fn set<'a>(&self, counts: impl Iterator<Item = (&'a Resource, usize, usize)>) {
        self.objects.clear();
        self.stored.clear();
        self.damaged.clear();
        for (Resource { group, plural, .. }, objects, damaged) in counts {
            let name = if group.is_empty() { plural.clone() } else { format!("{plural}.{group}") };
            let (apart, whole) =
                ([("group", group.clone()), ("resource", plural.clone())], [("resource", name)]);
            self.objects.get_or_create(&apart).set(objects as i64);
            self.stored.get_or_create(&whole).set(objects as i64);
            if damaged > 0 {
                self.damaged.get_or_create(&whole).set(damaged as i64);
            }
        }
    }
}
