//! The measures behind the setting `hardening`: flags of components, the files that they name, and limits of units.
//!
//! Invariant: a measure is left out whole if the operator has configured its subject. For example, the default
//! retention never deletes an operator's own audit log.

use crate::settings::Hardening::{self, Cis, Default};

/// The folder of the measures' files. It is in memory, so that a master with a full disk starts.
const FOLDER: &str = "/run/trireme-hardening";
const FILES: [(&str, &str); 4] = [
    ("audit.yaml", include_str!("hardening/audit.yaml")),
    ("audit-cis.yaml", include_str!("hardening/audit-cis.yaml")),
    ("admission.yaml", include_str!("hardening/admission.yaml")),
    ("authentication.yaml", include_str!("hardening/authentication.yaml")),
];
pub const AUDIT_LOG: &str = "/var/log/trireme/audit.log";

struct Measure {
    levels: &'static [Hardening],
    program: &'static str,
    /// The flags, separated by spaces. `FOLDER` and `AUDIT_LOG` stand for those paths.
    flags: &'static str,
    /// The beginnings of the operator's flags, and of keys of the kubelet's file, that replace this measure.
    unless: &'static [&'static str],
}

const API: &str = "kube-apiserver";
const OWN_AUDIT: &[&str] = &["--audit-policy-file"];

const MEASURES: [Measure; 11] = [
    Measure {
        levels: &[Default],
        program: API,
        flags: "--audit-policy-file=FOLDER/audit.yaml --audit-log-path=AUDIT_LOG --audit-log-maxsize=20 \
                --audit-log-maxbackup=10 --audit-log-min-retention=12h",
        unless: OWN_AUDIT,
    },
    Measure {
        levels: &[Default, Cis],
        program: API,
        flags: "--enable-admission-plugins=RestrictHostNames,RestrictPodAuthors,RestrictServiceExternalIPs",
        unless: &[],
    },
    Measure {
        levels: &[Default, Cis],
        program: "kubelet",
        flags: "--pod-max-pids=4096",
        unless: &["podPidsLimit"],
    },
    Measure {
        levels: &[Cis],
        program: API,
        flags: "--audit-policy-file=FOLDER/audit-cis.yaml --audit-log-path=AUDIT_LOG --audit-log-maxsize=100 \
                --audit-log-maxbackup=10 --audit-log-maxage=30 --audit-log-min-retention=12h",
        unless: OWN_AUDIT,
    },
    Measure {
        levels: &[Cis],
        program: API,
        flags: "--enable-admission-plugins=AlwaysPullImages,DenyServiceExternalIPs,EventRateLimit \
                --admission-control-config-file=FOLDER/admission.yaml --service-account-extend-token-expiration=false",
        unless: &[],
    },
    Measure {
        levels: &[Cis],
        program: API,
        flags: "--authentication-config=FOLDER/authentication.yaml",
        unless: &["--oidc-", "--anonymous-auth"],
    },
    Measure {
        levels: &[Cis],
        program: "kube-controller-manager",
        flags: "--terminated-pod-gc-threshold=1000",
        unless: &[],
    },
    Measure {
        levels: &[Cis],
        program: "kube-controller-manager",
        flags: "--bind-address=127.0.0.1",
        unless: &[],
    },
    Measure { levels: &[Cis], program: "kube-scheduler", flags: "--bind-address=127.0.0.1", unless: &[] },
    Measure {
        levels: &[Cis],
        program: "kubelet",
        flags: "--seccomp-default=true",
        unless: &["seccompDefault"],
    },
    Measure {
        levels: &[Cis],
        program: "kube-proxy",
        flags: "--metrics-bind-address=127.0.0.1:10249",
        unless: &["--proxy-services=false"],
    },
];

/// The flags that a level adds to a component. `others` are the component's other flags and settings.
pub fn flags(level: Hardening, program: &str, others: &[String]) -> Vec<String> {
    let is_set = |start: &&str| others.iter().any(|word| word.starts_with(start));
    let applies = |one: &&Measure| {
        one.program == program && one.levels.contains(&level) && !one.unless.iter().any(is_set)
    };
    let words = MEASURES.iter().filter(applies).flat_map(|one| one.flags.split(' '));
    words.map(|word| word.replace("FOLDER", FOLDER).replace("AUDIT_LOG", AUDIT_LOG)).collect()
}

