//! The requests of a command to the agents of other hosts, one at a time, through the API.
//!
//! The request is a key of a ConfigMap that hosts watch. A master answers in another key, and a worker on its own Node.
//!
//! Invariants:
//! - No node can make a request, or answer for another host.
//! - A request expires, so that the restore of a backup does not repeat it.

use std::time::Duration;

use host_base::{Error, Result, printable, shorten, waiting};
use host_config::components::{Host, Role};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube::{
    Api, Client, ResourceExt,
    api::{Patch, PatchParams},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    api::{MAX_CLOCK_SKEW_SECONDS, connect_as_agent, within_timeout},
    records,
};

/// The ConfigMap in kube-system.
pub const CONFIG_MAP: &str = "trireme-request";
const REQUEST_KEY: &str = "request";
const ANSWER_KEY: &str = "answer";
const ANSWER_ANNOTATION: &str = "trireme.io/answer";
/// The age up to which a host takes a request.
const MAX_AGE: SignedDuration = SignedDuration::from_secs(2 * MAX_CLOCK_SKEW_SECONDS);
/// The time for which a write is tried. With one or two masters, the API is away during each restart.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// A request to one host.
#[derive(Debug, Deserialize, Serialize)]
pub struct Request {
    /// The time also identifies the request.
    time: Timestamp,
    host: String,
    /// The command's own data.
    pub body: Value,
}

#[derive(Deserialize, Serialize)]
struct Answer {
    time: Timestamp,
    result: std::result::Result<String, String>,
}

impl Request {
    /// The request in the ConfigMap, if it is for this host and has not expired.
    pub fn due(map: &ConfigMap, host: &str, now: Timestamp) -> Option<Self> {
        let request: Self = serde_json::from_str(map.data.as_ref()?.get(REQUEST_KEY)?).ok()?;
        (request.host == host && now.duration_since(request.time).abs() < MAX_AGE).then_some(request)
    }

    /// Publishes a host's output or its error. Neither may have a secret.
    pub async fn answer(&self, host: &Host, result: std::result::Result<String, String>) -> Result<()> {
        let text = json!(Answer { time: self.time, result }).to_string();
        let write = async |client: &Client| write_answer(client, &host.name, host.role(), Some(&text)).await;
        retry(host, WRITE_TIMEOUT, write).await
    }
}

/// Sends a request from the master `own` to a host, and returns its output.
pub async fn send(own: &Host, name: &str, role: Role, body: Value, timeout: Duration) -> Result<String> {
    let request = Request { time: Timestamp::now(), host: name.into(), body };
    let text = json!(request).to_string();
    retry(own, WRITE_TIMEOUT, async |client| write_key(client, REQUEST_KEY, Some(&text)).await).await?;
    let read = async |client: &Client| {
        let answer = read_answer(client, name, role).await?.filter(|answer| answer.time == request.time);
        answer.ok_or_else(|| {
            Error::Refused(format!("its agent has not answered within {} s", timeout.as_secs()))
        })
    };
    let answer = retry(own, timeout, read).await;
    let clear = async |client: &Client| {
        write_key(client, REQUEST_KEY, None).await?;
        write_answer(client, name, role, None).await
    };
    // A request that stays expires, and the next answer replaces this one.
    let _ = retry(own, Duration::ZERO, clear).await;
    answer?.result.map_err(|why| Error::Refused(shorten(&printable(&why))))
}

async fn retry<T>(host: &Host, timeout: Duration, work: impl AsyncFn(&Client) -> Result<T>) -> Result<T> {
    let client = connect_as_agent(host).await?;
    waiting::retry(timeout, waiting::INTERVAL, async || within_timeout(Box::pin(work(&client))).await).await
}

async fn write_key(client: &Client, key: &str, text: Option<&str>) -> Result<()> {
    records::update(client, CONFIG_MAP, |data| {
        data.remove(key);
        data.extend(text.map(|text| (key.into(), text.into())));
    })
    .await
}

async fn write_answer(client: &Client, name: &str, role: Role, text: Option<&str>) -> Result<()> {
    if role == Role::Master {
        return write_key(client, ANSWER_KEY, text).await;
    }
    let patch = Patch::Merge(json!({"metadata": {"annotations": {ANSWER_ANNOTATION: text}}}));
    let patched = Api::<Node>::all(client.clone()).patch(name, &PatchParams::default(), &patch).await;
    patched.map(drop).map_err(Error::api(format!("annotate the Node {name}")))
}

async fn read_answer(client: &Client, name: &str, role: Role) -> Result<Option<Answer>> {
    let text = match role {
        Role::Master => records::read(client, CONFIG_MAP).await?.remove(ANSWER_KEY),
        Role::Worker => {
            let node = Api::<Node>::all(client.clone()).get(name).await;
            node.map_err(Error::api(format!("read the Node {name}")))?
                .annotations_mut()
                .remove(ANSWER_ANNOTATION)
        }
    };
    Ok(text.and_then(|text| serde_json::from_str(&text).ok()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_takes_only_its_own_request_and_only_for_a_while() {
        let is_due = |host: &str, time: Timestamp| {
            let text = json!(Request { time, host: host.into(), body: Value::Null }).to_string();
            let map = ConfigMap { data: Some([(REQUEST_KEY.into(), text)].into()), ..ConfigMap::default() };
            Request::due(&map, "w1", Timestamp::UNIX_EPOCH).is_some()
        };
        let at = |second| Timestamp::from_second(second).unwrap();
        assert!(is_due("w1", at(-60)) && is_due("w1", at(60)));
        assert!(!is_due("w2", at(0)));
        for time in [at(-120), at(120), Timestamp::MIN, Timestamp::MAX] {
            assert!(!is_due("w1", time), "{time}");
        }
    }
}
