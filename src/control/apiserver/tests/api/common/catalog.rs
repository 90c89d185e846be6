//! Every built-in kind that is stored and served by default, through every verb, in JSON and in protobuf.

use super::{Api, custom::done, send};
use api::{Catalog, Object, Resource, codec::protobuf};
use http_body_util::BodyExt;
use kube::client::Body;
use serde_json::{Value, json};
use std::time::Duration;

const JSON: &str = "application/json";
const MERGE: &str = "application/merge-patch+json";
/// The first object of a kind in these files is its sample.
const SAMPLES: [&str; 2] = [
    include_str!("testdata/samples.txt"),
    include_str!("../../../../../model/strategy/kinds/testdata/mistakes.txt"),
];
/// Time limit of all steps for one kind.
const TIMEOUT: Duration = Duration::from_secs(30);

type Step<T = ()> = Result<T, String>;

pub async fn every_kind_in_json(api: Api) {
    every_kind(api, JSON).await;
}

pub async fn every_kind_in_protobuf(api: Api) {
    every_kind(api, protobuf::TYPE).await;
}

async fn every_kind(api: Api, format: &str) {
    let account = json!({"metadata": {"name": "default"}});
    done(&api, "POST", "/api/v1/namespaces/default/serviceaccounts", &account).await;
    let lines = SAMPLES.into_iter().flat_map(str::lines).filter(|line| line.starts_with('{'));
    let samples: Vec<Value> = lines.map(|line| serde_json::from_str(line).unwrap()).collect();
    let (catalog, mut walked, mut wrong) = (Catalog::builtin(), 0, Vec::new());
    for resource in catalog.iter().filter(|r| r.default_on && !r.prefix.is_empty()) {
        let (version, kind) = (resource.group_version(), resource.kind.as_str());
        let Some(sample) = samples.iter().find(|one| one["apiVersion"] == version && one["kind"] == kind)
        else {
            wrong.push(format!("{version} {kind}: no sample in testdata/samples.txt"));
            continue;
        };
        let walk = Walk::new(&api, resource, format, sample);
        let result = tokio::time::timeout(TIMEOUT, Box::pin(walk.run())).await;
        if let Err(why) = result.unwrap_or_else(|_| Err("timed out".into())) {
            wrong.push(format!("{version} {kind}: {why}"));
        }
        walked += 1;
    }
    assert!(wrong.is_empty(), "{} kinds fail:\n{}", wrong.len(), wrong.join("\n"));
    assert!(walked > 50, "only {walked} kinds were walked");
    api.stop().await;
}

/// Whether `found` has all fields and items of `expect`. A field that is 0 in `expect` may be absent.
fn contains(found: &Value, expect: &Value) -> bool {
    match (found, expect) {
        (_, Value::Object(fields)) => fields.iter().all(|(name, value)| contains(&found[name], value)),
        (Value::Array(all), Value::Array(items)) => {
            items.iter().all(|item| all.iter().any(|one| contains(one, item)))
        }
        _ => found == expect || (found.is_null() && *expect == 0),
    }
}

fn check(step: &str, found: &Value, expect: &Value) -> Step {
    if contains(found, expect) { Ok(()) } else { Err(format!("{step}: expected {expect} in {found}")) }
}

fn labelled(key: &str) -> Value {
    json!({"metadata": {"labels": {key: "yes"}}})
}

/// A change of the status that the kind accepts.
fn status_of(resource: &Resource) -> Value {
    let time = "2026-01-01T00:00:00Z";
    match resource.kind.as_str() {
        "CronJob" => json!({"lastScheduleTime": time}),
        "HorizontalPodAutoscaler" => json!({"currentReplicas": 1, "desiredReplicas": 2}),
        "Ingress" => json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}),
        "PersistentVolume" => json!({"message": "m"}),
        "ResourceClaim" => json!({"allocation": {"devices": {"results": [
            {"request": "a", "driver": "a.b", "pool": "p", "device": "d"}]}}}),
        "ResourceQuota" => json!({"used": {"pods": "1"}}),
        "VolumeAttachment" => json!({"attached": true}),
        _ => json!({"conditions": [
            {"type": "Walked", "status": "True", "reason": "Test", "message": "m", "lastTransitionTime": time}]}),
    }
}

