//! `testdata` has files that kubeadm 1.34 wrote for a cluster that never ran. Its keys protect nothing.

use std::{fs, path::Path};

use bytes::Bytes;
use encryption::Unreadable;
use host_config::{
    components::{COMPONENTS, Inventory, Role},
    options::Options,
    settings::{NetworkPlugin, SafeDefault, Settings},
    setup::Setup,
};
use machine::keys;
use serde_json::{Value, json};

use super::{
    data::Data,
    flags::{self, APISERVER, CONTROLLERS, FlagSupport},
    kubeadm_dir::KubeadmDir,
    plan::OldCluster,
    report::Report,
};

const KUBEADM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/kubeadm/testdata");

fn kubeadm() -> KubeadmDir {
    KubeadmDir::read(Path::new(KUBEADM), None).unwrap()
}

/// An object with its key below `/registry/`.
fn object(path: &str, kind: (&str, &str), mut fields: Value) -> (String, Result<Value, Unreadable>) {
    (fields["apiVersion"], fields["kind"]) = (kind.0.into(), kind.1.into());
    fields["metadata"]["name"] = path.rsplit('/').next().into();
    (format!("/registry/{path}"), Ok(fields))
}

fn node(fields: Value) -> (String, Result<Value, Unreadable>) {
    object("minions/a", ("v1", "Node"), fields)
}

fn data(values: &[(String, Result<Value, Unreadable>)], report: &mut Report) -> Data {
    let both = |value: Value| (Bytes::from(value.to_string()), Bytes::new());
    let converted = values.iter().map(|(key, value)| Ok((key.as_str(), value.clone().map(both))));
    Data::new(converted, &backup::spool::Spool::new(&std::env::temp_dir()).unwrap(), report).unwrap()
}

fn planned(
    folder: &KubeadmDir,
    values: &[(String, Result<Value, Unreadable>)],
    options: &Options,
) -> (Settings, Report) {
    let mut report = Report::default();
    let data = data(values, &mut report);
    let old = OldCluster::new(folder, &data);
    let settings = old.settings(options, false, &mut report);
    old.findings(&settings, &mut report);
    (settings, report)
}

#[track_caller]
fn expect(findings: &[String], parts: &[&str]) {
    let matches = findings.iter().zip(parts).all(|(text, part)| text.contains(part));
    assert!(matches && findings.len() == parts.len(), "{findings:#?}");
}

#[test]
fn keys_are_imported_dropped_or_reported() {
    let failed = |key: &str, why: &str| (key.to_owned(), Err(Unreadable::Encrypted(why.to_owned())));
    let values = [
        object("services/specs/a/b", ("v1", "Service"), json!({})),
        object("example.com/widgets/a", ("example.com/v1", "Widget"), json!({})),
        object("ingress/a/b", ("extensions/v1beta1", "Ingress"), json!({})),
        failed("/registry/masterleases/10.0.0.1", ""),
        failed("/registry/ranges/serviceips", ""),
        failed("compact_rev_key", ""),
        failed("/calico/a", ""),
        failed("/registry/podsecuritypolicy/a", ""),
        failed("/registry/secrets/a/b", "the value is encrypted"),
        failed("/registry/secrets/a/c", "the value is encrypted"),
    ];
    let mut report = Report::new(&["podsecuritypolicy".into()]);
    let data = data(&values, &mut report);
    assert_eq!((data.count(), &data.servers[..]), (2, &[[10, 0, 0, 1].into()][..]));
    expect(&report.notes, &["\"podsecuritypolicy\" is not a resource that Trireme knows"]);
    let secrets =
        "2 keys, such as \"/registry/secrets/a/b\", cannot be imported: the value is encrypted. Give";
    expect(
        &report.blockers,
        &["--without calico", "not known in version \"extensions/v1beta1\". Write", secrets],
    );
}

#[test]
fn settings_come_from_the_manifests_and_the_certificate() {
    let (settings, report) = planned(&kubeadm(), &[], &Options::default());
    expect(&report.blockers, &[]);
    assert_eq!(settings.pod_network.to_string(), "10.200.0.0/16");
    assert_eq!(settings.tls_san, ["h1", "10.92.0.1"]);
    assert_eq!(
        settings.inherited_flags[APISERVER],
        ["--service-account-issuer=https://kubernetes.default.svc.cluster.local"]
    );
    assert_eq!(
        settings.inherited_flags[CONTROLLERS],
        ["--allocate-node-cidrs=true", "--controllers=*,bootstrapsigner,tokencleaner,-service-lb-controller"]
    );
}

