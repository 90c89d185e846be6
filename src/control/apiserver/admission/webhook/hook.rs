//! A webhook with its compiled rules, selectors and conditions.

use super::answer::Version;
use crate::{
    admission::matching::Matcher,
    cel::{Conditions, VARIABLES},
    webhook::Endpoint,
};
use api::Object;
use parking_lot::Mutex;
use serde_json::Value;
use std::time::{Duration, Instant};

/// One webhook of a configuration.
#[derive(Debug)]
pub(super) struct Hook {
    /// Name of the webhook, for errors.
    pub(super) name: String,
    /// `CONFIGURATION/NAME`, unique.
    pub(super) id: String,
    /// Its endpoint, or the error in its `clientConfig`.
    pub(super) endpoint: Result<Endpoint, String>,
    pub(super) timeout: Duration,
    pub(super) version: Version,
    /// The time until which heartbeats skip it.
    pub(super) paused_until: Mutex<Option<Instant>>,
    /// Whether failurePolicy is Ignore.
    pub(super) ignores_failures: bool,
    /// Whether sideEffects allows calls for dry runs.
    pub(super) takes_dry_runs: bool,
    /// Whether reinvocationPolicy is IfNeeded.
    pub(super) is_reinvoked: bool,
    pub(super) matcher: Matcher,
    pub(super) conditions: Conditions,
}

/// The webhooks of a configuration.
pub(super) fn of(configuration: &Object) -> Vec<Hook> {
    let webhooks = configuration.list_at("webhooks").iter();
    webhooks.map(|webhook| Hook::new(configuration.name(), webhook)).collect()
}

impl Hook {
    fn new(configuration: &str, webhook: &Value) -> Self {
        let text = |field: &str| webhook.get(field).and_then(Value::as_str).unwrap_or_default();
        let seconds = webhook.get("timeoutSeconds").and_then(Value::as_u64).unwrap_or(10);
        Self {
            name: text("name").to_owned(),
            id: format!("{configuration}/{}", text("name")),
            endpoint: Endpoint::new(webhook.get("clientConfig").unwrap_or(&Value::Null)),
            timeout: Duration::from_secs(seconds.clamp(1, 30)),
            version: Version::first_of(
                webhook["admissionReviewVersions"].as_array().map_or(&[], Vec::as_slice),
            ),
            paused_until: Mutex::default(),
            ignores_failures: text("failurePolicy") == "Ignore",
            takes_dry_runs: matches!(text("sideEffects"), "None" | "NoneOnDryRun"),
            is_reinvoked: text("reinvocationPolicy") == "IfNeeded",
            matcher: Matcher::of_webhook(webhook),
            conditions: Conditions::new(webhook.get("matchConditions"), VARIABLES),
        }
    }
}
