//! A pod's resolver configuration, from its `dnsPolicy`, its `dnsConfig` and the node's resolv.conf.

use std::collections::HashSet;

use k8s_openapi::api::core::v1::Pod;

use crate::{
    config::Config,
    podspec::{namespace, spec},
    runtime::cri::DnsConfig,
};

/// The limits of the C libraries' resolvers.
const MAX_SERVERS: usize = 3;
const MAX_SEARCHES: usize = 32;
const MAX_SEARCH_BYTES: usize = 2048;

/// The configuration, and a warning for each limit that it had to be cut to.
pub(crate) fn config(pod: &Pod, node: &Config) -> (DnsConfig, Vec<String>) {
    let of_node = parse(&std::fs::read_to_string(&node.resolv_conf).unwrap_or_default());
    within_limits(merged(pod, of_node, &node.cluster_dns, &node.cluster_domain))
}

fn merged(pod: &Pod, of_node: DnsConfig, cluster_dns: &[String], domain: &str) -> DnsConfig {
    let spec = spec(pod);
    let policy = spec.dns_policy.as_deref().unwrap_or("ClusterFirst");
    let cluster_first =
        policy == "ClusterFirstWithHostNet" || (policy == "ClusterFirst" && spec.host_network != Some(true));
    let mut all = match policy {
        "None" => DnsConfig::default(),
        _ if cluster_first && !cluster_dns.is_empty() => {
            let own =
                [format!("{}.svc.{domain}", namespace(pod)), format!("svc.{domain}"), domain.to_owned()];
            let searches = own.into_iter().chain(of_node.searches).collect();
            DnsConfig { servers: cluster_dns.to_vec(), searches, options: vec!["ndots:5".into()] }
        }
        _ => of_node,
    };
    let extra = spec.dns_config.clone().unwrap_or_default();
    all.servers.extend(extra.nameservers.into_iter().flatten());
    all.searches.extend(extra.searches.into_iter().flatten());
    for option in extra.options.into_iter().flatten() {
        let (name, value) = (option.name.unwrap_or_default(), option.value.unwrap_or_default());
        set_option(&mut all.options, if value.is_empty() { name } else { format!("{name}:{value}") });
    }
    for list in [&mut all.servers, &mut all.searches] {
        let mut seen = HashSet::new();
        list.retain(|one| seen.insert(one.clone()));
    }
    all
}

fn set_option(options: &mut Vec<String>, option: String) {
    options.retain(|one| one.split(':').next() != option.split(':').next());
    options.push(option);
}

fn within_limits(mut all: DnsConfig) -> (DnsConfig, Vec<String>) {
    let (servers, searches) = (all.servers.len(), all.searches.len());
    all.servers.truncate(MAX_SERVERS);
    all.searches.truncate(MAX_SEARCHES);
    while all.searches.join(" ").len() > MAX_SEARCH_BYTES {
        all.searches.pop();
    }
    let warnings = [
        (servers, &all.servers, "Nameserver", "nameservers", "nameserver"),
        (searches, &all.searches, "Search Line", "search paths", "search"),
    ];
    let warnings = warnings.into_iter().filter(|(before, after, ..)| *before > after.len());
    let warnings = warnings.map(|(_, kept, limit, items, line)| {
        let kept = kept.join(" ");
        format!(
            "{limit} limits were exceeded, some {items} have been omitted, the applied {line} line is: {kept}"
        )
    });
    let warnings = warnings.collect();
    (all, warnings)
}

fn parse(text: &str) -> DnsConfig {
    let mut all = DnsConfig::default();
    for line in text.lines() {
        let mut words = line.split_whitespace();
        match words.next() {
            Some("nameserver") => all.servers.extend(words.next().map(str::to_owned)),
            Some("search") => {
                let domains =
                    words.map(|word| word.trim_end_matches('.')).filter(|domain| !domain.is_empty());
                all.searches = domains.map(str::to_owned).collect();
            }
            Some("options") => words.for_each(|word| set_option(&mut all.options, word.to_owned())),
            _ => {}
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn resolver(mut spec: Value) -> (String, Vec<String>) {
        spec["containers"] = json!([]);
        let pod = serde_json::from_value(json!({"metadata": {"namespace": "n"}, "spec": spec})).unwrap();
        let of_node =
            parse("# x\nnameserver 1.1.1.1\nsearch a.b. . c\noptions ndots:2 edns0\noptions ndots:3\n");
        let (all, warnings) = within_limits(merged(&pod, of_node, &["10.96.0.10".into()], "c.l"));
        ([all.servers, all.searches, all.options].map(|list| list.join(" ")).join("; "), warnings)
    }

    #[test]
    fn policies_and_own_settings() {
        let cluster = "10.96.0.10; n.svc.c.l svc.c.l c.l a.b c; ndots:5";
        let node = "1.1.1.1; a.b c; edns0 ndots:3";
        for (spec, expect) in [
            (json!({}), cluster),
            (json!({"hostNetwork": true, "dnsPolicy": "ClusterFirstWithHostNet"}), cluster),
            (json!({"hostNetwork": true}), node),
            (json!({"dnsPolicy": "Default"}), node),
            (
                json!({"dnsPolicy": "None", "dnsConfig": {"options": [{"name": "rotate", "value": ""}]}}),
                "; ; rotate",
            ),
            (
                json!({"dnsConfig": {"nameservers": ["192.0.2.53", "192.0.2.53", "192.0.2.54"],
                    "searches": ["extra.test.", "c.l", "."], "options": [{"name": "ndots", "value": "2"}]}}),
                "10.96.0.10 192.0.2.53 192.0.2.54; n.svc.c.l svc.c.l c.l a.b c extra.test. .; ndots:2",
            ),
        ] {
            assert_eq!(resolver(spec.clone()), (expect.to_owned(), Vec::new()), "{spec}");
        }
    }

    #[test]
    fn long_lists_are_cut_with_a_warning() {
        let (_, warnings) =
            resolver(json!({"dnsConfig": {"nameservers": ["192.0.2.1", "192.0.2.2", "192.0.2.3"]}}));
        let expect = "Nameserver limits were exceeded, some nameservers have been omitted, \
            the applied nameserver line is: 10.96.0.10 192.0.2.1 192.0.2.2";
        assert_eq!(warnings, [expect]);
        for (length, last) in [(2, "26".to_owned()), (99, format!("{:099}", 19))] {
            let searches: Vec<String> = (0..32).map(|number| format!("{number:0length$}")).collect();
            let (_, warnings) = resolver(json!({"dnsConfig": {"searches": searches}}));
            assert!(
                warnings[0].starts_with("Search Line limits") && warnings[0].ends_with(&last),
                "{warnings:?}"
            );
        }
    }
}
