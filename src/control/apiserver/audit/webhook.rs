//! The webhook backend: posts events as an `EventList`, and retries with exponential backoff.

use super::backend::Sink;
use crate::webhook::remote::Remote;
use bytes::Bytes;
use std::{path::Path, time::Duration};
use tokio_util::sync::CancellationToken;

/// Maximum number of attempts per batch.
const MAX_ATTEMPTS: u32 = 5;
/// The factor by which the backoff grows after each attempt.
const BACKOFF_FACTOR: f64 = 1.5;

pub(super) struct Webhook {
    remote: Remote,
    backoff: Duration,
}

impl Webhook {
    /// Reads the webhook's kubeconfig.
    pub(super) async fn open(
        file: &Path,
        backoff: Duration,
    ) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        Ok(Self { remote: Remote::open(file).await?, backoff })
    }
}

#[async_trait::async_trait]
impl Sink for Webhook {
    async fn write(&mut self, events: Vec<Bytes>, stop: &CancellationToken) -> Result<(), String> {
        let list = list(&events);
        let mut pause = self.backoff;
        for attempt in 1.. {
            let Err((why, may_help)) = self.remote.post(list.clone()).await else { return Ok(()) };
            if !may_help || attempt >= MAX_ATTEMPTS || stop.is_cancelled() {
                return Err(format!("cannot send events to the audit webhook: {why}"));
            }
            stop.run_until_cancelled(tokio::time::sleep(pause)).await;
            pause = pause.mul_f64(BACKOFF_FACTOR);
        }
        Ok(())
    }
}

fn list(events: &[Bytes]) -> Bytes {
    let items = events.join(&b","[..]);
    let head: &[u8] = br#"{"kind":"EventList","apiVersion":"audit.k8s.io/v1","metadata":{},"items":["#;
    [head, &items, b"]}"].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_events() {
        let found: serde_json::Value =
            serde_json::from_slice(&list(&["{}".into(), r#"{"a":1}"#.into()])).unwrap();
        assert_eq!(
            (&found["kind"], &found["items"]),
            (&"EventList".into(), &serde_json::json!([{}, {"a": 1}]))
        );
    }
}
