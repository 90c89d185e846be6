//! A host's files in the forms of releases 0.1.0 and 0.2.0. Never change these texts: a new form gets a new one.

use serde_json::{Value, json};

use crate::{
    settings::{Hardening, Tunnel},
    setup::Setup,
    sources::{Sources, set_keys},
    units::Unit,
};

const HOST_0_1: &str = r#"{
  "cluster": {"token": "abcdef", "masters": [{"name": "m1", "address": "10.0.0.1"}], "hasty": false, "joined": true,
    "virtualAddress": "10.0.0.100",
    "settings": {"podNetwork": "10.50.0.0/16", "serviceNetwork": "10.60.0.0/20", "clusterDomain": "ship.test",
      "tlsSan": ["api.test"], "podFailoverSeconds": 40, "networkPlugin": "trireme", "serviceProxy": true,
      "scheduledBackups": true}},
  "host": {"name": "m1", "address": "10.0.0.1", "role": "master", "node": true, "runtime": "containerd", "places": {
    "config": "/etc/kubernetes", "store": "/srv/store", "kubelet": "/var/lib/kubelet",
    "runtime": "/run/containerd/containerd.sock", "cni": "/etc/cni/net.d", "cniData": "/var/lib/cni/networks"}}}"#;

const HOST_0_2: &str = r#"{
  "cluster": {"token": "abcdef", "masters": [{"name": "m3", "address": "10.0.0.3"}], "hasty": false, "joined": true,
    "encryptsSecrets": true,
    "settings": {"podNetwork": "10.244.0.0/16,fd00:244::/56", "serviceNetwork": "10.96.0.0/12,fd00:96::/112",
      "podTunnel": "vxlan", "clusterDomain": "cluster.local", "tlsSan": [], "podFailoverSeconds": null,
      "networkPlugin": "trireme", "serviceProxy": true, "loadBalancerAddresses": ["10.0.0.200"], "ingress": "traefik",
      "scheduledBackups": true, "witnesses": ["m3"]}},
  "host": {"name": "m3", "address": "10.0.0.3", "role": "master", "node": false, "witness": true, "runtime": "docker",
    "places": {"config": "/etc/kubernetes", "store": "/var/lib/trireme/store", "kubelet": "/var/lib/kubelet",
      "runtime": "/run/cri-dockerd.sock", "cni": "/etc/cni/net.d", "cniData": "/var/lib/cni/networks"}}}"#;

/// Every key of `config.yaml` in 0.1.0.
const CONFIG_0_1: &str = "
name: m1
address: 10.0.0.1
dedicated: true
no-kubelet: false
node-label: [disk=ssd]
node-taint: ['gpu:NoSchedule']
data-dir: /srv
container-runtime: containerd
container-runtime-endpoint: unix:///run/containerd/containerd.sock
http-proxy: http://proxy.test:3128
https-proxy: http://proxy.test:3128
no-proxy: [.test]
registries: [{name: registry.test, mirrors: ['https://mirror.test']}]
endpoint: 10.0.0.100
pod-network: 10.50.0.0/16
service-network: 10.60.0.0/20
cluster-domain: ship.test
tls-san: [api.test]
pod-failover: 40s
network-plugin: trireme
service-proxy: true
store-arg: [--v=2]
kube-apiserver-arg: [--v=2]
kube-scheduler-arg: [--v=2]
kube-controller-manager-arg: [--v=2]
kubelet-arg: [--v=2]
kube-proxy-arg: [--v=2]
backup:
  interval: 1h
  keep: 5
  archive-retention: 48h
  dir: /srv/backups
  max-disk-percent: 10
  s3-bucket: backups
  s3-endpoint: https://s3.test
  s3-region: north
  s3-credentials-file: /etc/trireme/s3
  s3-ca-file: /etc/trireme/s3.crt
  s3-interval: 1m
";

/// The keys and forms that 0.2.0 has added.
const CONFIG_0_2: &str = "
external-address: 192.0.2.1
behind-nat: true
load-balancer-hook: /usr/local/bin/hook
load-balancer-addresses: 10.0.0.200,10.0.0.201
pod-network: 10.244.0.0/16,fd00:244::/56
pod-tunnel: auto
ingress: traefik
kubelet-arg: --v=2
backup:
  archive-retention: 2d
  s3-url-style: path
  s3-part-size: 16
  s3-age-recipients: age1example
";

/// The paths of the values in `stored` that `written` lacks, or that are not `is_same` there.
fn lost(stored: &Value, written: &Value, is_same: fn(&Value, &Value) -> bool) -> Vec<String> {
    let Some(fields) = stored.as_object() else {
        return Vec::from_iter((!is_same(stored, written)).then(String::new));
    };
    let of_field = |(key, value): (&String, &Value)| {
        Vec::from_iter(lost(value, &written[key], is_same).into_iter().map(|path| format!("/{key}{path}")))
    };
    fields.iter().flat_map(of_field).collect()
}

#[test]
fn a_hosts_setup_keeps_its_values() {
    let [first, second] = [HOST_0_1, HOST_0_2].map(|text| {
        let setup: Setup = serde_json::from_str(text).unwrap();
        assert_eq!(lost(&serde_json::from_str(text).unwrap(), &json!(setup), Value::eq), [""; 0]);
        assert_eq!(setup.cluster.settings.hardening, Hardening::None);
        setup
    });
    assert_eq!(first.cluster.settings.pod_tunnel, Tunnel::None);
    assert_eq!(Unit::of(&first.host), [Unit::ControlPlane, Unit::MasterKubelet]);
    assert_eq!(Unit::of(&second.host), [Unit::ControlPlane]);
}

#[test]
fn every_key_of_the_configuration_is_read() {
    for text in [CONFIG_0_1, CONFIG_0_2] {
        let read = set_keys(&Sources { config: text.into() }.options().unwrap());
        let stored = serde_saphyr::from_str(text).unwrap();
        assert_eq!(lost(&stored, &read.into(), |_, value| !value.is_null()), [""; 0]);
    }
}
