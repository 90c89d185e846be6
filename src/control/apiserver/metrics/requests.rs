//! The `apiserver_request_*` metrics, with upstream's labels.
//!
//! Invariants:
//! - Requests for unknown resources are labeled only by verb and code, so clients cannot create unbounded
//!   series.
//! - The series of a custom resource are removed with its CRD. Those of a request that was still in flight are removed
//!   at the next change of any CRD.

use crate::protocol::request::RequestInfo;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, histogram::Histogram},
    registry::Registry,
};
use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use parking_lot::RwLock;

/// Upstream's duration buckets, in seconds. Dashboards select some of them by their `le` value.
const BUCKETS: [f64; 23] = [
    0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 15.0,
    20.0, 30.0, 45.0, 60.0,
];

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    verb: String,
    group: String,
    version: String,
    resource: String,
    subresource: String,
    scope: String,
    component: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResponseLabels {
    #[prometheus(flatten)]
    request: Labels,
    code: String,
}

type Durations = Family<Labels, Histogram, fn() -> Histogram>;

/// The series of requests that have the same labels.
struct Series {
    answered: ResponseLabels,
    count: Counter,
    /// Total duration, and duration excluding [`exclude_from_sli`]. `None` for watches, whose duration depends on the
    /// client.
    seconds: Option<[Histogram; 2]>,
}

/// The request metrics.
pub(crate) struct Requests {
    counts: Family<ResponseLabels, Counter>,
    durations: [Durations; 2],
    terminations: Family<ResponseLabels, Counter>,
    /// Keyed by the joined label values, so that a request need not allocate a label set.
    series: RwLock<platform::hash::HashMap<String, Series>>,
}

tokio::task_local! {
    static WAITED: Cell<Duration>;
}

/// Runs `work` and excludes its time from the SLI duration. Used for webhooks and priority-and-fairness
/// queues.
pub(crate) async fn exclude_from_sli<T>(work: impl Future<Output = T>) -> T {
    let begun = Instant::now();
    let result = work.await;
    let _ = WAITED.try_with(|waited| waited.set(waited.get() + begun.elapsed()));
    result
}

/// Runs a request and also returns the time it spent in [`exclude_from_sli`].
pub(crate) async fn with_excluded_time<T>(work: impl Future<Output = T>) -> (T, Duration) {
    WAITED.scope(Cell::default(), async { (work.await, WAITED.with(Cell::get)) }).await
}

impl Requests {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let durations = || Durations::new_with_constructor(|| Histogram::new(BUCKETS));
        let requests = Self {
            counts: Family::default(),
            durations: [durations(), durations()],
            terminations: Family::default(),
            series: RwLock::default(),
        };
        // The library adds `_total` to counters.
        registry.register(
            "apiserver_request",
            "Requests by verb, resource and code",
            requests.counts.clone(),
        );
        let [all, own] = requests.durations.clone();
        let help = "Seconds until the start of the response, by verb and resource";
        registry.register("apiserver_request_duration_seconds", help, all);
        let help = "Response latency in seconds, excluding webhooks and priority-and-fairness queues";
        registry.register("apiserver_request_sli_duration_seconds", help, own);
        let help = "Requests that were terminated in self-defense";
        registry.register("apiserver_request_terminations", help, requests.terminations.clone());
        requests
    }

    /// Records a completed request. `took` is its total duration and its duration excluding [`exclude_from_sli`];
    /// `known` is whether the resource exists; `verb` comes from [`verb_label`].
    pub(crate) fn observe(
        &self,
        verb: &str,
        info: &RequestInfo,
        known: bool,
        code: u16,
        took: [Duration; 2],
    ) {
        let labels = labels(verb, info, known, code);
        let count = |series: &Series| {
            series.count.inc();
            let seconds = series.seconds.iter().flatten().zip(took);
            seconds.for_each(|(seconds, took)| seconds.observe(took.as_secs_f64()));
        };
        let known = self.series.read();
        if let Some(series) = known.get(&labels) {
            return count(series);
        }
        drop(known);
        let mut known = self.series.write();
        count(known.entry(labels).or_insert_with_key(|labels| self.begin(labels)));
    }

    /// Counts a request that timed out or was rejected because of overload.
    pub(crate) fn terminated(&self, verb: &str, info: &RequestInfo, known: bool, code: u16) {
        self.terminations.get_or_create(&response_labels(&labels(verb, info, known, code))).inc();
    }

    fn begin(&self, labels: &str) -> Series {
        let answered = response_labels(labels);
        let lasts = answered.request.verb == "WATCH";
        let seconds = || self.durations.each_ref().map(|all| all.get_or_create(&answered.request).clone());
        Series {
            count: self.counts.get_or_create(&answered).clone(),
            seconds: (!lasts).then(seconds),
            answered,
        }
    }

    /// Removes the series of resources that are no longer served. `is_served` gets the group, the version and the resource.
    pub(crate) fn retain(&self, is_served: impl Fn(&str, &str, &str) -> bool) {
        let mut known = self.series.write();
        known.retain(|_, Series { answered, .. }| {
            let Labels { group, version, resource, .. } = &answered.request;
            let stays = resource.is_empty() || is_served(group, version, resource);
            if !stays {
                self.counts.remove(answered);
                self.terminations.remove(answered);
                self.durations.iter().for_each(|all| _ = all.remove(&answered.request));
            }
            stays
        });
    }
}

