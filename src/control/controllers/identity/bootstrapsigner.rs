//! The bootstrap signer: signs the kubeconfig in `kube-public/cluster-info` with every bootstrap token, so that a
//! joining host can verify the cluster by its token alone.

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use jiff::Timestamp;
use jsonwebtoken::{Algorithm, EncodingKey};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};

use crate::{
    framework::{
        controller::{Context, Controller, Key, Plan, elapsed, update},
        store::{Change, Stores},
    },
    identity::tokencleaner::{self, MAX_REQUEUE_DELAY, expiration},
};

/// The namespace of the ConfigMap.
pub(crate) const NAMESPACE: &str = "kube-public";
/// The name of the ConfigMap that is signed.
pub(crate) const NAME: &str = "cluster-info";
/// The key of a signature is this prefix and the token's ID.
const PREFIX: &str = "jws-kubeconfig-";

pub(crate) struct BootstrapSigner;

impl Controller for BootstrapSigner {
    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.cluster_info.keys()
    }

    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key> {
        match change {
            Change::BootstrapToken(_) | Change::ClusterInfo => self.keys(stores),
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let Some(info) = context.stores.cluster_info.get(key) else { return Plan::none() };
        let mut data = info.data.clone().unwrap_or_default();
        let Some(kubeconfig) = data.get("kubeconfig").cloned() else { return Plan::none() };
        data.retain(|key, _| !key.starts_with(PREFIX));
        let mut plan = Plan::none();
        for secret in context.stores.bootstrap_tokens.all() {
            let Some(token) = Token::of(&secret, context.now) else { continue };
            data.extend(
                token.sign(&kubeconfig).map(|signature| (format!("{PREFIX}{}", token.id), signature)),
            );
            // Requeue for the token's expiry, because the token cleaner may be disabled and not delete it.
            if let Some(end) = expiration(&secret) {
                plan.requeue_in(elapsed(context.now, end).min(MAX_REQUEUE_DELAY));
            }
        }
        if info.data.as_ref() != Some(&data) {
            plan.act(update(&ConfigMap { data: Some(data), ..(*info).clone() }, ""));
        }
        plan
    }
}

/// A bootstrap token that may sign.
struct Token<'a> {
    id: &'a str,
    secret: &'a str,
}

impl<'a> Token<'a> {
    /// `None` for a token that is malformed, expired or not meant for signing.
    fn of(secret: &'a Secret, now: Timestamp) -> Option<Self> {
        let data = secret.data.as_ref()?;
        let text = |key: &str| std::str::from_utf8(&data.get(key)?.0).ok().filter(|text| !text.is_empty());
        let id = text("token-id")?;
        // The ID becomes part of a key, and one invalid key would fail the update for all tokens.
        let is_valid = id.len() == 6 && id.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
        let may_sign = is_valid
            && secret.type_.as_deref() == Some(tokencleaner::TYPE)
            && secret.metadata.name.as_deref()?.strip_prefix("bootstrap-token-") == Some(id)
            && secret.metadata.deletion_timestamp.is_none()
            && text("usage-bootstrap-signing") == Some("true")
            && expiration(secret).is_none_or(|end| end > now);
        may_sign.then_some(Self { id, secret: text("token-secret")? })
    }

    /// Signs `content` as a JWS with detached content (RFC 7515, appendix F). The header is formatted by
    /// hand, because kubeadm compares signatures as text.
    fn sign(&self, content: &str) -> Option<String> {
        let header = BASE64_URL_SAFE_NO_PAD.encode(format!(r#"{{"alg":"HS256","kid":"{}"}}"#, self.id));
        let message = format!("{header}.{}", BASE64_URL_SAFE_NO_PAD.encode(content));
        let key = EncodingKey::from_secret(self.secret.as_bytes()).ok()?;
        let signature = jsonwebtoken::crypto::sign(message.as_bytes(), &key, Algorithm::HS256).ok()?;
        Some(format!("{header}..{signature}"))
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::HashMap, sync::Arc};

    use k8s_openapi::ByteString;
    use serde_json::{Value, json};

    use super::*;
    use crate::framework::{
        controller::Action,
        testing::{NOON, at, context},
    };

    const KUBECONFIG: &str = "kind: Config\n";
    /// The signature of `KUBECONFIG` with the token `abcdef.0123456789abcdef`.
    const SIGNATURE: &str =
        "eyJhbGciOiJIUzI1NiIsImtpZCI6ImFiY2RlZiJ9..3ZR7IfHD4V0NLYjj9trDyCFIZSwMzkyMpnxx9vCiSPI";

    /// Reconciles once. Returns the ConfigMap data that is written, if any, and the requeue delay in seconds.
    fn reconcile(data: Value, overrides: &[(&str, &str)]) -> (Option<Value>, Option<u64>) {
        let usual = [
            ("token-id", "abcdef"),
            ("token-secret", "0123456789abcdef"),
            ("usage-bootstrap-signing", "true"),
        ];
        let entries =
            usual.iter().chain(overrides).map(|(key, text)| (*key, ByteString(text.as_bytes().into())));
        let token = json!({"metadata": {"name": "bootstrap-token-abcdef", "namespace": "kube-system"},
            "type": tokencleaner::TYPE, "data": entries.collect::<HashMap<_, _>>()});
        let info = json!({"metadata": {"name": NAME, "namespace": NAMESPACE}, "data": data});
        let (stores, answers) = (Stores::default(), HashMap::new());
        stores.bootstrap_tokens.put(Arc::new(serde_json::from_value(token).unwrap()));
        stores.cluster_info.put(Arc::new(serde_json::from_value(info).unwrap()));
        let plan =
            BootstrapSigner.reconcile(&context(&stores, &answers, at(NOON)), &Key::new(NAMESPACE, NAME));
        let written = match &plan.actions[..] {
            [] => None,
            [Action::Update { object, .. }] => Some(object["data"].clone()),
            other => panic!("{other:?}"),
        };
        (written, plan.requeue.map(|after| after.as_secs()))
    }

    #[test]
    fn signatures_follow_tokens_and_the_kubeconfig() {
        let unsigned = json!({"kubeconfig": KUBECONFIG, "masters": "10.0.0.1"});
        let mut signed = unsigned.clone();
        signed["jws-kubeconfig-abcdef"] = SIGNATURE.into();
        let mut stale = unsigned.clone();
        stale["jws-kubeconfig-abcdef"] = "of an earlier kubeconfig".into();
        stale["jws-kubeconfig-zzzzzz"] = "of a deleted token".into();
        assert_eq!(reconcile(unsigned.clone(), &[]), (Some(signed.clone()), None));
        assert_eq!(reconcile(stale, &[]), (Some(signed.clone()), None));
        assert_eq!(reconcile(signed.clone(), &[("expiration", "2026-01-01T12:00:40Z")]), (None, Some(40)));
        assert_eq!(reconcile(json!({}), &[]), (None, None));
        for unusable in [
            ("expiration", NOON),
            ("expiration", "tomorrow"),
            ("usage-bootstrap-signing", "false"),
            ("token-id", "zzzzzz"),
            ("token-id", "a b\"cd"),
            ("token-secret", ""),
        ] {
            assert_eq!(
                reconcile(signed.clone(), &[unusable]),
                (Some(unsigned.clone()), None),
                "{unusable:?}"
            );
        }
    }
}
