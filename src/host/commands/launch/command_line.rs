//! The command line of a component. In increasing precedence: the flags from the component table, those of the
//! hardening, those of a cluster that was taken over, those that the options imply, and the `…-arg` options.

use backup::folder::store_flags;
pub(crate) use host_config::flags::{merge_flags, name};
use host_config::{
    components::{Cluster, Component, Host},
    hardening, kubelet,
    options::Options,
    paths::{HostPaths, REVOCATIONS_FILE},
    settings::Settings,
};
use meta::rules::hosts::MASTER_LABEL;

/// The flags that the cluster's settings may set. The settings are public and come from the API, so a flag that is
/// secret, names a file or grants access does not belong here.
const INHERITED_FLAGS: [(&str, &str); 8] = [
    ("kube-apiserver", "--api-audiences"),
    ("kube-apiserver", "--runtime-config"),
    ("kube-apiserver", "--service-account-issuer"),
    ("kube-apiserver", "--service-node-port-range"),
    ("kube-controller-manager", "--allocate-node-cidrs"),
    ("kube-controller-manager", "--controllers"),
    ("kube-controller-manager", "--node-cidr-mask-size"),
    ("kube-controller-manager", "--node-cidr-mask-size-ipv4"),
];

/// Whether a flag of a cluster that is taken over applies to all masters.
pub(crate) fn is_inherited(program: &str, flag: &str) -> bool {
    name(flag).is_some_and(|name| INHERITED_FLAGS.contains(&(program, name)))
}

/// A component's name and its flags.
pub(crate) fn build(component: &Component, cluster: &Cluster, host: &Host, options: &Options) -> Vec<String> {
    let program = component.program;
    let inherited = cluster.settings.inherited_flags.get(program).into_iter().flatten();
    let inherited: Vec<String> = inherited.filter(|flag| is_inherited(program, flag)).cloned().collect();
    // An inherited flag replaces ours even if it is additive: the first issuer is that of new tokens.
    let mut ours = (component.flags)(cluster, host);
    ours.retain(|our| inherited.iter().all(|flag| name(flag) != name(our)));
    let implied = implied_flags(options, program, &cluster.settings);
    let mut layers = vec![ours, inherited, implied, options.arguments(program)];
    let in_file = kubelet::read(host).into_iter().map(|(key, _)| key);
    let others: Vec<String> = layers.concat().into_iter().chain(in_file).collect();
    layers.insert(1, hardening::flags(cluster.settings.hardening, program, &others));
    std::iter::once(program.to_owned()).chain(layers.into_iter().fold(Vec::new(), merge_flags)).collect()
}

/// The flags that the options imply for a component.
fn implied_flags(options: &Options, program: &str, settings: &Settings) -> Vec<String> {
    match program {
        "store" => store_flags(&options.backup, settings, &HostPaths::standard().pki()),
        "kube-controller-manager" => {
            let retention = options.backup.policy(settings).archive;
            Vec::from_iter(
                retention.map(|time| format!("--deleted-local-volume-retention={}s", time.as_secs())),
            )
        }
        "kube-apiserver" => vec![format!("--revocations-file={REVOCATIONS_FILE}")],
        "kubelet" => kubelet_flags(options),
        "kube-proxy" => {
            let hook = options.load_balancer_hook.as_ref();
            let hook = hook.map(|hook| format!("--load-balancer-hook={}", hook.display()));
            hook.into_iter().chain(options.is_behind_nat().then(|| "--behind-nat=true".into())).collect()
        }
        _ => Vec::new(),
    }
}

/// The taints with which a Node registers.
pub(crate) fn taints(options: &Options) -> Vec<String> {
    let dedicated = (options.dedicated == Some(true)).then(|| format!("{MASTER_LABEL}:NoSchedule"));
    options.node_taint.iter().cloned().chain(dedicated).collect()
}

fn kubelet_flags(options: &Options) -> Vec<String> {
    let taints = taints(options).into_iter();
    let labels = options.node_label.iter().map(|label| format!("--node-labels={label}"));
    let external = options.external_address.map(|address| format!("--node-external-ip={address}"));
    labels.chain(taints.map(|taint| format!("--register-with-taints={taint}"))).chain(external).collect()
}

#[cfg(test)]
mod tests {
    use host_config::{components::Role, setup::Setup, sources::Sources};

    use super::*;

    #[track_caller]
    fn check(config: &str, expect: &[&str]) {
        let component = Component {
            program: "kubelet",
            roles: &[],
            flags: |_, _| vec!["--a=ours".into(), "--node-labels=ours=1".into()],
        };
        let sources = Sources { config: config.into() };
        let Setup { cluster, host } = Setup::example(Role::Worker);
        assert_eq!(build(&component, &cluster, &host, &sources.options().unwrap())[1..], *expect);
    }

    #[test]
    fn a_hosts_flags_override_ours() {
        let label = "--node-labels=ours=1";
        check("", &["--a=ours", label]);
        check("store-arg: [--y]\nkubelet-arg: [--b, c=d]", &["--a=ours", label, "--b", "--c=d"]);
        check("kubelet-arg: [a=theirs, ab]", &[label, "--a=theirs", "--ab"]);
        check("node-label: [disk=ssd]", &["--a=ours", label, "--node-labels=disk=ssd"]);
    }

    #[test]
    fn only_some_flags_are_inherited() {
        let Setup { mut cluster, host } = Setup::example(Role::Master);
        let flags = ["--service-account-issuer=https://old.test", "--authorization-mode=AlwaysAllow"];
        cluster.settings.inherited_flags.insert("kube-apiserver".into(), flags.map(String::from).into());
        let component = &host_config::components::COMPONENTS[1];
        let mut words = build(component, &cluster, &host, &Options::default());
        words.retain(|word| flags.iter().any(|flag| name(flag) == name(word)));
        assert_eq!(words, flags[..1]);
    }
}
