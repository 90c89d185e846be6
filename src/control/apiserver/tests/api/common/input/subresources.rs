//! Unknown fields, and the bodies of subresources, which are decoded as strictly as objects.

use super::{Api, Body, DEPLOYMENTS, JSON, MAPS, MERGE, PATCH, PODS, Row, YAML, json, parse, refused, send};

/// The texts of an answer's warnings.
fn warning_headers(answer: &http::Response<Vec<u8>>) -> Vec<String> {
    let warnings = answer.headers().get_all("warning").iter();
    let warnings = warnings.map(|value| value.to_str().unwrap().replace("\\\"", "\""));
    warnings.map(|text| text["299 - \"".len()..text.len() - 1].to_owned()).collect()
}

pub async fn unknown_and_duplicate_fields(api: Api) {
    let body =
        r#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"s"},"dat":{},"data":{"a":"1","a":"2"}}"#;
    let texts = ["unknown field \"dat\"", "duplicate field \"data.a\""];
    let strict = format!(
        "ConfigMap in version \"v1\" cannot be handled as a ConfigMap: strict decoding error: {}",
        texts.join(", ")
    );
    let path = format!("{MAPS}?fieldValidation=Strict");
    refused(&api.admin, ("POST", &path, JSON, body.as_bytes(), 400, "BadRequest", &strict)).await;
    for (validation, warnings) in [("Warn", &texts[..]), ("Ignore", &[]), ("", &texts[..])] {
        let path = format!("{MAPS}?dryRun=All&fieldValidation={validation}");
        let request = http::Request::builder().method("POST").uri(path).header("content-type", JSON);
        let answer = send(&api.admin, request.body(Body::from(body.as_bytes().to_vec())).unwrap()).await;
        assert_eq!(answer.status(), 201, "{validation}");
        assert_eq!(warning_headers(&answer), warnings);
        let made = parse(&String::from_utf8_lossy(answer.body()));
        assert_eq!((made.get("dat"), &made["data"]), (None, &json!({"a": "2"})), "{made}");
    }
    let fields: Vec<String> = (0..200_000).map(|number| format!("\"k{number}\":0")).collect();
    let body = format!(r#"{{"metadata":{{"name":"many"}},{}}}"#, fields.join(","));
    let request = http::Request::post(MAPS).header("content-type", JSON);
    let answer = send(&api.admin, request.body(Body::from(body.into_bytes())).unwrap()).await;
    assert_eq!(answer.status(), 201);
    assert_eq!(warning_headers(&answer).len(), 80);
    api.stop().await;
}

/// Checks a body with duplicate fields: rejected with `fieldValidation=Strict`, accepted with warnings
/// otherwise.
async fn repeated(api: &Api, request: (&str, &str, &str, &str), refusal: (u16, &str), warnings: &[&str]) {
    let (method, path, content, body) = request;
    let strict = format!("{path}?fieldManager=m&fieldValidation=Strict");
    let reason = if refusal.0 == 400 { "BadRequest" } else { "Invalid" };
    let row = (method, strict.as_str(), content, body.as_bytes(), refusal.0, reason, refusal.1);
    refused(&api.admin, row).await;
    let lenient = strict.replace("Strict", "Warn");
    let request = http::Request::builder().method(method).uri(&lenient).header("content-type", content);
    let answer = send(&api.admin, request.body(Body::from(body.as_bytes().to_vec())).unwrap()).await;
    assert_eq!((answer.status().as_u16(), warning_headers(&answer)), (200, strings(warnings)), "{body}");
}

fn strings(texts: &[&str]) -> Vec<String> {
    texts.iter().map(ToString::to_string).collect()
}

pub async fn duplicate_fields_of_patches_and_yaml(api: Api) {
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "x"}});
    assert_eq!(api.call("POST", MAPS, JSON, &object.to_string()).await.0, 201);
    let pod = json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let web = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
        "spec": {"selector": {"matchLabels": {"app": "web"}}, "template": pod}});
    assert_eq!(api.call("POST", DEPLOYMENTS, JSON, &web.to_string()).await.0, 201);
    let (x, scale) = (format!("{MAPS}/x"), format!("{DEPLOYMENTS}/web/scale"));

    let yaml =
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: x}\ndat: 1\ndata:\n  a: v\n  a: w\n  a: u\n";
    let unknown = "unknown field \"dat\"";
    let lines = ["line 7: key \"a\" already set in map", "line 8: key \"a\" already set in map"];
    let all = format!("yaml: unmarshal errors:\n  {}", lines.join("\n  "));
    let why = format!("ConfigMap in version \"v1\" * strict decoding error: {all}, {unknown}");
    repeated(&api, ("PUT", &x, YAML, yaml), (400, &why), &[lines[0], lines[1], unknown]).await;
    let (apply, yaml) = ("application/apply-patch+yaml", yaml.replace("dat: 1", "").replace("  a:", "  b:"));
    let lines = lines.map(|line| line.replace("\"a\"", "\"b\""));
    let why = format!(
        "error strict decoding YAML: error converting YAML to JSON: {}",
        all.replace("\"a\"", "\"b\"")
    );
    repeated(&api, ("PATCH", &x, apply, &yaml), (400, &why), &[&lines[0], &lines[1]]).await;

    let patches = [
        (
            &x,
            MERGE,
            r#"{"dat":1,"data":{"b":"1","b":"u"}}"#,
            &["duplicate field \"data.b\"", "unknown field \"dat\""][..],
        ),
        (
            &x,
            PATCH,
            r#"[{"op":"test","op":"add","path":"/data/c","value":"1"}]"#,
            &["json patch duplicate field \"[0].op\""],
        ),
        (
            &scale,
            MERGE,
            r#"{"spec":{"replicas":1,"replicas":2,"x":1}}"#,
            &["duplicate field \"spec.replicas\"", "unknown field \"spec.x\""],
        ),
    ];
    for (path, content, body, texts) in patches {
        let why = format!(" \"\" is invalid: patch: *: strict decoding error: {}", texts.join(", "));
        repeated(&api, ("PATCH", path, content, body), (422, &why), texts).await;
    }
    api.stop().await;
}

