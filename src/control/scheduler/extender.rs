//! Scheduler extenders: requests and responses in the format of upstream's `extender/v1`. No I/O: the driver
//! makes the calls.
//!
//! Invariants:
//! - An extender can only select among the nodes that were sent to it.
//! - The nodes that it accepts are filtered again by the plug-ins, because the cluster may change during the
//!   call.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kube::Resource;
use serde_json::{Value, json};
use serve::flags::{ConfigError, invalid};

use crate::cycle::{Decision, Diagnosis, PreparedPlugins, Rejection, best};
use crate::file::{ExtenderFile, ManagedResource};
use crate::plugins::{MAX_SCORE, Reject};
use crate::pod::{PendingPod, PodInfo};
use crate::preempt::{Candidate, Plan};
use crate::profile::Profile;
use crate::snapshot::Snapshot;

/// The plug-in name under which all extenders' rejections are recorded.
pub(crate) const NAME: &str = "extender";
/// The maximum score of an extender.
const MAX_EXTENDER_SCORE: i64 = 10;
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// A validated extender configuration.
#[derive(Clone, Debug)]
pub(crate) struct Extender {
    pub(crate) file: ExtenderFile,
    /// Timeout of one call.
    pub(crate) timeout: Duration,
}

impl Extender {
    /// Validates the extenders of a configuration.
    pub(crate) fn all(files: Vec<ExtenderFile>) -> Result<Vec<Self>, ConfigError> {
        let binders = files.iter().filter(|file| !file.bind_verb.is_empty()).count();
        if binders > 1 {
            let why = format!("only one extender can implement bind, found {binders}: remove a bindVerb");
            return Err(invalid("extenders", &why));
        }
        let each = files.into_iter().enumerate();
        each.map(|(i, file)| {
            Self::new(file).map_err(|(field, why)| invalid(&format!("extenders[{i}].{field}"), &why))
        })
        .collect()
    }

    /// `Err` holds the invalid field and the reason.
    fn new(file: ExtenderFile) -> Result<Self, (String, String)> {
        let wrong = |field: &str, why: String| Err((field.to_owned(), why));
        let uri: Option<http::Uri> = file.url_prefix.parse().ok();
        let is_http =
            |uri: http::Uri| matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some();
        if !uri.is_some_and(is_http) {
            let example = "expected for example http://127.0.0.1:8888/scheduler";
            return wrong("urlPrefix", format!("Invalid value: {:?}: {example}", file.url_prefix));
        }
        if !file.prioritize_verb.is_empty() && !(1..=i64::from(i32::MAX)).contains(&file.weight) {
            let why = "must have a positive weight applied to it";
            return wrong("weight", format!("Invalid value: {}: {why}", file.weight));
        }
        for (i, ManagedResource { name, .. }) in file.managed_resources.iter().enumerate() {
            let domain = name.split_once('/').map_or("", |(domain, _)| domain);
            let why = if domain.is_empty() || domain.ends_with("kubernetes.io") {
                "is an invalid extended resource name"
            } else if file.managed_resources[..i].iter().any(|other| other.name == *name) {
                "duplicate extender managed resource name"
            } else {
                continue;
            };
            return wrong(&format!("managedResources[{i}].name"), format!("Invalid value: {name:?}: {why}"));
        }
        let timeout = file.http_timeout.as_deref().map(serve::flags::duration).transpose();
        let timeout = timeout.map_err(|why| ("httpTimeout".to_owned(), why))?;
        Ok(Self { file, timeout: timeout.filter(|timeout| !timeout.is_zero()).unwrap_or(DEFAULT_TIMEOUT) })
    }

    /// Whether the extender is interested in the pod, according to `managedResources`.
    pub(crate) fn is_interested(&self, pod: &PodInfo) -> bool {
        let managed = &self.file.managed_resources;
        managed.is_empty() || managed.iter().any(|resource| pod.requests.other.contains_key(&resource.name))
    }

    /// Whether the extender is sent the API objects of bound pods.
    pub(crate) fn reads_victims(&self) -> bool {
        !self.file.preempt_verb.is_empty() && !self.file.node_cache_capable
    }

