//! Sets the sysctls that Services need: forwarding, and the size and timeouts of connection tracking. A
//! failure is only a warning, because `/proc/sys` is read-only in containers, and partly so outside the
//! initial network namespace.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use clap::ArgAction;
use serde::{Deserialize, Deserializer};

/// The `--conntrack-*` flags, which are also the section `conntrack` of the configuration file.
#[derive(clap::Args, Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Conntrack {
    /// Maximum number of connections to track per CPU core; 0 keeps the kernel's limit (default 32768).
    #[arg(long = "conntrack-max-per-core")]
    max_per_core: Option<u64>,
    /// Minimum size of the conntrack table, regardless of the number of cores (default 131072).
    #[arg(long = "conntrack-min")]
    min: Option<u64>,
    /// Idle timeout of established TCP connections; 0 keeps the kernel's value (default 24h).
    #[arg(long = "conntrack-tcp-timeout-established", value_parser = serve::flags::duration)]
    #[serde(deserialize_with = "duration")]
    tcp_established_timeout: Option<Duration>,
    /// Idle timeout of TCP connections in the CLOSE_WAIT state; 0 keeps the kernel's value (default 1h).
    #[arg(long = "conntrack-tcp-timeout-close-wait", value_parser = serve::flags::duration)]
    #[serde(deserialize_with = "duration")]
    tcp_close_wait_timeout: Option<Duration>,
    /// Do not mark TCP packets outside the window as invalid.
    #[arg(long = "conntrack-tcp-be-liberal", num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    tcp_be_liberal: Option<bool>,
    /// Idle timeout of UDP flows without a reply (default: the kernel's).
    #[arg(long = "conntrack-udp-timeout", value_parser = serve::flags::duration)]
    #[serde(deserialize_with = "duration")]
    udp_timeout: Option<Duration>,
    /// Idle timeout of UDP flows with replies (default: the kernel's).
    #[arg(long = "conntrack-udp-timeout-stream", value_parser = serve::flags::duration)]
    #[serde(deserialize_with = "duration")]
    udp_stream_timeout: Option<Duration>,
}

fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?;
    text.map(|text| serve::flags::duration(&text).map_err(serde::de::Error::custom)).transpose()
}

/// The wanted value of a parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Value {
    Exactly(u64),
    /// A larger current value, set by an administrator or the kernel, is kept.
    AtLeast(u64),
}

/// The name of a parameter, and its value.
pub(crate) type Parameter = (&'static str, Value);

/// The parameters for a machine with this number of cores. Flags override the file.
pub(crate) fn plan(flags: &Conntrack, file: &Conntrack, cores: u64) -> Vec<Parameter> {
    let per_core = flags.max_per_core.or(file.max_per_core).unwrap_or(32_768);
    let least = flags.min.or(file.min).unwrap_or(131_072);
    let size = if per_core == 0 { 0 } else { per_core.saturating_mul(cores).max(least) };
    let seconds = |field: fn(&Conntrack) -> Option<Duration>, default: u64| {
        Value::Exactly(field(flags).or(field(file)).map_or(default, |timeout| timeout.as_secs()))
    };
    let liberal = flags.tcp_be_liberal.or(file.tcp_be_liberal).unwrap_or(false);
    let tracking = [
        ("net.netfilter.nf_conntrack_max", Value::AtLeast(size)),
        ("net.netfilter.nf_conntrack_buckets", Value::AtLeast(size / 4)),
        (
            "net.netfilter.nf_conntrack_tcp_timeout_established",
            seconds(|c| c.tcp_established_timeout, 86_400),
        ),
        ("net.netfilter.nf_conntrack_tcp_timeout_close_wait", seconds(|c| c.tcp_close_wait_timeout, 3600)),
        ("net.netfilter.nf_conntrack_tcp_be_liberal", Value::Exactly(liberal.into())),
        ("net.netfilter.nf_conntrack_udp_timeout", seconds(|c| c.udp_timeout, 0)),
        ("net.netfilter.nf_conntrack_udp_timeout_stream", seconds(|c| c.udp_stream_timeout, 0)),
    ];
    let is_chosen = |(_, value): &Parameter| !matches!(value, Value::Exactly(0) | Value::AtLeast(0));
    FORWARDING.into_iter().chain(tracking.into_iter().filter(is_chosen)).collect()
}

/// The sysctls that enable forwarding, forbid routing to loopback addresses, and apply connection tracking to
/// pod-to-pod traffic on a bridge.
const FORWARDING: [Parameter; 3] = [
    ("net.ipv4.ip_forward", Value::Exactly(1)),
    ("net.ipv4.conf.all.route_localnet", Value::Exactly(0)),
    (BRIDGE_NF_CALL, Value::Exactly(1)),
];
/// Exists only once `br_netfilter` is loaded, which a host without pods on a bridge does not need.
const BRIDGE_NF_CALL: &str = "net.bridge.bridge-nf-call-iptables";

/// Sets the parameters. Those of connection tracking exist only after a rule has loaded its module.
pub(crate) fn apply(parameters: &[Parameter]) {
    for (name, value) in parameters {
        match set(&Path::new("/proc/sys").join(name.replace('.', "/")), *value) {
            Ok(()) => {}
            Err(error) if *name == BRIDGE_NF_CALL && error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                let (Value::Exactly(number) | Value::AtLeast(number)) = value;
                tracing::warn!(%error, "cannot set a kernel parameter; run 'sysctl {name}={number}' on the machine");
            }
        }
    }
}

