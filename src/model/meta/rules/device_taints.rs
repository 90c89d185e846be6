//! Device taints: which ones a device has, and what they mean for a request with tolerations.

use std::time::Duration;

use k8s_openapi::api::resource::v1::{
    DeviceRequestAllocationResult, DeviceTaint, DeviceToleration, ResourceSlice, ResourceSliceSpec,
};

use crate::kinds::DeviceTaintRule;

/// The effect that evicts pods.
pub const NO_EXECUTE: &str = "NoExecute";

/// The taint of a rule, if the rule selects the device with this driver, pool and name.
#[must_use]
pub fn of_rule<'a>(rule: &'a DeviceTaintRule, id: [&str; 3]) -> Option<&'a DeviceTaint> {
    let selector = rule.spec.device_selector.as_ref()?;
    let mut parts = [&selector.driver, &selector.pool, &selector.device].into_iter().zip(id);
    parts.all(|(wanted, own)| wanted.as_ref().is_none_or(|wanted| wanted == own)).then_some(&rule.spec.taint)
}

/// The slices of a pool that belong to its newest generation. The others are outdated.
#[must_use]
pub fn newest_generation(mut pool: Vec<&ResourceSliceSpec>) -> Vec<&ResourceSliceSpec> {
    let newest = pool.iter().map(|slice| slice.pool.generation).max();
    pool.retain(|slice| Some(slice.pool.generation) == newest);
    pool
}

/// The taints of an allocated device: those in the newest generation of its pool, and those of rules.
pub fn of_allocated<'a>(
    one: &DeviceRequestAllocationResult,
    slices: impl Iterator<Item = &'a ResourceSlice>,
    rules: impl Iterator<Item = &'a DeviceTaintRule>,
) -> Vec<&'a DeviceTaint> {
    let specs = slices.map(|slice| &slice.spec);
    let pool: Vec<_> =
        specs.filter(|slice| slice.driver == one.driver && slice.pool.name == one.pool).collect();
    let current = newest_generation(pool).into_iter();
    let own =
        current.flat_map(|slice| slice.devices.iter().flatten()).filter(|device| device.name == one.device);
    let ruled = rules.filter_map(|rule| of_rule(rule, [&one.driver, &one.pool, &one.device]));
    own.flat_map(|device| device.taints.iter().flatten()).chain(ruled).collect()
}

fn tolerates(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let fits =
        |wanted: &Option<String>, own: &str| wanted.as_ref().is_none_or(|one| one.is_empty() || one == own);
    let has_value =
        toleration.value.as_deref().unwrap_or_default() == taint.value.as_deref().unwrap_or_default();
    fits(&toleration.effect, &taint.effect)
        && fits(&toleration.key, &taint.key)
        && (toleration.operator.as_deref() == Some("Exists") || has_value)
}

/// Whether a taint keeps a device from being allocated.
#[must_use]
pub fn blocks(taint: &DeviceTaint, tolerations: &[DeviceToleration]) -> bool {
    [NO_EXECUTE, "NoSchedule"].contains(&taint.effect.as_str())
        && !tolerations.iter().any(|one| tolerates(one, taint))
}

/// How long after the addition of a taint the pods of a device are evicted; `None` if they are not.
#[must_use]
pub fn grace(taint: &DeviceTaint, tolerations: &[DeviceToleration]) -> Option<Duration> {
    if taint.effect != NO_EXECUTE {
        return None;
    }
    let matching = tolerations.iter().filter(|one| tolerates(one, taint));
    let limits: Vec<i64> = matching.map(|one| one.toleration_seconds).collect::<Option<_>>()?;
    Some(crate::time::seconds(limits.into_iter().min().unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn tolerations_admit_and_delay() {
        let check = |effect: &str, tolerations: Value, expect: (bool, Option<u64>)| {
            let taint = from_value(json!({"key": "hot", "value": "very", "effect": effect})).unwrap();
            let all: Vec<DeviceToleration> = from_value(tolerations).unwrap();
            assert_eq!(
                (blocks(&taint, &all), grace(&taint, &all).map(|time| time.as_secs())),
                expect,
                "{all:?}"
            );
        };
        let lasting = |seconds: i64| json!({"operator": "Exists", "tolerationSeconds": seconds});
        check("None", json!([]), (false, None));
        check("NoSchedule", json!([]), (true, None));
        check("NoExecute", json!([]), (true, Some(0)));
        check("NoExecute", json!([{"key": "hot", "value": "very"}]), (false, None));
        check("NoExecute", json!([{"key": "hot"}, {"key": "cold", "operator": "Exists"}]), (true, Some(0)));
        check("NoExecute", json!([{"operator": "Exists", "effect": "NoSchedule"}]), (true, Some(0)));
        check("NoExecute", json!([lasting(9), lasting(5)]), (false, Some(5)));
        check("NoExecute", json!([lasting(-1)]), (false, Some(0)));
        check("NoExecute", json!([lasting(5), {"operator": "Exists"}]), (false, None));
    }

    #[test]
    fn only_the_newest_generation_of_its_pool_taints_a_device() {
        let slices = [("p", 1, "old"), ("p", 2, "new"), ("q", 3, "other")].map(|(name, generation, key)| {
            let pool = json!({"name": name, "generation": generation, "resourceSliceCount": 1});
            let devices = json!([{"name": "a", "taints": [{"key": key, "effect": NO_EXECUTE}]}]);
            from_value(json!({"metadata": {}, "spec": {"driver": "d", "pool": pool, "devices": devices}}))
                .unwrap()
        });
        let one = from_value(json!({"request": "r", "driver": "d", "pool": "p", "device": "a"})).unwrap();
        let taints = of_allocated(&one, slices.iter(), [].iter());
        assert_eq!(taints.iter().map(|taint| &taint.key).collect::<Vec<_>>(), ["new"]);
    }

    #[test]
    fn rules_select_devices() {
        let selects = |selector: Value| {
            let spec = json!({"deviceSelector": selector, "taint": {"key": "k", "effect": "None"}});
            of_rule(&from_value(json!({"metadata": {}, "spec": spec})).unwrap(), ["d", "p", "a"]).is_some()
        };
        assert!(selects(json!({})) && selects(json!({"driver": "d", "device": "a"})));
        assert!(!selects(Value::Null) && !selects(json!({"driver": "d", "pool": "q"})));
    }
}
