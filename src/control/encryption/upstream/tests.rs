//! Each line of `testdata/stored.jsonl` has a value in etcd, and the object that kube-apiserver 1.34 served from it.
//! The values in former versions were put into etcd for it to read. One EndpointSlice lacks its hints, and the
//! CSINode has the empty status of 1.37.

use base64::{Engine, prelude::BASE64_STANDARD};
use proptest::{
    prelude::*,
    sample::Index,
    test_runner::{Config, RngSeed},
};
use serde_json::Value;
use std::sync::LazyLock;

use super::*;
use crate::Offline;

/// The key, the stored value and the served object.
static SAMPLES: LazyLock<Vec<(String, Bytes, Value)>> = LazyLock::new(|| {
    let sample = |line| {
        let line: Value = serde_json::from_str(line).unwrap();
        let stored = BASE64_STANDARD.decode(line["stored"].as_str().unwrap()).unwrap();
        (line["key"].as_str().unwrap().to_owned(), stored.into(), line["served"].clone())
    };
    include_str!("testdata/stored.jsonl").lines().map(sample).collect()
});

const ENCRYPTION: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/upstream/testdata/encryption.yaml");

async fn import(providers: &Offline) -> Vec<Result<(Bytes, Bytes), Unreadable>> {
    let mut imported = Vec::new();
    for (key, value, _) in SAMPLES.iter() {
        imported.push(providers.import(key, value.clone()).await.unwrap());
    }
    imported
}

#[tokio::test]
async fn values_become_the_objects_that_kubernetes_served() {
    let providers = Offline::new(ENCRYPTION.as_ref()).unwrap();
    let imported = import(&providers).await;
    let mut wrong = Vec::new();
    for ((key, stored, served), imported) in SAMPLES.iter().zip(imported) {
        let (json, value) = imported.unwrap_or_else(|why| panic!("{key}: {why}"));
        if serde_json::from_slice::<Value>(&json).unwrap() != *served {
            wrong.push(format!("{key}\n{}\n{served}", Object::from_slice(&json).unwrap().into_value()));
        }
        assert_eq!(canonical(&json), Ok(None), "{key}");
        assert_eq!(value.starts_with(b"k8s:enc:"), stored.starts_with(b"k8s:enc:"), "{key}");
        assert_eq!(providers.decrypt(key, value).await, json, "{key}");
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n\n"));
}

#[tokio::test]
async fn a_missing_key_is_named() {
    let other = tempfile::NamedTempFile::new().unwrap();
    let text = std::fs::read_to_string(ENCRYPTION).unwrap();
    std::fs::write(other.path(), text.replacen("name: test", "name: other", 1)).unwrap();
    for (providers, count) in [(Offline::new(other.path()).unwrap(), 1), (Offline::default(), 4)] {
        let imported = import(&providers).await;
        let failures: Vec<_> = imported.into_iter().filter_map(Result::err).collect();
        assert_eq!(failures.len(), count, "{failures:?}");
        assert!(
            failures[0].to_string().contains("encrypted by the provider aescbc with the key \"test\""),
            "{failures:?}"
        );
    }
}

#[test]
fn unknown_kinds_and_damage_are_named() {
    let check =
        |value: Vec<u8>, expect: &str| assert_eq!(canonical(&value.into()).unwrap_err().to_string(), expect);
    let envelope = |api_version: &str, kind: &str, message: &'static [u8]| {
        let type_meta = TypeMeta { api_version: api_version.into(), kind: kind.into() };
        [MAGIC, &Envelope { type_meta, message: message.into() }.encode_to_vec()].concat()
    };
    check(
        envelope("policy/v1beta1", "PodSecurityPolicy", b""),
        r#"the kind "PodSecurityPolicy" is not known in version "policy/v1beta1""#,
    );
    check(envelope("v1", "Pod", b"\x0a\x7f"), "the value is not valid protobuf");
    check(b"{\"kind\":\n".into(), "the value is not valid JSON");
    check(
        b"{\"kind\":\"Pod\",\"apiVersion\":\"v1\",\"spec\":1}\n".into(),
        "a field has a value of the wrong type",
    );
}

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::with_cases(1000) })]

    #[test]
    fn a_damaged_value_gives_an_error_or_canonical_json(
        sample in any::<Index>(),
        changes in prop::collection::vec(any::<(Index, u8)>(), 0..4),
        cut in prop::option::weighted(0.2, any::<Index>()),
    ) {
        let mut value = sample.get(&SAMPLES).1.to_vec();
        for (at, byte) in changes {
            *at.get_mut(&mut value) = byte;
        }
        value.truncate(cut.map_or(usize::MAX, |cut| cut.index(value.len())));
        if let Ok(Some(json)) = canonical(&value.into()) {
            prop_assert!(Object::from_slice(&json).is_ok());
            prop_assert_eq!(canonical(&json), Ok(None));
        }
    }
}
