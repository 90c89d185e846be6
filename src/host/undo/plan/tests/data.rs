//! Tests of the plans that decide whether data survive.

use Selection::{Included, Named};

use super::*;

const CLAIM_A: &str = "PersistentVolumeClaim a metadata: {uid: old}, spec: {volumeName: v}";
const ENDING: &str =
    "PersistentVolumeClaim a metadata: {uid: old, deletionTimestamp: now}, spec: {volumeName: v}";
const WITH: &str = "Restore persistentvolumeclaim/a with its volume v";
const WITHOUT: &str = "Restore persistentvolumeclaim/a WITHOUT ITS DATA: the volume v was deleted";
const PROTECT: &str = "Protect persistentvolume/v set to Retain first";

fn volume(policy: &str, holder: &str) -> String {
    let term = "{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [w1]}]}";
    format!(
        "PersistentVolume v metadata: {{annotations: {{pv.kubernetes.io/provisioned-by: trireme.io/local}}}}, spec: {{\
         persistentVolumeReclaimPolicy: {policy}, claimRef: {{namespace: shop, name: {holder}, uid: old}}, \
         local: {{path: /var/lib/kubelet/local-volumes/v}}, nodeAffinity: {{required: {{nodeSelectorTerms: [{term}]}}}}}}"
    )
}

#[test]
fn a_claim_gets_its_volume_back_if_that_was_retained() {
    let retained = volume("Retain", "a");
    let steps = check(&[CLAIM_A, &retained], &[&retained], &[WITH]);
    let reserved = volumes::reserved(steps[0].volume.as_ref().unwrap(), &steps[0].past.value());
    assert_eq!((&reserved["spec"]["claimRef"]["uid"], steps[0].remark.as_str()), (&Value::Null, ""));
    check(&[CLAIM_A, &retained], &[], &[WITH]);
    let taken = "Restore persistentvolumeclaim/a WITHOUT ITS DATA: the volume v went to the claim shop/other";
    check(&[CLAIM_A, &retained], &[&volume("Retain", "other")], &[taken]);
    let unanswered = state(&[CLAIM_A, &volume("Delete", "a")], &[]);
    begins(&unanswered, Included, &[&format!("{WITH}, if node w1 still keeps the data")]);
    let steps =
        check(&[CLAIM_A, &volume("Delete", "a").replace("trireme.io/local", "other")], &[], &[WITHOUT]);
    assert_eq!(steps[0].past.value()["spec"], json!({}));
}

