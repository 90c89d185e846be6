//! Decodes the objects of lists and watches one by one, so that an undecodable object does not affect the
//! others.
//!
//! An undecodable object is still identified by its readable metadata. Errors name the field but never its
//! content. Objects are parsed from their raw JSON, which requires a watch event's `type` to precede its
//! `object`, as it does in API server responses.

use crate::Decode;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::{Api, Resource, api::ApiResource, core::DynamicResourceScope};
use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use serde_json::{Value, value::RawValue};
use std::{borrow::Cow, fmt};

/// The JSON of a received object of any kind, without `managedFields`. With `METADATA_ONLY`, an [`Api`] of this
/// type requests only the objects' metadata.
#[derive(Clone)]
pub struct RawObject<const METADATA_ONLY: bool = false> {
    json: Box<str>,
    /// Holds only the resourceVersion, from which a watch resumes.
    meta: ObjectMeta,
}

/// The result of decoding a [`RawObject`].
#[derive(Clone, Debug)]
pub enum Decoded<K> {
    /// Decoded successfully.
    Object(K),
    /// Could not be decoded as a `K`.
    Undecodable(Box<Undecodable>),
}

/// An object that could not be decoded.
#[derive(Clone, Debug)]
pub struct Undecodable {
    /// The readable part of its metadata: identity, ownership and deletion state.
    pub meta: ObjectMeta,
    /// The field at which decoding failed, e.g. `spec.selector.app`.
    pub field: String,
}

/// Converts `api` to one that does not decode responses.
#[must_use]
pub fn raw_api<K: Resource<DynamicType: Default>>(api: Api<K>) -> Api<RawObject> {
    let resource = ApiResource::erase::<K>(&K::DynamicType::default());
    match api.namespace().map(ToOwned::to_owned) {
        Some(namespace) => Api::namespaced_with(api.into_client(), &namespace, &resource),
        None => Api::all_with(api.into_client(), &resource),
    }
}

impl<const METADATA_ONLY: bool> RawObject<METADATA_ONLY> {
    /// Reads the resourceVersion and replaces `metadata.managedFields` with `null`, in one pass. No component
    /// reads managed fields, and decoding them would allocate a map for every nested field.
    fn new(json: Box<str>) -> Self {
        #[derive(Default, Deserialize)]
        struct Object<'a> {
            #[serde(borrow)]
            metadata: Metadata<'a>,
        }
        #[derive(Default, Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Metadata<'a> {
            #[serde(borrow)]
            managed_fields: Option<&'a RawValue>,
            resource_version: Option<String>,
        }
        let Metadata { managed_fields, resource_version } =
            serde_json::from_str::<Object<'_>>(&json).unwrap_or_default().metadata;
        let shorter = managed_fields.and_then(|managed| replace_with_null(&json, managed.get()));
        Self {
            json: shorter.map_or(json, Into::into),
            meta: ObjectMeta { resource_version, ..Default::default() },
        }
    }

    /// Decodes the object as a `K`.
    #[must_use]
    pub fn decode<K: Decode>(self) -> Decoded<K> {
        match with_zero_times(&self.json) {
            Ok(object) => Decoded::Object(object),
            Err(error) => Decoded::Undecodable(Box::new(Undecodable::new(&self.json, &error))),
        }
    }
}

/// Replaces `value`, which is a slice of `json`.
fn replace_with_null(json: &str, value: &str) -> Option<String> {
    let start = value.as_ptr().addr().checked_sub(json.as_ptr().addr())?;
    Some([json.get(..start)?, "null", json.get(start + value.len()..)?].concat())
}

/// Decodes JSON in which times that the type requires may be null. Go writes the zero time as null.
fn with_zero_times<K: Decode>(json: &str) -> serde_json::Result<K> {
    /// Each null costs another pass over the object.
    const MAX_NULLS: usize = 32;
    let mut json = Cow::Borrowed(json);
    for _ in 0..MAX_NULLS {
        match K::decode(&json) {
            Ok(object) => return Ok(object),
            Err(error) => json = fill_null_time(&json, &error).ok_or(error)?.into(),
        }
    }
    K::decode(&json)
}

/// If decoding stopped at a condition's null `lastTransitionTime`, returns `json` with the zero time there. The
/// watched kinds require no other time.
fn fill_null_time(json: &str, error: &serde_json::Error) -> Option<String> {
    let (read, rest) = json.split_at_checked(offset(json, error))?;
    let before = read.strip_suffix("null")?;
    let is_time = error_path(json, error).ends_with("].lastTransitionTime");
    is_time.then(|| format!("{before}\"0001-01-01T00:00:00Z\"{rest}"))
}