    /// `ExtenderPreemptionArgs`.
    pub(crate) fn preemption_args(&self, pod: &PendingPod, candidates: &[Candidate]) -> Value {
        let by_uid = self.file.node_cache_capable;
        let whole = |pod: &PodInfo| {
            // The informer keeps the objects of bound pods if an extender reads victims.
            let Some(object) = pod.object() else { return json!({"metadata": pod.meta()}) };
            let mut object = json!(object);
            // The object of an assumed pod has no node yet.
            object["spec"]["nodeName"] = pod.node_name().into();
            object
        };
        let victim = |pod: &Arc<PodInfo>| if by_uid { json!({"UID": pod.uid()}) } else { whole(pod) };
        let node = |Candidate { plan, violations, .. }: &Candidate| {
            let pods: Value = plan.victims.iter().map(victim).collect();
            (plan.node.clone(), json!({"Pods": pods, "NumPDBViolations": violations}))
        };
        let field = if by_uid { "NodeNameToMetaVictims" } else { "NodeNameToVictims" };
        json!({"Pod": pod.pod(), field: candidates.iter().map(node).collect::<Value>()})
    }

    /// Applies an `ExtenderPreemptionResult`: returns the candidate nodes that the extender kept, each with
    /// the victims that the extender chose.
    pub(crate) fn preemption_result(
        &self,
        sent: &[Candidate],
        answer: &Value,
    ) -> Result<Vec<Candidate>, String> {
        let claims = |what: String| format!("extender {:?} claims {what}", self.file.url_prefix);
        let mut left = Vec::new();
        for (node, chosen) in
            field(answer, "NodeNameToMetaVictims").and_then(Value::as_object).into_iter().flatten()
        {
            let candidate = sent.iter().find(|candidate| candidate.plan.node == *node);
            let candidate =
                candidate.ok_or_else(|| claims(format!("node {node:?}, which is not a candidate")))?;
            let victim = |pod: &Value| {
                let uid = field(pod, "UID").and_then(Value::as_str).unwrap_or_default();
                let found = candidate.lesser.iter().find(|pod| pod.uid() == uid).cloned();
                found.ok_or_else(|| {
                    claims(format!("victim {uid:?}, which is not a lower-priority pod on {node}"))
                })
            };
            let pods = field(chosen, "Pods").and_then(Value::as_array).into_iter().flatten();
            let plan = Plan { node: node.clone(), victims: pods.map(victim).collect::<Result<_, _>>()? };
            let violations =
                field(chosen, "NumPDBViolations").and_then(|count| count.as_u64()?.try_into().ok());
            if !plan.victims.is_empty() {
                left.push(Candidate {
                    plan,
                    violations: violations.unwrap_or(0),
                    lesser: candidate.lesser.clone(),
                });
            }
        }
        Ok(left)
    }

    /// The managed resources marked `ignoredByScheduler`, which the resource filter skips.
    pub(crate) fn ignored(&self) -> impl Iterator<Item = String> {
        self.file
            .managed_resources
            .iter()
            .filter(|resource| resource.ignored_by_scheduler)
            .map(|r| r.name.clone())
    }
}

/// The extenders' filter results and scores for a pod's feasible nodes.
#[derive(Debug, Default)]
pub(crate) struct ExtenderResults {
    /// Nodes that no extender has rejected.
    pub(crate) nodes: Vec<Arc<Node>>,
    rejected: Vec<(String, Rejection)>,
    scores: HashMap<String, i64>,
}

fn name(node: &Node) -> &str {
    node.metadata.name.as_deref().unwrap_or_default()
}

/// Looks up a field case-insensitively, as Go's JSON decoder does; extenders rely on that.
fn field<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    let found = object.as_object()?.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
    found.map(|(_, value)| value).filter(|value| !value.is_null())
}

/// Returns the `Error` field of a response as `Err`.
pub(crate) fn check_error(answer: &Value) -> Result<(), String> {
    match field(answer, "Error").and_then(Value::as_str) {
        Some(why) if !why.is_empty() => Err(why.to_owned()),
        _ => Ok(()),
    }
}