#[test]
fn without_manifests_settings_come_from_the_data() {
    let config =
        "controlPlaneEndpoint: k8s.test\nnetworking: {dnsDomain: a.test, serviceSubnet: 172.21.0.0/20}";
    let command = ["kube-apiserver", "--service-account-issuer", "https://a.test", "--api-audiences=old"];
    let pod = json!({"metadata": {"labels": {"component": APISERVER}}, "spec": {"containers": [{"command": command}]}});
    let values = [
        object(
            "configmaps/kube-system/kubeadm-config",
            ("v1", "ConfigMap"),
            json!({"data": {"ClusterConfiguration": config}}),
        ),
        object("pods/kube-system/kube-apiserver-m1", ("v1", "Pod"), pod),
        node(json!({})),
    ];
    let options = Options { kube_apiserver_arg: vec!["api-audiences=new".into()], ..Options::default() };
    let folder = KubeadmDir::default();
    let (settings, _) = planned(&folder, &values, &options);
    assert_eq!(
        (settings.service_network.to_string(), settings.cluster_domain),
        ("172.21.0.0/20".into(), "a.test".into())
    );
    assert_eq!(
        settings.inherited_flags[APISERVER],
        ["--service-account-issuer=https://a.test", "--api-audiences=new"]
    );
    assert!(settings.inherited_flags[CONTROLLERS].contains(&"--allocate-node-cidrs=false".into()));
    let endpoint = OldCluster::new(&folder, &data(&values, &mut Report::default())).endpoint();
    assert_eq!(endpoint.as_deref(), Some("k8s.test"));
}

#[test]
fn the_network_stays_with_the_clusters_own_programs() {
    let set = |name: &str, path: &str| {
        let spec = json!({"template": {"spec": {"volumes": [{"hostPath": {"path": path}}]}}});
        object(&format!("daemonsets/kube-system/{name}"), ("apps/v1", "DaemonSet"), json!({"spec": spec}))
    };
    let (proxy, plugin) = (set("kube-proxy", "/lib/modules"), set("flannel", "/etc/cni/net.d"));
    let chosen = |values: &[_]| {
        let (settings, _) = planned(&kubeadm(), values, &Options::default());
        (settings.network_plugin, settings.service_proxy)
    };
    let both = [proxy, plugin];
    assert_eq!(chosen(&both), (NetworkPlugin::None, false));
    assert_eq!(chosen(&both[..1]), (NetworkPlugin::Trireme, false));
    assert_eq!(chosen(&both[1..]), (NetworkPlugin::None, false));
    assert_eq!(chosen(&[]), (NetworkPlugin::Trireme, true));
    let ours = Options {
        network_plugin: Some(NetworkPlugin::Trireme),
        service_proxy: Some(true),
        ..Options::default()
    };
    expect(
        &planned(&kubeadm(), &both, &ours).1.blockers,
        &["beside the DaemonSet flannel", "beside the cluster's"],
    );
}

#[test]
fn the_cluster_is_to_get_the_safe_defaults_that_no_option_turns_off() {
    use SafeDefault::{Hardening, Wireguard};
    for (options, expect) in [
        ("{}", &[Wireguard, Hardening][..]),
        ("network-plugin: none", &[Hardening]),
        ("pod-tunnel: none", &[Hardening]),
        ("hardening: none", &[Wireguard]),
    ] {
        let (settings, _) = planned(&kubeadm(), &[], &serde_saphyr::from_str(options).unwrap());
        assert_eq!(Vec::from_iter(settings.lacking_defaults()), expect, "{options}");
    }
}

#[test]
fn addresses_versions_and_keys_that_do_not_fit_are_obstacles() {
    let check = |value, parts| expect(&planned(&kubeadm(), &[value], &Options::default()).1.blockers, parts);
    let service = |addresses| {
        object("services/specs/a/b", ("v1", "Service"), json!({"spec": {"clusterIPs": addresses}}))
    };
    check(node(json!({"spec": {"podCIDRs": ["10.200.1.0/24"]}})), &[]);
    check(node(json!({"spec": {"podCIDRs": ["10.200.1.0/24", "fd00::/64"]}})), &["only IPv4"]);
    check(service(json!(["None"])), &[]);
    check(service(json!(["172.16.0.1"])), &["outside 10.96.0.0/12"]);
    check(node(json!({"status": {"nodeInfo": {"kubeletVersion": "v1.38.0"}}})), &["--without newer-fields"]);
    for (version, is_noted) in [("v1.35.4", false), ("v1.36.0", true), ("v1.38.0", false)] {
        let nodes = [node(json!({"status": {"nodeInfo": {"kubeletVersion": version}}}))];
        let notes = planned(&kubeadm(), &nodes, &Options::default()).1.notes;
        assert_eq!(notes.iter().any(|note| note.contains("docs/compatibility.md")), is_noted, "{version}");
    }
    let mut folder = kubeadm();
    folder.keys[2].1 = folder.keys[2].1.repeat(2);
    folder.flags.insert(CONTROLLERS, vec!["--cluster-cidr=10.200.0.0/16,fd00::/48".into()]);
    expect(
        &planned(&folder, &[], &Options::default()).1.blockers,
        &["only one IPv4 range", "sa.pub has several keys"],
    );
}

