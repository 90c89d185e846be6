//! Tests of configuration files and the errors reported for them.

use host_base::os::files::read_text;
use host_config::{components::Role, settings::Settings, sources::set_keys};
use serde_json::json;

use super::*;

/// A component's parser that accepts every flag except `--nonsense`.
fn parser(words: &[String]) -> std::result::Result<(), String> {
    if words.iter().any(|word| word.starts_with("--nonsense")) {
        Err("unexpected argument '--nonsense' found".into())
    } else {
        Ok(())
    }
}

fn files(config: &str) -> Sources {
    Sources { config: config.into() }
}

#[track_caller]
fn check(config: &str, expect: &[&str]) {
    let found = validate(&files(config), &Setup::example(Role::Master), &parser);
    let found: Vec<String> = found.iter().map(ToString::to_string).collect();
    assert_eq!(found.len(), expect.len(), "{found:?}");
    assert!(found.iter().zip(expect).all(|(found, part)| found.contains(part)), "{found:?}");
}

#[test]
fn valid_files_pass() {
    for config in [
        "",
        "# only a comment\n",
        "---\n",
        "{}",
        "tls-san:\n",
        "tls-san: [k8s.example.com, 192.0.2.1, '*.example.com']",
    ] {
        check(config, &[]);
    }
    let config = "name: M1\npod-network: 10.244.0.0/16\npod-failover: 1m\nnode-label: [topology.kubernetes.io/zone=a]\n\
                  node-taint: ['gpu:NoSchedule', 'a=b:NoExecute']\ndedicated: true\nkubelet-arg: [--v=4]\n";
    check(config, &[]);
}

#[test]
fn a_mistake_is_named_with_its_line() {
    let second = |line: &str, expect: &str| {
        check(&format!("dedicated: false\n{line}\n"), &["config.yaml, line 2: "]);
        check(&format!("dedicated: false\n{line}\n"), &[expect]);
    };
    second("pod-netwrk: 10.0.0.0/16", "pod-netwrk");
    second("dedicated: true", "duplicate");
    second("\tname: m1", "tab");
    check("name:\u{a0}m1\n", &["line 1: the line has a no-break space"]);
    check("name: m1\n\n# A comment.\n\tdedicated: true\n", &["line 4: the line is indented with a tab"]);
    check("tls-san: [a]\n\tname: m1\n", &["line 2: the line is indented with a tab"]);
    second("pod-network: 10.0.0/16", "is not a CIDR");
    second("pod-network: 10.1.0.0/16", "the cluster has 10.244.0.0/16");
    second("cluster-domain: example.org", "the cluster has cluster.local");
    second("name: m2", "set up with m1");
    second("data-dir: /srv", "set up with /var/lib/trireme/store");
    second("container-runtime: docker", "set up with /run/containerd/containerd.sock");
    second("pod-failover: 5s", "30s");
    second("tls-san: ['example.com:6443']", "without a port");
    second("node-label: [disk]", "KEY=VALUE");
    second("node-label: [node-role.kubernetes.io/worker=]", "kubectl label node");
    second("node-taint: ['gpu:Never']", "NoSchedule");
    check(
        "kubelet-arg:\n  - --v=4\n  - --nonsense=1\n",
        &["config.yaml, line 3: kubelet-arg: unexpected argument"],
    );
    check("store-arg: ['--', kubelet]", &["'--' is not a flag"]);
}

#[test]
fn an_endpoint_or_address_that_would_be_ignored_is_an_error() {
    let why = |config: &str, endpoint| -> String {
        let found =
            validate_addresses(&files(config).options().unwrap(), &Setup::example(Role::Master), endpoint);
        found.into_iter().map(|one| one.why).collect()
    };
    let present = Some("https://a.test:6443");
    assert_eq!(why("endpoint: a.test\naddress: 10.0.0.1", present), "");
    assert!(why("endpoint: b.test", present).contains("the cluster has https://a.test:6443"));
    assert!(why("endpoint: a.test", None).contains("the cluster has none"));
    assert!(why("endpoint: not a host/x", present).contains("is not HOST or HOST:PORT"));
    assert!(why("address: 10.0.0.2", present).contains("trireme move"));
}