/// The `verb` label: the HTTP method, except for LIST, WATCH and APPLY.
pub(crate) fn verb_label(info: &RequestInfo, applies: bool) -> &'static str {
    match info.verb {
        "get" | "head" => "GET",
        "list" => "LIST",
        "watch" => "WATCH",
        "create" | "post" => "POST",
        "update" | "put" => "PUT",
        "patch" if applies => "APPLY",
        "patch" => "PATCH",
        "delete" | "deletecollection" => "DELETE",
        _ => "other",
    }
}

fn response_labels(labels: &str) -> ResponseLabels {
    let mut labels = labels.split('\0').map(str::to_owned);
    let mut next = || labels.next().unwrap_or_default();
    let request = Labels {
        verb: next(),
        group: next(),
        version: next(),
        resource: next(),
        subresource: next(),
        scope: next(),
        component: "apiserver",
    };
    ResponseLabels { request, code: next() }
}

/// The labels of a request, in the order of [`Labels`].
fn labels(verb: &str, info: &RequestInfo, known: bool, code: u16) -> String {
    let scope = match (info.name.is_empty() && info.verb != "create", info.namespace.is_empty()) {
        (false, _) => "resource",
        (_, false) => "namespace",
        _ => "cluster",
    };
    let [group, version, resource, subresource] =
        [&info.group, &info.version, &info.resource, &info.subresource].map(String::as_str);
    let attributes = if known { [group, version, resource, subresource, scope] } else { [""; 5] };
    let mut text = String::with_capacity(96);
    for label in [verb].iter().chain(&attributes) {
        text.push_str(label);
        text.push('\0');
    }
    text.push_str(itoa::Buffer::new().format(code));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(verb: &'static str, resource: &str) -> RequestInfo {
        let (group, resource) = ("example.com".to_owned(), resource.to_owned());
        RequestInfo { verb, is_resource: true, group, resource, ..RequestInfo::default() }
    }

    fn lines(registry: &Registry, wanted: &str) -> Vec<String> {
        let text = serve::metrics::text(registry).unwrap();
        text.lines().filter(|line| line.contains(wanted)).map(str::to_owned).collect()
    }

    #[test]
    fn series_are_removed_with_their_resource() {
        let mut registry = Registry::default();
        let requests = Requests::new(&mut registry);
        for (verb, resource) in [("get", "things"), ("watch", "things"), ("get", "others")] {
            let info = request(verb, resource);
            for _ in 0..2 {
                requests.observe(verb_label(&info, false), &info, true, 200, [Duration::ZERO; 2]);
            }
        }
        let others = lines(&registry, "others").len();
        assert!(lines(&registry, "things").len() > others && others > 2);
        let remove_things = || requests.retain(|_, _, resource| resource == "others");
        remove_things();
        // This request was in flight.
        requests.observe("LIST", &request("list", "things"), true, 200, [Duration::ZERO; 2]);
        remove_things();
        assert_eq!((lines(&registry, "things").len(), lines(&registry, "others").len()), (0, others));
        assert_eq!(requests.series.read().len(), 1);
    }

    /// Checks the series that the rules of kubernetes-mixin select.
    #[test]
    fn series_used_by_kubernetes_mixin_are_exported() {
        let mut registry = Registry::default();
        let requests = Requests::new(&mut registry);
        let seconds = |whole, own| [whole, own].map(Duration::from_secs);
        for (verb, applies, name) in [("create", false, ""), ("patch", true, "a"), ("list", false, "")] {
            let info = RequestInfo { name: name.into(), ..request(verb, "things") };
            requests.observe(verb_label(&info, applies), &info, true, 200, seconds(7, 1));
        }
        let rest = "group=\"example.com\",version=\"\",resource=\"things\",subresource=\"\"";
        let one = |name: &str, wanted: &str| {
            let found = lines(&registry, wanted).into_iter().filter(|line| line.starts_with(name));
            found.collect::<Vec<_>>()
        };
        for (verb, scope) in [("POST", "resource"), ("APPLY", "resource"), ("LIST", "cluster")] {
            let labels = format!("{{verb=\"{verb}\",{rest},scope=\"{scope}\",component=\"apiserver\"");
            assert_eq!(
                one("apiserver_request_total", &labels),
                [format!("apiserver_request_total{labels},code=\"200\"}} 1")]
            );
            let within = |name: &str| {
                let found = one(&format!("{name}_bucket"), &format!("\"{verb}\""));
                found.iter().any(|line| line.contains("le=\"1.0\"") && line.ends_with(" 1"))
            };
            assert!(within("apiserver_request_sli_duration_seconds"));
            assert!(!within("apiserver_request_duration_seconds"));
        }
    }

    #[tokio::test]
    async fn waiting_time_is_measured_separately() {
        let work = async {
            exclude_from_sli(std::future::ready(())).await;
            std::thread::sleep(Duration::from_millis(2));
            exclude_from_sli(async { std::thread::sleep(Duration::from_millis(20)) }).await;
        };
        let ((), waited) = with_excluded_time(work).await;
        assert!(waited >= Duration::from_millis(20), "{waited:?}");
        exclude_from_sli(std::future::ready(())).await;
    }
}
