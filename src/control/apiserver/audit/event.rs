//! An event of the audit log (`audit.k8s.io/v1`), as JSON or in the `legacy` format of one line of text.

use crate::{attributes::Attributes, user::UserInfo};
use bytes::Bytes;
use serde::Serialize;
use serde_json::Value;
use std::{collections::BTreeMap, fmt::Write};

/// The length in bytes to which [`Event::shorten`] cuts a text.
const MAX_TEXT: usize = 1024;

/// A stage of request handling at which an event is generated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The request is authenticated and not handled yet.
    RequestReceived,
    /// The response headers are sent, but not the body. Only for long-running requests such as watches.
    ResponseStarted,
    /// The response is complete.
    ResponseComplete,
    /// The handler panicked.
    Panic,
}

impl Stage {
    pub(super) const ALL: [Stage; 4] =
        [Stage::RequestReceived, Stage::ResponseStarted, Stage::ResponseComplete, Stage::Panic];

    pub(super) fn name(self) -> &'static str {
        match self {
            Stage::RequestReceived => "RequestReceived",
            Stage::ResponseStarted => "ResponseStarted",
            Stage::ResponseComplete => "ResponseComplete",
            Stage::Panic => "Panic",
        }
    }
}

/// A user as events show it.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(super) struct User {
    #[serde(skip_serializing_if = "String::is_empty")]
    username: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    uid: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    groups: Vec<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    extra: BTreeMap<String, Vec<String>>,
}

impl From<&UserInfo> for User {
    fn from(user: &UserInfo) -> Self {
        let UserInfo { name, uid, groups, extra, .. } = user.clone();
        User { username: name, uid, groups, extra }
    }
}

/// The object or collection that the request names (`objectRef`).
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ObjectRef {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) resource: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) namespace: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) uid: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) api_group: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) api_version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) resource_version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) subresource: String,
}

impl From<&Attributes<'_>> for ObjectRef {
    fn from(info: &Attributes<'_>) -> Self {
        ObjectRef {
            resource: info.resource.to_owned(),
            namespace: info.namespace.to_owned(),
            name: info.name.to_owned(),
            api_group: info.group.to_owned(),
            api_version: info.version.to_owned(),
            subresource: info.subresource.to_owned(),
            ..ObjectRef::default()
        }
    }
}

/// An audit event, with its fields in Kubernetes' order.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Event {
    pub(super) kind: &'static str,
    pub(super) api_version: &'static str,
    pub(super) level: String,
    #[serde(rename = "auditID")]
    pub(super) audit_id: String,
    pub(super) stage: &'static str,
    #[serde(rename = "requestURI")]
    pub(super) request_uri: String,
    pub(super) verb: String,
    pub(super) user: User,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) impersonated_user: Option<User>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) authentication_metadata: Option<serde_json::Value>,
    #[serde(rename = "sourceIPs", skip_serializing_if = "Vec::is_empty")]
    pub(super) source_ips: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) user_agent: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) object_ref: Option<ObjectRef>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) response_status: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) request_object: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) response_object: Option<Value>,
    pub(super) request_received_timestamp: String,
    pub(super) stage_timestamp: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) annotations: BTreeMap<String, String>,
}

