//! DefaultStorageClass: a claim that leaves its class to the cluster gets the default one.

use std::{cmp::Reverse, sync::Arc};

use api::{
    Object,
    storage::{CLASS, DEFAULT_CLASS},
};

use super::{Operation, Plugin, Review};

pub(crate) struct DefaultStorageClass;

#[async_trait::async_trait]
impl Plugin for DefaultStorageClass {
    async fn admit(&self, review: &mut Review<'_>) -> api::Result<()> {
        if review.operation != Operation::Create || !review.is("", "persistentvolumeclaims") {
            return Ok(());
        }
        let classes = review
            .scope
            .server
            .cached_list(&review.scope.server.resource("storage.k8s.io", "storageclasses"), None);
        if let Some(claim) = review.object.as_deref_mut() {
            choose(claim, &classes);
        }
        Ok(())
    }
}

/// Sets storageClassName to the newest default class. An empty storageClassName stays: it asks for no class.
fn choose(claim: &mut Object, classes: &[Arc<Object>]) {
    let named = claim.get("spec.storageClassName").is_some_and(|name| !name.is_null());
    if named || claim.annotation(CLASS).is_some() {
        return;
    }
    let defaults = classes.iter().filter(|class| class.annotation(DEFAULT_CLASS) == Some("true"));
    if let Some(class) = defaults.max_by_key(|class| (class.creation_timestamp(), Reverse(class.name()))) {
        claim.set("spec.storageClassName", class.name());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn which_class_a_claim_gets() {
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
            choose(&mut object, classes);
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
