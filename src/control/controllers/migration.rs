//! StorageVersionMigrations: writes all objects of a resource again, so that they are stored in the current version and
//! with the current encryption key.
//!
//! A migration succeeds only after one whole pass. After an error or a failover it starts again.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use meta::kinds::StorageVersionMigration;

use crate::{
    common::conditions,
    framework::{
        controller::{Action, Answer, Context, Controller, Key, Plan, Question, Target},
        store::{Change, Stores},
    },
};

/// The delay before discovery is tried again.
const RETRY_DELAY: std::time::Duration = std::time::Duration::from_secs(5);

pub(crate) struct Migrator;

fn conditions_of(migration: &StorageVersionMigration) -> &[Condition] {
    migration.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default()
}

fn is(migration: &StorageVersionMigration, kind: &str) -> bool {
    conditions_of(migration).iter().any(|one| one.type_ == kind && one.status == "True")
}

/// The write that makes `kind` the one true condition.
fn enter(context: &Context<'_>, migration: &StorageVersionMigration, kind: &str, message: String) -> Action {
    let reason = format!("StorageVersionMigration{}", if kind == "Running" { "InProgress" } else { kind });
    let mut all = conditions_of(migration).to_vec();
    conditions::set(
        &mut all,
        conditions::new("Running", kind == "Running", &reason, String::new(), context.now),
    );
    conditions::set(&mut all, conditions::new(kind, true, &reason, message, context.now));
    let patch =
        serde_json::json!({"metadata": {"uid": migration.metadata.uid}, "status": {"conditions": all}});
    Action::Patch { target: Target::of(migration), subresource: "status", patch }
}

impl Controller for Migrator {
    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.migrations.keys()
    }

    fn wake(&self, _: &Stores, change: &Change) -> Vec<Key> {
        match change {
            Change::StorageVersionMigration(d) if d.differs(|one| &one.metadata.uid) => vec![d.key()],
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let migration = context.stores.migrations.get(key);
        let Some(migration) = migration.filter(|one| !is(one, "Succeeded") && !is(one, "Failed")) else {
            return Plan::none();
        };
        let (wanted, retry) = (&migration.spec.resource, Plan { requeue: Some(RETRY_DELAY), ..Plan::none() });
        let (served, undiscovered) = match context.answers.get(&Question::Discover) {
            None => return Plan::ask(vec![Question::Discover]),
            Some(Answer::Resources(served, undiscovered)) => (served, undiscovered),
            Some(_) => return retry,
        };
        let Some(resource) =
            served.iter().find(|one| one.group == wanted.group && one.plural == wanted.resource)
        else {
            let why = format!(
                "the API server has no stored resource {:?} in the group {:?}",
                wanted.resource, wanted.group
            );
            let is_unsure = undiscovered.iter().any(|failure| failure.group() == wanted.group);
            return if is_unsure { retry } else { Plan::of(vec![enter(context, &migration, "Failed", why)]) };
        };
        let progress =
            context.failure.map(|why| format!("starting again after an error: {why}")).unwrap_or_default();
        Plan::of(vec![
            enter(context, &migration, "Running", progress),
            Action::Rewrite(resource.clone()),
            enter(context, &migration, "Succeeded", String::new()),
        ])
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use k8s_openapi::api::core::v1::Secret;
    use serde_json::{Value, json};

    use super::*;
    use crate::framework::controller::Undiscovered;
    use crate::framework::{
        controller::Resource,
        testing::{NOON, at, cluster_meta, context, load},
    };

    #[test]
    fn a_migration_ends_after_its_rewrite_or_without_its_resource() {
        let steps = |group: &str, resource: &str, status: Value| {
            let stores = Stores::default();
            let spec = json!({"resource": {"group": group, "resource": resource}});
            load::<StorageVersionMigration>(
                &stores,
                json!({"metadata": cluster_meta("m"), "spec": spec, "status": status}),
            );
            let version = if resource == "configmaps" { "v1" } else { "away.io/v1" };
            let found = Answer::Resources(
                vec![Resource::of::<Secret>()],
                vec![Undiscovered::new(version, "refused")],
            );
            let answers = HashMap::from([(Question::Discover, found)]);
            let plan = Migrator.reconcile(&context(&stores, &answers, at(NOON)), &Key::new("", "m"));
            let step = |action: &Action| match action {
                Action::Rewrite(resource) => resource.plural.to_string(),
                Action::Patch { patch, .. } => {
                    let all = patch["status"]["conditions"].as_array().unwrap().iter();
                    all.filter(|one| one["status"] == "True").filter_map(|one| one["type"].as_str()).collect()
                }
                other => panic!("{other:?}"),
            };
            (plan.actions.iter().map(step).collect::<Vec<_>>().join(" "), plan.requeue.is_some())
        };
        let only =
            |kind: &str| json!({"conditions": [conditions::new(kind, true, "R", String::new(), at(NOON))]});
        assert_eq!(steps("", "secrets", Value::Null), ("Running secrets Succeeded".into(), false));
        assert_eq!(steps("", "secrets", only("Running")), ("Running secrets Succeeded".into(), false));
        assert_eq!(steps("", "secrets", only("Succeeded")), (String::new(), false));
        assert_eq!(steps("", "nothings", Value::Null), ("Failed".into(), false));
        assert_eq!(steps("away.io", "things", Value::Null), (String::new(), true));
        assert_eq!(steps("", "configmaps", Value::Null), (String::new(), true));
    }
}
