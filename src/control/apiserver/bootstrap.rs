//! Creates the objects that every cluster starts with: system namespaces, the RBAC bootstrap policy, priority
//! classes, priority levels and FlowSchemas, the default ServiceCIDR, and the ConfigMap
//! `extension-apiserver-authentication`.
//!
//! [`reconcile()`] runs at every start, possibly on several servers at once. It adds missing parts to an
//! existing object and keeps users' edits. A role with `rbac.authorization.kubernetes.io/autoupdate: "false"`
//! is left alone.

pub(crate) mod flow;
mod objects;
pub(crate) mod reconcile;

use std::sync::Arc;

use api::Object;
use api::meta::status::Reason;
use futures::{StreamExt, TryStreamExt};

use crate::{
    roles::{cluster_roles, controllers, policy},
    server::Server,
    verbs::own::OwnWrites,
};

/// Maximum number of concurrent writes.
const MAX_CONCURRENCY: usize = 16;

/// The bootstrap objects of one resource.
struct ObjectSet {
    group: &'static str,
    plural: &'static str,
    objects: fn(&Server) -> Vec<Object>,
    /// Adds missing parts to an existing object. Returns it unchanged if nothing is missing.
    complete: fn(Object, &Object) -> Object,
}

const RBAC: &str = "rbac.authorization.k8s.io";

/// In creation order: namespaces before namespaced objects, roles before their bindings.
const OBJECT_SETS: &[ObjectSet] = &[
    ObjectSet {
        group: "",
        plural: "namespaces",
        objects: |_| objects::namespaces(),
        complete: keep_existing,
    },
    ObjectSet {
        group: RBAC,
        plural: "clusterroles",
        objects: |_| cluster_roles(),
        complete: reconcile::role,
    },
    ObjectSet {
        group: RBAC,
        plural: "clusterrolebindings",
        objects: |_| cluster_bindings(),
        complete: reconcile::binding,
    },
    ObjectSet {
        group: RBAC,
        plural: "roles",
        objects: |_| policy::ROLES.iter().map(|row| row.to_object()).collect(),
        complete: reconcile::role,
    },
    ObjectSet {
        group: RBAC,
        plural: "rolebindings",
        objects: |_| policy::BINDINGS.iter().map(|row| row.to_object()).collect(),
        complete: reconcile::binding,
    },
    ObjectSet {
        group: "scheduling.k8s.io",
        plural: "priorityclasses",
        objects: |_| objects::priority_classes(),
        complete: keep_existing,
    },
    ObjectSet {
        group: "flowcontrol.apiserver.k8s.io",
        plural: "prioritylevelconfigurations",
        objects: |_| flow::levels(),
        complete: keep_existing,
    },
    ObjectSet {
        group: "flowcontrol.apiserver.k8s.io",
        plural: "flowschemas",
        objects: |_| flow::schemas(),
        complete: keep_existing,
    },
    ObjectSet {
        group: "networking.k8s.io",
        plural: "servicecidrs",
        objects: |server| vec![objects::service_cidr(server.config())],
        complete: objects::ready_cidr,
    },
    ObjectSet {
        group: "",
        plural: "configmaps",
        objects: |server| vec![objects::authentication(server.config())],
        complete: objects::merge_data,
    },
];

fn keep_existing(existing: Object, _: &Object) -> Object {
    existing
}

fn cluster_roles() -> Vec<Object> {
    let system = cluster_roles::CLUSTER_ROLES.iter().map(|row| row.to_object());
    system.chain(controllers::CONTROLLERS.iter().map(controllers::Row::role)).collect()
}

fn cluster_bindings() -> Vec<Object> {
    let system = policy::CLUSTER_BINDINGS.iter().map(|row| row.to_object());
    system.chain(controllers::CONTROLLERS.iter().map(controllers::Row::binding)).collect()
}

/// Creates or completes all bootstrap objects. Stops at the first error and is safe to call again.
pub(crate) async fn reconcile(server: &Arc<Server>) -> api::Result<()> {
    for set in OBJECT_SETS {
        let objects = (set.objects)(server);
        futures::stream::iter(objects)
            .map(Ok)
            .try_for_each_concurrent(MAX_CONCURRENCY, |wanted| ensure(server, set, wanted))
            .await?;
    }
    Ok(())
}

async fn ensure(server: &Server, set: &ObjectSet, wanted: Object) -> api::Result<()> {
    let resource = server.resource(set.group, set.plural);
    let (namespace, name) = (wanted.namespace().to_owned(), wanted.name().to_owned());
    if server.cached_get(&resource, &namespace, &name).is_none() {
        match server.create(&resource, wanted.clone()).await {
            // A create ignores the status, which the update below sets.
            Ok(created) if (set.complete)(created.clone(), &wanted) == created => return Ok(()),
            Ok(_) => {}
            Err(error) if error.reason() == Reason::AlreadyExists => {}
            Err(error) => return Err(error),
        }
    }
    let cached = server.cached_get(&resource, &namespace, &name);
    if cached.is_some_and(|existing| (set.complete)((*existing).clone(), &wanted) == *existing) {
        return Ok(());
    }
    let complete = |existing: Object| Ok((set.complete)(existing, &wanted));
    match server.update_with(&resource, &namespace, &name, complete).await {
        // A user deleted the object concurrently. The next start recreates it.
        Err(error) if error.reason() == Reason::NotFound => Ok(()),
        done => done.map(drop),
    }
}
