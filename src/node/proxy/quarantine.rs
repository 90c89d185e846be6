//! Keeps one bad object from blocking the rules of all others. A table is applied in one transaction. If nft
//! rejects it, the objects at fault are found by bisection with `nft --check`, excluded, and reported in the
//! log and by an Event.
//!
//! Invariants: no object is excluded if nft also rejects the table without any objects. Of two objects that
//! are rejected only together, the newer one is excluded. An object is checked again when it changes, and
//! after [`RECHECK_INTERVAL`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::tasks::contain;
use client::{EventType, NamespacedName, Recorder};
use kube::Resource;

use crate::Error;
use crate::nft::{Applied, KernelTable, validate};
use crate::table::Table;

/// Interval for rechecking an unchanged object: the cause may be in another object, such as an EndpointSlice.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
const PANIC: &str = "kube-proxy has failed on it because of a bug: see its log";

/// A kind of object from which rules are made.
pub(crate) trait Source: Resource<DynamicType = ()> {
    /// The effect of excluding an object, as reported to users.
    const CONSEQUENCE: &str;

    /// An error message if the object would produce too many rules.
    fn size_error(&self) -> Option<String> {
        None
    }
}

/// An excluded object.
struct Entry {
    resource_version: Option<String>,
    checked: Instant,
}

/// The objects that are excluded from one table.
pub(crate) struct Quarantine {
    entries: BTreeMap<NamespacedName, Entry>,
    recorder: Recorder,
}

impl Quarantine {
    pub(crate) fn new(recorder: Recorder) -> Self {
        Self { entries: BTreeMap::new(), recorder }
    }

    /// Applies the rules of all objects that nft accepts. `plan` is called with a list of objects, oldest
    /// first, and returns their table and an extra value. The extra value of the table that was finally
    /// applied is returned to the caller.
    pub(crate) async fn apply<K: Source, T>(
        &mut self,
        kernel: &mut KernelTable,
        objects: Vec<Arc<K>>,
        plan: impl Fn(&[Arc<K>]) -> (Table, T),
    ) -> Result<(Applied, T), Error> {
        let table_of = |objects: &[Arc<K>]| plan(objects).0;
        let mut admitted = self.admit(objects, &table_of).await?;
        let (table, value) = contain(|| plan(&admitted)).unwrap_or_else(|| {
            let panics = |object: &mut Arc<K>| contain(|| plan(std::slice::from_ref(object))).is_none();
            admitted.extract_if(.., panics).for_each(|object| self.exclude(&*object, PANIC));
            plan(&admitted)
        });
        match kernel.apply(table).await {
            Err(Error::Refused { message }) => tracing::warn!(message, "nft refused a transaction"),
            applied => return Ok((applied?, value)),
        }
        let (table, value) = plan(&self.bisect(&admitted, &table_of).await?);
        Ok((kernel.apply(table).await?, value))
    }

    /// The objects that are not excluded, oldest first.
    async fn admit<K: Source>(
        &mut self,
        mut objects: Vec<Arc<K>>,
        plan: &impl Fn(&[Arc<K>]) -> Table,
    ) -> Result<Vec<Arc<K>>, Error> {
        objects.sort_by(|a, b| age_order(&**a).cmp(&age_order(&**b)));
        let mut before = std::mem::take(&mut self.entries);
        let mut admitted = Vec::with_capacity(objects.len());
        for object in objects {
            let is_current = |entry: &Entry| {
                entry.resource_version == object.meta().resource_version
                    && entry.checked.elapsed() < RECHECK_INTERVAL
            };
            let reason = match (before.remove_entry(&NamespacedName::of(&*object)), object.size_error()) {
                (Some((name, entry)), _) if is_current(&entry) => {
                    self.entries.insert(name, entry);
                    continue;
                }
                (Some(_), None) => match contain(|| plan(std::slice::from_ref(&object))) {
                    Some(table) => validation_error(table).await?,
                    None => Some(PANIC.to_owned()),
                },
                (_, size_error) => size_error,
            };
            match reason {
                Some(reason) => self.exclude(&*object, &reason),
                None => admitted.push(object),
            }
        }
        Ok(admitted)
    }