/// A WatchEvent in protobuf, read by a library that is not ours.
#[derive(prost::Message)]
struct Event {
    #[prost(string, tag = "1")]
    kind: String,
    #[prost(message, optional, tag = "2")]
    object: Option<Raw>,
}

#[derive(prost::Message)]
struct Raw {
    #[prost(bytes = "vec", tag = "1")]
    bytes: Vec<u8>,
}

/// Takes one object through every verb.
struct Walk<'a> {
    api: &'a Api,
    resource: &'a Resource,
    /// Content type of requests and responses.
    format: &'a str,
    sample: &'a Value,
    /// Paths of the collection, of the object, and of the list that has only the object.
    all: String,
    one: String,
    selected: String,
}

impl<'a> Walk<'a> {
    fn new(api: &'a Api, resource: &'a Resource, format: &'a str, sample: &'a Value) -> Self {
        let root = if resource.group.is_empty() { "api" } else { "apis" };
        let namespace = if resource.namespaced { "/namespaces/default" } else { "" };
        let all = format!("/{root}/{}{namespace}/{}", resource.group_version(), resource.plural);
        let name = sample["metadata"]["name"].as_str().unwrap();
        let (one, selected) =
            (format!("{all}/{name}"), format!("{all}?fieldSelector=metadata.name%3D{name}"));
        Self { api, resource, format, sample, all, one, selected }
    }

    async fn run(&self) -> Step {
        let made = self.call("POST", &self.all, self.format, self.sample).await?;
        check("create", &made, self.sample)?;
        check("get", &self.get(&self.one).await?, self.sample)?;
        let identity = json!({"metadata": {"uid": made["metadata"]["uid"]}});
        let list = json!({"kind": self.resource.list_kind, "items": [identity]});
        check("list", &self.get(&self.selected).await?, &list)?;
        let watch = self.request("GET", &format!("{}&watch=true", self.selected), JSON, Vec::new());
        let watch = self.api.admin.send(watch).await.map_err(|error| format!("watch: {error}"))?;
        self.update(&self.one, &labelled("update")).await?;
        self.patch().await?;
        if self.resource.subresource("status").is_some() {
            self.update(&format!("{}/status", self.one), &json!({"status": status_of(self.resource)}))
                .await?;
        }
        self.delete().await?;
        let expect = json!([{"type": "ADDED", "object": self.sample},
            {"type": "MODIFIED", "object": labelled("apply")}, {"type": "DELETED", "object": identity}]);
        check("watch", &self.events(watch.into_body()).await?, &expect)?;
        match self.get(&self.one).await {
            Err(why) if why.starts_with("404") => Ok(()),
            other => Err(format!("get after delete: {other:?}")),
        }
    }

    /// Reads, changes and replaces the object. Retries after a conflict, since the server itself writes the
    /// status of some kinds.
    async fn update(&self, path: &str, change: &Value) -> Step {
        loop {
            let mut object = self.get(&self.one).await?;
            json_patch::merge(&mut object, change);
            match self.call("PUT", path, self.format, &object).await {
                Err(why) if why.starts_with("409") => {}
                answer => return check(path, &answer?, change),
            }
        }
    }

    async fn patch(&self) -> Step {
        let mut applied = self.sample.clone();
        json_patch::merge(&mut applied, &labelled("apply"));
        let add = json!([{"op": "add", "path": "/metadata/labels/json", "value": "yes"}]);
        for (label, content, query, body) in [
            ("json", "application/json-patch+json", "", add),
            ("merge", MERGE, "", labelled("merge")),
            ("strategic", "application/strategic-merge-patch+json", "", labelled("strategic")),
            // Forced, because defaults within an atomic list belong to the creator.
            ("apply", "application/apply-patch+yaml", "?fieldManager=walk&force=true", applied),
        ] {
            let found = self.call("PATCH", &format!("{}{query}", self.one), content, &body).await?;
            for expect in [&labelled(label), &labelled("update"), self.sample] {
                check(content, &found, expect)?;
            }
        }
        Ok(())
    }