#[test]
fn a_volume_that_exists_is_protected_before_anything_else() {
    let deleting = volume("Delete", "a");
    let past = ["Namespace shop", CLAIM_A, &deleting];
    let steps = begins(&state(&past, &["Namespace shop", ENDING, &deleting]), Included, &[PROTECT, WITH]);
    assert!(steps[1].remark.ends_with(r#"'{"spec":{"persistentVolumeReclaimPolicy":"Delete"}}'"#));
    assert!(report::urgent(&[&steps[0]]).contains("kubectl patch persistentvolume/v --type merge"));
    // The claim is removed, and the volume's node is down.
    begins(&state(&past, &["Namespace shop", &deleting]), Included, &[PROTECT, WITH]);
    // The namespace's deletion has not reached the claim yet.
    let closing = ["Namespace shop metadata: {deletionTimestamp: now}", CLAIM_A, &deleting];
    begins(&state(&past, &closing), Included, &[PROTECT, "Restore namespace/shop", WITH]);
    // A run was interrupted after its first step.
    let steps = begins(&state(&past[1..], &[ENDING, &volume("Retain", "a")]), Included, &[WITH]);
    assert!(steps[0].remark.contains("To go back to Delete"));
    check(&past, &past, &[]);
}

#[test]
fn a_claim_that_was_terminating_already_is_kept_when_named() {
    let deleting = volume("Delete", "a");
    let state = state(&[ENDING, &deleting], &[ENDING, &deleting]);
    begins(&state, Included, &["Skip persistentvolumeclaim/a it is being deleted since now: name it"]);
    begins(&state, Named, &[PROTECT, WITH]);
}

#[test]
fn any_write_protects_all_claims_that_are_being_deleted() {
    let (deleting, web) = (volume("Delete", "a"), "apps/v1/Deployment web");
    // The claim was terminating at the given time already, or was created since.
    for past in [&[ENDING, web][..], &[web]] {
        let state = state(past, &[ENDING, &deleting]);
        let all = protections(&state);
        let only = |kind| plan(&state, |id| if id.kind == kind { Included } else { Selection::Excluded });
        let steps = lines(&with_protections(only("Deployment"), &all));
        assert!(steps.len() == 2 && steps[0].starts_with(PROTECT), "{steps:?}");
        assert!(with_protections(only("Secret"), &all).is_empty());
    }
    let state = state(&[CLAIM_A], &[ENDING, &deleting]);
    assert_eq!(with_protections(plan(&state, |_| Included), &protections(&state)).len(), 2);
    let removes = |object| kinds::may_remove_pods(&objects(&[object]).pop_first().unwrap().0);
    assert_eq!([web, "x.io/v1/Database a", "Secret a", CLAIM_A].map(removes), [true, true, false, false]);
}

#[test]
fn the_last_policy_and_the_directory_decide_about_a_deleted_volume() {
    let [retained, deleting] = ["Retain", "Delete"].map(|policy| volume(policy, "a"));
    let with_last = |past: &str, last: &str| State { last: objects(&[last]), ..state(&[CLAIM_A, past], &[]) };
    begins(&with_last(&deleting, &retained), Included, &[WITH]);
    let purged = State { directories: [("v".into(), false)].into(), ..with_last(&retained, &deleting) };
    begins(&purged, Included, &["Restore persistentvolumeclaim/a WITHOUT ITS DATA"]);
    let with_directory = |past: &str, exists| State {
        directories: [("v".into(), exists)].into(),
        ..state(&[CLAIM_A, past], &[])
    };
    begins(&with_directory(&deleting, true), Included, &[WITH]);
    begins(
        &with_directory(&deleting, false),
        Included,
        &["Restore persistentvolumeclaim/a WITHOUT ITS DATA"],
    );
    begins(
        &with_directory(&retained, false),
        Included,
        &[&format!("{WITH}, whose DIRECTORY IS MISSING on w1")],
    );
    let bound_later = objects(&[CLAIM_A, &retained]);
    let pending = state(&["PersistentVolumeClaim a metadata: {uid: old}"], &[]);
    begins(&State { last: bound_later, ..pending }, Included, &[WITH]);
}

#[test]
fn a_new_claim_keeps_its_own_data() {
    let (retained, new) =
        (volume("Retain", "a"), "PersistentVolumeClaim a metadata: {uid: new}, spec: {volumeName: w}");
    check(
        &[CLAIM_A],
        &[new],
        &["Skip persistentvolumeclaim/a it is a new claim, and the volume v was deleted"],
    );
    let skip = "Skip persistentvolumeclaim/a it is a new claim, without the volume v, which still exists";
    begins(&state(&[CLAIM_A], &[new, &retained]), Included, &[skip]);
    let (ending, other) =
        (new.replace("uid: new", "deletionTimestamp: now"), volume("Delete", "a").replace(" v ", " w "));
    begins(
        &state(&[CLAIM_A], &[&ending, &retained, &other]),
        Included,
        &["Protect persistentvolume/w", WITH],
    );
    check(&[CLAIM_A], &["PersistentVolumeClaim a metadata: {uid: new}", &retained], &[WITH]);
    check(&[CLAIM_A], &[&CLAIM_A.replace("old", "new"), &retained], &[WITH]);
}

#[test]
fn a_snapshot_is_not_taken_again_under_its_old_name() {
    let snapshot = "snapshot.storage.k8s.io/v1/VolumeSnapshot s metadata: {uid: u}, \
        spec: {source: {persistentVolumeClaimName: a}}, status: {boundVolumeSnapshotContentName: c}";
    let [retained, deleting] = ["Retain", "Delete"].map(|policy| {
        format!(
            "snapshot.storage.k8s.io/v1/VolumeSnapshotContent c spec: {{deletionPolicy: {policy}, driver: d, \
             source: {{volumeHandle: x}}}}, status: {{snapshotHandle: h}}"
        )
    });
    let (id, content) =
        ("volumesnapshot.snapshot.storage.k8s.io/s", "volumesnapshotcontent.snapshot.storage.k8s.io");
    let lost = state(&[snapshot, &deleting], &[]);
    begins(&lost, Included, &[&format!("Skip {id} no retained content")]);
    begins(&lost, Named, &[&format!("Restore {id} WITHOUT ITS DATA")]);
    let expect = [format!("Protect {content}/c"), format!("Skip {id} its data were retained")];
    begins(&state(&[snapshot], &[&deleting]), Included, &[&expect[0], &expect[1]]);
    let expect = [format!("Restore {content}/snapcontent-undo-u"), format!("Restore {id} with its data")];
    let kept = State { directories: [("c".into(), true)].into(), ..lost };
    begins(&kept, Included, &[&expect[0], &expect[1]]);
    let steps = begins(&state(&[snapshot], &[&retained]), Named, &[&expect[0], &expect[1]]);
    let reference = json!({"namespace": "shop", "name": "s"});
    assert_eq!(
        steps[0].past.value()["spec"],
        json!({"deletionPolicy": "Retain", "driver": "d", "source": {"snapshotHandle": "h"}, "volumeSnapshotRef": reference})
    );
    assert_eq!(
        steps[1].past.value()["spec"],
        json!({"source": {"volumeSnapshotContentName": "snapcontent-undo-u"}})
    );
    let live = [(steps[1].id.clone(), steps[1].past.clone())].into();
    begins(&State { live, ..state(&[snapshot], &[]) }, Included, &[]);
}

fn stateful_set(policy: &str, fields: &str) -> String {
    format!(
        "apps/v1/StatefulSet db spec: {{{fields}, persistentVolumeClaimRetentionPolicy: {{whenScaled: {policy}}}, \
         volumeClaimTemplates: [{{metadata: {{name: data}}}}]}}"
    )
}

#[test]
fn a_scale_down_that_deletes_claims_is_marked_and_needs_a_name() {
    let claims = ["data-db-0", "data-db-1", "data-db-2", "data-db-7"]
        .map(|name| format!("PersistentVolumeClaim {name}"));
    let with_claims =
        |past: &str, live: &str| state(&[past], &[live, &claims[0], &claims[1], &claims[2], &claims[3]]);
    let [one, three] = ["replicas: 1", "replicas: 3"].map(|fields| stateful_set("Delete", fields));
    let mark = "DELETES DATA: scaling down deletes the claims";
    let line = format!("statefulset.apps/db spec.replicas. {mark} data-db-1, data-db-2");
    begins(&with_claims(&one, &three), Included, &[&format!("Skip {line}. Name it")]);
    begins(&with_claims(&one, &three), Named, &[&format!("Revert {line}")]);
    begins(&with_claims(&three, &one), Included, &["Revert statefulset.apps/db spec.replicas"]);
    begins(&with_claims(&stateful_set("Retain", "replicas: 1"), &three), Included, &["Revert"]);
    let shifted = stateful_set("Delete", "replicas: 3, ordinals: {start: 1}");
    let expect = format!("Skip statefulset.apps/db spec.ordinals.start. {mark} data-db-0.");
    begins(&with_claims(&shifted, &three), Included, &[&expect]);
    begins(
        &with_claims(&one, "Pod db-2"),
        Included,
        &[&format!("Skip statefulset.apps/db {mark} data-db-2.")],
    );
}

#[test]
fn an_autoscaler_that_may_delete_claims_needs_a_name() {
    let scaler = |min: u8, max: u8| {
        format!(
            "autoscaling/v2/HorizontalPodAutoscaler h spec: {{minReplicas: {min}, maxReplicas: {max}, \
             scaleTargetRef: {{apiVersion: apps/v1, kind: StatefulSet, name: db}}}}"
        )
    };
    let [deleting, retaining] = ["Delete", "Retain"].map(|policy| stateful_set(policy, "replicas: 3"));
    let action = |past: &[&str], set: &str, live: &str| {
        let state = state(past, &[set, live, "PersistentVolumeClaim data-db-2"]);
        plan(&state, |_| Included).pop().unwrap().action
    };
    assert_eq!(action(&[&scaler(1, 2)], &deleting, &scaler(1, 5)), Action::Skip);
    assert_eq!(action(&[&scaler(1, 4)], &deleting, &scaler(1, 5)), Action::Revert);
    assert_eq!(action(&[&scaler(1, 5)], &deleting, &scaler(3, 5)), Action::Skip);
    assert_eq!(action(&[&scaler(1, 5)], &deleting, "Secret a"), Action::Skip);
    assert_eq!(action(&[&scaler(1, 2)], &retaining, &scaler(1, 5)), Action::Revert);
    assert_eq!(action(&[&scaler(1, 2), &deleting], &retaining, &scaler(1, 5)), Action::Skip);
}

#[test]
fn other_steps_that_delete_data_are_marked() {
    let [two, three] =
        [2, 3].map(|count| format!("x.io/v1/Database a spec: {{sets: [{{instances: {count}}}]}}"));
    let line = "database.x.io/a spec.sets[0].instances";
    check(&[&three], &[&two], &[&format!("Revert {line}")]);
    begins(&state(&[&two], &[&three]), Included, &[&format!("Revert {line}. MAY DELETE DATA")]);
    let claim = owned("PersistentVolumeClaim a", "x.io/v1", "Database");
    begins(&state(&[&two], &[&three, &claim]), Included, &[&format!("Skip {line}. MAY DELETE DATA")]);
    let [few, many] =
        [1, 9].map(|count| format!("batch/v1/CronJob a spec: {{failedJobsHistoryLimit: {count}}}"));
    begins(
        &state(&[&few], &[&many]),
        Included,
        &["Revert cronjob.batch/a spec.failedJobsHistoryLimit. DELETES DATA"],
    );
    let [few, many] = [1, 9].map(|count| {
        format!("apps/v1/Deployment a spec: {{replicas: {count}, template: {{spec: {{volumes: [{{ephemeral: {{}}}}]}}}}}}")
    });
    begins(
        &state(&[&few], &[&many]),
        Included,
        &["Revert deployment.apps/a spec.replicas. DELETES DATA: the ephemeral"],
    );
}

#[test]
fn the_advice_for_an_immutable_field_deletes_no_claim() {
    let advice = |object: &str, refusal| {
        kinds::replacement_advice(&objects(&[object]).pop_first().unwrap().0, refusal).unwrap_or_default()
    };
    let refusal = "updates to statefulset spec for fields other than 'replicas' are forbidden";
    assert!(advice("apps/v1/StatefulSet a", refusal).contains("--cascade=orphan"));
    assert!(advice("x.io/v1/Database a", "Value is immutable").contains("may delete its data"));
    assert_eq!(advice("Secret a", "denied by a webhook"), "");
}
