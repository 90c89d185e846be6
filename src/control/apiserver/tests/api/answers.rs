//! Details of answers, as recorded from Kubernetes' API server.

use crate::common::{Api, call, custom::until};
use apiserver::store::memory::Memory;
use serde_json::Value;
use std::sync::Arc;

/// One request per line: `METHOD PATH [HEADER:VALUE] [BODY] => CODE [POINTER=JSON …]`. `~` is the namespace
/// `default`, and a pointer without a value must find nothing. The body of a PATCH is a merge patch, STRATEGIC
/// sends a strategic merge patch, and ESTABLISHED waits until a GET succeeds. These details are the same for all kinds.
const STEPS: &str = r#"
POST /api/v1/~/configmaps {"metadata":{"name":"a"},"data":{"k":"v"},"data":{"l":"w"}} => 201 /data={"k":"v","l":"w"}
POST /api/v1/~/configmaps null => 422
POST /api/v1/configmaps {} => 405
POST /apis/apps/v1 {} => 405
PATCH /api/v1/~/configmaps/a {"metadata":{"uid":"other"}} => 422
PUT /api/v1/~/configmaps/a {"metadata":{"name":"a","uid":"other"}} => 409
PATCH /api/v1/~/configmaps/a {"metadata":{"managedFields":[]}} => 200 /metadata/managedFields
GET /api/v1/~/configmaps accept:application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1 => 406
GET /api/v1/~/configmaps/a accept:application/json;as=Table;g=meta.k8s.io;v=v2 => 406
DELETE /api/v1/~/configmaps/a?orphanDependents=true&propagationPolicy=Orphan => 422
GET /version impersonate-user:system:anonymous => 200
GET /api/v1/namespaces/default => 200 /metadata/managedFields/0/manager="kube-apiserver" /spec/finalizers=["kubernetes"]
GET /apis/networking.k8s.io/v1/servicecidrs/kubernetes => 200 /status/conditions/0/type="Ready" /metadata/managedFields/0/operation="Apply"
POST /apis/rbac.authorization.k8s.io/v1/~/roles {"metadata":{"name":"a"},"rules":[]} => 201 /rules=null /metadata/managedFields/0/fieldsV1={"f:rules":{}}
POST /api/v1/~/events {"metadata":{"name":"a"},"involvedObject":{"namespace":"default"}} => 201 /eventTime=null
DELETE /api/v1/~/events/a?propagationPolicy=Orphan => 200 /kind="Status"
POST /apis/coordination.k8s.io/v1/~/leases {"metadata":{"name":"a","ownerReferences":[OWNER,OWNER]},"spec":{"strategy":"?"}} => 201 /spec={} /metadata/ownerReferences=[OWNER]
POST /api/v1/~/replicationcontrollers?fieldManager=a {"metadata":{"name":"a"},"spec":{"template":{"metadata":{"labels":{"a":"b"}},"spec":POD}}} => 201
PATCH /api/v1/~/replicationcontrollers/a/scale?fieldManager=b {"spec":{"replicas":2}} => 200 /status/selector="a=b"
GET /api/v1/~/replicationcontrollers/a => 200 /metadata/generation=2 /metadata/managedFields/0/manager="b" /metadata/managedFields/0/time
GET /api/v1/~/replicationcontrollers/a/scale accept:application/json;as=Table;g=meta.k8s.io;v=v1 => 200 /rows/0/cells/1=2
PATCH /api/v1/~/replicationcontrollers/a/scale?fieldManager=b {"spec":{"replicas":0}} => 200 /spec={}
GET /api/v1/~/replicationcontrollers/a => 200 /metadata/managedFields/0/manager="a" /metadata/managedFields/1
POST /api/v1/~/serviceaccounts {"metadata":{"name":"a"}} => 201
POST /api/v1/~/pods {"metadata":{"name":"a"},"spec":POD} => 201
GET /api/v1/~/pods/a/log => 204
DELETE /api/v1/~/pods/a => 200 /metadata/deletionGracePeriodSeconds=0 /metadata/generation=2
"#;
const OWNER: &str = r#"{"apiVersion":"v1","kind":"Pod","name":"a","uid":"1"}"#;
const POD: &str = r#"{"serviceAccountName":"a","containers":[{"name":"a","image":"a"}]}"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_are_those_of_kubernetes() {
    replay(&STEPS.replace('~', "namespaces/default").replace("OWNER", OWNER).replace("POD", POD)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admission_and_reviews_answer_as_in_kubernetes() {
    replay(include_str!("testdata/answers.txt")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn patch_types_paths_and_media_types_answer_as_in_kubernetes() {
    replay(&include_str!("testdata/requests.txt").replace('~', "namespaces/default")).await;
}

/// Sends requests in the format of [`STEPS`] to a new server, and checks the answers.
async fn replay(steps: &str) {
    let api = Api::start(Arc::new(Memory::new()), &[]).await;
    for step in steps.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        api.cached().await;
        let (request, expect) = step.split_once(" => ").unwrap();
        let words: Vec<&str> = request.split(' ').collect();
        let rest = words.get(2).copied().unwrap_or_default();
        let (method, media) = match words[0] {
            "PATCH" => ("PATCH", "application/merge-patch+json"),
            "STRATEGIC" => ("PATCH", "application/strategic-merge-patch+json"),
            "ESTABLISHED" => {
                until(&api, words[1], |code, _| code == 200).await;
                continue;
            }
            method => (method, "application/json"),
        };
        let (header, body) = match rest.split_once(':').filter(|_| !rest.starts_with('{')) {
            Some(header) => (header, ""),
            None => (("content-type", media), rest),
        };
        let (code, text) = call(&api.admin, method, words[1], &[header], body).await;
        let mut expect = expect.split(" /");
        assert_eq!(Some(code.to_string().as_str()), expect.next(), "{step}: {text}");
        let answer: Value = serde_json::from_str(&text).unwrap_or_default();
        for claim in expect {
            let (pointer, value) = claim.split_once('=').unwrap_or((claim, ""));
            assert_eq!(
                answer.pointer(&format!("/{pointer}")),
                serde_json::from_str(value).ok().as_ref(),
                "{step}: {text}"
            );
        }
    }
    api.stop().await;
}