impl Event {
    /// The event as JSON, without a line break.
    pub(super) fn json(&self) -> Bytes {
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    /// The event without the objects of request and response.
    pub(super) fn truncated(&self) -> Event {
        let mut event = self.clone();
        (event.request_object, event.response_object) = (None, None);
        event.annotations.insert("audit.k8s.io/truncated".into(), "true".into());
        event
    }

    /// Cuts the texts that can come from a request's body.
    pub(super) fn shorten(&mut self) {
        let cut = |text: &mut String| text.truncate(text.floor_char_boundary(MAX_TEXT));
        self.annotations.values_mut().for_each(cut);
        if let Some(ObjectRef { namespace, name, uid, resource_version, .. }) = &mut self.object_ref {
            [namespace, name, uid, resource_version].into_iter().for_each(cut);
        }
        if let Some(Value::Object(status)) = &mut self.response_status {
            status.retain(|field, value| field != "details" || value.to_string().len() <= MAX_TEXT);
            if let Some(Value::String(message)) = status.get_mut("message") {
                cut(message);
            }
        }
    }

    /// The event in the format `legacy`, without a line break.
    pub(super) fn legacy(&self) -> Bytes {
        let or = |text: &str, other: &str| if text.is_empty() { other.to_owned() } else { text.to_owned() };
        let groups = |user: &User, other: &str| match user.groups.as_slice() {
            [] => other.to_owned(),
            groups => groups.iter().map(|group| format!("{group:?}")).collect::<Vec<_>>().join(","),
        };
        let none = User::default();
        let other = self.impersonated_user.as_ref().unwrap_or(&none);
        let namespace = self.object_ref.as_ref().map_or("", |object| &object.namespace);
        let code = self.response_status.as_ref().and_then(|status| status["code"].as_u64());
        let mut line = format!("{} AUDIT:", self.stage_timestamp);
        let fields = [
            ("id", self.audit_id.clone()),
            ("stage", self.stage.to_owned()),
            ("ip", or(self.source_ips.first().map_or("", String::as_str), "<unknown>")),
            ("method", self.verb.clone()),
            ("user", or(&self.user.username, "<none>")),
            ("groups", groups(&self.user, "<none>")),
            ("as", or(&other.username, "<self>")),
            ("asgroups", groups(other, "<lookup>")),
            ("user-agent", self.user_agent.clone()),
            ("namespace", or(namespace, "<none>")),
            ("uri", self.request_uri.clone()),
            ("response", code.map_or("<deferred>".to_owned(), |code| code.to_string())),
        ];
        for (name, value) in fields {
            let _ = write!(line, " {name}={value:?}");
        }
        line.into()
    }
}

/// Removes `managedFields` from an object, or from the items of a list.
pub(super) fn without_managed_fields(value: &mut Value) {
    let items = value.get_mut("items").and_then(Value::as_array_mut);
    items.into_iter().flatten().for_each(without_managed_fields);
    if let Some(metadata) = value.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn event() -> Event {
        let user = UserInfo::authenticated("jane", vec!["dev".into()]);
        Event {
            kind: "Event",
            api_version: "audit.k8s.io/v1",
            level: "Metadata".into(),
            audit_id: "1".into(),
            stage: Stage::ResponseComplete.name(),
            request_uri: "/api/v1/namespaces/a/pods?limit=5".into(),
            verb: "list".into(),
            user: User::from(&user),
            source_ips: vec!["10.0.0.1".into()],
            user_agent: "kubectl".into(),
            object_ref: Some(ObjectRef {
                resource: "pods".into(),
                namespace: "a".into(),
                ..Default::default()
            }),
            response_status: Some(json!({"metadata": {}, "code": 200})),
            request_received_timestamp: "2026-01-01T00:00:00.000000Z".into(),
            stage_timestamp: "2026-01-01T00:00:00.000001Z".into(),
            ..Event::default()
        }
    }

    #[test]
    fn formats() {
        let text = |bytes: Bytes| String::from_utf8(bytes.to_vec()).unwrap();
        assert_eq!(
            text(event().json()),
            r#"{"kind":"Event","apiVersion":"audit.k8s.io/v1","level":"Metadata","auditID":"1","stage":"ResponseComplete","requestURI":"/api/v1/namespaces/a/pods?limit=5","verb":"list","user":{"username":"jane","groups":["dev","system:authenticated"]},"sourceIPs":["10.0.0.1"],"userAgent":"kubectl","objectRef":{"resource":"pods","namespace":"a"},"responseStatus":{"code":200,"metadata":{}},"requestReceivedTimestamp":"2026-01-01T00:00:00.000000Z","stageTimestamp":"2026-01-01T00:00:00.000001Z"}"#
        );
        assert_eq!(
            text(event().legacy()),
            r#"2026-01-01T00:00:00.000001Z AUDIT: id="1" stage="ResponseComplete" ip="10.0.0.1" method="list" user="jane" groups="\"dev\",\"system:authenticated\"" as="<self>" asgroups="<lookup>" user-agent="kubectl" namespace="a" uri="/api/v1/namespaces/a/pods?limit=5" response="200""#
        );
    }

    #[test]
    fn managed_fields_can_be_left_out() {
        let object = json!({"metadata": {"name": "a", "managedFields": [{}]}});
        let mut list = json!({"metadata": {}, "items": [object, 1]});
        without_managed_fields(&mut list);
        assert_eq!(list, json!({"metadata": {}, "items": [{"metadata": {"name": "a"}}, 1]}));
    }
}
