//! The counts against a recount over all nodes and their pods.

use proptest::prelude::{prop_assert, prop_assert_eq, proptest};
use serde_json::{Value, json};

use super::{HOSTNAME, Tally, ZONE};
use crate::pod::{PodInfo, Term};
use crate::selector::Labels;
use crate::snapshot::Snapshot;
use crate::testing::{MakePod, cluster, node, pod};

const RACK: &str = "example.com/rack";
const ANTI: &str = "/spec/affinity/podAntiAffinity/requiredDuringSchedulingIgnoredDuringExecution";

fn labelled(number: usize, app: &str) -> MakePod {
    let name = format!("p{number}");
    pod(&name).label("app", app).label("name", &name).label("index", &(number / 2).to_string())
}

fn term(variant: usize) -> Value {
    let listing = |operator: &str| {
        let expression = json!({"key": "name", "operator": operator, "values": ["p1", "p2"]});
        json!({"matchExpressions": [expression]})
    };
    let app = json!({"matchLabels": {"app": "app-0"}});
    let mut term = match variant {
        0 => json!({"labelSelector": app}),
        1 => json!({"labelSelector": app, "matchLabelKeys": ["index"]}),
        2 => json!({"labelSelector": app, "mismatchLabelKeys": ["index", "name"]}),
        3 => json!({"labelSelector": listing("In")}),
        4 => json!({"labelSelector": listing("NotIn")}),
        _ => json!({"labelSelector": {"matchExpressions": [{"key": "name", "operator": "Exists"}]}}),
    };
    term["topologyKey"] = ZONE.into();
    json!([term])
}

fn some_pod(number: usize, variant: usize) -> MakePod {
    let made = labelled(number, &format!("app-{}", (number + variant) % 2));
    if variant < 6 { made.set(ANTI, term(variant)) } else { made }
}

fn selects(term: &Term, pod: &PodInfo) -> bool {
    term.matches(pod, &Labels::new())
}

fn check(snapshot: &Snapshot, key: &str, tally: &Tally<'_>, counts: impl Fn(&PodInfo) -> bool) {
    let mut total = 0;
    for value in snapshot.nodes().filter_map(|node| node.domain(key)) {
        let nodes = snapshot.nodes().filter(|node| node.domain(key) == Some(value));
        let pods: i64 = nodes.flat_map(|node| node.pods.values()).map(|pod| i64::from(counts(pod))).sum();
        assert_eq!(tally.at(value), pods, "{key}={value}");
        total += pods;
    }
    assert_eq!(tally.is_empty(), total == 0, "{key}");
}

/// Checks the pods that the incoming pod's term selects, and those whose terms select it.
fn check_both_ways(snapshot: &Snapshot, key: &str, incoming: &PodInfo) {
    let own = &incoming.terms.required_anti[0];
    let mut selected = Tally::default();
    for (other, part) in snapshot.topology().classes(|_| true, &[&own.selector]) {
        if selects(own, other) {
            selected.add(snapshot, key, part, 1);
        }
    }
    check(snapshot, key, &selected, |other| selects(own, other));
    let mut selecting = Tally::default();
    for (_, term, part) in snapshot.topology().terms_for(incoming) {
        if selects(term, incoming) {
            selecting.add(snapshot, key, part, 1);
        }
    }
    check(snapshot, key, &selecting, |other| other.terms.required_anti.iter().any(|t| selects(t, incoming)));
}

proptest! {
    #[test]
    fn counts_equal_those_over_all_nodes(
        steps in proptest::collection::vec((0..6u8, 0..8usize, 0..8usize), 0..120),
        incoming in 0..8usize,
    ) {
        let mut snapshot = Snapshot::default();
        for (action, number, other) in steps {
            let host = format!("w{}", other % 4);
            match action {
                0 => {
                    let made = node(&host).label(RACK, &format!("r{}", number % 2));
                    let made = if number < 6 { made.label(ZONE, &format!("z{}", number % 3)) } else { made };
                    snapshot.set_node(made.build());
                }
                1 if number < 2 => snapshot.remove_node(&host),
                1 | 2 => snapshot.set_pod(some_pod(number, other).on(&host).info()),
                3 => snapshot.assume(&some_pod(number, other).info(), &host),
                4 => drop(snapshot.forget(&format!("p{number}"))),
                _ => drop(snapshot.remove_pod(&format!("p{number}"))),
            }
        }
        prop_assert_eq!(snapshot.topology().nodes(), snapshot.nodes().count());
        for key in [HOSTNAME, ZONE, RACK] {
            for variant in 0..6 {
                check_both_ways(&snapshot, key, &some_pod(incoming, variant).info());
            }
            let everywhere = snapshot.nodes().all(|node| node.domain(key).is_some());
            prop_assert!(snapshot.topology().domains(key).is_none_or(|_| everywhere));
        }
        for number in 0..8 {
            snapshot.remove_pod(&format!("p{number}"));
        }
        prop_assert!(!snapshot.topology().has_terms());
        prop_assert!(snapshot.topology().classes(|_| true, &[]).is_empty());
    }
}

#[test]
fn individual_labels_do_not_add_to_the_parts_of_a_decision() {
    for variant in 0..6 {
        let member = |number: usize| labelled(number, "app-0").set(ANTI, term(variant));
        let parts = |count: usize| {
            let nodes = (0..150).map(|number| node(&format!("w{number}"))).collect();
            let pods: Vec<_> = (0..count).map(|i| member(i).on(&format!("w{}", i % 150))).collect();
            let snapshot = cluster(nodes, &pods);
            let incoming = member(7).info();
            check_both_ways(&snapshot, HOSTNAME, &incoming);
            let selector = &incoming.terms.required_anti[0].selector;
            snapshot.topology().classes(|_| true, &[selector]).len()
                + snapshot.topology().terms_for(&incoming).len()
        };
        assert_eq!(parts(20), parts(200), "{variant}");
    }
}
