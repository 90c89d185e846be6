//! The files that follow from the option `registries`.

use host_config::{components::Role, setup::Setup};

use super::*;

fn parse(yaml: &str) -> Vec<Registry> {
    serde_saphyr::from_str(yaml).unwrap()
}

#[test]
fn a_mirror_gets_the_ca_and_credentials_of_its_own_entry() {
    let registries = parse(
        "[{name: docker.io, mirrors: ['https://m:5000/v2/hub', 'http://cache']},
          {name: 'm:5000', ca-file: /ca.crt, username: u, password: 123},
          {name: plain, plain-http: true}, {name: ghcr.io, username: u, password: p}]",
    );
    let resolved =
        |registry: Registry| Resolved { login: basic_auth(&registry).unwrap(), ca: None, registry };
    let registries = Vec::from_iter(registries.into_iter().map(resolved));
    let texts = texts(&Setup::example(Role::Worker).host, &Config::default(), &registries);
    let path = |name: &str| Path::new(config_path::DEFAULT).join(name).join("hosts.toml");
    let body = |name: &str| texts[&path(name)].split_once('\n').unwrap().1;
    assert!(!texts.contains_key(&path("ghcr.io")), "credentials alone need no file");
    let hub = r#"server = "https://registry-1.docker.io"

[host."https://m:5000/v2/hub"]
capabilities = ["pull", "resolve"]
ca = "/ca.crt"
override_path = true

[host."https://m:5000/v2/hub".header]
Authorization = "Basic dToxMjM="

[host."http://cache"]
capabilities = ["pull", "resolve"]
"#;
    assert_eq!(body("docker.io"), hub);
    assert_eq!(body("m:5000"), "server = \"https://m:5000\"\nca = \"/ca.crt\"\n\n[host]\n");
    assert_eq!(body("plain"), "server = \"http://plain\"\n\n[host]\n");
    let config: serde_json::Value = serde_json::from_str(&docker_config(&registries).unwrap()).unwrap();
    assert_eq!(config["auths"], json!({"m:5000": {"auth": "dToxMjM="}, "ghcr.io": {"auth": "dTpw"}}));
    assert_eq!(docker_config(&registries[..1]), None);
}

#[test]
fn entries_that_cannot_work_are_named() {
    let folder = tempfile::tempdir().unwrap();
    let password = folder.path().join("password");
    fs::write(&password, "\u{feff}p\r\n").unwrap();
    let entry =
        |rest: &str| parse(&format!("[{{name: r, {}}}]", rest.replace("FILE", password.to_str().unwrap())));
    assert_eq!(basic_auth(&entry("username: u, password-file: FILE")[0]), Ok(Some("dTpw".into())));
    for (runtime, rest, expect) in [
        (Runtime::Containerd, "username: u", "either password or password-file"),
        (Runtime::Containerd, "username: u, password-file: FILE.gone", "cannot read"),
        (Runtime::Containerd, "ca-file: ca.crt", "absolute path"),
        (Runtime::Containerd, "ca-file: FILE", "no certificate"),
        (Runtime::Containerd, "}, {name: r", "twice"),
        (Runtime::Docker, "mirrors: ['https://m']", "registry-mirrors"),
        (Runtime::Docker, "plain-http: true", "insecure-registries"),
        (Runtime::Other, "plain-http: true", "only credentials"),
    ] {
        let registries = entry(rest);
        let found = invalid_entries(&registries, runtime);
        assert!(matches!(&found[..], [("r", why)] if why.contains(expect)), "{rest}: {found:?}");
    }
    assert_eq!(invalid_entries(&entry("username: u, password: p"), Runtime::Other), []);
}