#[test]
fn kubeadms_own_flags_need_nothing() {
    let (folder, Setup { cluster, host }) = (kubeadm(), Setup::example(Role::Master));
    assert!(!folder.flags.is_empty());
    for (program, old) in &folder.flags {
        let ours = (COMPONENTS.iter().find(|one| one.program == *program).unwrap().flags)(
            &cluster,
            &host,
            &Inventory::default(),
        );
        let is_extra = |flag: &&String| {
            !crate::launch::command_line::is_inherited(program, flag) && flags::is_extra(flag, &ours)
        };
        assert_eq!(old.iter().find(is_extra), None);
        assert!(flags::is_extra("--client-ca-file=/etc/kubernetes/pki/users.crt", &ours));
    }
}

#[test]
fn flags_name_the_hosts_files() {
    let container = json!({"command": ["kube-apiserver", "--a=/in/x/a", "--b", "/in/b", "--c", "--d=/other"],
        "volumeMounts": [{"name": "folder", "mountPath": "/in"}, {"name": "file", "mountPath": "/in/b"}]});
    let volumes = json!([{"name": "folder", "hostPath": {"path": "/out"}}, {"name": "file", "hostPath": {"path": "/b"}}]);
    let pod = json!({"spec": {"containers": [container], "volumes": volumes}}).try_into().unwrap();
    assert_eq!(flags::from_static_pod(&pod), ["--a=/out/x/a", "--b=/b", "--c", "--d=/other"]);
    assert_eq!(kubeadm().etcd(&[]).ca, Path::new(KUBEADM).join("pki/etcd/ca.crt"));
}

#[test]
fn unsupported_flags_are_named_without_their_values() {
    let parser = |words: &[String]| {
        if words.iter().any(|word| word.starts_with("--token=")) {
            Err("unexpected argument '--token' found tip: a similar argument exists: '--tokens'".to_owned())
        } else {
            Ok(())
        }
    };
    let abilities = FlagSupport { parser: &parser, admission_plugins: &["A"], has_file: &|_| false };
    let old = [
        "--tokens=1",
        "--token=secret",
        "--audit-policy-file=/a",
        "--etcd-prefix=/b",
        "--enable-admission-plugins=A,B",
    ];
    let mut report = Report::default();
    let kept = abilities.supported(APISERVER, &[], old.map(String::from).into(), &mut report);
    assert_eq!(kept, [old[0], old[4]]);
    let token = "The flag --token of kube-apiserver is not supported. To leave this out, add --without token";
    expect(
        &report.blockers,
        &[token, "names /a, which this host lacks", "--without etcd-prefix", "plug-in B"],
    );
    let settings = |name: &str| {
        flags::unsupported_settings(&format!("plugins: [{{name: PodSecurity}}, {{name: {name}}}]"))
    };
    assert_eq!([settings("EventRateLimit"), settings("ResourceQuota")], [None, Some("ResourceQuota".into())]);
}

#[test]
fn kubeadms_rsa_keys_issue_a_masters_certificates() {
    let (config, mut setup) = (tempfile::tempdir().unwrap(), Setup::example(Role::Master));
    let (folder, pki) = (kubeadm(), config.path().join("pki"));
    setup.host.paths.config = config.path().into();
    folder.keys.iter().for_each(|(file, text)| keys::write(&pki, file, text).unwrap());
    pki::ensure_host(&machine::converge::certificates(&setup, "https://10.0.0.1:6443", &Options::default()))
        .unwrap();
    assert_eq!(KubeadmDir::read(config.path(), None).unwrap().keys[..4], folder.keys);
    assert!(!pki.join(pki::ENCRYPTION_CONFIG_FILE).exists(), "the old data are not encrypted");
}

#[test]
fn keys_of_another_cluster_are_refused() {
    let other = tempfile::tempdir().unwrap();
    let authority = pki::user(other.path(), "https://10.0.0.1:6443", "ada", &[]).unwrap().authority;
    let folder = kubeadm();
    let check = |bundle: &str| {
        let map = object(
            "configmaps/kube-system/kube-root-ca.crt",
            ("v1", "ConfigMap"),
            json!({"data": {"ca.crt": bundle}}),
        );
        OldCluster::new(&folder, &data(&[map], &mut Report::default()))
            .check_keys()
            .map_err(|error| error.to_string())
    };
    assert_eq!(check(&format!("{authority}{}", folder.keys[0].1)), Ok(()));
    assert!(check(&authority).unwrap_err().contains("is of another cluster than the data"));
    let refusal = || KubeadmDir::read(other.path(), Some(other.path())).unwrap_err().to_string();
    for (private, public) in [("sa.key", "sa.pub"), ("ca.key", "ca.crt")] {
        fs::copy(folder.pki.join(private), other.path().join(private)).unwrap();
        assert!(refusal().contains(&format!("{private} is not the key of {public}")), "{}", refusal());
    }
    fs::remove_file(other.path().join("ca.key")).unwrap();
    assert!(refusal().contains("with the keys of its CAs"));
}