    /// Returns the objects that nft accepts together, and excludes the others.
    async fn bisect<K: Source>(
        &mut self,
        objects: &[Arc<K>],
        plan: &impl Fn(&[Arc<K>]) -> Table,
    ) -> Result<Vec<Arc<K>>, Error> {
        validate(&plan(&[])).await?;
        let (mut accepted, mut groups) = (Vec::new(), vec![objects]);
        while let Some(group) = groups.pop() {
            let candidates = [accepted.as_slice(), group].concat();
            match (validation_error(plan(&candidates)).await?, group) {
                (None, _) | (_, []) => accepted = candidates,
                (Some(reason), [object]) => self.exclude(&**object, &reason),
                (Some(_), _) => {
                    let (older, newer) = group.split_at(group.len() / 2);
                    groups.extend([newer, older]);
                }
            }
        }
        Ok(accepted)
    }

    fn exclude<K: Source>(&mut self, object: &K, reason: &str) {
        let (name, message) = (NamespacedName::of(object), format!("{}: {reason}", K::CONSEQUENCE));
        tracing::error!(kind = %K::kind(&()), %name, "{message}");
        self.recorder.event(&client::reference(object), EventType::Warning, "RulesRefused", message);
        let resource_version = object.meta().resource_version.clone();
        self.entries.insert(name, Entry { resource_version, checked: Instant::now() });
    }
}

/// Sort key: the creation time, then the name.
fn age_order<K: Resource>(object: &K) -> impl Ord + '_ {
    let meta = object.meta();
    (&meta.creation_timestamp, &meta.namespace, &meta.name)
}

/// Why nft refuses a table, if it does.
async fn validation_error(table: Table) -> Result<Option<String>, Error> {
    match validate(&table).await {
        Err(Error::Refused { message }) => Ok(Some(format!("nft refuses its rules: {message}"))),
        other => other.map(|()| None),
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Service;
    use nix::sched::{CloneFlags, unshare};
    use serde_json::json;

    use super::*;

    /// A test Service. Its resourceVersion holds `rule`, the one nftables rule that the test generates for
    /// it.
    fn service(name: &str, rule: &str) -> Arc<Service> {
        Arc::new(
            serde_json::from_value(json!({"metadata": {"name": name, "resourceVersion": rule}})).unwrap(),
        )
    }

    fn plan(base: &str, services: &[Arc<Service>]) -> (Table, String) {
        let mut table = Table { name: "test", base: vec![base.to_owned()], ..Table::default() };
        for meta in services.iter().map(|service| service.metadata.clone()) {
            assert_ne!(meta.resource_version.as_deref(), Some("panic"), "planted");
            table.chains.insert(meta.name.unwrap(), vec![meta.resource_version.unwrap()]);
        }
        let mut names: Vec<String> = table.chains.keys().cloned().collect();
        names.sort();
        (table, names.concat())
    }

    /// Runs a test in a network namespace of its own; needs root.
    fn isolated(test: impl Future<Output = ()> + Send + 'static) {
        let thread = std::thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).expect("this test needs root");
            tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test);
        });
        thread.join().unwrap();
    }

    #[test]
    #[ignore = "needs root"]
    fn only_the_objects_at_fault_are_left_out() {
        isolated(async {
            let (mut kernel, mut quarantine) = (KernelTable::default(), Quarantine::new(Recorder::silent()));
            let mut apply = async |rules: [&str; 5]| {
                let services = ["a", "b", "c", "d", "e"].iter().zip(rules).map(|(n, rule)| service(n, rule));
                quarantine.apply(&mut kernel, services.rev().collect(), |some| plan("", some)).await.unwrap()
            };
            let (good, bad) = ("accept", "ip saddr != { } drop");
            assert_eq!(apply([good, bad, good, good, bad]).await, (Applied::Everything, "acd".into()));
            assert_eq!(apply(["drop", bad, good, good, bad]).await, (Applied::Difference, "acd".into()));
            assert_eq!(apply([good, good, good, good, "wrong"]).await, (Applied::Difference, "abcd".into()));
            assert_eq!(apply([good, good, good, "goto a", "goto z"]).await.1, "abcd");
            assert_eq!(apply([good, "panic", good, good, "panic"]).await.1, "acd");
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn no_object_is_blamed_for_the_rest_of_the_table() {
        isolated(async {
            let (mut kernel, mut quarantine) = (KernelTable::default(), Quarantine::new(Recorder::silent()));
            let services = vec![service("a", "accept")];
            let applied = quarantine.apply(&mut kernel, services, |some| plan("wrong", some)).await;
            assert!(matches!(applied, Err(Error::Refused { .. })));
            assert!(quarantine.entries.is_empty());
        });
    }
}
