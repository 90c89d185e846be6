//! Authentication: invalid credentials, front proxy users and tokens. Over real HTTPS, on the in-memory
//! store.

use crate::common::{Api, call, kubelet::https, nobody, wait::until};
use apiserver::store::memory::Memory;
use axum::{Json, Router, routing::get};
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use jsonwebtoken::{Algorithm, EncodingKey, Header, jwk::Jwk};
use kube::Client;
use serde_json::{Value, json};
use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant, SystemTime},
};

use parking_lot::Mutex;
use tokio::io::AsyncReadExt;
use tokio_util::sync::CancellationToken;

const JSON: &str = "application/json";

async fn api(flags: &[&str]) -> Api {
    Api::start(Arc::new(Memory::new()), flags).await
}

fn parse(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|e| panic!("{e}: {text}"))
}

/// The status code and user of a SelfSubjectReview, or the reason of its failure.
pub(crate) async fn who(client: &Client, headers: &[(&str, &str)]) -> (u16, Value) {
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"}).to_string();
    let headers = [headers, &[("content-type", JSON)]].concat();
    let path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let (code, text) = call(client, "POST", path, &headers, &review).await;
    let answer = parse(&text);
    if code == 201 { (code, answer["status"]["userInfo"].clone()) } else { (code, answer["reason"].clone()) }
}

#[tokio::test]
async fn impersonation_headers_are_never_ignored() {
    let api = api(&[]).await;
    let headers = [("impersonate-user", "zoë"), ("impersonate-group", "é"), ("impersonate-extra-k", "ö")];
    let user = json!({"username": "zoë", "groups": ["é", "system:authenticated"], "extra": {"k": ["ö"]}});
    assert_eq!(who(&api.admin, &headers).await, (201, user));
    assert_eq!(who(&api.admin, &[("impersonate-user", "")]).await.1["username"], "kubernetes-admin");
    assert_eq!(who(&api.admin, &[("impersonate-user", ""), ("impersonate-group", "a")]).await.0, 400);
    let request = http::Request::get("/api/v1/secrets").header("impersonate-user", &b"zo\xeb"[..]);
    assert_eq!(crate::common::send(&api.admin, request.body(Vec::new().into()).unwrap()).await.status(), 400);
    api.stop().await;
}

const FRONT_PROXY: [&str; 2] = [
    "--requestheader-client-ca-file={folder}/front-proxy-ca.crt",
    "--requestheader-allowed-names=front-proxy-client",
];

#[tokio::test]
async fn identity_headers_are_trusted_only_from_the_front_proxy() {
    let api = api(&FRONT_PROXY).await;
    let alice = [
        ("x-remote-user", "alice"),
        ("x-remote-group", "dev"),
        ("x-remote-group", "ops"),
        ("x-remote-extra-example.org%2fteam", "blue"),
    ];
    let root = [("x-remote-user", "root"), ("x-remote-group", "system:masters")];
    let believed = json!({
        "username": "alice", "groups": ["dev", "ops", "system:authenticated"], "extra": {"example.org/team": ["blue"]},
    });
    let front = api.client("front-proxy");
    assert_eq!(who(&front, &alice).await, (201, believed));
    let (code, user) = who(&front, &root).await;
    assert_eq!((code, &user["username"]), (201, &json!("root")));
    // A proxy that names no user is unauthenticated: its certificate is not a user certificate.
    assert_eq!(who(&front, &[]).await, (401, json!("Unauthorized")));
    assert_eq!(who(&front, &[("x-remote-group", "system:masters")]).await, (401, json!("Unauthorized")));
    // The front proxy CA signed this certificate, but its name is not allowed.
    assert_eq!(who(&api.client("other-proxy"), &root).await, (401, json!("Unauthorized")));
    // The headers are ignored from all other clients.
    let (code, user) = who(&api.client("jane"), &root).await;
    assert_eq!((code, &user["username"]), (201, &json!("jane")));
    assert_eq!(user["groups"], json!(["developers", "system:authenticated"]));
    assert_eq!(user["extra"].get("example.org/team"), None);
    let (code, text) = call(&nobody(&api), "GET", "/api/v1/secrets", &root, "").await;
    assert_eq!(code, 403, "{text}");
    assert!(text.contains("system:anonymous"), "{text}");
    // The proxy's users are authorized like any others.
    let (code, text) = call(&front, "GET", "/api/v1/secrets", &alice, "").await;
    assert!(code == 403 && text.contains("User \\\"alice\\\" cannot list"), "{text}");
    assert_eq!(call(&front, "GET", "/api/v1/secrets", &root, "").await.0, 200);
    api.stop().await;
}

