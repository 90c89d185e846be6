//! Reads a namespace from the running cluster, whatever the kinds of its objects.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use backup::spool::Spool;
use host_base::{Error, Result};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{APIResource, ListMeta};
use kube::{
    Client,
    api::{GetParams, ListParams},
    core::Request,
};
use serde::Deserialize;
use serde_json::{Value, json, value::RawValue};
use volume_manager::kubelet::{Directory, directory};

use super::{
    held::{Held, Objects},
    object::{CLAIM, Id, VOLUME, owners, text},
    state::{Selection, State},
    volumes,
};

/// The timeout for asking a kubelet whether a local volume's directory exists.
pub(super) const KUBELET_TIMEOUT: Duration = Duration::from_secs(3);
/// A page of the largest objects has about 30 MB.
const PAGE_OBJECTS: u32 = 20;
/// The kinds that are listed even if the past has none, because they decide whether data are at risk.
const STORAGE_KINDS: [&str; 2] = [CLAIM, VOLUME];

/// A namespace of the running cluster.
pub struct Cluster {
    pub(super) client: Client,
    pub(super) namespace: String,
    /// The API resources of each `apiVersion` that past objects and their owners use. Unserved versions are
    /// absent.
    served: BTreeMap<String, Vec<APIResource>>,
    /// The `apiVersion`s that cannot be discovered or listed, with the reasons.
    pub failures: BTreeMap<String, String>,
}

/// A page of a list, whose items are parsed one at a time.
#[derive(Deserialize)]
struct Page<'a> {
    #[serde(default)]
    metadata: ListMeta,
    #[serde(borrow)]
    items: Option<Vec<&'a RawValue>>,
}

pub(super) type BuiltRequest = std::result::Result<http::Request<Vec<u8>>, kube::core::request::Error>;
/// A result whose error is a message for the operator.
pub type Outcome<T> = std::result::Result<T, String>;

/// A stand-in for any object of a kind of the core group.
pub(super) fn core(kind: &str) -> Value {
    json!({"apiVersion": "v1", "kind": kind})
}

impl Cluster {
    /// Uses API discovery to find the resources for the kinds of the archived objects in `state`.
    pub async fn discover(client: Client, namespace: &str, state: &State) -> Result<Self> {
        client.apiserver_version().await.map_err(Error::api("reach the API"))?;
        let archived = state.past.values().chain(state.last.values()).map(Held::head);
        let typed = archived.flat_map(|object| owners(object).iter().chain([object]));
        let (mut served, mut failures) = (BTreeMap::new(), BTreeMap::new());
        for version in typed.map(|value| text(value, "/apiVersion")).chain(["v1"]).collect::<BTreeSet<_>>() {
            let list = if version.contains('/') {
                client.list_api_group_resources(version).await
            } else {
                client.list_core_api_resources(version).await
            };
            match list {
                Ok(list) => _ = served.insert(version.to_owned(), list.resources),
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                Err(error) => _ = failures.insert(version.to_owned(), error_message(error)),
            }
        }
        Ok(Self { client, namespace: namespace.into(), served, failures })
    }

    /// The resource for the `apiVersion` and `kind` of an object or an owner reference.
    pub(super) fn resource(&self, typed: &Value) -> Option<&APIResource> {
        let resources = self.served.get(text(typed, "/apiVersion"))?;
        resources
            .iter()
            .find(|resource| resource.kind == text(typed, "/kind") && !resource.name.contains('/'))
    }

    pub(super) fn collection(&self, typed: &Value) -> Outcome<Request> {
        let version = text(typed, "/apiVersion");
        let resource = self.resource(typed).ok_or_else(|| {
            format!(
                "{version} {} is not served: install its CustomResourceDefinition again",
                text(typed, "/kind")
            )
        })?;
        let root = if version.contains('/') { "apis" } else { "api" };
        let scope =
            if resource.namespaced { format!("/namespaces/{}", self.namespace) } else { String::new() };
        Ok(Request::new(format!("/{root}/{version}{scope}/{}", resource.name)))
    }

    pub(super) async fn call(&self, request: BuiltRequest) -> kube::Result<Value> {
        self.client.request(request.map_err(kube::Error::BuildRequest)?).await
    }

    pub(super) async fn get(&self, typed: &Value, name: &str) -> Outcome<Option<Value>> {
        match self.call(self.collection(typed)?.get(name, &GetParams::default())).await {
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
            found => found.map(Some).map_err(error_message),
        }
    }

