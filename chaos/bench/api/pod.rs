//! The container spec of the pods that the benchmarks create.

use serde_json::{Value, json};

/// A typical container: a port, an environment variable, resources and a probe.
pub(crate) fn container() -> Value {
    json!({
        "name": "web",
        "image": "demo.local/web:1",
        "ports": [{ "containerPort": 8080 }],
        "env": [{ "name": "GREETING", "value": "hello" }],
        "resources": { "requests": { "cpu": "10m", "memory": "16Mi" }, "limits": { "memory": "64Mi" } },
        "readinessProbe": { "httpGet": { "path": "/", "port": 8080 } },
    })
}