#[tokio::test]
async fn identity_headers_are_ignored_without_a_front_proxy_ca() {
    let api = api(&[]).await;
    let root = [("x-remote-user", "root"), ("x-remote-group", "system:masters")];
    let (code, user) = who(&api.client("jane"), &root).await;
    assert_eq!((code, &user["username"]), (201, &json!("jane")));
    handshake_fails(&api, "front-proxy", "UnknownCA").await;
    api.stop().await;
}

#[tokio::test]
async fn one_ca_for_clients_and_proxies_is_refused() {
    let flags = ["--requestheader-client-ca-file={folder}/ca.crt"];
    let text = Api::refusal(Arc::new(Memory::new()), &flags).await;
    let expect = "--requestheader-client-ca-file and --client-ca-file must not hold the same CA";
    assert!(text.contains(expect), "{text}");
}

#[tokio::test]
async fn errors_name_missing_files() {
    for flag in
        ["client-ca-file", "requestheader-client-ca-file", "tls-cert-file", "service-account-key-file"]
    {
        let text = Api::refusal(Arc::new(Memory::new()), &[&format!("--{flag}={{folder}}/none.pem")]).await;
        assert!(text.contains("none.pem"), "{flag}: {text}");
    }
}

/// Asserts that an invalid client certificate fails the TLS handshake with this alert.
async fn handshake_fails(api: &Api, name: &str, alert: &str) {
    use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject};
    let read = |file: String| std::fs::read(api.folder().join(file)).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(&read("ca.crt".into())).unwrap()).unwrap();
    let chain = vec![CertificateDer::from_pem_slice(&read(format!("{name}.crt"))).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(&read(format!("{name}.key"))).unwrap();
    let config = serve::crypto::client().with_root_certificates(roots);
    let config = config.with_client_auth_cert(chain, key).unwrap();
    let stream = tokio::net::TcpStream::connect(api.url.trim_start_matches("https://")).await.unwrap();
    let server = ServerName::try_from("127.0.0.1").unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    // With TLS 1.3, the client finishes the handshake before the server has verified its certificate.
    let error = match connector.connect(server, stream).await {
        Ok(mut stream) => stream.read_u8().await.unwrap_err(),
        Err(error) => error,
    };
    assert!(error.to_string().contains(alert), "{name}: {error}");
}

#[tokio::test]
async fn untrusted_and_expired_certificates_are_rejected() {
    let api = api(&FRONT_PROXY).await;
    // This certificate's CA has the name of the cluster CA, but another key.
    handshake_fails(&api, "stranger", "DecryptError").await;
    handshake_fails(&api, "late", "CertificateExpired").await;
    handshake_fails(&api, "early", "CertificateExpired").await;
    // This certificate is only for servers.
    handshake_fails(&api, "apiserver", "UnsupportedCertificate").await;
    assert_eq!(call(&api.admin, "GET", "/readyz", &[], "").await.0, 200);
    api.stop().await;
}

/// Changes the claims of a token and signs it with `key`.
fn signed(token: &str, key: &[u8], change: &Value) -> String {
    let parts: Vec<&str> = token.split('.').collect();
    let decode = |part: &str| -> Value {
        serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(part).unwrap()).unwrap()
    };
    let mut claims = decode(parts[1]);
    claims.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
    let header: Header = serde_json::from_value(decode(parts[0])).unwrap();
    jsonwebtoken::encode(&header, &claims, &EncodingKey::from_ec_pem(key).unwrap()).unwrap()
}