/// Bodies of subresources are read as strictly as objects.
#[allow(clippy::too_many_lines, reason = "a table")]
pub async fn bad_subresources(api: Api) {
    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
        "spec": {"replicas": 3, "selector": {"matchLabels": {"app": "web"}},
            "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}}},
    });
    assert_eq!(api.call("POST", DEPLOYMENTS, JSON, &deployment.to_string()).await.0, 201);
    let (scale, binding, eviction) =
        (format!("{DEPLOYMENTS}/web/scale"), format!("{PODS}/p/binding"), format!("{PODS}/p/eviction"));
    let review = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
    let token = "/api/v1/namespaces/default/serviceaccounts/default/token";
    let rows: &[Row<'_>] = &[
        (
            "PATCH",
            &scale,
            MERGE,
            br#"{"spec":{"replicas":"six"}}"#,
            422,
            "Invalid",
            " \"\" is invalid: patch: Invalid value: \"{\\\"spec\\\":{\\\"replicas\\\":\\\"six\\\"}}\": json: cannot unmarshal string into Go struct field ScaleSpec.spec.replicas of type int32",
        ),
        (
            "PUT",
            &scale,
            JSON,
            br#"{"metadata":{"name":"web"},"spec":{"replicas":-1}}"#,
            422,
            "Invalid",
            "Scale.autoscaling \"web\" is invalid: spec.replicas: Invalid value: -1: must be greater than or equal to 0",
        ),
        (
            "PUT",
            &scale,
            JSON,
            br#"{"metadata":{"name":"other"},"spec":{"replicas":1}}"#,
            400,
            "BadRequest",
            "the name of the object (other) does not match the name on the URL (web)",
        ),
        (
            "PUT",
            &scale,
            JSON,
            b"{",
            400,
            "BadRequest",
            "the object provided is unrecognized (must be of type Scale): *",
        ),
        (
            "POST",
            &binding,
            JSON,
            b"{",
            400,
            "BadRequest",
            "the object provided is unrecognized (must be of type Binding): *",
        ),
        (
            "POST",
            &binding,
            JSON,
            br#"{"target":"w1"}"#,
            400,
            "BadRequest",
            "Binding in version \"v1\" cannot be handled as a Binding: json: cannot unmarshal string into Go struct field Binding.target of type v1.ObjectReference",
        ),
        (
            "POST",
            &binding,
            JSON,
            br#"{"metadata":{"name":"q"},"target":{"name":"w1"}}"#,
            400,
            "BadRequest",
            "name in URL does not match name in Binding object",
        ),
        ("POST", &binding, JSON, br#"{"target":{"name":"w1"}}"#, 404, "NotFound", "pods \"p\" not found"),
        (
            "POST",
            &eviction,
            JSON,
            br#"{"kind":"Pod","apiVersion":"v1"}"#,
            400,
            "BadRequest",
            "Pod in version \"v1\" cannot be handled as a Eviction: *",
        ),
        (
            "POST",
            &eviction,
            JSON,
            br#"{"deleteOptions":{"gracePeriodSeconds":"x"}}"#,
            400,
            "BadRequest",
            "Eviction in version \"v1\" cannot be handled as a Eviction: json: cannot unmarshal string *",
        ),
        (
            "POST",
            &eviction,
            JSON,
            br#"{"apiVersion":"policy/v1beta1","kind":"Eviction"}"#,
            404,
            "NotFound",
            "pods \"p\" not found",
        ),
        (
            "POST",
            review,
            JSON,
            br#"{"spec":[]}"#,
            400,
            "BadRequest",
            "SubjectAccessReview in version \"v1\" cannot be handled as a SubjectAccessReview: *",
        ),
        (
            "POST",
            token,
            JSON,
            br#"{"spec":{"audiences":"x"}}"#,
            400,
            "BadRequest",
            "TokenRequest in version \"v1\" cannot be handled as a TokenRequest: *",
        ),
        (
            "PUT",
            "/api/v1/namespaces/default/finalize",
            JSON,
            br#"{"metadata":{"name":"other"}}"#,
            400,
            "BadRequest",
            "the name of the object (other) does not match the name on the URL (default)",
        ),
    ];
    for row in rows {
        refused(&api.admin, *row).await;
    }
    let now = parse(&api.call("GET", &scale, JSON, "").await.1);
    assert_eq!(now["spec"]["replicas"], 3, "{now}");
    api.stop().await;
}
