//! The flags that only override a field of the configuration file; [`FLAGS`] has one row for each.

use std::net::IpAddr;

use clap::{Arg, ArgAction, ArgMatches, Command};
use serde_json::{Map, Value, json};

/// The syntax of a flag's value.
#[derive(Clone, Copy)]
enum Syntax {
    Text,
    Address,
    Integer,
    Bool,
    Duration,
    /// Comma-separated values.
    List,
    /// Comma-separated pairs, each with this separator.
    Pairs(char),
    OneOf(&'static [&'static str]),
    /// Only the value that matches this kubelet's fixed behaviour. No field is set.
    Fixed(&'static str),
}

use Syntax::{Address, Bool, Duration, Fixed, Integer, List, OneOf, Pairs, Text};

/// Name, field (nested with dots), syntax and help.
#[rustfmt::skip]
const FLAGS: [(&str, &str, Syntax, &str); 49] = [
    ("address", "address", Address, "IP address of the HTTPS server [default: 0.0.0.0]"),
    ("port", "port", Integer, "Port of the HTTPS server [default: 10250]"),
    ("healthz-bind-address", "healthzBindAddress", Address, "IP address of /healthz [default: 127.0.0.1]"),
    ("healthz-port", "healthzPort", Integer, "Port of /healthz; 0 disables it [default: 10248]"),
    ("tls-cert-file", "tlsCertFile", Text, "File with the serving certificate"),
    ("tls-private-key-file", "tlsPrivateKeyFile", Text, "File with the key of --tls-cert-file"),
    ("rotate-certificates", "rotateCertificates", Bool, "Renew the client certificate [default: true]"),
    ("rotate-server-certificates", "serverTLSBootstrap", Bool, "Request and renew the serving certificate [default: true]"),
    ("anonymous-auth", "authentication.anonymous.enabled", Bool, "Accept anonymous requests [default: false]"),
    ("client-ca-file", "authentication.x509.clientCAFile", Text, "File with the CA of client certificates"),
    ("authorization-mode", "authorization.mode", OneOf(&["Webhook", "AlwaysAllow"]), "Webhook or AlwaysAllow [default: Webhook]"),
    ("cluster-dns", "clusterDNS", List, "Comma-separated addresses of the cluster DNS"),
    ("cluster-domain", "clusterDomain", Text, "The cluster domain [default: cluster.local]"),
    ("node-status-update-frequency", "nodeStatusUpdateFrequency", Duration, "How often the node status is computed [default: 10s]"),
    ("provider-id", "providerID", Text, "The node's ID at its cloud provider"),
    ("max-pods", "maxPods", Integer, "Maximum number of pods [default: 110]"),
    ("system-reserved", "systemReserved", Pairs('='), "Resources reserved for the system, as cpu=200m,memory=500Mi"),
    ("kube-reserved", "kubeReserved", Pairs('='), "Resources reserved for Kubernetes, as cpu=200m,memory=500Mi"),
    ("enforce-node-allocatable", "enforceNodeAllocatable", List, "With pods, the limits of all pods' cgroup are set; none disables that [default: pods]"),
    ("eviction-hard", "evictionHard", Pairs('<'), "Thresholds at which pods are evicted at once, as memory.available<1Gi"),
    ("eviction-soft", "evictionSoft", Pairs('<'), "Thresholds at which pods are evicted after a grace period"),
    ("eviction-soft-grace-period", "evictionSoftGracePeriod", Pairs('='), "Grace periods of soft thresholds, as memory.available=1m30s"),
    ("eviction-minimum-reclaim", "evictionMinimumReclaim", Pairs('='), "Amounts to reclaim beyond a threshold, as imagefs.available=2Gi"),
    ("eviction-max-pod-grace-period", "evictionMaxPodGracePeriod", Integer, "Longest grace period of a pod at a soft threshold, in seconds"),
    ("eviction-pressure-transition-period", "evictionPressureTransitionPeriod", Duration, "How long a pressure condition outlasts its cause [default: 5m]"),
    ("container-log-max-size", "containerLogMaxSize", Text, "Size at which a container's log is rotated [default: 10Mi]"),
    ("container-log-max-files", "containerLogMaxFiles", Integer, "Maximum number of log files of a container [default: 5]"),
    ("seccomp-default", "seccompDefault", Bool, "Use RuntimeDefault as the default seccomp profile [default: false]"),
    ("allowed-unsafe-sysctls", "allowedUnsafeSysctls", List, "Comma-separated unsafe sysctls that pods may set; * ends a pattern"),
    ("pods-per-core", "podsPerCore", Integer, "Maximum number of pods for each CPU; 0 for no limit [default: 0]"),
    ("pod-max-pids", "podPidsLimit", Integer, "Maximum number of processes of a pod; -1 for no limit [default: -1]"),
    ("reserved-cpus", "reservedSystemCPUs", Text, "CPUs, as 0-1,4, whose number replaces the CPU of --kube-reserved and --system-reserved"),
    ("node-status-max-images", "nodeStatusMaxImages", Integer, "Maximum number of images in the node status; -1 for no limit [default: 50]"),
    ("local-storage-capacity-isolation", "localStorageCapacityIsolation", Bool, "Offer ephemeral storage as a resource, and enforce its limits [default: true]"),
    ("oom-score-adj", "oomScoreAdj", Integer, "OOM score adjustment of the kubelet [default: -999]"),
    ("max-open-files", "maxOpenFiles", Integer, "Maximum number of files that the kubelet can open [default: 1000000]"),
    ("authentication-token-webhook", "authentication.webhook.enabled", Bool, "Authenticate bearer tokens with the API server [default: true]"),
    ("cpu-cfs-quota", "cpuCFSQuota", Bool, "Enforce CPU limits [default: true]"),
    ("enable-debugging-handlers", "enableDebuggingHandlers", Bool, "Serve logs, exec, attach and port forwarding [default: true]"),
    ("enable-server", "enableServer", Bool, "Run the HTTPS server [default: true]"),
    ("fail-cgroupv1", "", Fixed("false"), "Refuse to start on a node with cgroup v1"),
    ("cgroups-per-qos", "", Fixed("true"), "Create a cgroup for each QoS class and pod"),
    ("cpu-manager-policy", "", Fixed("none"), "Policy of the CPU manager"),
    ("memory-manager-policy", "", Fixed("None"), "Policy of the memory manager"),
    ("topology-manager-policy", "", Fixed("none"), "Policy of the topology manager"),
    ("enable-controller-attach-detach", "", Fixed("true"), "Let the controller manager attach volumes"),
    ("fail-swap-on", "", Fixed("false"), "Refuse to start if the node has swap"),
    ("protect-kernel-defaults", "", Fixed("false"), "Refuse to start if kernel settings differ from the kubelet's defaults"),
    ("read-only-port", "", Fixed("0"), "Port of the server without authentication"),
];