#[tokio::test]
async fn invalid_tokens_are_rejected() {
    let api = api(&[]).await;
    let base = "/api/v1/namespaces/default/serviceaccounts";
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "sam"}});
    assert_eq!(api.call("POST", base, JSON, &account.to_string()).await.0, 201);
    let (code, text) = api.call("POST", &format!("{base}/sam/token"), JSON, "{}").await;
    assert_eq!(code, 201, "{text}");
    let good = parse(&text)["status"]["token"].as_str().unwrap().to_owned();
    let own = std::fs::read(api.folder().join("sa.key")).unwrap();
    let foreign =
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem().into_bytes();
    let parts: Vec<&str> = good.split('.').collect();
    let tampered = format!("{}.{}.{}", parts[0], BASE64_URL_SAFE_NO_PAD.encode("{}"), parts[2]);
    let bearer = async |token: &str| {
        let value = format!("Bearer {token}");
        call(&nobody(&api), "GET", "/api", &[("authorization", &value)], "").await
    };
    assert_eq!(bearer(&good).await.0, 200);
    assert_eq!(bearer(&signed(&good, &own, &json!({}))).await.0, 200, "the test signs as the server does");
    for (title, token) in [
        (
            "expired",
            signed(&good, &own, &json!({"exp": 1_500_000_000, "iat": 1_400_000_000, "nbf": 1_400_000_000})),
        ),
        ("not yet valid", signed(&good, &own, &json!({"nbf": 4_000_000_000_u64}))),
        ("another issuer", signed(&good, &own, &json!({"iss": "https://elsewhere"}))),
        ("another audience", signed(&good, &own, &json!({"aud": ["vault"]}))),
        ("another subject", signed(&good, &own, &json!({"sub": "system:serviceaccount:kube-system:root"}))),
        ("no audience", signed(&good, &own, &json!({"aud": []}))),
        ("another key", signed(&good, &foreign, &json!({}))),
        ("other claims under the signature", tampered),
        ("no signature", format!("{}.{}.", parts[0], parts[1])),
        ("garbage", "x.y.z".into()),
        ("long garbage", "x".repeat(10_000)),
        ("an unknown bootstrap token", "abcdef.0123456789abcdef".into()),
    ] {
        let (code, text) = bearer(&token).await;
        let status = parse(&text);
        assert_eq!((code, &status["reason"]), (401, &json!("Unauthorized")), "{title}: {text}");
        assert_eq!(status["message"], "Unauthorized", "{title}");
    }
    api.stop().await;
}

#[tokio::test]
async fn disabling_anonymous_auth_requires_credentials_on_every_path() {
    let api = api(&["--anonymous-auth=false"]).await;
    for path in ["/readyz", "/livez", "/healthz", "/version", "/api", "/nothing", "/api/v1/pods"] {
        let (code, text) = call(&nobody(&api), "GET", path, &[], "").await;
        assert_eq!((code, &parse(&text)["reason"]), (401, &json!("Unauthorized")), "{path}: {text}");
    }
    assert_eq!(call(&api.client("jane"), "GET", "/readyz", &[], "").await.0, 200);
    api.stop().await;
}

#[tokio::test]
async fn a_legacy_token_is_valid_while_its_secret_exists() {
    let api = api(&[]).await;
    let base = "/api/v1/namespaces/default";
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "sam"}});
    let (code, text) = api.call("POST", &format!("{base}/serviceaccounts"), JSON, &account.to_string()).await;
    assert_eq!(code, 201, "{text}");
    let field = |name: &str| format!("kubernetes.io/serviceaccount/{name}");
    let claims = json!({
        "iss": "kubernetes/serviceaccount", "sub": "system:serviceaccount:default:sam",
        field("namespace"): "default", field("secret.name"): "sam", field("service-account.name"): "sam",
        field("service-account.uid"): parse(&text)["metadata"]["uid"],
    });
    let key = EncodingKey::from_ec_pem(&std::fs::read(api.folder().join("sa.key")).unwrap()).unwrap();
    let token = jsonwebtoken::encode(&Header::new(jsonwebtoken::Algorithm::ES256), &claims, &key).unwrap();
    let bearer = format!("Bearer {token}");
    let ask = async || who(&nobody(&api), &[("authorization", &bearer)]).await;
    assert_eq!(ask().await.0, 401, "no Secret holds it yet");
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/service-account-token",
        "metadata": {"name": "sam", "annotations": {"kubernetes.io/service-account.name": "sam"}},
        "stringData": {"token": token}});
    let (code, text) = api.call("POST", &format!("{base}/secrets"), JSON, &secret.to_string()).await;
    assert_eq!(code, 201, "{text}");
    let (code, user) = ask().await;
    assert_eq!((code, &user["username"]), (201, &json!("system:serviceaccount:default:sam")));
    assert_eq!(api.call("DELETE", &format!("{base}/secrets/sam"), JSON, "").await.0, 200);
    let ended = async {
        while ask().await.0 != 401 {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(10), ended)
        .await
        .expect("the token outlives its Secret");
    api.stop().await;
}

