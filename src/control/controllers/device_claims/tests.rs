//! The steps of the ResourceClaim controller.

use std::collections::HashMap;

use k8s_openapi::api::resource::v1::ResourceClaimTemplate;

use super::*;
use crate::framework::testing::{NOON, at, context, load, merge, meta};

fn pod(stores: &Stores, name: &str, more: &Value) -> Pod {
    let mut pod = json!({"metadata": meta(name), "spec": {"resourceClaims": [{"name": "gpu", "resourceClaimName": "c"}]}});
    merge(&mut pod, more);
    load(stores, pod)
}

fn claim(stores: &Stores, users: Option<&[&str]>, metadata: &Value) {
    let status = users.map(|users| {
        json!({"allocation": {}, "reservedFor": Vec::from_iter(users.iter().map(|name| consumer(name, &format!("uid-{name}"))))})
    });
    let mut claim = json!({"metadata": meta("c"), "spec": {}, "status": status});
    claim["metadata"]["finalizers"] = json!([FINALIZER]);
    merge(&mut claim["metadata"], metadata);
    load::<ResourceClaim>(stores, claim);
}

fn plan(stores: &Stores, key: &str, answers: &HashMap<Question, Answer>) -> Plan {
    DeviceClaims.reconcile(&context(stores, answers, at(NOON)), &Key::new("ns", key))
}

/// The status that the only action writes, or its kind.
fn step(stores: &Stores, key: &str) -> Value {
    match &plan(stores, key, &HashMap::new()).actions[..] {
        [] => Value::Null,
        [Action::Patch { patch, .. }] => patch["status"].clone(),
        [Action::Create { object, .. }] => object.clone(),
        [Action::Update { object, .. }] => object["metadata"]["finalizers"].clone(),
        [Action::Event(event)] => event.message.clone().into(),
        [Action::Delete { .. }] => "deleted".into(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_template_gives_a_pod_one_claim() {
    let stores = Stores::default();
    let entries = json!([{"name": "gpu", "resourceClaimTemplateName": "t"}]);
    pod(&stores, "p", &json!({"spec": {"resourceClaims": entries}}));
    assert_eq!(step(&stores, "pod:p"), "PodResourceClaim gpu: resource claim template \"t\" not found");
    let template =
        json!({"metadata": meta("t"), "spec": {"metadata": {"labels": {"a": "b"}}, "spec": {"devices": {}}}});
    let template: ResourceClaimTemplate = load(&stores, template);
    assert_eq!(DeviceClaims.wake(&stores, &stores.put(template)), [Key::new("ns", "pod:p")]);
    let created = step(&stores, "pod:p");
    assert_eq!(created, step(&stores, "pod:p"), "another leader chooses the same name");
    let (metadata, name) = (&created["metadata"], created["metadata"]["name"].as_str().unwrap());
    assert!(
        name.starts_with("p-gpu-")
            && metadata["labels"]["a"] == "b"
            && metadata["ownerReferences"][0]["uid"] == "uid-p"
    );
    load::<ResourceClaim>(&stores, created.clone());
    assert_eq!(
        step(&stores, "pod:p"),
        json!({"resourceClaimStatuses": [{"name": "gpu", "resourceClaimName": name}]})
    );
}

#[test]
fn a_claim_is_freed_when_its_last_pod_is_done() {
    let (stores, done) = (Stores::default(), json!({"status": {"phase": "Failed"}}));
    let owned = json!({"ownerReferences": [owned_by(&pod(&stores, "a", &done))]});
    pod(&stores, "b", &json!({"metadata": {"deletionTimestamp": NOON}, "spec": {"nodeName": "w1"}}));
    claim(&stores, Some(&["a", "b"]), &owned);
    assert_eq!(
        step(&stores, "claim:c"),
        json!({"reservedFor": [consumer("b", "uid-b")]}),
        "b's containers may still run"
    );
    pod(&stores, "b", &done);
    assert_eq!(step(&stores, "claim:c"), json!({"reservedFor": null, "allocation": null}));
    claim(&stores, None, &owned);
    assert_eq!(step(&stores, "claim:c"), json!([]));
    claim(&stores, None, &json!({"finalizers": [], "ownerReferences": owned["ownerReferences"]}));
    assert_eq!(step(&stores, "claim:c"), "deleted");
}

#[test]
fn what_the_scheduler_or_another_allocator_has_begun_is_left_alone() {
    let stores = Stores::default();
    pod(&stores, "waiting", &json!({}));
    claim(&stores, None, &json!({}));
    assert_eq!(step(&stores, "claim:c"), Value::Null);
    pod(&stores, "a", &json!({"status": {"phase": "Succeeded"}}));
    claim(&stores, Some(&["a"]), &json!({"finalizers": []}));
    assert_eq!(step(&stores, "claim:c"), json!({"reservedFor": []}));
}

#[test]
fn a_pod_that_the_cache_lacks_keeps_its_devices_until_a_live_read_misses_it() {
    let stores = Stores::default();
    claim(&stores, Some(&["new"]), &json!({}));
    let question = plan(&stores, "claim:c", &HashMap::new()).questions.remove(0);
    let live =
        |uid: &str| Answer::Meta(Box::new(ObjectMeta { uid: Some(uid.into()), ..ObjectMeta::default() }));
    for (answer, writes) in
        [(live("uid-new"), 0), (Answer::Failed("down".into()), 0), (live("other"), 1), (Answer::Absent, 1)]
    {
        let plan = plan(&stores, "claim:c", &[(question.clone(), answer)].into());
        assert!(plan.actions.len() == writes && (writes == 1 || plan.requeue.is_some()), "{plan:?}");
    }
}

#[test]
fn a_pod_with_a_node_name_joins_an_allocated_claim() {
    let stores = Stores::default();
    pod(&stores, "p", &json!({"spec": {"nodeName": "w1"}}));
    claim(&stores, Some(&[]), &json!({}));
    assert_eq!(step(&stores, "pod:p"), json!({"reservedFor": [consumer("p", "uid-p")]}));
}