impl Syntax {
    fn parse(self, text: &str) -> Result<Value, String> {
        let items = || text.split(',').map(str::trim).filter(|item| !item.is_empty());
        let expected = |what: &str| format!("expected {what}");
        match self {
            Text => Ok(json!(text)),
            Address => text.parse::<IpAddr>().map(|_| json!(text)).map_err(|_| expected("an IP address")),
            Integer => text.parse::<i32>().map(Value::from).map_err(|_| expected("a whole number")),
            Bool => {
                text.to_lowercase().parse::<bool>().map(Value::from).map_err(|_| expected("true or false"))
            }
            Duration => serve::flags::duration(text).map(|_| json!(text)),
            List => Ok(items().collect()),
            Pairs(separator) => {
                let pair = |item: &str| {
                    let pair = item
                        .split_once(separator)
                        .map(|(key, value)| (key.trim().into(), json!(value.trim())));
                    pair.ok_or_else(|| expected(&format!("NAME{separator}VALUE, not {item:?}")))
                };
                items().map(pair).collect::<Result<Map<_, _>, _>>().map(Value::Object)
            }
            OneOf(all) if all.contains(&text) => Ok(json!(text)),
            OneOf(all) => Err(expected(&all.join(" or "))),
            Fixed(only) if text == only => Ok(Value::Null),
            Fixed(only) => Err(format!("this kubelet implements only {only}")),
        }
    }
}

