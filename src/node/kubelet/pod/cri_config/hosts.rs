//! A pod's host name and its /etc/hosts.

use k8s_openapi::api::core::v1::Pod;

use crate::podspec::{name, namespace, spec};

/// The limit of a DNS label.
const MAX_LABEL_BYTES: usize = 63;
/// The kernel's limit of a host name.
const MAX_KERNEL_NAME_BYTES: usize = 64;
const LOCAL_ENTRIES: &str = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n\
    fe00::0\tip6-localnet\nfe00::0\tip6-mcastprefix\nfe00::1\tip6-allnodes\nfe00::2\tip6-allrouters\n";

/// The pod's host name and, with a subdomain, its full name. `hostnameOverride` replaces both.
fn names(pod: &Pod, cluster_domain: &str) -> (String, Option<String>) {
    let spec = spec(pod);
    let overridden = spec.hostname_override.as_deref().filter(|name| !name.is_empty());
    let own = spec.hostname.as_deref().filter(|name| !name.is_empty());
    let mut host = overridden.or(own).unwrap_or(name(pod));
    if host.len() > MAX_LABEL_BYTES {
        host = host[..host.floor_char_boundary(MAX_LABEL_BYTES)].trim_end_matches(['-', '.']);
    }
    let subdomain = spec.subdomain.as_deref().filter(|name| !name.is_empty() && overridden.is_none());
    (host.to_owned(), subdomain.map(|sub| format!("{host}.{sub}.{}.svc.{cluster_domain}", namespace(pod))))
}

/// The name that the pod's kernel namespace gets; empty on the host network.
pub(super) fn kernel_name(pod: &Pod, cluster_domain: &str) -> String {
    let (spec, (host, full)) = (spec(pod), names(pod, cluster_domain));
    if spec.host_network == Some(true) {
        return String::new();
    }
    full.filter(|_| spec.set_hostname_as_fqdn == Some(true)).unwrap_or(host)
}

/// Checks that the kernel takes the pod's name.
pub(crate) fn check(pod: &Pod, cluster_domain: &str) -> Result<(), String> {
    let name = kernel_name(pod, cluster_domain);
    match name.len() {
        0..=MAX_KERNEL_NAME_BYTES => Ok(()),
        length => Err(format!(
            "failed to construct FQDN from pod hostname and cluster domain, FQDN {name} is too long \
             ({MAX_KERNEL_NAME_BYTES} characters is the max, {length} characters requested)"
        )),
    }
}

/// The content of the pod's /etc/hosts. `of_node` reads the node's file.
pub(crate) fn file(pod: &Pod, ips: &[String], cluster_domain: &str, of_node: impl Fn() -> String) -> String {
    let spec = spec(pod);
    let mut text = if spec.host_network == Some(true) {
        format!("# Kubernetes-managed hosts file (host network).\n{}", of_node())
    } else {
        let (host, full) = names(pod, cluster_domain);
        let names = full.map_or(host.clone(), |full| format!("{full}\t{host}"));
        let own: Vec<String> = ips.iter().map(|ip| format!("{ip}\t{names}\n")).collect();
        format!("# Kubernetes-managed hosts file.\n{LOCAL_ENTRIES}{}", own.concat())
    };
    let aliases = spec.host_aliases.as_deref().unwrap_or_default();
    if !aliases.is_empty() {
        text.push_str("\n# Entries added by HostAliases.\n");
    }
    for alias in aliases {
        text.push_str(&format!(
            "{}\t{}\n",
            alias.ip,
            alias.hostnames.as_deref().unwrap_or_default().join("\t")
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(name: &str, mut spec: Value) -> Pod {
        spec["containers"] = json!([]);
        serde_json::from_value(json!({"metadata": {"name": name, "namespace": "n"}, "spec": spec})).unwrap()
    }

    #[test]
    fn host_names_and_files() {
        let long = format!("{}.b", "a".repeat(62));
        let aliases = json!([{"ip": "192.0.2.1", "hostnames": ["a.test", "b"]}]);
        let on_host =
            "(host network).\nof the node\n\n# Entries added by HostAliases.\n192.0.2.1\ta.test\tb\n";
        for (name, spec, kernel, end) in [
            ("a", json!({}), "a", "\n10.0.0.1\ta\n"),
            (&long, json!({}), &long[..62], "aaa\n"),
            ("a", json!({"hostname": "h", "subdomain": "s"}), "h", "\n10.0.0.1\th.s.n.svc.c.l\th\n"),
            (
                "a",
                json!({"subdomain": "s", "setHostnameAsFQDN": true}),
                "a.s.n.svc.c.l",
                "\ta.s.n.svc.c.l\ta\n",
            ),
            (
                "a",
                json!({"subdomain": "s", "hostnameOverride": "db.test"}),
                "db.test",
                "\n10.0.0.1\tdb.test\n",
            ),
            ("a", json!({"hostNetwork": true, "hostAliases": aliases}), "", on_host),
        ] {
            let pod = pod(name, spec);
            let text = file(&pod, &["10.0.0.1".into()], "c.l", || "of the node\n".into());
            assert_eq!((kernel_name(&pod, "c.l").as_str(), check(&pod, "c.l")), (kernel, Ok(())));
            assert!(text.starts_with("# Kubernetes-managed hosts file") && text.ends_with(end), "{text}");
        }
    }

    #[test]
    fn a_full_name_must_fit_the_kernel() {
        let check = |length| {
            check(&pod(&"a".repeat(length), json!({"subdomain": "s", "setHostnameAsFQDN": true})), "c.l")
        };
        assert_eq!(check(52), Ok(()));
        assert!(
            check(53)
                .unwrap_err()
                .ends_with("is too long (64 characters is the max, 65 characters requested)")
        );
    }
}