impl<'de, const METADATA_ONLY: bool> Deserialize<'de> for RawObject<METADATA_ONLY> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Box::<RawValue>::deserialize(deserializer).map(|json| Self::new(json.into()))
    }
}

/// Omits the content, which may be a Secret.
impl<const METADATA_ONLY: bool> fmt::Debug for RawObject<METADATA_ONLY> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RawObject").finish_non_exhaustive()
    }
}

impl<const METADATA_ONLY: bool> Resource for RawObject<METADATA_ONLY> {
    type DynamicType = ApiResource;
    type Scope = DynamicResourceScope;

    fn metadata_api() -> bool {
        METADATA_ONLY
    }

    fn kind(resource: &ApiResource) -> Cow<'_, str> {
        Cow::Borrowed(&resource.kind)
    }

    fn group(resource: &ApiResource) -> Cow<'_, str> {
        Cow::Borrowed(&resource.group)
    }

    fn version(resource: &ApiResource) -> Cow<'_, str> {
        Cow::Borrowed(&resource.version)
    }

    fn plural(resource: &ApiResource) -> Cow<'_, str> {
        Cow::Borrowed(&resource.plural)
    }

    /// Only `resourceVersion` is set.
    fn meta(&self) -> &ObjectMeta {
        &self.meta
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.meta
    }
}

impl<K: Resource> Decoded<K> {
    pub(crate) fn meta(&self) -> &ObjectMeta {
        match self {
            Self::Object(object) => object.meta(),
            Self::Undecodable(undecodable) => &undecodable.meta,
        }
    }
}

impl Undecodable {
    fn new(json: &str, error: &serde_json::Error) -> Self {
        let object: Value = serde_json::from_str(json).unwrap_or_default();
        Self { meta: metadata(&object["metadata"]), field: error_path(json, error) }
    }
}

/// Decodes metadata field by field, skipping invalid fields.
#[must_use]
pub fn metadata(json: &Value) -> ObjectMeta {
    fn read<T: DeserializeOwned>(json: &Value, field: &str) -> Option<T> {
        json.get(field).and_then(|value| T::deserialize(value).ok())
    }
    ObjectMeta {
        name: read(json, "name"),
        namespace: read(json, "namespace"),
        uid: read(json, "uid"),
        resource_version: read(json, "resourceVersion"),
        generation: read(json, "generation"),
        creation_timestamp: read(json, "creationTimestamp"),
        deletion_timestamp: read(json, "deletionTimestamp"),
        deletion_grace_period_seconds: read(json, "deletionGracePeriodSeconds"),
        owner_references: read(json, "ownerReferences"),
        finalizers: read(json, "finalizers"),
        labels: read(json, "labels"),
        annotations: read(json, "annotations"),
        ..Default::default()
    }
}

/// One segment of a JSON path.
enum PathSegment {
    Key(String),
    Index(usize),
}

impl fmt::Display for PathSegment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Key(key) => write!(f, ".{key}"),
            Self::Index(index) => write!(f, "[{index}]"),
        }
    }
}

/// The number of bytes of `json` that were read when `error` occurred.
fn offset(json: &str, error: &serde_json::Error) -> usize {
    let line: usize = json.split_inclusive('\n').take(error.line().saturating_sub(1)).map(str::len).sum();
    (line + error.column()).min(json.len())
}

/// The path of the field at which `error` occurred in `json`. serde's own message would quote the value.
fn error_path(json: &str, error: &serde_json::Error) -> String {
    let end = offset(json, error);
    let bytes = json.as_bytes();
    let (mut path, mut at) = (Vec::new(), 0);
    while at < end {
        match bytes[at] {
            b'{' => path.push(PathSegment::Key(String::new())),
            b'[' => path.push(PathSegment::Index(0)),
            b'}' | b']' => drop(path.pop()),
            b',' => {
                if let Some(PathSegment::Index(index)) = path.last_mut() {
                    *index += 1;
                }
            }
            b'"' => {
                let start = at + 1;
                at = closing_quote(bytes, start);
                let is_key = json[at..].trim_start_matches('"').trim_start().starts_with(':');
                if let (true, Some(PathSegment::Key(key))) = (is_key, path.last_mut()) {
                    json[start..at].clone_into(key);
                }
            }
            _ => {}
        }
        at += 1;
    }
    path.iter().map(ToString::to_string).collect::<String>().trim_matches('.').to_owned()
}