    /// Deletes the object, and removes the finalizers that controllers would.
    async fn delete(&self) -> Step {
        let options = json!({"apiVersion": "v1", "kind": "DeleteOptions", "propagationPolicy": "Background"});
        let mut last = self.call("DELETE", &self.one, self.format, &options).await?;
        match self.resource.kind.as_str() {
            "Namespace" => {
                last["spec"] = json!({});
                self.call("PUT", &format!("{}/finalize", self.one), self.format, &last).await.map(drop)
            }
            "PersistentVolume" | "PersistentVolumeClaim" | "VolumeAttributesClass" => self
                .call("PATCH", &self.one, MERGE, &json!({"metadata": {"finalizers": null}}))
                .await
                .map(drop),
            _ => Ok(()),
        }
    }

    /// The events of a watch, up to the deletion.
    async fn events(&self, mut body: Body) -> Step<Value> {
        let (mut buffer, mut events) = (Vec::<u8>::new(), Vec::<Value>::new());
        while events.last().is_none_or(|event| event["type"] != "DELETED") {
            if let Some((length, event)) = self.event(&buffer) {
                events.push(event?);
                buffer.drain(..length);
            } else if let Some(Ok(frame)) = body.frame().await {
                buffer.extend_from_slice(&frame.into_data().unwrap_or_default());
            } else {
                return Err(format!("the watch ended after {events:?}"));
            }
        }
        Ok(events.into())
    }

    /// Decodes the first watch event in `bytes` and returns its length with it. `None` if the event has not
    /// fully arrived.
    fn event(&self, bytes: &[u8]) -> Option<(usize, Step<Value>)> {
        if self.format == JSON {
            let end = bytes.iter().position(|byte| *byte == b'\n')?;
            return Some((end + 1, self.decode(&bytes[..end])));
        }
        let end = 4 + u32::from_be_bytes(*bytes.first_chunk::<4>()?) as usize;
        let event = <Event as prost::Message>::decode(bytes.get(4..end)?).unwrap_or_default();
        let Event { kind, object } = event;
        let object = self.decode(&object.unwrap_or_default().bytes);
        Some((end, object.map(|object| json!({"type": kind, "object": object}))))
    }

    async fn get(&self, path: &str) -> Step<Value> {
        self.call("GET", path, JSON, &Value::Null).await
    }

    /// Sends a request. The error message of a rejection starts with the status code.
    async fn call(&self, method: &str, path: &str, content: &str, body: &Value) -> Step<Value> {
        let bytes = match content {
            _ if body.is_null() => Vec::new(),
            protobuf::TYPE => protobuf::write(body).ok_or_else(|| format!("no protobuf for {body}"))?,
            _ => body.to_string().into_bytes(),
        };
        let answer = send(&self.api.admin, self.request(method, path, content, bytes)).await;
        let found = if answer.status().is_success() {
            self.decode(answer.body())
        } else {
            Err(String::from_utf8_lossy(answer.body()).into_owned())
        };
        found.map_err(|why| format!("{} for {method} {path} ({content}): {why}", answer.status()))
    }

    fn request(&self, method: &str, path: &str, content: &str, body: Vec<u8>) -> http::Request<Body> {
        let request = http::Request::builder().method(method).uri(path).header("accept", self.format);
        request.header("content-type", content).body(Body::from(body)).unwrap()
    }

    fn decode(&self, bytes: &[u8]) -> Step<Value> {
        match self.format {
            JSON => serde_json::from_slice(bytes).map_err(|error| error.to_string()),
            _ => protobuf::read(bytes).map(Object::into_value).map_err(|status| status.message().to_owned()),
        }
    }
}
