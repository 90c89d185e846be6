//! The serviceaccount-token controller: populates Secrets of type `kubernetes.io/service-account-token` with a token
//! that is valid as long as the Secret exists.
//!
//! Invariants:
//! - A Secret is deleted if its ServiceAccount is missing (confirmed by a live read) or was recreated.
//! - An existing token is never replaced.

use std::sync::Arc;

use jsonwebtoken::{Algorithm, EncodingKey, Header, jwk::Jwk};
use k8s_openapi::{
    ByteString,
    api::core::v1::{ObjectReference, Secret, ServiceAccount},
};
use serde_json::{Value, json};

use crate::framework::{
    controller::{Answer, Context, Controller, Key, Plan, Question, Resource, Target, delete, update},
    store::{Change, Stores},
};

const ACCOUNT: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";
/// The issuer of Secret-based tokens. The API server validates such tokens against their Secret.
const ISSUER: &str = "kubernetes/serviceaccount";

/// The key that signs tokens.
pub(crate) struct Signer {
    key: EncodingKey,
    algorithm: Algorithm,
}

impl Signer {
    /// Reads `--service-account-private-key-file`: ECDSA (P-256, P-384) or RSA.
    pub(crate) fn new(pem: &str) -> Result<Self, jsonwebtoken::errors::Error> {
        let Ok(key) = EncodingKey::from_ec_pem(pem.as_bytes()) else {
            let key = EncodingKey::from_rsa_pem(pem.as_bytes())?;
            return Ok(Self { key, algorithm: Algorithm::RS256 });
        };
        // The key parses only with the algorithm that matches its curve.
        let fits = |algorithm: &Algorithm| Jwk::from_encoding_key(&key, *algorithm).is_ok();
        let algorithm = [Algorithm::ES256, Algorithm::ES384].into_iter().find(fits);
        Ok(Self { key, algorithm: algorithm.unwrap_or(Algorithm::ES256) })
    }

    fn sign(&self, claims: &Value) -> Result<String, jsonwebtoken::errors::Error> {
        jsonwebtoken::encode(&Header { typ: None, ..Header::new(self.algorithm) }, claims, &self.key)
    }
}

pub(crate) struct Tokens {
    pub(crate) signer: Signer,
    /// The PEM-encoded CA bundle that is stored with each token.
    pub(crate) root_ca: Option<String>,
}

impl Controller for Tokens {
    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.secrets.keys()
    }

    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key> {
        match change {
            Change::Secret(d) => vec![d.key()],
            Change::ServiceAccount(d) if d.old.is_none() || d.new.is_none() => {
                let account = d.key();
                let secrets = stores.secrets.within(&account.namespace);
                let of_it = secrets.iter().filter(|s| annotation(s, ACCOUNT) == Some(&account.name));
                of_it.map(|secret| Key::of_meta(&secret.metadata)).collect()
            }
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let Some(secret) = context.stores.secrets.get(key) else {
            return remove_secret_references(context, key);
        };
        let Some(name) =
            annotation(&secret, ACCOUNT).filter(|_| secret.metadata.deletion_timestamp.is_none())
        else {
            return Plan::none();
        };
        let account = Key::new(key.namespace.clone(), name.clone());
        match uid(context, &secret, account) {
            Ok(Some(uid)) => self.fill(&secret, name, &uid),
            Ok(None) => Plan::of(vec![delete(&*secret)]),
            Err(plan) => plan,
        }
    }
}

/// Removes a deleted Secret from the ServiceAccounts that list it.
fn remove_secret_references(context: &Context<'_>, secret: &Key) -> Plan {
    let names = |reference: &ObjectReference| reference.name.as_deref() == Some(&secret.name);
    let lists = |a: &Arc<ServiceAccount>| a.secrets.iter().flatten().any(names);
    let mut accounts = context.stores.service_accounts.within(&secret.namespace);
    accounts.retain(lists);
    let without = |account: Arc<ServiceAccount>| {
        let mut account = (*account).clone();
        account.secrets.get_or_insert_default().retain(|reference| !names(reference));
        update(&account, "")
    };
    Plan::of(accounts.into_iter().map(without).collect())
}

fn annotation<'a>(secret: &'a Secret, name: &str) -> Option<&'a String> {
    secret.metadata.annotations.as_ref()?.get(name).filter(|value| !value.is_empty())
}

/// The UID of the Secret's ServiceAccount, if it exists. Falls back to a live read, because the store may
/// lag.
fn uid(context: &Context<'_>, secret: &Secret, account: Key) -> Result<Option<String>, Plan> {
    let wanted = annotation(secret, ACCOUNT_UID);
    let fits = |uid: &String| wanted.is_none_or(|wanted| wanted == uid);
    let known = context.stores.service_accounts.get(&account).and_then(|a| a.metadata.uid.clone());
    if let Some(uid) = known.filter(fits) {
        return Ok(Some(uid));
    }
    let question = Question::Get(Target { resource: Resource::of::<ServiceAccount>(), key: account });
    match context.answers.get(&question) {
        None => Err(Plan::ask(vec![question])),
        Some(Answer::Meta(live)) => Ok(live.uid.clone().filter(fits)),
        Some(Answer::Absent) => Ok(None),
        Some(_) => Err(Plan { requeue: Some(std::time::Duration::from_secs(1)), ..Plan::none() }),
    }
}

