//! Validating and mutating admission policies.

use crate::common::Api;
use apiserver::store::memory::Memory;
use serde_json::{Value, json};
use std::sync::Arc;

const GROUP: &str = "/apis/admissionregistration.k8s.io";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";

struct Policies(Api);

impl Policies {
    async fn send(&self, method: &str, path: &str, body: &Value) -> (u16, Value, Vec<String>) {
        let request = http::Request::builder().method(method).uri(path);
        let request = request.header("content-type", "application/json");
        let request = request.body(kube::client::Body::from(body.to_string().into_bytes())).unwrap();
        let answer = crate::common::send(&self.0.admin, request).await;
        let warnings = answer.headers().get_all("warning").iter();
        let warnings = warnings.map(|text| text.to_str().unwrap().to_owned()).collect();
        (answer.status().as_u16(), serde_json::from_slice(answer.body()).unwrap(), warnings)
    }

    /// Writes a policy `p` for ConfigMaps and a binding `b`, and waits until both are in the watch cache.
    async fn bind(&self, version: &str, kind: &str, spec: Value, binding: Value) {
        let operations: &[&str] = if kind == "Mutating" { &["CREATE", "UPDATE"] } else { &["*"] };
        let rule = json!({"operations": operations, "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]});
        let objects = [
            ("Policy", "p", json!({"matchConstraints": {"resourceRules": [rule]}}), spec),
            ("PolicyBinding", "b", json!({"policyName": "p"}), binding),
        ];
        for (what, name, mut spec, more) in objects {
            spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            let object = json!({"apiVersion": format!("admissionregistration.k8s.io/{version}"),
                "kind": format!("{kind}Admission{what}"), "metadata": {"name": name}, "spec": spec});
            let (code, made, warnings) = self.send("POST", &path(version, kind, what), &object).await;
            assert!(code == 201 && warnings.is_empty(), "{made} {warnings:?}");
        }
        self.0.cached().await;
    }

    async fn forget(&self, version: &str, kind: &str) {
        for (what, name) in [("PolicyBinding", "b"), ("Policy", "p")] {
            let one = format!("{}/{name}", path(version, kind, what));
            assert_eq!(self.send("DELETE", &one, &json!({})).await.0, 200);
        }
        self.0.cached().await;
    }

    async fn create(&self, name: &str, data: Value) -> (u16, Value, Vec<String>) {
        self.send("POST", MAPS, &json!({"metadata": {"name": name}, "data": data})).await
    }

    /// Tries to create a ConfigMap without data, and asserts the status code and the end of the message.
    async fn refused(&self, code: u16, expect: &str) {
        let (found, answer, _) = self.create("bad", json!({})).await;
        let message = answer["message"].as_str().unwrap_or_default();
        assert!(found == code && message.ends_with(expect), "{code} {expect}: {answer}");
    }
}

fn path(version: &str, kind: &str, what: &str) -> String {
    let plural = format!("{kind}Admission{what}").to_lowercase().replace("policy", "policies");
    format!("{GROUP}/{version}/{}", plural.replace("policiesbinding", "policybindings"))
}

#[tokio::test]
async fn policies_are_enforced() {
    let beta = "--runtime-config=admissionregistration.k8s.io/v1beta1=true";
    let policies = Policies(Api::start(Arc::new(Memory::new()), &[beta]).await);
    denials(&policies).await;
    parameters(&policies).await;
    mutations(&policies).await;
    authorizers(&policies).await;
    permissions(&policies).await;
    mistakes(&policies).await;
    reach(&policies).await;
    policies.0.stop().await;
}

async fn denials(policies: &Policies) {
    let spec = json!({
        "variables": [{"name": "keys", "expression": "has(object.data) ? size(object.data) : 0"}],
        "matchConditions": [{"name": "not-me", "expression": "object.metadata.name != 'skip-me'"}],
        "validations": [{"expression": "variables.keys > 0", "messageExpression": "'has ' + string(variables.keys) + ' keys'", "reason": "Forbidden"}],
    });
    policies.bind("v1", "Validating", spec.clone(), json!({"validationActions": ["Deny"]})).await;
    policies
        .refused(
            403,
            "configmaps \"bad\" is forbidden: ValidatingAdmissionPolicy 'p' with binding 'b' denied request: has 0 keys",
        )
        .await;
    let (_, policy, _) =
        policies.send("GET", &format!("{}/p", path("v1", "Validating", "Policy")), &json!({})).await;
    assert_eq!(policy["status"], json!({"observedGeneration": 1, "typeChecking": {}}));
    assert_eq!(policies.create("good", json!({"a": "b"})).await.0, 201);
    assert_eq!(policies.create("skip-me", json!({})).await.0, 201);
    let patch = json!({"metadata": {"name": "good"}, "data": null});
    assert_eq!(
        policies.send("PUT", &format!("{MAPS}/good"), &patch).await.0,
        403,
        "updates are judged as well"
    );
    policies.forget("v1", "Validating").await;
    assert_eq!(policies.create("free", json!({})).await.0, 201);

    policies.bind("v1", "Validating", spec, json!({"validationActions": ["Warn", "Audit"]})).await;
    let (code, _, warnings) = policies.create("warned", json!({})).await;
    let text = "299 - \"Validation failed for ValidatingAdmissionPolicy 'p' with binding 'b': has 0 keys\"";
    assert_eq!((code, warnings), (201, vec![text.to_owned()]));
    policies.forget("v1", "Validating").await;
}

async fn parameters(policies: &Policies) {
    let spec = json!({"paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "validations": [{"expression": "object.metadata.name != params.data.forbidden"}]});
    let named = |action: &str| {
        json!({"validationActions": ["Deny"],
        "paramRef": {"name": "limits", "parameterNotFoundAction": action}})
    };
    let begin = "ValidatingAdmissionPolicy 'p' with binding 'b' denied request: ";
    policies.bind("v1", "Validating", spec.clone(), named("Deny")).await;
    let why =
        "failed to configure binding: no params found for policy binding with `Deny` parameterNotFoundAction";
    policies.refused(422, &format!("{begin}{why}")).await;
    policies.forget("v1", "Validating").await;

    policies.bind("v1", "Validating", spec.clone(), named("Allow")).await;
    assert_eq!(policies.create("limits", json!({"forbidden": "bad"})).await.0, 201);
    policies
        .refused(422, &format!("{begin}failed expression: object.metadata.name != params.data.forbidden"))
        .await;
    policies.forget("v1", "Validating").await;

    let mut unknown = spec;
    unknown["paramKind"]["kind"] = json!("Missing");
    policies.bind("v1", "Validating", unknown, named("Deny")).await;
    let why =
        "failed to configure policy: failed to find resource referenced by paramKind: 'v1, Kind=Missing'";
    policies.refused(422, &format!("{begin}{why}")).await;
    policies.forget("v1", "Validating").await;
}

async fn mutations(policies: &Policies) {
    let spec = json!({
        "reinvocationPolicy": "IfNeeded",
        "matchConditions": [{"name": "start", "expression": "has(object.data) && 'start' in object.data"}],
        "variables": [{"name": "next", "expression": "string(size(object.data))"}],
        "mutations": [
            {"patchType": "ApplyConfiguration", "applyConfiguration": {"expression":
                "Object{metadata: Object.metadata{labels: {'a/b': variables.next}}, data: {'first': 'yes'}}"}},
            {"patchType": "JSONPatch", "jsonPatch": {"expression":
                "[JSONPatch{op: 'replace', path: '/metadata/labels/' + jsonpatch.escapeKey('a/b'), value: variables.next}]"}},
        ],
    });
    policies.bind("v1beta1", "Mutating", spec, json!({})).await;
    let (code, made, _) = policies.create("changed", json!({"start": "yes"})).await;
    assert_eq!((code, &made["data"]), (201, &json!({"start": "yes", "first": "yes"})), "{made}");
    assert_eq!(made["metadata"]["labels"], json!({"a/b": "2"}), "the second mutation sees the first");
    let (_, made, _) = policies.create("same", json!({"other": "yes"})).await;
    assert_eq!(made["data"], json!({"other": "yes"}));
    policies.forget("v1beta1", "Mutating").await;

    let rename = "Object{metadata: Object.metadata{name: 'other'}, kind: 'Secret'}";
    let spec = json!({"reinvocationPolicy": "Never", "mutations":
        [{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": rename}}]});
    policies.bind("v1beta1", "Mutating", spec, json!({})).await;
    let why = "policy 'p' with binding 'b' denied request: kind must not change";
    policies.refused(422, why).await;
    policies.forget("v1beta1", "Mutating").await;
}

/// Expressions can check the permissions of the requesting user and of other users.
async fn authorizers(policies: &Policies) {
    let secrets =
        "authorizer.serviceAccount('default', 'sam').group('').resource('secrets').namespace('default')";
    let expression = format!("{secrets}.check('get').allowed()");
    let spec = json!({
        "matchConditions": [{"name": "custom", "expression": "authorizer.requestResource.check('custom').allowed()"}],
        "variables": [{"name": "healthz", "expression": "authorizer.path('/healthz').check('get').allowed()"}],
        "validations": [{"expression": "variables.healthz"}, {"expression": expression}],
    });
    policies.bind("v1", "Validating", spec, json!({"validationActions": ["Deny"]})).await;
    policies.refused(422, &format!("denied request: failed expression: {expression}")).await;
    policies.forget("v1", "Validating").await;

    let expression =
        "authorizer.requestResource.check('create').allowed() ? Object{data: {'may': 'yes'}} : Object{}";
    let spec = json!({"reinvocationPolicy": "Never", "mutations":
        [{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}}]});
    policies.bind("v1beta1", "Mutating", spec, json!({})).await;
    let (_, made, _) = policies.create("permitted", json!({})).await;
    assert_eq!(made["data"], json!({"may": "yes"}), "{made}");
    policies.forget("v1beta1", "Mutating").await;
}

/// The author of a policy must be allowed to read its `params`.
async fn permissions(policies: &Policies) {
    let rule = |group: &str, resources: &[&str]| json!({"apiGroups": [group], "resources": resources, "verbs": ["*"]});
    let written = ["validatingadmissionpolicies", "validatingadmissionpolicybindings"];
    let rules = [rule("admissionregistration.k8s.io", &written), rule("", &["configmaps"])];
    let role = json!({"metadata": {"name": "policies"}, "rules": rules});
    let binding = json!({"metadata": {"name": "policies"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "policies"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "jane"}]});
    for (plural, object) in [("clusterroles", role), ("clusterrolebindings", binding)] {
        let path = format!("/apis/rbac.authorization.k8s.io/v1/{plural}");
        assert_eq!(policies.send("POST", &path, &object).await.0, 201);
    }
    policies.0.cached().await;
    let jane = policies.0.client("jane");
    let check = async |what: &str, name: &str, spec: Value, expect: u16| {
        let object = json!({"metadata": {"name": name}, "spec": spec}).to_string();
        let headers = [("content-type", "application/json")];
        let path = path("v1", "Validating", what);
        let (code, answer) = crate::common::call(&jane, "POST", &path, &headers, &object).await;
        assert_eq!(code, expect, "{answer}");
        policies.0.cached().await;
    };
    let rules = json!({"resourceRules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}]});
    let policy = |kind: &str| json!({"paramKind": {"apiVersion": "v1", "kind": kind}, "matchConstraints": rules, "validations": [{"expression": "true"}]});
    check("Policy", "maps", policy("ConfigMap"), 201).await;
    check("Policy", "secrets", policy("Secret"), 403).await;
    let binding = |policy: &str| {
        json!({"policyName": policy, "validationActions": ["Deny"],
        "paramRef": {"name": "a", "namespace": "default", "parameterNotFoundAction": "Deny"}})
    };
    check("PolicyBinding", "maps", binding("maps"), 201).await;
    check("PolicyBinding", "missing", binding("missing"), 403).await;
}

async fn mistakes(policies: &Policies) {
    let check = async |version: &str, kind: &str, spec: Value, expect: &[&str]| {
        let policy = json!({"metadata": {"name": "wrong"}, "spec": spec});
        let (code, answer, _) = policies.send("POST", &path(version, kind, "Policy"), &policy).await;
        let causes = answer["details"]["causes"].as_array().unwrap();
        let fields: Vec<&str> = causes.iter().map(|cause| cause["field"].as_str().unwrap()).collect();
        assert_eq!((code, &*fields), (422, expect), "{answer}");
    };
    let rules = json!({"resourceRules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}]});
    let spec = json!({
        "matchConstraints": rules,
        "matchConditions": [{"name": "a", "expression": "variables.a"}],
        "variables": [{"name": "a", "expression": "variables.b"}, {"name": "b", "expression": "1 +"}],
        "validations": [{"expression": "params.a"}, {"expression": "variables.a == 1", "messageExpression": "other"}],
        "auditAnnotations": [{"key": "a", "valueExpression": "variables.c"}],
    });
    let expect = [
        "spec.matchConditions[0].expression",
        "spec.variables[0].expression",
        "spec.variables[1].expression",
        "spec.validations[0].expression",
        "spec.validations[1].messageExpression",
        "spec.auditAnnotations[0].valueExpression",
    ];
    check("v1", "Validating", spec, &expect).await;
    let spec = json!({
        "matchConstraints": rules,
        "mutations": [
            {"patchType": "JSONPatch", "applyConfiguration": {"expression": "Object{spec: Object.spec{"}},
            {"patchType": "Other"},
        ],
    });
    let expect = [
        "spec.mutations[0].applyConfiguration.expression",
        "spec.mutations[0].applyConfiguration",
        "spec.mutations[0].jsonPatch.expression",
        "spec.mutations[1].patchType",
        "spec.reinvocationPolicy",
    ];
    check("v1beta1", "Mutating", spec, &expect).await;
}

/// The variables of a policy, and the resources that it applies to, are those of kube-apiserver 1.34.
async fn reach(policies: &Policies) {
    let rule =
        json!({"operations": ["CREATE"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*"]});
    let holds = "dyn(request).uid == '' && !has(dyn(namespaceObject).kind)";
    let spec = json!({"matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": format!("namespaceObject != null && {holds}")}]});
    policies.bind("v1", "Validating", spec, json!({"validationActions": ["Deny"]})).await;
    let binding =
        json!({"metadata": {"name": "a"}, "spec": {"policyName": "z", "validationActions": ["Deny"]}});
    for (path, body, expect) in [
        (format!("{GROUP}/v1/validatingwebhookconfigurations"), json!({"metadata": {"name": "a"}}), 422),
        (format!("{}?dryRun=All", path("v1", "Validating", "PolicyBinding")), binding, 201),
        ("/apis/authentication.k8s.io/v1/selfsubjectreviews".to_owned(), json!({}), 201),
        (MAPS.to_owned(), json!({"metadata": {"name": "reached"}}), 201),
    ] {
        let (code, answer, _) = policies.send("POST", &path, &body).await;
        assert_eq!(code, expect, "{path}: {answer}");
    }
    policies.forget("v1", "Validating").await;
}
