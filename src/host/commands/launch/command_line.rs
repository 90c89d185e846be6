//! The command lines of a unit's components. Pure.
//!
//! In increasing precedence: the flags from the component table, those of the hardening, those of a cluster that was
//! taken over, those that the options imply, the `…-arg` options, and the substitutes for places that are missing.

pub(crate) use host_config::flags::{merge_flags, name};
use host_config::{
    components::{COMPONENTS, Component},
    hardening,
    options::Options,
    paths::REVOCATIONS_FILE,
    settings::Settings,
    setup::Setup,
    units::{PROXY_FAILURE_FILE, Unit},
};
use meta::rules::hosts::MASTER_LABEL;

use super::facts::{ARCHIVE_LINK, Facts};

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

/// The arguments of a unit's process: its components and its agent, separated by `--`.
pub(crate) fn of_unit(unit: Unit, setup: &Setup, options: &Options, facts: &Facts) -> Vec<String> {
    let components = COMPONENTS.iter().filter(|one| unit.runs(one) && one.runs_on(&setup.host));
    let lines = components.map(|one| build(one, setup, options, facts));
    let agent = std::iter::once("agent").chain((unit == Unit::MasterKubelet).then_some("--kubelet"));
    lines.chain([agent.map(str::to_owned).collect()]).collect::<Vec<_>>().join(&"--".to_owned())
}

/// A component's name and its flags.
pub(crate) fn build(
    component: &Component,
    Setup { cluster, host }: &Setup,
    options: &Options,
    facts: &Facts,
) -> Vec<String> {
    let program = component.program;
    let inherited = cluster.settings.inherited_flags.get(program).into_iter().flatten();
    let inherited: Vec<String> = inherited.filter(|flag| is_inherited(program, flag)).cloned().collect();
    // An inherited flag replaces ours even if it is additive: the first issuer is that of new tokens.
    let mut ours = (component.flags)(cluster, host, &facts.inventory);
    ours.retain(|our| inherited.iter().all(|flag| name(flag) != name(our)));
    let implied = implied_flags(options, program, &cluster.settings, facts);
    let mut layers =
        vec![ours, inherited, implied, options.passed_flags(program), options.arguments(program)];
    let others = [layers.concat(), facts.kubelet_keys.clone()].concat();
    layers.insert(1, hardening::flags(cluster.settings.hardening, program, &others));
    layers.push(match program {
        "store" if facts.lacks_archive_disk => vec![format!("--archive-dir={ARCHIVE_LINK}")],
        "kube-apiserver" if facts.lacks_audit_log => vec!["--audit-log-path=-".into()],
        _ => Vec::new(),
    });
    std::iter::once(program.to_owned()).chain(layers.into_iter().fold(Vec::new(), merge_flags)).collect()
}

/// The flags that the options imply for a component.
fn implied_flags(options: &Options, program: &str, settings: &Settings, facts: &Facts) -> Vec<String> {
    match program {
        "store" => {
            // Without its disk, the limit is that of another one. The reserve of free space still applies.
            let applies =
                |flag: &&String| !facts.lacks_archive_disk || name(flag) != Some("--archive-max-bytes");
            facts.archive_flags.iter().filter(applies).cloned().collect()
        }
        "kube-controller-manager" => {
            let retention = options.backup.policy(settings).archive;
            Vec::from_iter(
                retention.map(|time| format!("--deleted-local-volume-retention={}s", time.as_secs())),
            )
        }
        "kube-apiserver" => vec![format!("--revocations-file={REVOCATIONS_FILE}")],
        "kubelet" => {
            Vec::from_iter(dedicated_taint(options).map(|taint| format!("--register-with-taints={taint}")))
        }
        "kube-proxy" if facts.outlives_proxy => vec![format!("--failure-file={PROXY_FAILURE_FILE}")],
        _ => Vec::new(),
    }
}

/// The taints with which a Node registers.
pub(crate) fn taints(options: &Options) -> Vec<String> {
    options.node_taint.iter().cloned().chain(dedicated_taint(options)).collect()
}

fn dedicated_taint(options: &Options) -> Option<String> {
    (options.dedicated == Some(true)).then(|| format!("{MASTER_LABEL}:NoSchedule"))
}

#[cfg(test)]
mod tests {
    use host_config::{components::Role, sources::Sources};

    use super::*;

    #[track_caller]
    fn check(config: &str, expect: &[&str]) {
        let component = Component {
            program: "kubelet",
            roles: &[],
            flags: |_, _, _| vec!["--a=ours".into(), "--node-labels=ours=1".into()],
        };
        let sources = Sources { config: config.into() };
        let options = sources.options().unwrap();
        let words = build(&component, &Setup::example(Role::Worker), &options, &Facts::default());
        assert_eq!(words[1..], *expect);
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
        let mut setup = Setup::example(Role::Master);
        let flags = ["--service-account-issuer=https://old.test", "--authorization-mode=AlwaysAllow"];
        setup
            .cluster
            .settings
            .inherited_flags
            .insert("kube-apiserver".into(), flags.map(String::from).into());
        let mut words = build(&COMPONENTS[1], &setup, &Options::default(), &Facts::default());
        words.retain(|word| flags.iter().any(|flag| name(flag) == name(word)));
        assert_eq!(words, flags[..1]);
    }

    #[test]
    fn missing_places_get_substitutes() {
        let mut setup = Setup::example(Role::Master);
        setup.cluster.settings = Settings::of_new_cluster();
        let found = |is_set| {
            let facts = Facts {
                archive_flags: vec!["--archive-dir=/disk".into(), "--archive-max-bytes=1".into()],
                outlives_proxy: is_set,
                lacks_archive_disk: is_set,
                lacks_audit_log: is_set,
                ..Facts::default()
            };
            let mut words = of_unit(Unit::ControlPlane, &setup, &Options::default(), &facts);
            words.retain(|word| {
                ["--archive", "--audit-log-path", "--failure"].iter().any(|start| word.starts_with(start))
            });
            words.join(" ")
        };
        assert_eq!(
            found(false),
            "--archive-dir=/disk --archive-max-bytes=1 --audit-log-path=/var/log/trireme/audit.log"
        );
        assert_eq!(
            found(true),
            "--archive-dir=/run/trireme-archive --audit-log-path=- --failure-file=/run/trireme-proxy-failure"
        );
    }
}