impl Tokens {
    /// Adds the missing fields to a Secret, and updates its CA bundle.
    fn fill(&self, old: &Secret, account: &str, uid: &str) -> Plan {
        let mut new = old.clone();
        new.metadata.annotations.get_or_insert_default().insert(ACCOUNT_UID.into(), uid.into());
        let (name, namespace) = (old.metadata.name.as_deref(), old.metadata.namespace.as_deref());
        let (name, namespace) = (name.unwrap_or_default(), namespace.unwrap_or_default());
        let data = new.data.get_or_insert_default();
        if let Some(bundle) = &self.root_ca {
            data.insert("ca.crt".into(), ByteString(bundle.clone().into_bytes()));
        }
        let is_missing = |value: Option<&ByteString>| value.is_none_or(|value| value.0.is_empty());
        if is_missing(data.get("namespace")) {
            data.insert("namespace".into(), ByteString(namespace.into()));
        }
        if is_missing(data.get("token")) {
            let claims = json!({
                "iss": ISSUER,
                "sub": format!("system:serviceaccount:{namespace}:{account}"),
                "kubernetes.io/serviceaccount/namespace": namespace,
                "kubernetes.io/serviceaccount/secret.name": name,
                "kubernetes.io/serviceaccount/service-account.name": account,
                "kubernetes.io/serviceaccount/service-account.uid": uid,
            });
            match self.signer.sign(&claims) {
                Ok(token) => drop(data.insert("token".into(), ByteString(token.into_bytes()))),
                Err(error) => tracing::error!(%error, "cannot sign a service account token"),
            }
        }
        Plan::of((new != *old).then(|| update(&new, "")).into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

    use super::*;
    use crate::framework::{
        controller::Action,
        testing::{NOON, at, context, load, merge, meta},
    };

    fn controller() -> Tokens {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        Tokens { signer: Signer::new(&key.serialize_pem()).unwrap(), root_ca: Some("PEM".into()) }
    }

    fn secret(extra: &Value) -> Value {
        let mut secret = json!({"metadata": meta("ci"), "type": "kubernetes.io/service-account-token"});
        secret["metadata"]["annotations"] = json!({ACCOUNT: "robot"});
        merge(&mut secret, extra);
        secret
    }

    /// Reconciles; `live` is the ServiceAccount's UID on the API server.
    fn run(controller: &Tokens, stores: &Stores, live: Option<&str>) -> Plan {
        let target = Target { resource: Resource::of::<ServiceAccount>(), key: Key::new("ns", "robot") };
        let meta = |uid: &str| ObjectMeta { uid: Some(uid.into()), ..Default::default() };
        let answer = live.map_or(Answer::Absent, |uid| Answer::Meta(Box::new(meta(uid))));
        let answers = HashMap::from([(Question::Get(target), answer)]);
        controller.reconcile(&context(stores, &answers, at(NOON)), &Key::new("ns", "ci"))
    }

    #[test]
    fn a_secret_is_filled_once() {
        let (controller, stores) = (controller(), Stores::default());
        load::<Secret>(&stores, secret(&json!({})));
        let plan = run(&controller, &stores, Some("u"));
        let [Action::Update { object, .. }] = &plan.actions[..] else { panic!("{plan:?}") };
        let filled: Secret = load(&stores, object.clone());
        let data = filled.data.unwrap();
        assert_eq!(data.keys().collect::<Vec<_>>(), ["ca.crt", "namespace", "token"]);
        assert_eq!(data["namespace"].0, b"ns");
        let token = String::from_utf8(data["token"].0.clone()).unwrap();
        let claims = jsonwebtoken::dangerous::insecure_decode::<Value>(&token).unwrap().claims;
        assert_eq!(claims["sub"], "system:serviceaccount:ns:robot");
        assert_eq!(claims["kubernetes.io/serviceaccount/service-account.uid"], "u");
        assert_eq!(run(&controller, &stores, Some("u")), Plan::none());
    }

    #[test]
    fn an_account_forgets_a_deleted_secret() {
        let stores = Stores::default();
        let mut account = json!({"metadata": meta("robot"), "secrets": [{"name": "other"}, {"name": "ci"}]});
        load::<ServiceAccount>(&stores, account.clone());
        let plan = run(&controller(), &stores, None);
        let [Action::Update { object, .. }] = &plan.actions[..] else { panic!("{plan:?}") };
        assert_eq!(object["secrets"], json!([{"name": "other"}]));
        account["secrets"] = json!([{"name": "other"}]);
        load::<ServiceAccount>(&stores, account);
        assert_eq!(run(&controller(), &stores, None), Plan::none());
    }

    #[test]
    fn a_secret_is_deleted_with_its_account() {
        let check = |extra: Value, live: Option<&str>, goes: bool| {
            let stores = Stores::default();
            load::<Secret>(&stores, secret(&extra));
            let plan = run(&controller(), &stores, live);
            assert_eq!(matches!(&plan.actions[..], [Action::Delete { uid: Some(_), .. }]), goes, "{extra}");
        };
        check(json!({}), None, true);
        check(json!({}), Some("u"), false);
        check(json!({"metadata": {"annotations": {ACCOUNT_UID: "another"}}}), Some("u"), true);
        check(json!({"metadata": {"annotations": {ACCOUNT: null}}}), None, false);
        check(json!({"metadata": {"deletionTimestamp": NOON}}), None, false);
    }
}
