//! The problems and warnings of machines.

use super::*;

#[test]
fn clear_text_over_a_public_address_gets_a_warning() {
    let is_warned = |address: [u8; 4], tunnel| {
        let mut setup = Setup::example(Role::Master);
        (setup.host.address, setup.cluster.settings.pod_tunnel) = (address.into(), tunnel);
        clear_text_warning(&setup).is_some()
    };
    assert!(is_warned([192, 0, 2, 1], Tunnel::Vxlan));
    assert!(!is_warned([192, 0, 2, 1], Tunnel::Wireguard) && !is_warned([10, 0, 0, 1], Tunnel::None));
}

#[test]
fn another_kubernetes_is_found_by_its_files() {
    let check = |folder: &str, expect: Option<&str>| {
        let root = tempfile::tempdir().unwrap();
        folder.split(' ').for_each(|one| fs::create_dir_all(root.path().join(one)).unwrap());
        let other = other_installation(root.path());
        let machine =
            Machine { root: true, systemd: true, free_mb: MIN_FREE_MB, other, ..Machine::default() };
        let found = problems(&machine).concat();
        assert!(expect.map_or(found.is_empty(), |part| found.contains(part)), "{folder}: {found}");
    };
    // A reset leaves this folder behind.
    check("etc/kubernetes/manifests", None);
    check(
        "etc/kubernetes/manifests/kube-apiserver.yaml",
        Some("remove that installation first (kubeadm reset)"),
    );
    check(
        "var/lib/kubelet/config.yaml",
        Some("/var/lib/kubelet/config.yaml is another Kubernetes installation's file"),
    );
    check("etc/rancher/k3s", Some("Do not uninstall k3s"));
    check("etc/rancher/node var/lib/rancher/k3s/agent", Some("Do not uninstall k3s"));
    check("etc/rancher/node", None);
    check("var/lib/rancher/k3s/agent", None);
    check("etc/k0s", Some("k0s reset"));
}

#[test]
fn a_master_that_was_taken_over_is_judged_by_the_backup() {
    let found = |other: usize, before, has_service_proxy| {
        let (other, taken) = (Some(OTHER_INSTALLATIONS[other]), vec![10256]);
        let good = Machine { root: true, systemd: true, free_mb: MIN_FREE_MB, ..Machine::default() };
        let machine = Machine { other, taken, was_master: true, ..good };
        problems(&for_restore(machine, before, has_service_proxy)).concat()
    };
    assert_eq!(found(1, Before::KubeadmNode, false) + &found(1, Before::Master, true), "");
    assert!(found(1, Before::KubeadmNode, true).contains("10256"));
    for text in [found(0, Before::KubeadmNode, false), found(1, Before::Nothing, false)] {
        assert!(!text.is_empty() && !text.contains("kubeadm reset"), "{text}");
    }
}

#[test]
fn every_problem_says_what_to_do() {
    let good = Machine { root: true, systemd: true, free_mb: MIN_FREE_MB, ..Machine::default() };
    let check = |machine: Machine, expect: &[&str]| {
        let found = problems(&machine);
        assert_eq!(found.len(), expect.len(), "{found:?}");
        assert!(found.iter().zip(expect).all(|(found, part)| found.contains(part)), "{found:?}");
    };
    check(good.clone(), &[]);
    check(Machine { root: false, ..good.clone() }, &["sudo"]);
    check(
        Machine { packages: vec!["runc", "conntrack"], ..good.clone() },
        &[&packages::install(&["runc", "conntrack"])],
    );
    let risky = Machine {
        has_swap: true,
        is_unsynchronized: true,
        lacks_resolver: true,
        enforces_selinux: true,
        ..good.clone()
    };
    assert_eq!((warnings(&good).count(), warnings(&risky).count()), (0, 4));
    check(risky, &[]);
    check(Machine { free_mb: 100, ..good.clone() }, &["only 100 MB"]);
    check(Machine { taken: vec![6443, 2379], ..good.clone() }, &["6443, 2379"]);
    check(Machine { other: Some(("/etc/k0s", "k0s reset")), ..good.clone() }, &["(k0s reset)"]);
    let runtime =
        Findings { packages: vec!["docker.io"], problems: vec!["no CNI".into()], ..Findings::default() };
    check(Machine { runtime, ..good }, &[&packages::install(&["docker.io"]), "no CNI"]);
}
