//! Classifies a target's pods for metric calculations and sums their requests.
//!
//! A starting pod counts neither as idle nor, because of its start-up load, as busy.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ResourceRequirements;
use meta::quantity::Quantity;

use super::replicas::PodGroups;
use crate::{
    common::{
        pods,
        slim_pod::{Container, Pod},
    },
    framework::{controller::elapsed, readings::Reading},
};

/// The start-up periods during which a pod's CPU samples may be ignored.
#[derive(Clone, Copy, Debug)]
pub(super) struct Startup {
    /// For this long after a pod starts, CPU samples from before it was ready are ignored.
    pub(super) initialization: Duration,
    /// A pod that became unready within this time of starting counts as never having been ready.
    pub(super) readiness: Duration,
}

/// Classifies the active pods as measured, unready or missing. `value` extracts the metric from a reading;
/// `startup` is given for CPU, which start-up load distorts.
pub(super) fn group_pods(
    pods: &[Arc<Pod>],
    readings: &BTreeMap<&str, &Reading>,
    value: impl Fn(&Reading) -> Option<i64>,
    startup: Option<Startup>,
    now: Timestamp,
) -> PodGroups {
    let mut groups = PodGroups::default();
    for pod in pods.iter().filter(|pod| pods::is_active(pod)) {
        let name = pod.metadata.name.clone().unwrap_or_default();
        let reading = readings.get(name.as_str()).and_then(|r| Some((value(r)?, r)));
        match reading {
            _ if pods::phase(pod) == "Pending" => _ = groups.unready.insert(name),
            None => _ = groups.missing.insert(name),
            Some((_, reading)) if startup.is_some_and(|s| is_starting(pod, reading, s, now)) => {
                _ = groups.unready.insert(name);
            }
            Some((value, _)) => _ = groups.measured.insert(name, value),
        }
    }
    groups
}

/// Whether a reading may date from before the pod became ready.
fn is_starting(pod: &Pod, reading: &Reading, startup: Startup, now: Timestamp) -> bool {
    let started = pod.status.as_ref().and_then(|s| s.start_time.as_ref());
    let (Some(started), Some(ready)) = (started, pods::condition(pod, "Ready")) else { return true };
    let changed = ready.last_transition_time.as_ref().map_or(Timestamp::UNIX_EPOCH, |t| t.0);
    if elapsed(started.0, now) < startup.initialization {
        let is_old = reading.at.is_some_and(|at| elapsed(changed, at) < reading.window);
        return ready.status == "False" || is_old;
    }
    ready.status == "False" && elapsed(started.0, changed) < startup.readiness
}

/// A pod's regular containers and sidecars.
pub(super) fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    pod.spec.iter().flat_map(|spec| &spec.containers).chain(pods::sidecars(pod))
}

/// Each active pod's request for a resource, or that of one of its containers, in milli-units.
pub(super) fn requests(
    pods: &[Arc<Pod>],
    container: Option<&str>,
    resource: &str,
) -> Result<BTreeMap<String, i64>, String> {
    let of = |pod: &Arc<Pod>| {
        let name = pod.metadata.name.clone().unwrap_or_default();
        Ok((name, request(pod, container, resource)?))
    };
    pods.iter().filter(|pod| pods::is_active(pod)).map(of).collect()
}

fn request(pod: &Pod, container: Option<&str>, resource: &str) -> Result<i64, String> {
    let whole = pod.spec.as_ref().and_then(|spec| requested(spec.resources.as_deref(), resource));
    if let (None, Some(whole)) = (container, whole) {
        return Ok(whole);
    }
    let mut sum = 0_i64;
    for one in containers(pod).filter(|c| container.is_none_or(|name| c.name == name)) {
        let request = requested(one.resources.as_ref(), resource).ok_or_else(|| {
            let pod = pod.metadata.name.as_deref().unwrap_or_default();
            format!("missing request for {resource} in container {} of Pod {pod}", one.name)
        })?;
        sum = sum.saturating_add(request);
    }
    Ok(sum)
}