/// The paths and texts of the files that a unit's command line names.
pub fn files(words: &[String]) -> impl Iterator<Item = (String, &'static str)> {
    let all = FILES.into_iter().map(|(name, text)| (format!("{FOLDER}/{name}"), text));
    all.filter(|(path, _)| words.iter().any(|word| word.ends_with(path)))
}

/// A program in a unit, by what it needs of its host.
#[derive(Clone, Copy)]
pub(super) enum Service {
    /// It mounts volumes for the whole host, so it can have no mount namespace of its own. It also loads a module.
    Kubelet,
    /// It programs the network, enters the networks of pods for pings, and writes backups wherever it is told to.
    ControlPlane,
    Relay,
    Keepalived,
}

/// The lines of a unit's section `Service` that confine it. Containers are not affected: the runtime starts them.
pub(super) fn unit_limits(level: Hardening, service: Service) -> String {
    const ALL: &str = "NoNewPrivileges=yes\nLockPersonality=yes\nRestrictRealtime=yes\nSystemCallArchitectures=native\n\
        SystemCallErrorNumber=EPERM\nSystemCallFilter=~@clock @cpu-emulation @debug @obsolete @raw-io @reboot @swap\n";
    const BUT_KUBELET: &str = "SystemCallFilter=~@module @mount\nProtectKernelModules=yes\n\
        ProtectControlGroups=yes\nRestrictSUIDSGID=yes\n\
        RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK AF_PACKET\n";
    const BALANCER: &str = "ProtectHome=yes\nProtectHostname=yes\nPrivateDevices=yes\nPrivateTmp=yes\nRestrictNamespaces=yes\n\
        CapabilityBoundingSet=CAP_KILL CAP_NET_ADMIN CAP_NET_RAW CAP_SETGID CAP_SETUID CAP_SYS_RESOURCE\n";
    const KUBELET: &str = "CapabilityBoundingSet=~CAP_AUDIT_CONTROL CAP_BLOCK_SUSPEND CAP_SYS_BOOT CAP_SYS_PACCT \
        CAP_SYS_RAWIO CAP_SYS_TIME CAP_SYS_TTY_CONFIG CAP_WAKE_ALARM\n";
    const CONTROL_PLANE: &str = "ProtectSystem=yes\nReadWritePaths=-/usr/local\nRestrictNamespaces=net\n\
        CapabilityBoundingSet=CAP_CHOWN CAP_DAC_OVERRIDE CAP_DAC_READ_SEARCH CAP_FOWNER CAP_KILL CAP_NET_ADMIN \
        CAP_NET_BIND_SERVICE CAP_NET_RAW CAP_SYS_ADMIN CAP_SYS_NICE CAP_SYS_PTRACE CAP_SYS_RESOURCE\n";
    let parts: &[&str] = match service {
        _ if level == Hardening::None => &[],
        Service::Kubelet => &[ALL, KUBELET],
        Service::ControlPlane => &[ALL, BUT_KUBELET, CONTROL_PLANE],
        Service::Relay => &[ALL, BUT_KUBELET, BALANCER, "ProtectSystem=strict\nProtectKernelTunables=yes\n"],
        Service::Keepalived => &[ALL, BUT_KUBELET, BALANCER, "ProtectSystem=full\n"],
    };
    parts.concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::components::COMPONENTS;

    #[test]
    fn a_cluster_without_hardening_gets_nothing() {
        let level = crate::settings::Settings::default().hardening;
        assert!(COMPONENTS.iter().all(|one| flags(level, one.program, &[]).is_empty()));
        assert_eq!(unit_limits(level, Service::ControlPlane), "");
    }

    #[test]
    fn the_operators_own_settings_replace_a_whole_measure() {
        let has = |level, program, own: &str, flag: &str| {
            flags(level, program, &[own.into()]).concat().contains(flag)
        };
        for level in [Default, Cis] {
            assert!(
                has(level, API, "--v=4", "--audit-log-maxbackup") && has(level, "kubelet", "maxPods", "pids")
            );
            assert!(!has(level, API, "--audit-policy-file=/own", "--audit"));
            assert!(!has(level, "kubelet", "podPidsLimit", "pids"));
        }
        assert!(!has(Cis, API, "--oidc-issuer-url=https://login.test", "--authentication-config"));
    }
}
