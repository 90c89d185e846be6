//! Secrets are planted in every kind of source, each with the word `planted` in it. None may be in the archive.

use std::io::Read;

use serde_json::json;

use super::*;

const CONFIG: &str = "
# password: plantedInComment
https-proxy: http://alice:planted/Pro@xy@proxy.example:3128
http-proxy: bob:plantedBare@proxy.example:3128
registries:
  - {name: r.example, username: carol, password: planted with spaces, password-file: /etc/password}
backup: {access-key-id: plantedId, secret-access-key: plantedKey}
kube-apiserver-arg: [--oidc-client-secret=plantedFlag, --v=4]
";

const JOURNAL: &str = r#"
pull failed for carol and planted with spaces at r.example
the database refused plantedEnv
COMMAND=trireme join 10.0.0.1:6443 --token abcdef.planted123456789 --certificate-key plantedHex --master
token abcdef.planted987654321 is expired
Authorization: Bearer plantedBearer
got eyJplanted.eyJplanted.planted-_ from a pod
proxyconnect https://dave:plantedUrl@proxy.example/ refused
  password = "planted \" toml"
  auth = 'plantedAuth'
config="{\"identitytoken\":\"planted json\",\"root\":\"/var/lib\"}"
AWS_SECRET_ACCESS_KEY=-plantedAws
line 4: unknown field `password:plantedTypo`, expected one of name
-----BEGIN EC PRIVATE KEY-----
planted
-----END EC PRIVATE KEY-----
cannot get secret: not found key=shop/web image=r.example/web:1@sha256:0a
"#;

fn pods() -> Value {
    let container = json!({
        "image": "r.example/web:1",
        "command": ["sh", "-c", "mysql -pplanted"],
        "args": ["planted"],
        "env": [{"name": "DB_PASSWORD", "value": "plantedEnv"}, {"name": "DSN", "value": "planted"},
            {"name": "KEY", "valueFrom": {"secretKeyRef": {"name": "db-login", "key": "password"}}}],
        "livenessProbe": {"httpGet": {"httpHeaders": [{"name": "X-Key", "value": "planted"}]}},
    });
    json!({"items": [{
        "metadata": {"annotations": {"kubectl.kubernetes.io/last-applied-configuration": "planted"}},
        "spec": {"initContainers": [container], "containers": [container],
            "volumes": [{"csi": {"volumeAttributes": {"key": "planted"}}}]},
        "status": {"containerStatuses": [{"state": {"terminated": {"reason": "OOMKilled", "message": "planted"}}}]},
    }]})
}

#[test]
fn planted_secrets_are_gone_and_the_rest_is_there() {
    let contents = [
        ("journal", Content::Text(JOURNAL.into())),
        ("config", Content::Configuration(CONFIG.into())),
        ("broken", Content::Configuration("password:\n\tplanted: [".into())),
        ("scalar", Content::Configuration("planted".into())),
        ("pods", Content::Objects(pods())),
    ];
    let mut archive = Vec::new();
    let contents = contents.map(|(name, content)| (name.to_owned(), content));
    write(&mut archive, redact(contents.into(), Redactor::new())).unwrap();
    let mut all = String::new();
    for entry in tar::Archive::new(flate2::read::GzDecoder::new(&archive[..])).entries().unwrap() {
        entry.unwrap().read_to_string(&mut all).unwrap();
    }
    assert!(!all.contains("planted"), "{all}");
    let kept = [
        "proxy.example:3128",
        "/etc/password",
        "--v=4",
        "token abcdef.[removed] is expired",
        "--master",
        "/var/lib",
        "cannot get secret: not found key=shop/web image=r.example/web:1@sha256:0a",
        "DB_PASSWORD",
        "db-login",
        "OOMKilled",
        "left out",
    ];
    for text in kept {
        assert!(all.contains(text), "{text} is missing in {all}");
    }
}
