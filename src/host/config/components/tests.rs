//! Tests of the command lines of a host.

use super::*;
use crate::{components::HostKind, kubelet::kubelet_config, setup::Setup};

/// The components of a host with their flags, as `trireme all` takes them.
fn all_arguments(cluster: &Cluster, host: &Host) -> Vec<String> {
    let ours = COMPONENTS.iter().filter(|component| component.runs_on(host));
    let line = |one: &Component| {
        [vec![one.program.to_owned()], (one.flags)(cluster, host, &Inventory::default())].concat()
    };
    ours.map(line).collect::<Vec<_>>().join(&"--".to_owned())
}

fn line(kind: HostKind) -> String {
    let address = IpAddr::from([10, 0, 0, 1]);
    let masters = ["m1", "m2"].map(|name| Master { name: name.into(), address }).into();
    let cluster = Cluster { token: "t".into(), masters, ..Cluster::default() };
    let host =
        Host { name: "m2".into(), address, kind, runtime: Runtime::Containerd, paths: HostPaths::standard() };
    all_arguments(&cluster, &host).join(" ")
}

#[test]
fn the_settings_reach_the_components() {
    let Setup { mut cluster, host } = Setup::example(Role::Master);
    cluster.settings = Settings {
        pod_network: "172.20.0.0/16".parse().unwrap(),
        service_network: "172.21.0.0/24".parse().unwrap(),
        cluster_domain: "example.test".into(),
        ..Settings::of_new_cluster()
    };
    let all = all_arguments(&cluster, &host).join(" ") + &kubelet_config(&cluster, &host, Path::new("/r"));
    let expect = ["grace-period=20s", "unreachable-toleration-seconds=10", "172.21.0.10", "memory: 512Mi"];
    assert!(expect.iter().all(|part| all.contains(part)), "{all}");
    assert!(!["10.244.", "10.96.", "cluster.local"].iter().any(|part| all.contains(part)), "{all}");
}

#[test]
fn a_host_runs_what_its_role_needs() {
    let (master, worker) = (line(HostKind::Master), line(HostKind::Worker));
    let programs = |line: &str| {
        line.split(" -- ").map(|one| one.split(' ').next().unwrap_or_default().to_owned()).collect::<Vec<_>>()
    };
    let control = ["store", "kube-apiserver", "kube-scheduler", "kube-controller-manager", "kube-proxy"];
    assert_eq!(programs(&master), control);
    assert_eq!(programs(&worker), ["kubelet", "kube-proxy"]);
    assert!(
        master.contains("--initial-cluster=m1=https://10.0.0.1:2380,m2=https://10.0.0.1:2380"),
        "{master}"
    );
    assert!(
        worker.contains("--kubeconfig=/etc/kubernetes/kubelet.conf --hostname-override=m2 --cluster"),
        "{worker}"
    );
    assert!(!master.contains("leader-elect-lease-duration"), "upstream's default is for networks");
}
