//! `/stats/summary`: the resource usage of the node, its pods and their containers as one JSON document.

use std::path::Path;

use axum::{
    Json,
    extract::{Query, State},
    http::StatusCode,
    response::{IntoResponse, Response},
};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    app::{Pairs, Shared, flag, text},
    disks::PodDisks,
    usage::{self, ContainerUsage, PodUsage},
};
use crate::{
    context::Context,
    node::usage as node,
    podspec::{name, namespace, uid},
    runtime::{
        cri,
        samples::{Sample, number},
        time_of,
    },
};

/// Removes the null fields of an object.
fn without_nulls(mut value: Value) -> Value {
    if let Value::Object(fields) = &mut value {
        fields.retain(|_, field| !field.is_null());
    }
    value
}

/// `/stats/summary`. With `only_cpu_and_memory`, the more expensive network and disk statistics are skipped.
pub(super) async fn summary(State(app): Shared, Query(query): Pairs) -> Response {
    let (context, manager) = (&app.context, &app.manager);
    let sample = match context.samples.last(context.runtime.as_ref()).await {
        Ok(sample) => sample,
        Err(error) => return text(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    };
    let at = sample.at.to_string();
    let brief = flag(&query, "only_cpu_and_memory");
    let (mut node, pods) = if brief {
        (json!({}), usage::pods(context, manager, &sample))
    } else {
        (node_details(context).await, usage::pods_in_detail(context, manager, &sample))
    };
    let disks = |one: &PodUsage| if brief { PodDisks::default() } else { app.disks.of(&one.pod) };
    let images = &node["runtime"]["imageFs"];
    let pods: Vec<Value> = pods.iter().map(|one| pod(one, &disks(one), images, &at)).collect();
    node["nodeName"] = context.config.node.as_str().into();
    node["startTime"] = boot_time().into();
    node["cpu"] = cpu(&sample).into();
    node["memory"] = memory().into();
    Json(json!({"node": without_nulls(node), "pods": pods})).into_response()
}

fn cpu(sample: &Sample) -> Option<Value> {
    let (spent, rate) = sample.node?;
    Some(without_nulls(
        json!({"time": sample.at.to_string(), "usageCoreNanoSeconds": spent, "usageNanoCores": rate}),
    ))
}

fn memory() -> Option<Value> {
    let (memory, now) = (node::memory()?, Timestamp::now().to_string());
    Some(json!({"time": now, "availableBytes": memory.total.saturating_sub(memory.working),
        "usageBytes": memory.used, "workingSetBytes": memory.working, "rssBytes": memory.resident}))
}

/// Networks, filesystems and processes.
async fn node_details(context: &Context) -> Value {
    let now = Timestamp::now().to_string();
    let images = context.runtime.image_fs().await.unwrap_or_default().into_iter().next();
    let runtime = images.and_then(|images| {
        let place = images.fs_id.as_ref()?.mountpoint.clone();
        let mut space = node::filesystem(Path::new(&place), &now)?;
        space["usedBytes"] = number(images.used_bytes.as_ref()).into();
        space["inodesUsed"] = number(images.inodes_used.as_ref()).into();
        Some(json!({"imageFs": without_nulls(space)}))
    });
    json!({
        "network": node::network(&now),
        "fs": node::filesystem(&context.config.root, &now),
        "runtime": runtime,
        "rlimit": node::processes().map(|(max, present)| json!({"time": now, "maxpid": max, "curproc": present})),
    })
}

fn boot_time() -> Option<String> {
    let seconds = i64::try_from(procfs::boot_time_secs().ok()?).ok()?;
    Timestamp::from_second(seconds).ok().map(|time| time.to_string())
}

/// A pod; `images` is the filesystem with its containers' writable layers, `at` the time of the sample.
fn pod(used: &PodUsage, disks: &PodDisks, images: &Value, at: &str) -> Value {
    let pod = &used.pod;
    let network = used.network.first().map(|main| {
        let one = |device: &procfs::net::DeviceStatus| {
            json!({"name": device.name, "rxBytes": device.recv_bytes, "rxErrors": device.recv_errs,
                "txBytes": device.sent_bytes, "txErrors": device.sent_errs})
        };
        let mut all = one(main);
        all["time"] = Timestamp::now().to_string().into();
        all["interfaces"] = used.network.iter().map(one).collect();
        all
    });
    let containers: Vec<Value> = used.containers.iter().map(|one| container(one, disks, images)).collect();
    let sum = |field: &str| containers.iter().map(|one| one["memory"][field].as_u64()).sum::<Option<u64>>();
    let memory = without_nulls(
        json!({"time": at, "workingSetBytes": used.memory(), "usageBytes": sum("usageBytes"),
        "rssBytes": sum("rssBytes"), "pageFaults": sum("pageFaults"), "majorPageFaults": sum("majorPageFaults")}),
    );
    without_nulls(json!({
        "podRef": {"name": name(pod), "namespace": namespace(pod), "uid": uid(pod)},
        "startTime": pod.status.as_ref().and_then(|status| status.start_time.clone()),
        "containers": containers,
        "cpu": without_nulls(json!({"time": at, "usageCoreNanoSeconds": used.cpu(), "usageNanoCores": used.rate()})),
        "memory": memory,
        "network": network,
        "volume": (!disks.volumes.is_empty()).then_some(&disks.volumes),
        "ephemeral-storage": disks.ephemeral,
    }))
}

fn container(one: &ContainerUsage, disks: &PodDisks, images: &Value) -> Value {
    let time = |nanoseconds| time_of(nanoseconds).map(|time| time.to_string());
    let cpu = one.stats.cpu.unwrap_or_default();
    let memory = one.stats.memory.unwrap_or_default();
    let layer = one.stats.writable_layer.as_ref().map(|layer: &cri::FilesystemUsage| {
        without_nulls(json!({"time": time(layer.timestamp), "usedBytes": number(layer.used_bytes.as_ref()),
            "inodesUsed": number(layer.inodes_used.as_ref()), "availableBytes": images["availableBytes"],
            "capacityBytes": images["capacityBytes"], "inodesFree": images["inodesFree"], "inodes": images["inodes"]}))
    });
    without_nulls(json!({
        "name": one.instance.name,
        "startTime": one.instance.started_at.map(|time| time.to_string()),
        "cpu": without_nulls(json!({"time": time(cpu.timestamp), "usageCoreNanoSeconds": one.cpu(),
            "usageNanoCores": number(cpu.usage_nano_cores.as_ref())})),
        "memory": without_nulls(json!({"time": time(memory.timestamp), "workingSetBytes": one.memory(),
            "availableBytes": number(memory.available_bytes.as_ref()),
            "usageBytes": number(memory.usage_bytes.as_ref()), "rssBytes": number(memory.rss_bytes.as_ref()),
            "pageFaults": number(memory.page_faults.as_ref()),
            "majorPageFaults": number(memory.major_page_faults.as_ref())})),
        "rootfs": layer,
        "logs": disks.logs.get(&one.instance.name),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_has_its_running_containers() {
        let mut pods = usage::tests::example();
        let value = pod(&pods[0], &PodDisks::default(), &Value::Null, "2026-01-01T00:00:01Z");
        assert_eq!(value["podRef"], json!({"name": "web", "namespace": "shop", "uid": "u"}));
        assert_eq!(value["memory"]["workingSetBytes"], 4096);
        assert_eq!(
            value["containers"],
            json!([{"name": "web", "startTime": "2026-01-01T00:00:00.5Z",
                "cpu": {"time": "2026-01-01T00:00:00.123Z", "usageCoreNanoSeconds": 1_500_000_000_u64},
                "memory": {"time": "2026-01-01T00:00:00.123Z", "workingSetBytes": 4096}}])
        );
        pods[0].containers[0].stats.writable_layer = Some(cri::FilesystemUsage::default());
        let disks =
            PodDisks { logs: [("web".into(), json!({"usedBytes": 7}))].into(), ..PodDisks::default() };
        let container = &pod(&pods[0], &disks, &json!({"capacityBytes": 9}), "")["containers"][0];
        assert_eq!(
            (&container["logs"]["usedBytes"], &container["rootfs"]["capacityBytes"]),
            (&json!(7), &json!(9))
        );
    }
}
