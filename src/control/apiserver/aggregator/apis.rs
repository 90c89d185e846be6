//! A cache of the groups and versions of extension API servers, from their latest discovery documents.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use api::{Object, openapi::Part};
use parking_lot::RwLock;
use serde_json::Value;

/// A group and version that an extension API server serves.
#[derive(Clone, Debug)]
pub(crate) struct AggregatedApi {
    pub(crate) group: String,
    pub(crate) version: String,
    /// `groupPriorityMinimum` and `versionPriority`.
    pub(super) priority: (i64, i64),
    pub(crate) available: bool,
    /// The resourceVersion of the APIService at the latest check.
    pub(super) checked: String,
    /// The server's latest APIResourceList.
    pub(super) resources: Arc<Value>,
    /// The path of the server's OpenAPI v3 document, from its `/openapi/v3` index.
    pub(crate) schema: Option<String>,
    /// The server's part of `/openapi/v2`, from its latest valid document.
    pub(crate) part: Option<Arc<Part>>,
    /// When `/openapi/v2` was last requested; `None` if not since the server became available.
    pub(super) requested: Option<Instant>,
}

impl AggregatedApi {
    /// The group and version of an APIService whose server has not been checked yet.
    pub(super) fn unchecked(service: &Object) -> Self {
        let number = |path: &str| service.i64_at(path).unwrap_or_default();
        Self {
            group: service.str_at("spec.group").into(),
            version: service.str_at("spec.version").into(),
            priority: (number("spec.groupPriorityMinimum"), number("spec.versionPriority")),
            available: false,
            checked: String::new(),
            resources: Arc::default(),
            schema: None,
            part: None,
            requested: None,
        }
    }
}

/// Groups and versions of extension API servers, by the names of their APIServices.
#[derive(Default)]
pub(crate) struct AggregatedApis(RwLock<BTreeMap<String, AggregatedApi>>);

impl AggregatedApis {
    /// All groups and versions, by priority.
    pub(crate) fn list(&self) -> Vec<AggregatedApi> {
        let known = self.0.read();
        let mut all: Vec<AggregatedApi> = known.values().cloned().collect();
        all.sort_by(|a, b| b.priority.cmp(&a.priority).then_with(|| a.group.cmp(&b.group)));
        all
    }

    /// The group and version of an APIService.
    pub(super) fn find(&self, name: &str) -> Option<AggregatedApi> {
        self.0.read().get(name).cloned()
    }

    pub(super) fn insert(&self, name: &str, one: AggregatedApi) {
        self.0.write().insert(name.to_owned(), one);
    }

    pub(super) fn replace(&self, all: BTreeMap<String, AggregatedApi>) {
        *self.0.write() = all;
    }
}
