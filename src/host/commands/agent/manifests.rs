//! Applies the objects in this master's manifest files with server-side apply, and applies them again when
//! they drift. Only the objects of the built-in Ingress controller are ever deleted, when it is turned off.
//!
//! An object is applied again only when its manifest or its resourceVersion has changed, so a pass over
//! up-to-date add-ons only reads metadata. An empty folder causes no passes.

use std::{
    collections::{BTreeMap, HashMap, btree_map::Entry},
    fs,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use client::RequestError;
use cluster::{
    addons::{
        Claim, FIELD_MANAGER, Failure, Record, Records, ingress,
        manifest::{Manifest, Object},
    },
    api::connect,
};
use host_base::{Error, Result};
use host_config::{paths::ADDONS_DIR, settings::Ingress};
use jiff::Timestamp;
use kube::{
    Api, Client,
    api::{ApiResource, DeleteParams, DynamicObject, ObjectMeta, Patch, PatchParams},
    core::GroupVersionKind,
    discovery::{Scope, pinned_kind},
};
use machine::{
    records::setup,
    watched_dir::{self, FileVersion},
};
use serde_json::{Value, json, value::to_raw_value};
use tokio::time::timeout;

const EXTENSIONS: [&str; 3] = [".yaml", ".yml", ".json"];
/// The shortest pause between retries.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How often objects are checked for drift, and the longest pause between retries.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// The request timeout, longer than an admission webhook may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(35);

/// The folder's files by relative path.
type Files = BTreeMap<String, (FileVersion, Arc<Manifest>)>;

/// The state between passes.
#[derive(Default)]
pub(super) struct Addons {
    files: Files,
    /// For each object's key: the digest of the manifest last applied, and the resulting resourceVersion.
    applied: BTreeMap<String, (String, Option<String>)>,
    /// When the last pass ended; `None` if one is due.
    last_pass: Option<Instant>,
    /// The delay until the next pass. It backs off from [`RETRY_INTERVAL`] while objects fail.
    pause: Duration,
}

impl Addons {
    pub(super) fn has_traefik(&self) -> bool {
        self.files.contains_key(ingress::FILE)
    }

    /// The time until a pass is due, unless a file changes; `None` if there are no files.
    pub(super) fn next_pass(&self) -> Option<Duration> {
        let Some(last) = self.last_pass else { return Some(Duration::ZERO) };
        (!self.files.is_empty()).then(|| self.pause.saturating_sub(last.elapsed()))
    }

    /// Reads changed files, and makes a pass if one is due.
    pub(super) async fn tick(&mut self) -> Result<()> {
        let known = self.files.clone();
        let files =
            tokio::task::spawn_blocking(move || read(Path::new(ADDONS_DIR), &known, Timestamp::now()));
        let mut files = files.await.map_err(Error::api("read the manifests"))??;
        let settings = setup::read()?.cluster.settings;
        if settings.ingress == Ingress::Traefik {
            let (modified, manifest) = ingress::version(settings.hardening);
            files.insert(ingress::FILE.into(), (FileVersion::built_in(modified), manifest));
        }
        if !stamps(&files).eq(stamps(&self.files)) {
            (self.files, self.last_pass, self.pause) = (files, None, Duration::ZERO);
        }
        if self.next_pass() != Some(Duration::ZERO) {
            return Ok(());
        }
        let is_complete = Box::pin(self.reconcile()).await?;
        self.pause = if is_complete {
            RESYNC_INTERVAL
        } else {
            (self.pause * 2).clamp(RETRY_INTERVAL, RESYNC_INTERVAL)
        };
        self.last_pass = Some(Instant::now());
        Ok(())
    }

    /// Applies the objects that are out of date. Returns whether there were no failures.
    async fn reconcile(&mut self) -> Result<bool> {
        let host = setup::read()?.host;
        let client = connect(&host.paths.admin_conf()).await?;
        let mut kinds = DiscoveryCache { client: client.clone(), known: HashMap::new() };
        let files = self.files.clone();
        for object in files.values().flat_map(|(_, manifest)| &manifest.objects) {
            // An unknown kind is reported when its object is applied.
            let _ = kinds.api(object).await;
        }
        let mut plan = Plan::new(&files, |object| kinds.is_cluster_scoped(object));
        self.applied.retain(|key, _| plan.claims.contains_key(key));
        let mut stale = Vec::new();
        for (key, object) in std::mem::take(&mut plan.objects) {
            if !self.is_current(&key, object, &mut kinds).await {
                stale.push((key, object));
            }
        }
        // The masters' records are read after the objects. If an object differs because another master
        // applied a newer file, that master has published its claim to the object by now.
        let mut records = with_timeout(Records::read(&client, &host)).await?;
        let former = records.0.get(&host.name).cloned().unwrap_or_default();
        plan.keep_claims_of_invalid_files(&former);
        if !files.contains_key(ingress::FILE)
            && former.claims.values().any(|claim| claim.file == ingress::FILE)
        {
            let is_wanted = |key: &str| plan.claims.contains_key(key) || records.has_file_for(key);
            with_timeout(remove_ingress(is_wanted, &mut kinds)).await?;
        }
        let claimed = Record { claims: plan.claims.clone(), failures: former.failures.clone() };
        with_timeout(records.publish(&client, &host.name, &claimed)).await?;
        for (key, object) in stale {
            let wins = records.winner(&key).is_some_and(|(_, claim)| claim.digest == object.digest);
            let is_fallback = plan.claims[&key].file == ingress::FILE && ingress::is_definition(object);
            if wins && let Err(error) = self.apply(&key, object, is_fallback, &mut kinds).await {
                plan.failures.push((plan.claims[&key].file.clone(), format!("{key}: {error}")));
            }
        }
        let record = plan.record(&former, Timestamp::now());
        for new in record.failures.iter().filter(|failure| !former.failures.contains(failure)) {
            tracing::warn!(file = new.file, error = new.message, "a manifest is not applied");
        }
        with_timeout(records.publish(&client, &host.name, &record)).await?;
        Ok(record.failures.is_empty())
    }

    /// Whether the object is unchanged since this master last applied it.
    async fn is_current(&self, key: &str, object: &Object, kinds: &mut DiscoveryCache) -> bool {
        let applied = self.applied.get(key).filter(|(digest, _)| *digest == object.digest);
        let (Some((_, version)), Ok(Some(api))) = (applied, kinds.api(object).await) else { return false };
        let found = timeout(REQUEST_TIMEOUT, api.get_metadata(&object.name)).await;
        matches!(found, Ok(Ok(found)) if found.metadata.resource_version == *version)
    }

    /// `is_fallback` marks a built-in definition, which must not replace an official one.
    async fn apply(
        &mut self,
        key: &str,
        object: &Object,
        is_fallback: bool,
        kinds: &mut DiscoveryCache,
    ) -> std::result::Result<(), String> {
        let api = kinds.api(object).await?.ok_or_else(|| {
            let version = object.kind.api_version();
            format!("the cluster has no such kind in {version}: is its CustomResourceDefinition missing?")
        })?;
        let parameters = PatchParams::apply(FIELD_MANAGER).force().validation_strict();
        let patch = Patch::Apply(if is_fallback {
            let found = timeout(REQUEST_TIMEOUT, api.get_metadata_opt(&object.name)).await;
            let found =
                found.map_err(|_| "no answer in time")?.map_err(|error| redacted_message(error, object))?;
            let found = found.map(|found| found.metadata).unwrap_or_default();
            let Some(patch) = definition_patch(object, &found) else { return Ok(()) };
            to_raw_value(&patch).map_err(|error| error.to_string())?
        } else {
            object.json.clone()
        });
        let answer = timeout(REQUEST_TIMEOUT, api.patch_metadata(&object.name, &parameters, &patch)).await;
        if is_fallback && matches!(&answer, Ok(Err(kube::Error::Api(status))) if status.is_conflict()) {
            // The next pass reads the definition again.
            return Ok(());
        }
        let applied =
            answer.map_err(|_| "no answer in time")?.map_err(|error| redacted_message(error, object))?;
        let former =
            self.applied.insert(key.into(), (object.digest.clone(), applied.metadata.resource_version));
        if former.is_none_or(|(digest, _)| digest != object.digest) {
            tracing::info!(object = key, "applied a manifest");
        }
        Ok(())
    }
}

/// The patch for a built-in definition; `None` if the cluster has the Gateway API's own. It carries the resourceVersion of
/// `found`, so that it cannot replace an official definition that has been installed since.
fn definition_patch(object: &Object, found: &ObjectMeta) -> Option<Value> {
    if found.annotations.as_ref().is_some_and(|all| all.contains_key(ingress::OFFICIAL_DEFINITION)) {
        return None;
    }
    let mut patch = json!(object.json);
    if let Some(version) = &found.resource_version {
        patch["metadata"]["resourceVersion"] = json!(version);
    }
    Some(patch)
}

/// Deletes the objects of the built-in Ingress controller, except for those whose key `is_wanted`.
async fn remove_ingress(is_wanted: impl Fn(&str) -> bool, kinds: &mut DiscoveryCache) -> Result<()> {
    for object in ingress::MANIFEST.objects.iter().rev().filter(|object| !ingress::is_definition(object)) {
        let api = match kinds.api(object).await {
            Ok(Some(api)) => api,
            Ok(None) => continue,
            Err(why) => return Err(Error::Refused(format!("cannot remove the Ingress controller: {why}"))),
        };
        let key = object.key(kinds.is_cluster_scoped(object));
        if is_wanted(&key) {
            continue;
        }
        match api.delete(&object.name, &DeleteParams::background()).await {
            Ok(_) => tracing::info!(object = key, "deleted an object of the Ingress controller"),
            Err(kube::Error::Api(status)) if status.is_not_found() => {}
            Err(error) => return Err(Error::api("remove the Ingress controller")(error)),
        }
    }
    Ok(())
}

async fn with_timeout<T>(request: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(REQUEST_TIMEOUT, Box::pin(request))
        .await
        .map_err(Error::api("reach the API to apply manifests"))?
}

/// The server's error message, unless it might quote a Secret's value.
fn redacted_message(error: kube::Error, object: &Object) -> String {
    let error = RequestError::from(error);
    match error.code() {
        Some(code @ (400 | 422 | 500)) if object.kind.kind == "Secret" => {
            format!("rejected ({code}); kubectl apply --server-side --dry-run=server shows why")
        }
        _ => host_base::shorten(&error.to_string()),
    }
}

fn stamps(files: &Files) -> impl Iterator<Item = (&String, FileVersion)> {
    files.iter().map(|(name, (stamp, _))| (name, *stamp))
}

/// Reads the files of `watched_dir`. A file that is unchanged, or still being written, keeps its entry from
/// `known`.
fn read(folder: &Path, known: &Files, now: Timestamp) -> Result<Files> {
    let parse = |name: &str| match fs::read(folder.join(name)) {
        Ok(bytes) => Manifest::parse(&bytes),
        Err(error) => Manifest::unreadable(error.to_string()),
    };
    let files = watched_dir::list(folder, &EXTENSIONS)?.into_iter().filter_map(|(name, stamp)| {
        let known = known.get(&name);
        let is_new = known.is_none_or(|(old, _)| *old != stamp) && stamp.is_stable(now);
        let file = if is_new { (stamp, Arc::new(parse(&name))) } else { known?.clone() };
        Some((name, file))
    });
    Ok(files.collect())
}

/// The desired state from the manifest files.
#[derive(Default)]
struct Plan<'a> {
    /// The objects with their keys, in apply order.
    objects: Vec<(String, &'a Object)>,
    claims: BTreeMap<String, Claim>,
    /// The errors, as (file name, message).
    failures: Vec<(String, String)>,
}

impl<'a> Plan<'a> {
    fn new(files: &'a Files, is_cluster_scoped: impl Fn(&Object) -> bool) -> Self {
        let mut plan = Self::default();
        let (built_in, others): (Vec<_>, Vec<_>) = files.iter().partition(|(file, _)| *file == ingress::FILE);
        for (file, (stamp, manifest)) in others.into_iter().chain(built_in) {
            plan.failures.extend(manifest.errors.iter().map(|error| (file.clone(), error.clone())));
            for object in &manifest.objects {
                let key = object.key(is_cluster_scoped(object));
                match plan.claims.entry(key.clone()) {
                    Entry::Vacant(free) => {
                        let (file, digest) = (file.clone(), object.digest.clone());
                        free.insert(Claim { file, modified: stamp.modified, digest });
                        plan.objects.push((key, object));
                    }
                    Entry::Occupied(first)
                        if first.get().digest == object.digest || file == ingress::FILE => {}
                    Entry::Occupied(first) => {
                        let message = format!("{key} is already defined differently in {}", first.get().file);
                        plan.failures.push((file.clone(), message));
                    }
                }
            }
        }
        plan.objects.sort_by_key(|(_, object)| object.rank());
        plan
    }

    /// For each file that now has errors, keeps the claims that this master published for it in `former`.
    /// Otherwise a syntax error would let another master's older version of an object win.
    fn keep_claims_of_invalid_files(&mut self, former: &Record) {
        for (key, claim) in &former.claims {
            if self.failures.iter().any(|(file, _)| *file == claim.file) {
                self.claims.entry(key.clone()).or_insert_with(|| claim.clone());
            }
        }
    }

    fn record(self, former: &Record, now: Timestamp) -> Record {
        let failures = self.failures.into_iter().map(|(file, message)| {
            let known = former.failures.iter().find(|old| old.file == file && old.message == message);
            Failure { file, message, since: known.map_or(now, |old| old.since) }
        });
        Record { claims: self.claims, failures: failures.collect() }
    }
}

/// Caches the results of API discovery for one pass over the manifests.
struct DiscoveryCache {
    client: Client,
    known: HashMap<GroupVersionKind, (ApiResource, Scope)>,
}

impl DiscoveryCache {
    /// `None` if the cluster has no such kind.
    async fn api(&mut self, object: &Object) -> std::result::Result<Option<Api<DynamicObject>>, String> {
        if !self.known.contains_key(&object.kind) {
            let found = timeout(REQUEST_TIMEOUT, pinned_kind(&self.client, &object.kind)).await;
            let (resource, capabilities) = match found.map_err(|_| "no answer in time")? {
                Ok(found) => found,
                Err(kube::Error::Discovery(_)) => return Ok(None),
                Err(kube::Error::Api(status)) if status.code == 404 => return Ok(None),
                Err(error) => return Err(RequestError::from(error).to_string()),
            };
            self.known.insert(object.kind.clone(), (resource, capabilities.scope));
        }
        Ok(Some(match &self.known[&object.kind] {
            (resource, Scope::Cluster) => Api::all_with(self.client.clone(), resource),
            (resource, _) => Api::namespaced_with(self.client.clone(), &object.namespace, resource),
        }))
    }

    fn is_cluster_scoped(&self, object: &Object) -> bool {
        self.known.get(&object.kind).is_some_and(|(_, scope)| *scope == Scope::Cluster)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(kind: &str, name: &str, rest: &str) -> String {
        format!("---\n{{apiVersion: v1, kind: {kind}, metadata: {{name: {name}}}, {rest}}}\n")
    }

    fn files(texts: &[(&str, String)]) -> Files {
        let file = |text: &String| (FileVersion::default(), Arc::new(Manifest::parse(text.as_bytes())));
        texts.iter().map(|(name, text)| ((*name).into(), file(text))).collect()
    }

    #[test]
    fn definitions_come_first_and_an_object_is_applied_once() {
        let files = files(&[
            ("a.yaml", object("APIService", "a", "") + &object("Widget", "w", "size: 1")),
            ("b.yaml", object("CustomResourceDefinition", "c", "") + &object("Namespace", "shop", "")),
            ("c.yaml", object("Widget", "w", "size: 2") + &object("Namespace", "shop", "")),
        ]);
        let plan = Plan::new(&files, |_| false);
        let keys: Vec<_> = plan.objects.iter().map(|(key, _)| key).collect();
        assert_eq!(keys, ["Namespace shop", "CustomResourceDefinition c", "Widget w", "APIService a"]);
        assert_eq!(
            plan.failures,
            [("c.yaml".into(), "Widget w is already defined differently in a.yaml".into())]
        );
    }

    #[test]
    fn a_file_overrides_an_object_of_the_built_in_ingress_controller() {
        let built_in = object("Pod", "a", "size: 1") + &object("Pod", "b", "");
        let files = files(&[(ingress::FILE, built_in), ("z.yaml", object("Pod", "a", "size: 2"))]);
        let plan = Plan::new(&files, |_| false);
        assert_eq!(
            plan.claims.values().map(|claim| &claim.file).collect::<Vec<_>>(),
            ["z.yaml", ingress::FILE]
        );
        assert_eq!(plan.failures, []);
    }

    #[test]
    fn a_built_in_definition_replaces_only_the_unofficial_one_that_was_read() {
        let manifest = Manifest::parse(object("CustomResourceDefinition", "c", "").as_bytes());
        let check = |found: Value| {
            let patch = definition_patch(&manifest.objects[0], &serde_json::from_value(found).unwrap());
            patch.map(|patch| patch["metadata"]["resourceVersion"].clone())
        };
        assert_eq!(check(json!({})), Some(Value::Null));
        assert_eq!(check(json!({"resourceVersion": "7"})), Some(json!("7")));
        assert_eq!(check(json!({"annotations": {ingress::OFFICIAL_DEFINITION: "v1.6.1"}})), None);
    }

    #[test]
    fn a_broken_file_keeps_its_claims_and_a_removed_one_does_not() {
        let next = |texts: &[(&str, String)], former: &Record, second| {
            let files = files(texts);
            let mut plan = Plan::new(&files, |_| false);
            plan.keep_claims_of_invalid_files(former);
            plan.record(former, Timestamp::from_second(second).unwrap())
        };
        let both = [("a.yaml", object("Pod", "a", "")), ("b.yaml", object("Pod", "b", ""))];
        let broken = [("a.yaml", "{".to_owned())];
        let record = next(&broken, &next(&broken, &next(&both, &Record::default(), 1), 2), 3);
        assert_eq!(record.claims.keys().collect::<Vec<_>>(), ["Pod a"]);
        assert_eq!(record.failures.iter().map(|one| one.since.as_second()).collect::<Vec<_>>(), [2]);
    }

    #[test]
    fn a_file_is_read_once_its_writer_has_finished() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name| {
            fs::write(folder.path().join("a.yaml"), object("Pod", name, "")).unwrap();
            FileVersion::of(&fs::metadata(folder.path().join("a.yaml")).unwrap()).modified
        };
        let name = |files: &Files| files["a.yaml"].1.objects[0].name.clone();
        let written = write("old");
        assert!(read(folder.path(), &Files::new(), written).unwrap().is_empty());
        let old = read(folder.path(), &Files::new(), written + watched_dir::DEBOUNCE).unwrap();
        let written = write("newer");
        assert_eq!(name(&read(folder.path(), &old, written).unwrap()), "old");
        assert_eq!(name(&read(folder.path(), &old, written + watched_dir::DEBOUNCE).unwrap()), "newer");
    }
}