/// An OIDC issuer, like Keycloak or Dex, that publishes one key.
struct Issuer {
    url: String,
    certificate: String,
    published: Arc<Mutex<Value>>,
    key: Mutex<(EncodingKey, String)>,
    /// The response delay of the discovery document.
    delay: Arc<Mutex<Duration>>,
}

impl Issuer {
    async fn start(stop: &CancellationToken) -> Self {
        let (published, known) = (Arc::<Mutex<Value>>::default(), Arc::<OnceLock<String>>::default());
        let delay = Arc::<Mutex<Duration>>::default();
        let (keys, url, slow) = (published.clone(), known.clone(), delay.clone());
        let document = async move || {
            let delay = *slow.lock();
            tokio::time::sleep(delay).await;
            let url = url.get().unwrap();
            Json(json!({"issuer": url, "jwks_uri": format!("{url}/keys")}))
        };
        let routes = Router::new()
            .route("/.well-known/openid-configuration", get(document))
            .route("/keys", get(async move || Json(json!({"keys": [{"kty": "strange"}, *keys.lock()]}))));
        let (url, certificate) = https("127.0.0.1", routes, stop).await;
        known.set(url.clone()).unwrap();
        let issuer = Self { url, certificate, published, key: Mutex::new(Self::key("1")), delay };
        issuer.publish();
        issuer
    }

    fn key(id: &str) -> (EncodingKey, String) {
        let pem = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem();
        (EncodingKey::from_ec_pem(pem.as_bytes()).unwrap(), id.to_owned())
    }

    fn publish(&self) {
        let key = self.key.lock();
        let mut jwk = Jwk::from_encoding_key(&key.0, Algorithm::ES256).unwrap();
        jwk.common.key_id = Some(key.1.clone());
        *self.published.lock() = json!(jwk);
    }

    /// The `Authorization` header for a token with these claims that expires after `seconds`.
    fn token(&self, seconds: i64, more: Value) -> String {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs() as i64;
        let mut claims = json!({"iss": self.url, "aud": ["kubernetes"], "exp": now + seconds, "sub": "jane"});
        claims.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        let key = self.key.lock();
        let header = Header { kid: Some(key.1.clone()), ..Header::new(Algorithm::ES256) };
        format!("Bearer {}", jsonwebtoken::encode(&header, &claims, &key.0).unwrap())
    }
}