    /// Whether a command-line argument, `KIND` or `KIND/NAME` as in kubectl, selects a past object.
    pub fn choice(&self, word: &str, object: &Value) -> Selection {
        let id = Id::of(object);
        let (kind, name) = word.split_once('/').map_or((word, None), |(kind, name)| (kind, Some(name)));
        let (kind, group) = kind.split_once('.').unwrap_or((kind, &id.group));
        let known = self.resource(object).into_iter();
        let mut names =
            known.flat_map(|one| one.short_names.iter().flatten().chain([&one.name])).chain([&id.kind]);
        match name {
            _ if group != id.group || !names.any(|one| one.eq_ignore_ascii_case(kind)) => Selection::Excluded,
            None => Selection::Included,
            Some(name) if name == id.name => Selection::Named,
            Some(_) => Selection::Excluded,
        }
    }

    /// Adds the live objects to `state`. Archived objects whose kind cannot be listed are removed from it.
    pub async fn read(&mut self, state: &mut State, spool: &Spool) -> Result<()> {
        let kind = |one: &Value| (text(one, "/apiVersion").to_owned(), text(one, "/kind").to_owned());
        let storage = STORAGE_KINDS.map(core);
        let kinds: BTreeSet<_> = state
            .past
            .values()
            .chain(state.last.values())
            .map(Held::head)
            .chain(&storage)
            .map(kind)
            .collect();
        for (version, kind) in kinds {
            let typed = json!({"apiVersion": version, "kind": kind});
            let listed = self.list(&typed, spool).await;
            spool.check()?;
            match listed {
                Ok(objects) => state.live.extend(objects),
                Err(why) if storage.contains(&typed) => {
                    return Err(Error::Refused(format!(
                        "cannot list the {kind}s, so nothing was changed: {why}"
                    )));
                }
                Err(why) => {
                    for archived in [&mut state.past, &mut state.last] {
                        archived.retain(|id, _| *id != Id::typed(&typed, &id.name));
                    }
                    if self.served.contains_key(&version) {
                        self.failures.insert(format!("{version} {kind}"), why);
                    }
                }
            }
        }
        state.directories = self.directories(state).await;
        Ok(())
    }

    /// The objects of a kind; none if the kind is not served.
    async fn list(&self, typed: &Value, spool: &Spool) -> Outcome<Objects> {
        let Ok(collection) = self.collection(typed) else {
            let failure = self.failures.get(text(typed, "/apiVersion"));
            return failure.map_or(Ok(Objects::new()), |why| Err(why.clone()));
        };
        let hold = |item: &RawValue| {
            let mut item: Value = serde_json::from_str(item.get()).map_err(|error| error.to_string())?;
            // The items of a built-in list do not repeat their type.
            (item["apiVersion"], item["kind"]) = (typed["apiVersion"].clone(), typed["kind"].clone());
            let json = spool.add(item.to_string().as_bytes()).map_err(|error| error.with_cause())?;
            Outcome::Ok((Id::of(&item), Held::new(&item, json)))
        };
        let mut objects = Objects::new();
        let mut params = ListParams::default().limit(PAGE_OBJECTS);
        loop {
            let request = collection.list(&params).map_err(|error| error.to_string())?;
            let body = self.client.request_text(request).await.map_err(error_message)?;
            let page: Page<'_> = serde_json::from_str(&body).map_err(|error| error.to_string())?;
            objects.extend(page.items.into_iter().flatten().map(hold).collect::<Outcome<Vec<_>>>()?);
            match page.metadata.continue_.as_deref().unwrap_or_default() {
                "" => return Ok(objects),
                token => params = params.continue_token(token),
            }
        }
    }

    /// Asks the kubelets whether they have the namespace's local snapshots, and its volumes that are no longer bound.
    async fn directories(&self, state: &State) -> BTreeMap<String, bool> {
        let is_bound =
            |id: &Id| state.live.get(id).is_some_and(|live| text(&live.value(), "/status/phase") == "Bound");
        let unbound = state.past.iter().chain(&state.last).filter(|(id, _)| id.is_storage() && !is_bound(id));
        let folders: BTreeMap<_, _> = unbound
            .filter_map(|(id, volume)| Some((id.name.clone(), volumes::location(&volume.value())?)))
            .collect();
        let ask = |(name, at): (String, _)| async move {
            match tokio::time::timeout(KUBELET_TIMEOUT, directory(&self.client, &at)).await.ok()?.ok()? {
                Directory::Present | Directory::Kept => Some((name, true)),
                Directory::Missing => Some((name, false)),
                Directory::NotMounted => None,
            }
        };
        futures::future::join_all(folders.into_iter().map(ask)).await.into_iter().flatten().collect()
    }
}

pub(super) fn error_message(error: kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        error => client::RequestError::from(error).to_string(),
    }
}