/// The fields that flags set, with their values.
#[derive(Debug, Clone, Default)]
pub struct Overrides(Vec<(&'static str, Value)>);

impl Overrides {
    /// Replaces the fields in the content of a configuration file.
    pub(super) fn apply(&self, file: &mut Value) {
        for (field, value) in &self.0 {
            let place = field.split('.').fold(&mut *file, |parent, key| {
                if !parent.is_object() {
                    *parent = json!({});
                }
                &mut parent[key]
            });
            *place = value.clone();
        }
    }
}

/// The value of a flag that is given twice: lists and pairs add up, and otherwise the last one counts.
fn merge(earlier: Value, later: Value) -> Value {
    match (earlier, later) {
        (Value::Array(earlier), Value::Array(later)) => earlier.into_iter().chain(later).collect(),
        (Value::Object(earlier), Value::Object(later)) => {
            Value::Object(earlier.into_iter().chain(later).collect())
        }
        (_, later) => later,
    }
}

fn argument((name, field, syntax, help): (&'static str, &'static str, Syntax, &'static str)) -> Arg {
    let parse = move |text: &str| {
        let value = syntax.parse(text)?;
        let mut file = json!({});
        Overrides(vec![(field, value.clone())]).apply(&mut file);
        let fits = serde_json::from_value::<super::file::File>(file).is_ok();
        let is_negative = name == "max-pods" && text.starts_with('-');
        if fits && !is_negative { Ok(value) } else { Err("it is out of range".to_owned()) }
    };
    let help = match syntax {
        Fixed(only) => format!("{help}. Only {only} is implemented"),
        _ => help.to_owned(),
    };
    let flag = Arg::new(name)
        .long(name)
        .value_name("VALUE")
        .help(help)
        .action(ArgAction::Append)
        .value_parser(parse);
    match syntax {
        Bool | Fixed("true" | "false") => {
            flag.num_args(0..=1).require_equals(true).default_missing_value("true")
        }
        _ => flag,
    }
}

impl clap::Args for Overrides {
    fn augment_args(command: Command) -> Command {
        command.args(FLAGS.map(argument))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for Overrides {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given =
            FLAGS.iter().filter(|(_, field, ..)| !field.is_empty()).filter_map(|(name, field, ..)| {
                Some((*field, matches.get_many::<Value>(name)?.cloned().reduce(merge)?))
            });
        Ok(Self(given.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::{Config, Flags, config::file::File};

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        flags: Flags,
    }

    fn config(words: &str) -> Result<Config, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\nmaxPods: 20\n\
                    kubeReserved: {cpu: 200m, memory: 512Mi}\nauthentication: {x509: {clientCAFile: /ca.crt}}\n";
        std::fs::write(&file, text).unwrap();
        let line = format!(
            "kubelet --kubeconfig=k --hostname-override=n --config={} {words}",
            file.path().display()
        );
        let flags = Cli::try_parse_from(line.split_whitespace()).map_err(|error| error.to_string())?.flags;
        flags.check()?;
        Ok(Config::new(flags).unwrap())
    }

    #[test]
    fn flags_override_the_file() {
        assert_eq!(config("").unwrap().max_pods, 20);
        let found = config(
            "--max-pods 50 --max-pods=200 --kube-reserved=cpu=1 --system-reserved=cpu=2 --system-reserved=pid=9 \
             --anonymous-auth --cluster-dns=10.0.0.1,10.0.0.2 --rotate-certificates=false --fail-swap-on=false \
             --eviction-hard=memory.available<1Gi,nodefs.available<5%",
        )
        .unwrap();
        assert_eq!((found.max_pods, found.server.anonymous, found.rotate), (200, true, false));
        assert_eq!(json!(found.reserved), json!({"cpu": ["1", "2"], "pid": ["9"]}));
        assert_eq!(found.server.client_ca, Some("/ca.crt".into()), "a neighbouring field stays");
        assert_eq!(found.cluster_dns, ["10.0.0.1", "10.0.0.2"]);
        assert_ne!(found.thresholds, config("").unwrap().thresholds);
    }

    #[test]
    fn special_values() {
        let cpus = i64::try_from(crate::os::cpus::online()).unwrap();
        assert_eq!(config("--pods-per-core=1 --max-pods=99999").unwrap().max_pods, cpus);
        assert_eq!(config("--pods-per-core=21").unwrap().max_pods, 20);
        let found = config(
            "--reserved-cpus=0-1,4 --pod-max-pids=-1 --node-status-max-images=-1 --eviction-max-pod-grace-period=-1",
        )
        .unwrap();
        assert_eq!(json!(found.reserved["cpu"]), json!(["3"]));
        assert_eq!(
            (found.pod_pids_limit, found.status_max_images, found.eviction_grace),
            (0, usize::MAX, i64::MAX)
        );
    }

    #[test]
    fn wrong_values_are_refused_before_the_start() {
        for (words, expect) in [
            ("--max-pods=many", "expected a whole number"),
            ("--max-pods=-1", "out of range"),
            ("--port=70000", "out of range"),
            ("--eviction-hard=memory.available=1Gi", "expected NAME<VALUE"),
            ("--eviction-hard=memory<1Gi", "memory"),
            ("--eviction-soft=memory.available<1Gi", "memory.available"),
            ("--system-reserved=cpu=lots", "not a quantity"),
            ("--allowed-unsafe-sysctls=vm.swappiness", "namespaced"),
            ("--authorization-mode=RBAC", "Webhook or AlwaysAllow"),
            ("--cpu-manager-policy=static", "implements only none"),
            ("--fail-swap-on", "implements only false"),
        ] {
            let error = config(words).unwrap_err();
            assert!(error.contains(expect), "{words}: {error}");
        }
    }

    #[test]
    fn every_flag_sets_a_known_field() {
        let fields = json!(File::default());
        for (name, field, syntax, _) in FLAGS {
            let top = field.split('.').next().unwrap();
            let is_known = fields.get(top).is_some() || crate::config::ignored::is_listed(top);
            assert_eq!(is_known, !matches!(syntax, Fixed(_)), "{name}");
        }
    }

    #[test]
    fn a_new_node_takes_kubeadms_file_and_refuses_settings_without_effect() {
        const KUBEADM: &str = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n\
            authentication: {anonymous: {enabled: false}, webhook: {cacheTTL: 0s, enabled: true}}\n\
            authorization: {mode: Webhook, webhook: {cacheAuthorizedTTL: 0s, cacheUnauthorizedTTL: 0s}}\n\
            cgroupDriver: systemd\ncontainerRuntimeEndpoint: ''\ncpuManagerReconcilePeriod: 0s\ncrashLoopBackOff: {}\n\
            evictionPressureTransitionPeriod: 0s\nfileCheckFrequency: 0s\nhealthzPort: 10248\nhttpCheckFrequency: 0s\n\
            logging: {flushFrequency: 0, options: {json: {infoBufferSize: '0'}, text: {infoBufferSize: '0'}}, verbosity: 0}\n\
            memorySwap: {}\nrotateCertificates: true\nruntimeRequestTimeout: 0s\nshutdownGracePeriod: 0s\n\
            streamingConnectionIdleTimeout: 0s\nsyncFrequency: 0s\nvolumeStatsAggPeriod: 0s\nfailSwapOn: false\n";
        let root = tempfile::tempdir().unwrap();
        let start = |more: &str| {
            std::fs::write(root.path().join("file"), format!("{KUBEADM}{more}")).unwrap();
            let line = format!(
                "kubelet --kubeconfig=k --hostname-override=n --root-dir={0} --config={0}/file",
                root.path().display()
            );
            let flags = Cli::parse_from(line.split_whitespace()).flags;
            let checked = flags.check_effect();
            let config = Config::new(flags).map_err(|error| error.chain());
            assert_eq!(checked.err().as_ref(), config.as_ref().err());
            config
        };
        assert!(start("cpuManagerPolicy: none").unwrap().ignored.is_empty());
        assert!(start("tlsMinVersion: VersionTLS13").unwrap().server.tls_restrictions.requires_tls13);
        for (more, expect) in [
            ("cpuManagerPolicy: static", "cpuManagerPolicy (No container gets CPUs"),
            ("tlsMinVersion: TLS13", "tlsMinVersion (Expected"),
            ("cpuManagerPolcy: none", "unknown field"),
        ] {
            assert!(start(more).unwrap_err().contains(expect), "{more}");
        }
        std::fs::create_dir(root.path().join("pods")).unwrap();
        assert_eq!(start("cpuManagerPolicy: static").unwrap().ignored, ["cpuManagerPolicy"]);
    }
}