#[test]
fn networks_are_checked() {
    let check = |config: &str, expect: &str| {
        let (sources, mut setup) = (files(config), Setup::example(Role::Master));
        setup.cluster.settings = sources.options().unwrap().new_cluster_settings();
        let found = format_errors(&validate(&sources, &setup, &parser));
        assert!(found.contains(expect) && found.is_empty() == expect.is_empty(), "{config}: {found}");
    };
    check("pod-network: 172.20.0.0/16\nservice-network: 172.21.0.0/24", "");
    check("pod-network: 10.100.0.0/16", "overlaps with the Service network 10.96.0.0/12");
    check("service-network: 10.96.0.0/12,fd00:96::/112", "must have the families of pod-network");
    check("pod-network: fd00::/64", "from 48 to 62 for IPv6");
    check("pod-network: fe80::/56", "is a reserved range");
    check("pod-tunnel: wireguard\nnetwork-plugin: none", "a part of Trireme's pod network");
    check("service-network: 10.244.1.0/24", "overlaps with the Service network 10.244.1.0/24");
    check("pod-network: 172.20.0.0/24", "from 8 to 22");
    check("pod-network: 172.20.0.1/16", "use 172.20.0.0/16");
    check("service-network: 127.0.0.0/16", "reserved");
}

#[test]
fn networks_must_not_collide_with_routes() {
    let check = |route: serde_json::Value, expect: &[&str]| {
        let found =
            validate_against_routes(&Settings::default(), &json!([{"dst": "default", "dev": "eth0"}, route]));
        assert_eq!(found.iter().map(|one| one.key).collect::<Vec<_>>(), expect, "{found:?}");
    };
    check(json!({"dst": "192.168.0.0/24", "dev": "eth0"}), &[]);
    check(json!({"dst": "10.244.7.0/24", "dev": "eth0"}), &["pod-network"]);
    check(json!({"dst": "10.100.0.1", "gateway": "192.168.0.1", "dev": "eth0"}), &["service-network"]);
    check(json!({"dst": "10.0.0.0/8", "dev": "eth0"}), &["pod-network", "service-network"]);
    check(json!({"dst": "10.0.0.0/8", "gateway": "10.0.0.1", "dev": "eth0"}), &[]);
    check(json!({"dst": "0.0.0.0/1", "dev": "tun0"}), &[]);
    check(json!({"dst": "10.244.0.0/24", "dev": "cni0"}), &[]);
}

#[test]
fn files_as_editors_save_them() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let read = |bytes: &[u8]| {
        std::fs::write(file.path(), bytes).unwrap();
        read_text(file.path()).map_err(|error| error.to_string())
    };
    assert_eq!(
        read("\u{feff}name: m1\r\ndedicated: true\r\n".as_bytes()).unwrap(),
        "name: m1\ndedicated: true\n"
    );
    assert!(read(b"\xff\xfen\0a\0").unwrap_err().contains("is not UTF-8"));
    assert!(read(&vec![b'#'; 2 << 20]).unwrap_err().contains("larger than 1 MiB"));
}

#[test]
fn flags_are_added_to_the_file_and_its_comments_stay() {
    let check = |config: &str, expect: &str| {
        let keys = json!({"node-label": ["b=2"]});
        assert_eq!(files(config).with(keys.as_object().unwrap()).config.replace("  - ", "- "), expect);
    };
    check("", "node-label:\n- b=2\n");
    check(
        "# ours\nnode-label:\n- a=1\n\n# next\nname: m1",
        "# ours\n# node-label:\n# - a=1\n\n# next\nname: m1\nnode-label:\n- b=2\n",
    );
    check("{\"name\": \"m1\"}", "name: m1\nnode-label:\n- b=2\n");
}

#[test]
fn one_value_is_a_list_of_one() {
    let read = |config: &str| json!(set_keys(&files(config).options().unwrap()));
    for (short, long) in [
        ("tls-san: k8s.example.com", "tls-san: [k8s.example.com]"),
        ("no-proxy: a, 10.0.0.0/8,", "no-proxy: [a, 10.0.0.0/8]"),
        ("no-proxy:\n- a,b\n- c", "no-proxy: [a, b, c]"),
        ("node-label: a=1,b=2", "node-label: [a=1, b=2]"),
        ("node-taint: gpu:NoSchedule", "node-taint: ['gpu:NoSchedule']"),
        (
            "kubelet-arg: --system-reserved=cpu=1,memory=1Gi",
            "kubelet-arg: ['--system-reserved=cpu=1,memory=1Gi']",
        ),
        (
            "registries:\n  name: a.test\n  mirrors: https://b.test",
            "registries: [{name: a.test, mirrors: ['https://b.test']}]",
        ),
    ] {
        assert_eq!(read(short), read(long), "{short}");
        assert_ne!(read(short), json!({}), "{short}");
    }
    assert_eq!(read("no-proxy: a,b"), json!({"no-proxy": ["a", "b"]}));
}