#[tokio::test]
async fn id_tokens_of_external_issuers_authenticate_users() {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let (stop, folder) = (CancellationToken::new(), tempfile::tempdir().unwrap());
    let issuer = Issuer::start(&stop).await;
    let file = folder.path().join("authentication.yaml");
    let indented = issuer.certificate.replace('\n', "\n      ");
    let configuration = format!(
        "apiVersion: apiserver.config.k8s.io/v1
kind: AuthenticationConfiguration
jwt:
- issuer:
    url: {}
    audiences: [kubernetes]
    certificateAuthority: |
      {indented}
  claimMappings:
    username: {{claim: sub, prefix: 'acme:'}}
    groups: {{expression: 'claims.?roles.orValue([])'}}
anonymous: {{enabled: true, conditions: [{{path: /livez}}, {{path: /readyz}}]}}
",
        issuer.url
    );
    std::fs::write(&file, configuration).unwrap();
    let api = api(&[&format!("--authentication-config={}", file.display())]).await;
    let nobody = nobody(&api);
    let check = async |token: &str, expect: (u16, Value)| {
        assert_eq!(who(&nobody, &[("authorization", token)]).await, expect);
    };
    let jane = |groups: &[&str]| {
        let groups = [groups, &["system:authenticated"]].concat();
        (201, json!({"username": "acme:jane", "groups": groups}))
    };
    let unauthorized = || (401, json!("Unauthorized"));
    check(&issuer.token(60, json!({"roles": ["dev"]})), jane(&["dev"])).await;
    check(&issuer.token(60, json!({"aud": "kubernetes"})), jane(&[])).await;
    check(&issuer.token(60, json!({"aud": "other"})), unauthorized()).await;
    check(&issuer.token(60, json!({"iss": "https://other.test"})), unauthorized()).await;
    check(&issuer.token(-1, json!({})), unauthorized()).await;
    assert_eq!(call(&nobody, "GET", "/livez", &[], "").await.0, 200);
    assert_eq!(call(&nobody, "GET", "/version", &[], "").await.0, 401);

    *issuer.key.lock() = Issuer::key("2");
    let token = issuer.token(60, json!({}));
    check(&token, unauthorized()).await;
    issuer.publish();
    let begun = Instant::now();
    while who(&nobody, &[("authorization", &token)]).await.0 != 201 {
        assert!(begun.elapsed() < Duration::from_secs(10), "the new key is never found");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    let review = async |audience: &str| {
        let token = issuer.token(-1, json!({})).split_off("Bearer ".len());
        let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview",
            "spec": {"token": token, "audiences": [audience]}});
        let path = "/apis/authentication.k8s.io/v1/tokenreviews";
        parse(&api.call("POST", path, JSON, &review.to_string()).await.1)["status"]["error"].clone()
    };
    assert_eq!(review("other").await, "oidc: token is expired");
    api.stop().await;
    stop.cancel();
}

#[tokio::test]
async fn one_issuer_by_flags() {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let (stop, folder) = (CancellationToken::new(), tempfile::tempdir().unwrap());
    let issuer = Issuer::start(&stop).await;
    let file = folder.path().join("issuer.crt");
    std::fs::write(&file, &issuer.certificate).unwrap();
    let (url, ca) =
        (format!("--oidc-issuer-url={}", issuer.url), format!("--oidc-ca-file={}", file.display()));
    let flags = [
        &url,
        &ca,
        "--oidc-client-id=kubernetes",
        "--oidc-groups-claim=groups",
        "--oidc-required-claim=hd=acme",
    ];
    let refusal =
        Api::refusal(Arc::new(Memory::new()), &[&flags[..], &["--oidc-signing-algs=HS256"]].concat()).await;
    assert!(refusal.contains("--oidc-signing-algs: \"HS256\" is not supported"), "{refusal}");
    let api = api(&[&flags[..], &["--oidc-signing-algs=RS256,ES256"]].concat()).await;
    let token = issuer.token(60, json!({"hd": "acme", "groups": "ops"}));
    let expect =
        json!({"username": format!("{}#jane", issuer.url), "groups": ["ops", "system:authenticated"]});
    assert_eq!(who(&nobody(&api), &[("authorization", &token)]).await, (201, expect));
    let other = issuer.token(60, json!({"hd": "other"}));
    assert_eq!(who(&nobody(&api), &[("authorization", &other)]).await.0, 401);

    // The new key is fetched even though every client gives up before the issuer responds.
    *issuer.delay.lock() = Duration::from_secs(1);
    *issuer.key.lock() = Issuer::key("2");
    issuer.publish();
    let (client, token) = (nobody(&api), issuer.token(60, json!({"hd": "acme"})));
    let headers = [("authorization", token.as_str())];
    let with_timeout =
        async || tokio::time::timeout(Duration::from_millis(500), who(&client, &headers)).await;
    until(async || with_timeout().await.is_ok_and(|(code, _)| code == 201)).await;
    api.stop().await;
    stop.cancel();
}
