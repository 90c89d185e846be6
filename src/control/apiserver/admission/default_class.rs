//! DefaultStorageClass and DefaultIngressClass: a new claim or Ingress that names no class gets the default one.

use std::{cmp::Reverse, sync::Arc};

use api::{
    Object,
    rules::storage::{CLASS, DEFAULT_CLASS},
};

use super::review::{Operation, Plugin, Review};

/// A kind whose objects have a class.
pub(super) struct DefaultClass {
    /// Group and plural of the objects, and of their classes.
    objects: (&'static str, &'static str),
    classes: (&'static str, &'static str),
    /// The field that names the class, and the deprecated annotation with the same purpose.
    field: &'static str,
    annotation: &'static str,
    /// The annotation that marks a class as the default.
    marker: &'static str,
}

pub(super) const STORAGE: DefaultClass = DefaultClass {
    objects: ("", "persistentvolumeclaims"),
    classes: ("storage.k8s.io", "storageclasses"),
    field: "spec.storageClassName",
    annotation: CLASS,
    marker: DEFAULT_CLASS,
};

pub(super) const INGRESS: DefaultClass = DefaultClass {
    objects: ("networking.k8s.io", "ingresses"),
    classes: ("networking.k8s.io", "ingressclasses"),
    field: "spec.ingressClassName",
    annotation: "kubernetes.io/ingress.class",
    marker: "ingressclass.kubernetes.io/is-default-class",
};

impl Plugin for DefaultClass {
    async fn admit(&self, review: &mut Review<'_>) -> api::Result<()> {
        if review.operation != Operation::Create || !review.is(self.objects.0, self.objects.1) {
            return Ok(());
        }
        let (server, catalog) = (review.scope.server, review.scope.server.catalog());
        // `--runtime-config` may have disabled the class resource.
        let classes = catalog.stored(self.classes.0, self.classes.1);
        if let (Some(object), Some(classes)) = (review.object.as_deref_mut(), classes) {
            self.set_default(object, &server.cached_list(classes, None));
        }
        Ok(())
    }
}

impl DefaultClass {
    /// Sets an unset field to the newest default class. An empty string is kept, because it explicitly means
    /// no class.
    fn set_default(&self, object: &mut Object, classes: &[Arc<Object>]) {
        let named = object.get(self.field).is_some_and(|name| !name.is_null());
        if named || object.annotation(self.annotation).is_some() {
            return;
        }
        let defaults = classes.iter().filter(|class| class.annotation(self.marker) == Some("true"));
        if let Some(class) = defaults.max_by_key(|class| (class.creation_timestamp(), Reverse(class.name())))
        {
            object.set(self.field, class.name());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn claims_get_the_default_class() {
        let class = |name: &str, time: &str, default: &str| {
            let meta =
                json!({"name": name, "creationTimestamp": time, "annotations": {(DEFAULT_CLASS): default}});
            Arc::new(Object::try_from(json!({"metadata": meta})).unwrap())
        };
        let classes = [
            class("old", "2026-01-01T00:00:00Z", "true"),
            class("b", "2026-01-02T00:00:00Z", "true"),
            class("a", "2026-01-02T00:00:00Z", "true"),
            class("other", "2026-01-03T00:00:00Z", "false"),
        ];
        let check = |claim: Value, classes: &[Arc<Object>], expect: Option<&str>| {
            let mut object = Object::try_from(claim.clone()).unwrap();
            STORAGE.set_default(&mut object, classes);
            assert_eq!(object.get("spec.storageClassName").and_then(Value::as_str), expect, "{claim}");
        };
        check(json!({"spec": {}}), &classes, Some("a"));
        check(json!({"spec": {}}), &classes[..1], Some("old"));
        check(json!({"spec": {}}), &classes[3..], None);
        check(json!({"spec": {"storageClassName": "mine"}}), &classes, Some("mine"));
        check(json!({"spec": {"storageClassName": ""}}), &classes, Some(""));
        check(json!({"metadata": {"annotations": {(CLASS): "x"}}, "spec": {}}), &classes, None);
    }
}