fn requested(resources: Option<&ResourceRequirements>, resource: &str) -> Option<i64> {
    let request = resources?.requests.as_ref()?.get(resource)?;
    Some(request.0.parse::<Quantity>().ok()?.milli_value())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::framework::testing::{NOON, at, merge};

    const STARTUP: Startup =
        Startup { initialization: Duration::from_secs(300), readiness: Duration::from_secs(30) };

    fn pod(changes: &Value) -> Arc<Pod> {
        let mut pod =
            json!({"metadata": {"name": "p"}, "spec": {"containers": []}, "status": {"phase": "Running"}});
        merge(&mut pod, changes);
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    fn group(pod: Arc<Pod>, measured: Option<&str>, startup: Option<Startup>) -> &'static str {
        let reading = measured.map(|time| Reading {
            of: "p".into(),
            at: Some(at(time)),
            window: Duration::from_secs(30),
            values: BTreeMap::new(),
        });
        let readings = reading.iter().map(|r| ("p", r)).collect();
        let groups = group_pods(&[pod], &readings, |_| Some(1), startup, at(NOON));
        let groups = [groups.measured.len(), groups.unready.len(), groups.missing.len()];
        match groups {
            [1, 0, 0] => "measured",
            [0, 1, 0] => "unready",
            [0, 0, 1] => "missing",
            _ => "ignored",
        }
    }

    #[test]
    fn pods_are_grouped_by_state() {
        let check =
            |changes: Value, expect: &str| assert_eq!(group(pod(&changes), None, None), expect, "{changes}");
        check(json!({}), "missing");
        check(json!({"status": {"phase": "Pending"}}), "unready");
        check(json!({"status": {"phase": "Failed"}}), "ignored");
        check(json!({"metadata": {"deletionTimestamp": NOON}}), "ignored");
        assert_eq!(group(pod(&json!({})), Some(NOON), None), "measured");
    }

    #[test]
    fn starting_pods_count_as_unready() {
        let check = |started: &str, (ready, since): (&str, &str), measured: &str, expect: &str| {
            let day = |time: &str| format!("2026-01-01T{time}Z");
            let condition = json!({"type": "Ready", "status": ready, "lastTransitionTime": day(since)});
            let pod = pod(&json!({"status": {"startTime": day(started), "conditions": [condition]}}));
            let got = group(pod, Some(&day(measured)), Some(STARTUP));
            assert_eq!(got, expect, "started {started}, ready {ready} since {since}, measured {measured}");
        };
        // Within the initialization period, only samples taken while the pod was ready count.
        check("11:58:00", ("True", "11:59:00"), "11:59:45", "measured");
        check("11:58:00", ("True", "11:59:00"), "11:59:20", "unready");
        check("11:58:00", ("False", "11:59:00"), "11:59:45", "unready");
        // After that period, only pods that were never ready are ignored.
        check("11:00:00", ("False", "11:00:10"), "11:59:45", "unready");
        check("11:00:00", ("False", "11:30:00"), "11:59:45", "measured");
        check("11:00:00", ("True", "11:59:59"), "11:59:45", "measured");
        assert_eq!(group(pod(&json!({})), Some(NOON), Some(STARTUP)), "unready");
    }

    #[test]
    fn pod_requests_are_summed() {
        let check = |spec: Value, container: Option<&str>, expect: Result<i64, &str>| {
            let got = requests(&[pod(&json!({"spec": spec}))], container, "cpu");
            assert_eq!(got.map(|all| all["p"]), expect.map_err(ToOwned::to_owned), "{spec}");
        };
        let container =
            |name: &str, cpu: &str| json!({"name": name, "resources": {"requests": {"cpu": cpu}}});
        let mut sidecar = container("s", "1");
        sidecar["restartPolicy"] = json!("Always");
        let two = json!([container("a", "100m"), container("b", "0.2")]);
        check(json!({"containers": two}), None, Ok(300));
        check(json!({"containers": two}), Some("b"), Ok(200));
        check(json!({"containers": two, "initContainers": [sidecar, container("i", "9")]}), None, Ok(1300));
        check(json!({"containers": two, "resources": {"requests": {"cpu": "2"}}}), None, Ok(2000));
        let missing = "missing request for cpu in container c of Pod p";
        check(json!({"containers": [container("a", "1"), {"name": "c"}]}), None, Err(missing));
    }
}
