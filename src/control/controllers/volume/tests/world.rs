//! A simulated cluster for the volume controllers. All of them plan from one snapshot, then their plans are applied in
//! turn, and stale writes are rejected.

use serde_json::{Value, json};

use super::super::{binder::Binder, ephemeral::Ephemeral, protection};
use crate::framework::{
    controller::{Action, Controller, Key, Plan, json as value},
    testing::{
        NOON, at, merge,
        server::{FakeServer, has_finalizers},
    },
};

#[derive(Default)]
pub(super) struct World {
    pub(super) server: FakeServer,
    /// The recorded events, and the delete requests sent to kubelets.
    pub(super) events: Vec<String>,
    /// Kubelets do not answer.
    pub(super) silent: bool,
}

impl World {
    /// Objects by kind and name; metadata is filled in.
    pub(super) fn new(objects: &[(&str, &str, Value)]) -> Self {
        let mut world = Self::default();
        for (kind, name, object) in objects {
            let namespace = matches!(*kind, "PersistentVolumeClaim" | "Pod").then_some("ns");
            let mut whole = json!({"metadata": {"name": name, "uid": format!("uid-{name}")}});
            if let Some(namespace) = namespace {
                whole["metadata"]["namespace"] = json!(namespace);
            }
            merge(&mut whole, object);
            world.server.put(kind, whole);
        }
        world
    }

    fn decide(&self, controller: &dyn Controller, key: &Key) -> Plan {
        self.server.plan(&self.server.stores, at(NOON), &|context| controller.reconcile(context, key))
    }

    /// Applies an action; `false` ends the plan.
    fn act(&mut self, action: Action) -> bool {
        match action {
            Action::Create { resource, object, outcome_events, .. } => {
                let name = object["metadata"]["name"].as_str().unwrap().to_owned();
                self.events.extend(
                    outcome_events.map(|a| format!("{}: {}", a.done.0, a.done.1.replace("{}", &name))),
                );
                self.server.put(&resource.kind, object);
            }
            Action::Update { target, subresource, object } => {
                return self.server.update(&target, subresource, object).is_ok();
            }
            Action::Delete { target, .. } => {
                let (kind, key) = (&*target.resource.kind, &target.key);
                if self.server.get(kind, key).is_some_and(has_finalizers) {
                    self.server.mark_terminating(kind, key, at(NOON));
                } else {
                    self.server.remove(kind, key);
                }
            }
            Action::AtNode { method, node, path, failed, .. } => {
                self.events.push(if self.silent {
                    failed.to_owned()
                } else {
                    format!("{method} {node} {path}")
                });
                return !self.silent;
            }
            Action::Event(event) => self.events.push(format!("{}: {}", event.reason, event.message)),
            other => panic!("{other:?}"),
        }
        true
    }

    /// Runs the controllers until nothing changes.
    pub(super) fn run_until_idle(&mut self) {
        let controllers: [&dyn Controller; 5] = [
            &Binder { provisions: true, retention: std::time::Duration::from_secs(60) },
            &protection::Claims::default(),
            &protection::Volumes,
            &protection::AttributesClasses,
            &Ephemeral,
        ];
        for _ in 0..20 {
            let before = self.server.version;
            let mut plans = Vec::new();
            for controller in controllers {
                let keys = controller.keys(&self.server.stores);
                plans.extend(keys.iter().map(|key| self.decide(controller, key)));
            }
            for plan in plans {
                let _ = plan.actions.into_iter().all(|action| self.act(action));
            }
            if self.server.version == before {
                self.events.sort();
                self.events.dedup();
                return;
            }
        }
        panic!("no end: {:?}", self.events);
    }

    /// One line per object: `claim a Bound v`, `volume v Bound ns/a`.
    pub(super) fn shows(&self) -> Vec<String> {
        let line = |kind: &str, object: &Value, other: String| {
            let phase = object["status"]["phase"].as_str().unwrap_or("Pending").to_owned();
            format!("{kind} {} {phase} {other}", object["metadata"]["name"].as_str().unwrap())
                .trim()
                .to_owned()
        };
        let claims = self.server.stores.pvcs.all().into_iter().map(|claim| {
            let claim = value(&*claim);
            line("claim", &claim, claim["spec"]["volumeName"].as_str().unwrap_or_default().to_owned())
        });
        let volumes = self.server.stores.pvs.all().into_iter().map(|volume| {
            let volume = value(&*volume);
            line(
                "volume",
                &volume,
                volume["spec"]["claimRef"]["name"].as_str().unwrap_or_default().to_owned(),
            )
        });
        claims.chain(volumes).collect()
    }
}