/// The position of the closing quote of the string that starts at `at`. `json` must be valid.
fn closing_quote(json: &[u8], mut at: usize) -> usize {
    while at + 1 < json.len() && json[at] != b'"' {
        at += if json[at] == b'\\' { 2 } else { 1 };
    }
    at
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::Service;
    use kube::{api::WatchEvent, core::ObjectList};
    use serde_json::json;

    fn service(name: &str, extra: &str, value: Value) -> Value {
        let mut object = json!({"apiVersion": "v1", "kind": "Service",
            "metadata": {"name": name, "namespace": "ns", "uid": "u", "resourceVersion": "7", "labels": {"a": "b \"}"}},
            "spec": {"ports": [{"port": 80}, {"port": 81}], "selector": {"app": "web"}}});
        let (parent, key) = extra.rsplit_once('/').unwrap();
        object.pointer_mut(parent).unwrap()[key] = value;
        object
    }

    fn decode(json: &str) -> Decoded<Service> {
        serde_json::from_str::<RawObject>(json).unwrap().decode()
    }

    #[test]
    fn a_required_time_may_be_null() {
        let condition =
            json!({"type": "A", "status": "True", "reason": "", "message": "", "lastTransitionTime": null});
        let json = service("a", "/status", json!({"conditions": [condition, condition]})).to_string();
        assert!(matches!(decode(&json), Decoded::Object(_)));
        let label = service("a", "/metadata/labels/lastTransitionTime", json!(null)).to_string();
        assert!(matches!(decode(&label), Decoded::Undecodable(_)));
    }

    #[test]
    fn an_undecodable_item_does_not_fail_the_list() {
        let items = [
            service("good", "/spec/type", json!("ClusterIP")),
            service("undecodable", "/spec/selector/app", json!(null)),
        ];
        let list = json!({"kind": "ServiceList", "apiVersion": "v1", "metadata": {"resourceVersion": "9"}, "items": items});
        let list: ObjectList<RawObject> = serde_json::from_str(&list.to_string()).unwrap();
        let items: Vec<Decoded<Service>> = list.items.into_iter().map(RawObject::decode).collect();
        assert!(matches!(&items[0], Decoded::Object(good) if good.metadata.name.as_deref() == Some("good")));
        let Decoded::Undecodable(undecodable) = &items[1] else { panic!("decoded a null selector") };
        assert_eq!(
            (undecodable.meta.name.as_deref(), undecodable.meta.uid.as_deref()),
            (Some("undecodable"), Some("u"))
        );
        assert_eq!(undecodable.field, "spec.selector.app");
    }

    #[test]
    fn a_watch_event_is_named_by_its_field_and_not_quoted() {
        let check = |pointer: &str, value: Value, expect: &str| {
            for pretty in [false, true] {
                let object = service("undecodable", pointer, value.clone());
                let object = if pretty { format!("{object:#}") } else { object.to_string() };
                let event = format!("{{\"type\":\"ADDED\",\"object\":{object}}}");
                let event: WatchEvent<RawObject> = serde_json::from_str(&event).unwrap();
                let WatchEvent::Added(raw) = event else { panic!("not an ADDED event") };
                assert!(!format!("{raw:?}").contains("hunter2"));
                let Decoded::Undecodable(undecodable) = raw.decode::<Service>() else {
                    panic!("{pointer} was decoded")
                };
                assert_eq!(undecodable.field, expect);
                assert_eq!(undecodable.meta.resource_version.as_deref(), Some("7"));
                assert!(!format!("{undecodable:?}").contains("hunter2"));
            }
        };
        check("/spec/ports/1/port", json!("hunter2"), "spec.ports[1].port");
        check("/spec/ports/1/port", json!(["hunter2"]), "spec.ports[1].port");
        check("/spec/ports", json!({"a": "hunter2"}), "spec.ports");
        check("/metadata/labels/team", json!(null), "metadata.labels.team");
        check("/metadata/creationTimestamp", json!("hunter2"), "metadata.creationTimestamp");
        check("/spec/selector/a,\"b", json!(1), "spec.selector.a,\\\"b");
    }

    #[test]
    fn managed_fields_are_not_decoded() {
        let check = |json: &str, expect: Option<&str>| {
            assert_eq!(&*<RawObject>::new(json.into()).json, expect.unwrap_or(json));
        };
        check(
            r#"{"a":"é","metadata":{"managedFields": [{"manager":"]"}],"name":"n"}}"#,
            Some(r#"{"a":"é","metadata":{"managedFields": null,"name":"n"}}"#),
        );
        check(r#"{"data":{"managedFields":"x"},"metadata":{"labels":{"managedFields":"x"}}}"#, None);
        let text = service("a", "/metadata/managedFields", json!([{"manager": "m"}])).to_string();
        let decoded = decode(&text);
        assert!(matches!(decoded, Decoded::Object(service) if service.metadata.managed_fields.is_none()));
    }
}
