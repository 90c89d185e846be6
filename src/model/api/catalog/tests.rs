//! Compares the catalog with the resource list of a real 1.35 API server.

use super::*;

const FACTS: &str = include_str!("../testdata/api-resources.tsv");
/// The versions and kinds that 1.36 and 1.37 have added.
const LATER: [&str; 7] = [
    "v1/ClusterTrustBundle",
    "v1/DeviceTaintRule",
    "v1/MutatingAdmissionPolicy",
    "v1/MutatingAdmissionPolicyBinding",
    "v1/PodCertificateRequest",
    "v1/StorageVersionMigration",
    "v1beta2/DeviceTaintRule",
];

/// A resource as a line of `api-resources.tsv`.
fn line(r: &Resource) -> String {
    let verbs: Vec<_> = r.verbs.names().collect();
    let sub = |s: &Subresource| {
        let verbs = match s.connect.as_slice() {
            [] => s.verbs.names().map(str::to_owned).collect::<Vec<_>>(),
            methods => methods.iter().map(|m| format!("connect({m})")).collect(),
        };
        format!("{}[{}]{{{} {}}}", s.name, verbs.join(","), s.gvk.api_version(), s.gvk.kind)
    };
    let subs: Vec<_> = r.subresources.iter().map(sub).collect();
    let Resource { group, version, plural, kind, namespaced, .. } = r;
    let (verbs, subs) = (verbs.join(","), subs.join(";"));
    format!("{group}\t{version}\t{plural}\t{kind}\t{namespaced}\t{verbs}\t{subs}")
}

#[test]
fn catalog_is_that_of_a_real_api_server_with_later_versions() {
    let catalog = Catalog::builtin();
    let is_later = |r: &Resource| LATER.contains(&format!("{}/{}", r.version, r.kind).as_str());
    assert_eq!(catalog.iter().filter(|r| is_later(r)).count(), LATER.len());
    let mut ours: Vec<_> = catalog.iter().filter(|r| !is_later(r)).map(|r| line(r)).collect();
    let mut theirs: Vec<_> = FACTS.lines().skip(1).map(str::to_owned).collect();
    ours.sort();
    theirs.sort();
    assert!(theirs.len() > 80);
    assert_eq!(ours, theirs);
}

#[test]
fn only_ga_versions_are_enabled_by_default() {
    for r in Catalog::builtin().iter() {
        let ga = !r.version.contains("alpha") && !r.version.contains("beta");
        assert_eq!(r.default_on, ga, "{}", r.gvk());
        assert_eq!(r.singular, r.kind.to_lowercase());
    }
}

#[test]
fn finding() {
    let catalog = Catalog::builtin();
    let nodes = catalog.find("", "v1", "nodes").unwrap();
    assert_eq!((nodes.kind.as_str(), nodes.prefix.as_str()), ("Node", "minions"));
    let gvk = GroupVersionKind::from_api_version("events.k8s.io/v1", "Event");
    assert_eq!(catalog.by_kind(&gvk).unwrap().storage, GroupVersionKind::new("", "v1", "Event"));
    assert_eq!(catalog.preferred("autoscaling", "horizontalpodautoscalers").unwrap().version, "v2");
    assert!(catalog.find("", "v1", "node").is_none());
    let custom = Resource { group: "x.io".into(), custom: true, ..Resource::clone(nodes) };
    let custom = [Arc::new(custom)];
    let with = catalog.replacing(&[], &custom);
    assert!(with.find("x.io", "v1", "nodes").is_some() && catalog.find("x.io", "v1", "nodes").is_none());
    assert!(with.replacing(&custom, &[]).find("x.io", "v1", "nodes").is_none());
    assert_eq!(catalog.group_versions()[0], ("", "v1"));
}

#[test]
fn custom_resources_are_ordered_by_group_version_and_name() {
    let builtin = Catalog::builtin();
    let nodes = builtin.find("", "v1", "nodes").unwrap();
    let custom = |path: &str| {
        let [group, version, plural] =
            path.split('/').map(String::from).collect::<Vec<_>>().try_into().unwrap();
        Arc::new(Resource { group, version, plural, custom: true, ..Resource::clone(nodes) })
    };
    let first = ["b.io/v2/cats", "b.io/v1beta1/cats"].map(custom);
    let catalog =
        builtin.replacing(&[], &first).replacing(&[], &["b.io/v1/ants", "a.io/v1/cats"].map(custom));
    let path = |r: &Arc<Resource>| format!("{}/{}/{}", r.group, r.version, r.plural);
    let all: Vec<String> = catalog.iter().skip(builtin.iter().count()).map(path).collect();
    assert_eq!(all, ["a.io/v1/cats", "b.io/v2/cats", "b.io/v1/ants", "b.io/v1beta1/cats"]);
    assert_eq!(catalog.of_group("b.io").map(path).collect::<Vec<_>>(), all[1..]);
    assert_eq!(catalog.replacing(&first, &[]).named("cats").map(path).collect::<Vec<_>>(), all[..1]);
}

#[test]
fn resources_that_share_a_prefix_share_their_storage_type() {
    let catalog = Catalog::builtin();
    for a in catalog.iter() {
        for b in catalog.iter().filter(|b| !b.prefix.is_empty() && b.prefix == a.prefix) {
            assert_eq!(a.storage, b.storage, "{}", a.prefix);
        }
    }
}

#[test]
fn a_storage_version_is_kept_but_not_served() {
    let catalog = Catalog::builtin().serving(|r| r.default_on);
    let stored = catalog.stored("certificates.k8s.io", "clustertrustbundles").unwrap();
    assert!(stored.version == "v1beta1" && stored.is_stored() && !stored.is_served());
    assert!(!catalog.group_versions().contains(&("certificates.k8s.io", "v1beta1")));
    assert!(catalog.stored("coordination.k8s.io", "leasecandidates").is_none());
}

#[test]
fn verbs() {
    assert!(Verbs::ALL.has("deletecollection") && !Verbs::SUB.has("list"));
    assert_eq!(Verbs::from_names(["get", "patch", "update", "x"]), Verbs::SUB);
}

#[test]
fn metrics_are_added_to_a_real_servers_resources() {
    let (builtin, complete) = (Catalog::builtin(), Catalog::complete());
    let added: Vec<_> =
        complete.iter().filter(|r| builtin.by_kind(&r.gvk()).is_none()).map(|r| line(r)).collect();
    assert_eq!(
        added,
        [
            "metrics.k8s.io\tv1\tnodes\tNodeMetrics\tfalse\tget,list\t",
            "metrics.k8s.io\tv1\tpods\tPodMetrics\ttrue\tget,list\t",
            "metrics.k8s.io\tv1beta1\tnodes\tNodeMetrics\tfalse\tget,list\t",
            "metrics.k8s.io\tv1beta1\tpods\tPodMetrics\ttrue\tget,list\t"
        ]
    );
    for r in complete.iter().filter(|r| r.group == "metrics.k8s.io") {
        assert!(r.schema.is_some() && r.default_on && r.prefix.is_empty(), "{}", r.gvk());
    }
    assert_eq!(complete.preferred("", "pods").map(|r| r.prefix.as_str()), Some("pods"));
}