fn set(file: &Path, value: Value) -> io::Result<()> {
    let current: Option<u64> = fs::read_to_string(file)?.trim().parse().ok();
    match value {
        Value::Exactly(number) if current == Some(number) => Ok(()),
        Value::AtLeast(number) if current >= Some(number) => Ok(()),
        Value::Exactly(number) | Value::AtLeast(number) => fs::write(file, number.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::json;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        flags: Conntrack,
    }

    #[track_caller]
    fn check(flags: &str, file: serde_json::Value, cores: u64, expect: &str) {
        let flags = Cli::parse_from(["kube-proxy"].into_iter().chain(flags.split_whitespace())).flags;
        let written = |(name, Value::Exactly(number) | Value::AtLeast(number)): Parameter| {
            Some(format!("{}={number}", name.strip_prefix("net.netfilter.nf_conntrack_")?))
        };
        let planned = plan(&flags, &serde_json::from_value(file).unwrap(), cores);
        assert_eq!(planned.into_iter().filter_map(written).collect::<Vec<_>>().join(" "), expect);
    }

    #[test]
    fn connection_tracking_has_upstreams_defaults_and_flags() {
        let timeouts = "tcp_timeout_established=86400 tcp_timeout_close_wait=3600";
        check("", json!({}), 2, &format!("max=131072 buckets=32768 {timeouts}"));
        let kubeadm = json!({"maxPerCore": null, "tcpCloseWaitTimeout": null, "udpTimeout": "0s"});
        check("", kubeadm, 8, &format!("max=262144 buckets=65536 {timeouts}"));
        check(
            "--conntrack-max-per-core=0 --conntrack-tcp-timeout-close-wait=0 --conntrack-tcp-be-liberal",
            json!({"maxPerCore": 5, "tcpEstablishedTimeout": "1h0m0s", "udpStreamTimeout": "3m"}),
            2,
            "tcp_timeout_established=3600 tcp_be_liberal=1 udp_timeout_stream=180",
        );
    }

    #[test]
    fn a_larger_table_is_not_shrunk() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (value, expect) in
            [(Value::AtLeast(5), "10\n"), (Value::AtLeast(20), "20"), (Value::Exactly(5), "5")]
        {
            fs::write(&file, "10\n").unwrap();
            set(file.path(), value).unwrap();
            assert_eq!(fs::read_to_string(&file).unwrap(), expect);
        }
    }
}