impl ExtenderResults {
    pub(crate) fn new(nodes: Vec<Arc<Node>>) -> Self {
        Self { nodes, ..Self::default() }
    }

    /// `ExtenderArgs` for the nodes that are left.
    pub(crate) fn args(&self, extender: &Extender, pod: &PendingPod) -> Value {
        let pod = pod.pod();
        if extender.file.node_cache_capable {
            let names: Vec<&str> = self.nodes.iter().map(|node| name(node)).collect();
            return json!({"Pod": pod, "Nodes": null, "NodeNames": names});
        }
        let nodes: Vec<&Node> = self.nodes.iter().map(AsRef::as_ref).collect();
        json!({"Pod": pod, "Nodes": {"metadata": {}, "items": nodes}, "NodeNames": null})
    }

    /// Applies an `ExtenderFilterResult`.
    pub(crate) fn filter(&mut self, extender: &Extender, answer: &Value) -> Result<(), String> {
        check_error(answer)?;
        let url = &extender.file.url_prefix;
        let left = accepted_nodes(answer)
            .ok_or_else(|| format!("extender {url:?} names neither Nodes nor NodeNames"))?;
        let sent: HashSet<&str> = self.nodes.iter().map(|node| name(node)).collect();
        if let Some(odd) = left.difference(&sent).next() {
            return Err(format!(
                "extender {url:?} claims a filtered node {odd:?} which is not found in the input node list"
            ));
        }
        let (kept, gone) =
            std::mem::take(&mut self.nodes).into_iter().partition(|node| left.contains(name(node)));
        self.nodes = kept;
        for node in gone {
            let why = ["FailedNodes", "FailedAndUnresolvableNodes"].iter().find_map(|list| {
                field(answer, list)?
                    .get(name(&node))?
                    .as_str()
                    .map(str::to_owned)
                    .filter(|why| !why.is_empty())
            });
            let reasons =
                [why.unwrap_or_else(|| "node(s) were refused by an extender".to_owned()).into()].into();
            // Preemption cannot help: the scheduler does not know which pods caused the extender's rejection.
            let reject = Reject { reasons, resolvable: false };
            self.rejected.push((name(&node).to_owned(), Rejection { plugin: NAME, reject }));
        }
        Ok(())
    }

    /// Adds the scores of a `HostPriorityList`.
    pub(crate) fn prioritize(&mut self, extender: &Extender, answer: &Value) -> Result<(), String> {
        let hosts = answer.as_array().ok_or("expected a list of Host and Score")?;
        for host in hosts {
            let score =
                field(host, "Score").and_then(Value::as_i64).unwrap_or(0).clamp(0, MAX_EXTENDER_SCORE);
            if let Some(name) = field(host, "Host").and_then(Value::as_str) {
                *self.scores.entry(name.to_owned()).or_default() +=
                    score * extender.file.weight * (MAX_SCORE / MAX_EXTENDER_SCORE);
            }
        }
        Ok(())
    }

    /// Selects one of the remaining nodes, after filtering them again against the current snapshot.
    pub(crate) fn decide(
        self,
        snapshot: &Snapshot,
        pod: &PendingPod,
        profile: &Profile,
        tie: u64,
    ) -> Decision {
        let mut rules = PreparedPlugins::new(snapshot, pod, profile);
        let search = rules.search(self.nodes.iter().filter_map(|node| snapshot.node(name(node))), usize::MAX);
        if search.fitting.is_empty() {
            let mut rejected = self.rejected;
            rejected.extend(search.rejected());
            let nodes = snapshot.topology().nodes();
            return Decision::Unschedulable(Diagnosis { nodes, rejected, not_admitted: false });
        }
        let nominated = snapshot.nomination(pod.uid());
        if let Some(node) = search.fitting.iter().find(|node| Some(node.name()) == nominated) {
            return Decision::Node { name: node.name().to_owned(), evaluated: search.evaluated };
        }
        let mut scores = rules.score(&search.fitting);
        for (score, node) in scores.iter_mut().zip(&search.fitting) {
            *score += self.scores.get(node.name()).copied().unwrap_or(0);
        }
        Decision::Node { name: best(&search.fitting, &scores, tie), evaluated: search.evaluated }
    }
}

