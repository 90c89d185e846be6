//! The command line of a component. In increasing precedence: the flags from the component table, those of the
//! hardening, those of a cluster that was taken over, those that the options imply, the lines of
//! `/etc/trireme/flags`, and the `…-arg` options.

use backup::folder::store_flags;
use host_config::{
    components::{Cluster, Component, Host},
    hardening, kubelet,
    options::Options,
    paths::{HostPaths, REVOCATIONS_FILE},
    settings::Settings,
    sources::Sources,
};
use meta::rules::hosts::MASTER_LABEL;

/// List-valued flags that are appended instead of overridden, to keep the values that the cluster depends on.
const ADDITIVE_FLAGS: [&str; 6] = [
    "--enable-admission-plugins",
    "--node-labels",
    "--register-with-taints",
    "--requestheader-allowed-names",
    "--service-account-issuer",
    "--service-account-key-file",
];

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
pub(crate) fn build(
    component: &Component,
    cluster: &Cluster,
    host: &Host,
    sources: &Sources,
    options: &Options,
) -> Vec<String> {
    let program = component.program;
    let inherited = cluster.settings.inherited_flags.get(program).into_iter().flatten();
    let inherited: Vec<String> = inherited.filter(|flag| is_inherited(program, flag)).cloned().collect();
    // An inherited flag replaces ours even if it is additive: the first issuer is that of new tokens.
    let mut ours = (component.flags)(cluster, host);
    ours.retain(|our| inherited.iter().all(|flag| name(flag) != name(our)));
    let mut layers = vec![ours, inherited, implied_flags(options, program, &cluster.settings)];
    layers.extend(own_flags(program, sources, options));
    let in_file = kubelet::read(host).into_iter().map(|(key, _)| key);
    let others: Vec<String> = layers.concat().into_iter().chain(in_file).collect();
    layers.insert(1, hardening::flags(cluster.settings.hardening, program, &others));
    std::iter::once(program.to_owned()).chain(layers.into_iter().fold(Vec::new(), merge_flags)).collect()
}

/// The operator's flags of a component: those of `/etc/trireme/flags`, and those of `config.yaml`.
pub(crate) fn own_flags(program: &str, sources: &Sources, options: &Options) -> [Vec<String>; 2] {
    let lines = sources.lines().filter_map(|line| line.words).filter(|words| words[0] == program);
    [lines.flat_map(|words| words.into_iter().skip(1)).collect(), options.arguments(program)]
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

/// The name of a flag, without its value.
pub(crate) fn name(word: &str) -> Option<&str> {
    word.split('=').next().filter(|name| name.starts_with("--"))
}

/// Returns `earlier` without the flags that `later` overrides, followed by `later`.
pub(crate) fn merge_flags(earlier: Vec<String>, later: Vec<String>) -> Vec<String> {
    let is_set =
        |flag: &str| !ADDITIVE_FLAGS.contains(&flag) && later.iter().any(|word| name(word) == Some(flag));
    // A word that is not a flag is the value of the preceding flag.
    let mut keeps = true;
    let mut kept = earlier;
    kept.retain(|word| {
        keeps = name(word).map_or(keeps, |flag| !is_set(flag));
        keeps
    });
    [kept, later].concat()
}

#[cfg(test)]
mod tests {
    use host_config::{components::Role, setup::Setup};

    use super::*;

    #[track_caller]
    fn check(config: &str, flags: &str, expect: &[&str]) {
        let component = Component {
            program: "kubelet",
            roles: &[],
            flags: |_, _| vec!["--a=ours".into(), "--node-labels=ours=1".into()],
        };
        let sources = Sources { config: config.into(), flags: flags.into() };
        let Setup { cluster, host } = Setup::example(Role::Worker);
        assert_eq!(build(&component, &cluster, &host, &sources, &sources.options().unwrap())[1..], *expect);
    }

    #[test]
    fn a_hosts_flags_override_ours() {
        let label = "--node-labels=ours=1";
        check("", "", &["--a=ours", label]);
        check(
            "",
            "\n# kubelet --x\nstore --y\nkubelet --b\nkubelet --c=d",
            &["--a=ours", label, "--b", "--c=d"],
        );
        check("", "kubelet --a=theirs", &[label, "--a=theirs"]);
        check("", "kubelet --a theirs --ab", &[label, "--a", "theirs", "--ab"]);
        check("kubelet-arg: [a=file]", "kubelet --a theirs --b c", &[label, "--b", "c", "--a=file"]);
        check("node-label: [disk=ssd]", "", &["--a=ours", label, "--node-labels=disk=ssd"]);
    }

    #[test]
    fn only_some_flags_are_inherited() {
        let Setup { mut cluster, host } = Setup::example(Role::Master);
        let flags = ["--service-account-issuer=https://old.test", "--authorization-mode=AlwaysAllow"];
        cluster.settings.inherited_flags.insert("kube-apiserver".into(), flags.map(String::from).into());
        let component = &host_config::components::COMPONENTS[1];
        let mut words = build(component, &cluster, &host, &Sources::default(), &Options::default());
        words.retain(|word| flags.iter().any(|flag| name(flag) == name(word)));
        assert_eq!(words, flags[..1]);
    }

    #[test]
    fn quotes_work_as_in_a_shell() {
        let flags = "kubelet --a=\"*,-b\" --c 'd e' # a comment";
        check("", flags, &["--node-labels=ours=1", "--a=*,-b", "--c", "d e"]);
    }
}