#[test]
fn a_value_of_the_wrong_form_is_explained() {
    let mut wrong = Vec::new();
    for (config, expect) in [
        ("backup:\n  keep: 0", "line 2: keep must be a whole number of at least 1"),
        ("backup:\n  keep: -1", "line 2: keep must be a whole number of at least 1"),
        ("backup:\n  max-disk-percent: 10%", "line 2: max-disk-percent must be a whole number from 1 to 100"),
        ("backup:\n  max-disk-percent: 300", "line 2: max-disk-percent must be a whole number from 1 to 100"),
        ("backup:\n  interval: daily", "line 2: interval must be a duration such as"),
        ("backup: true", "line 1: backup must consist of lines of the form"),
        ("name=m1", "line 1: the file must consist of lines of the form"),
        ("name: m1\n---\ndedicated: true", "a second YAML document begins here"),
        ("dedicated: maybe", "line 1: dedicated must be true or false"),
        ("container-runtime: podman", "line 1: container-runtime must be one of containerd, docker"),
        ("tls-san:\n- *.example.com", "line 2: a value that begins with * needs quotes"),
        ("kubelet-arg:\n  max-pods: 200", "kubelet-arg must be a flag such as --v=4"),
        ("kubelet-arg:\n- max-pods: 200", "line 2: kubelet-arg must be a flag such as --v=4"),
        ("node-label:\n  disk: ssd", "node-label must be KEY=VALUE"),
        ("name: [m1]", "line 1: name has the wrong form"),
        ("tls_sans: [a]", "line 1: unknown key \"tls_sans\": use tls-san"),
        ("podNetwork: 10.0.0.0/16", "use pod-network"),
        ("backup-interval: 1h", "put interval below \"backup:\""),
        ("s3-bucket: a", "put s3-bucket below \"backup:\""),
        ("registries:\n- username: a", "the key name is missing"),
        ("name: 'm1", "this is not valid YAML"),
    ] {
        let found = parse(&files(config)).unwrap_err().to_string();
        wrong.extend((!found.contains(expect)).then(|| format!("{config:?}: {found}")));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn a_command_finds_missing_files_and_a_start_does_not() {
    let (folder, mut setup) = (tempfile::tempdir().unwrap(), Setup::example(Role::Master));
    setup.host.paths.config = folder.path().into();
    let missing = |config: &str| {
        let sources = files(config);
        assert_eq!(validate(&sources, &setup, &parser), []);
        format_errors(&validate_for_command(&sources, &setup, &parser))
    };
    let found = missing("kube-apiserver-arg:\n- --audit-log-path=/none/log\n- --audit-policy-file=/none/a");
    assert_eq!(
        found,
        "/etc/trireme/config.yaml, line 3: kube-apiserver-arg --audit-policy-file: /none/a does not exist: \
         create it, or correct the path"
    );
    assert!(missing("backup:\n  s3-ca-file: /none/c").contains("line 2: s3-ca-file: /none/c"));
    assert_eq!(missing("kube-apiserver-arg: [audit-policy-file=/dev/null, runtime-config=api/all=true]"), "");

    let generated = format!("kube-apiserver-arg: --oidc-ca-file={}/pki/ca.crt", folder.path().display());
    assert_eq!(missing(&generated), "");
    std::fs::create_dir(folder.path().join("pki")).unwrap();
    assert!(missing(&generated).contains("pki/ca.crt does not exist"));
}

#[test]
fn a_misnamed_file_is_refused_unless_the_right_one_exists() {
    let folder = tempfile::tempdir().unwrap();
    let config = folder.path().join("config.yaml");
    let create = |name: &str| std::fs::write(folder.path().join(name), "").unwrap();
    create("config.yaml.bak");
    sources::check_file_name(&config).unwrap();
    create("Config.yml");
    assert!(
        sources::check_file_name(&config).unwrap_err().to_string().contains("Config.yml is not read: rename")
    );
    create("config.yaml");
    sources::check_file_name(&config).unwrap();
}

#[test]
fn a_key_can_be_removed() {
    let keys = json!({"endpoint": null});
    let edit = |config| files(config).with(keys.as_object().unwrap()).config;
    assert_eq!(edit("endpoint: a.test\nname: m1 # first\n"), "# endpoint: a.test\nname: m1 # first\n");
    assert_eq!(edit(r#"{"endpoint": "a.test", "name": "m1"}"#), "name: m1\n");
}