/// Names of the nodes that a filter response accepts.
fn accepted_nodes(answer: &Value) -> Option<HashSet<&str>> {
    if let Some(names) = field(answer, "NodeNames").and_then(Value::as_array) {
        return Some(names.iter().filter_map(Value::as_str).collect());
    }
    let nodes = field(answer, "Nodes")?;
    let items = field(nodes, "items").and_then(Value::as_array);
    Some(items.into_iter().flatten().filter_map(|node| node.pointer("/metadata/name")?.as_str()).collect())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::{Value, json};

    use super::ExtenderResults;
    use crate::state::{Action, State};
    use crate::testing::{configured, node, pod};

    const NOW: Duration = Duration::ZERO;
    const FILE: &str = "extenders: [{urlPrefix: 'http://127.0.0.1:1', filterVerb: f, prioritizeVerb: p, weight: 1, \
                        managedResources: [{name: example.com/gpu, ignoredByScheduler: true}]}]";

    #[test]
    fn answers_are_understood_or_refused() {
        let extenders = configured(FILE).unwrap().extenders;
        let check = |answer: Value, expect: Result<&[&str], &str>| {
            let nodes = ["w1", "w2"].map(|name| node(name).build());
            let mut results = ExtenderResults::new(nodes.into());
            let result = results.filter(&extenders[0], &answer);
            let left: Vec<&str> = results.nodes.iter().map(|node| super::name(node)).collect();
            match expect {
                Ok(expect) => assert_eq!((result, left.as_slice()), (Ok(()), expect), "{answer}"),
                Err(why) => assert!(result.unwrap_err().contains(why), "{answer}"),
            }
        };
        check(json!({"NodeNames": ["w2"], "Nodes": null, "Error": ""}), Ok(&["w2"]));
        check(json!({"nodenames": ["w1", "w2"]}), Ok(&["w1", "w2"]));
        check(json!({"Nodes": {"items": [{"metadata": {"name": "w1"}}]}}), Ok(&["w1"]));
        check(json!({"NodeNames": [], "FailedNodes": {"w1": "full"}}), Ok(&[]));
        check(json!({"Error": "no database"}), Err("no database"));
        check(json!({"NodeNames": ["w3"]}), Err("\"w3\" which is not found in the input node list"));
        check(json!({}), Err("names neither Nodes nor NodeNames"));
        check(json!("what?"), Err("names neither Nodes nor NodeNames"));
    }

    #[test]
    fn other_pods_are_scheduled_during_an_extender_call() {
        let mut state = State::new(configured(FILE).unwrap());
        let add = |state: &mut State, name: &str, resource: &str| {
            let pod = pod(name).set(&format!("/spec/containers/0/resources/requests/{resource}"), "1");
            state.pod(None, Some(&pod.info()), NOW);
        };
        ["w1", "w2"].iter().for_each(|name| state.node(None, Some(&node(name).cpu("1").build()), NOW));
        let gpu = "example.com~1gpu";
        add(&mut state, "a", gpu);
        add(&mut state, "b", gpu);
        add(&mut state, "c", "cpu");
        let Some(Action::Consult { pod, nodes }) = state.step(0, NOW) else { panic!("nobody asked") };
        assert_eq!((pod.name(), nodes.len()), ("a", 2));
        assert!(matches!(state.step(0, NOW), Some(Action::Bind { pod, .. }) if pod.name() == "c"));
        assert!(state.step(0, NOW).is_none(), "one question at a time");

        let mut results = ExtenderResults::new(nodes);
        let extender = &configured(FILE).unwrap().extenders[0];
        let scores =
            json!([{"Host": "w1", "Score": 0}, {"host": "w2", "score": 99}, {"Host": "w9", "Score": 9}]);
        results.prioritize(extender, &scores).unwrap();
        let act = state.on_extender_results(pod, Ok(results), 0, NOW);
        assert!(matches!(act, Some(Action::Bind { node, .. }) if node == "w2"));
        assert!(matches!(state.step(0, NOW), Some(Action::Consult { pod, .. }) if pod.name() == "b"));
    }
}
