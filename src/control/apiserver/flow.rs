//! API Priority and Fairness: prevents one client's requests from starving all others.
//!
//! A FlowSchema assigns each request to a priority level and a flow. Each level has a share of the server's
//! concurrency, counted in seats. Requests without a seat are queued, and a level serves its flows
//! round-robin. Exempt requests never wait, and seats are released however a request ends. Each level has as many
//! seats again for the Leases of leaders and nodes, which other requests cannot take.

pub(crate) mod dangling;
mod level;
mod schema;

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use api::{Object, meta::status::Status};
use http::HeaderValue;
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};

use crate::{
    bootstrap, heartbeat, metrics::flow::Counts, protocol::request::RequestInfo, server::Server,
    user::UserInfo, watchcache::Derived,
};
pub(crate) use level::Seats;
use level::{Level, Limits, Pool, RejectReason};
use schema::Schema;

const GROUP: &str = "flowcontrol.apiserver.k8s.io";
const KINDS: [&str; 2] = ["flowschemas", "prioritylevelconfigurations"];
/// The mandatory FlowSchema and level for requests that match no other schema.
const CATCH_ALL: &str = "catch-all";
/// A list request takes one seat per this many objects, up to [`MAX_SEATS`] seats.
const OBJECTS_PER_SEAT: usize = 100;
const MAX_SEATS: usize = 10;

/// The current FlowSchemas and levels.
#[derive(Default)]
pub(crate) struct FlowControl {
    pool: Arc<Pool>,
    plan: Derived<Plan, 2>,
}

#[derive(Default)]
struct Plan {
    /// Sorted by precedence; the first match wins.
    schemas: Vec<Row>,
    levels: BTreeMap<String, Seating>,
}

/// The seats of a limited priority level.
#[derive(Clone)]
struct Seating {
    shared: Arc<Level>,
    /// For heartbeats. These seats are outside the server's pool, so they are neither lent nor borrowed.
    reserved: Arc<Level>,
}

impl Seating {
    fn new(pool: &Arc<Pool>) -> Self {
        Self { shared: Level::new(pool.clone()), reserved: Level::new(Arc::default()) }
    }

    fn set(&self, limits: Limits) {
        self.shared.set(limits);
        self.reserved.set(Limits { seats: limits.seats.max(1), borrowed: 0, ..limits });
    }
}

struct Row {
    schema: Schema,
    /// `None` where requests are exempt.
    level: Option<Seating>,
    ids: Ids,
    dispatched: Counter,
    waiting: Gauge,
}

/// The response header values with the UIDs of the FlowSchema and the priority level.
pub(crate) type Ids = [HeaderValue; 2];

impl FlowControl {
    /// Waits until the request may run. Returns the UIDs of its schema and level even if it is rejected.
    pub(crate) async fn enter(
        &self,
        server: &Server,
        info: &RequestInfo,
        user: &UserInfo,
    ) -> (Option<Ids>, api::Result<Option<Seats>>) {
        let plan = self.plan(server);
        let matching = plan.schemas.iter().find(|row| row.schema.matches(user, info));
        let Some(row) = matching.or(plan.schemas.last()) else { return (None, Ok(None)) };
        let ids = Some(row.ids.clone());
        let Some(level) = &row.level else {
            row.dispatched.inc();
            return (ids, Ok(None));
        };
        let level = if heartbeat::is_own_lease(user, info) { &level.reserved } else { &level.shared };
        let max_wait = server.config().flags.queue_timeout();
        let width = width(info, || objects(server, info));
        let waiting = QueuedGuard::new(&row.waiting);
        let seats = level.enter(row.schema.flow(user, info), width, max_wait).await;
        drop(waiting);
        if seats.is_ok() {
            row.dispatched.inc();
        }
        let seats = seats.map_err(|refusal| {
            server.metrics().flow.rejected(row.schema.level(), &row.schema.name, refusal.reason());
            too_many_requests()
        });
        (ids, seats.map(Some))
    }

    /// The plan for the FlowSchemas and levels currently in the watch cache.
    fn plan(&self, server: &Server) -> Arc<Plan> {
        let shards = || KINDS.map(|plural| server.cache().shard(&server.resource(GROUP, plural)));
        self.plan.get(shards, |[schemas, levels], before| {
            let flags = &server.config().flags;
            self.pool
                .total
                .store(flags.max_requests_inflight + flags.max_mutating_requests_inflight, Relaxed);
            Plan::new(&schemas, &levels, &self.pool, before, &server.metrics().flow)
        })
    }
}

impl Plan {
    /// Builds a plan. `exempt` and `catch-all` always have their default spec, even if edited or deleted. If
    /// a kind has no objects at all, all its defaults apply. Levels that exist in `before` keep their running
    /// and queued requests.
    fn new(
        schemas: &[Arc<Object>],
        levels: &[Arc<Object>],
        pool: &Arc<Pool>,
        before: Option<&Self>,
        counts: &Counts,
    ) -> Self {
        let complete = |found: &[Arc<Object>], usual: Vec<Object>| -> Vec<Arc<Object>> {
            let is_mandatory = |one: &Object| matches!(one.name(), "exempt" | CATCH_ALL);
            let own = found.iter().filter(|one| !is_mandatory(one)).cloned();
            let usual =
                usual.into_iter().filter(|one| found.is_empty() || is_mandatory(one)).map(|mut one| {
                    let stored = found.iter().find(|stored| stored.name() == one.name());
                    one.set("metadata.uid", stored.map_or("", |stored| stored.uid()));
                    Arc::new(one)
                });
            own.chain(usual).collect()
        };
        let levels = complete(levels, bootstrap::flow::levels());
        let all: f64 = levels.iter().map(|level| shares(level)).sum();
        let mut lendable = 0;
        let limited = levels.iter().filter(|level| level.str_at("spec.type") != "Exempt").map(|object| {
            let name = object.name().to_owned();
            let (limits, lent) = limits(object, pool.total.load(Relaxed), all);
            lendable += lent;
            let level = before.and_then(|before| before.levels.get(&name).cloned());
            let level = level.unwrap_or_else(|| Seating::new(pool));
            counts.limit(&name, limits.seats);
            level.set(limits);
            (name, level)
        });
        let limited: BTreeMap<_, _> = limited.collect();
        pool.lendable.store(lendable, Relaxed);
        let uid =
            |name: &str| levels.iter().find(|level| level.name() == name).map_or("", |level| level.uid());
        let header = |uid: &str| HeaderValue::from_str(uid).unwrap_or(HeaderValue::from_static(""));
        let schemas = complete(schemas, bootstrap::flow::schemas());
        let mut schemas: Vec<Schema> = schemas.iter().filter_map(|object| Schema::read(object)).collect();
        schemas.sort_by(|one, other| one.order().cmp(&other.order()));
        // Ignore schemas whose level does not exist.
        schemas.retain(|schema| levels.iter().any(|level| level.name() == schema.level()));
        let row = |schema: Schema| Row {
            level: limited.get(schema.level()).cloned(),
            ids: [header(&schema.uid), header(uid(schema.level()))],
            dispatched: counts.dispatched(schema.level(), &schema.name),
            waiting: counts.waiting(schema.level()),
            schema,
        };
        Self { schemas: schemas.into_iter().map(row).collect(), levels: limited }
    }
}

/// The 429 error for a rejected request.
pub(crate) fn too_many_requests() -> Status {
    Status::too_many_requests("too many requests, please try again later", 1)
}

fn shares(level: &Object) -> f64 {
    let number = |path| level.i64_at(path).unwrap_or_default().max(0) as f64;
    number("spec.limited.nominalConcurrencyShares") + number("spec.exempt.nominalConcurrencyShares")
}

/// Computes a level's limits and the number of seats that it can lend. The level gets its share of the
/// `total` seats, rounded up; `all` is the sum of the shares of all levels.
fn limits(level: &Object, total: usize, all: f64) -> (Limits, usize) {
    let number = |path: &str| {
        let found = level.i64_at(&format!("spec.limited.{path}"));
        found.map(|number| usize::try_from(number).unwrap_or_default())
    };
    let queuing = |field: &str| number(&format!("limitResponse.queuing.{field}")).unwrap_or_default();
    let each = queuing("queueLengthLimit");
    let seats = (total as f64 * shares(level) / all.max(1.0)).ceil() as usize;
    let limits = Limits {
        seats,
        borrowed: number("borrowingLimitPercent")
            .map_or(total, |percent| seats.saturating_mul(percent) / 100),
        waiting: queuing("queues").saturating_mul(each),
        flow: queuing("handSize").saturating_mul(each),
    };
    (limits, seats * number("lendablePercent").unwrap_or_default().min(100) / 100)
}

/// The number of seats that a request takes. A list that does not select one name takes more seats the more
/// `objects` there are; any other request takes 1.
fn width(info: &RequestInfo, objects: impl FnOnce() -> usize) -> usize {
    if info.verb != "list" || !info.name.is_empty() {
        return 1;
    }
    objects().div_ceil(OBJECTS_PER_SEAT).clamp(1, MAX_SEATS)
}

/// The number of cached objects of a request's resource.
fn objects(server: &Server, info: &RequestInfo) -> usize {
    let catalog = server.catalog();
    let resource = catalog.stored(&info.group, &info.resource);
    resource.and_then(|resource| server.cache_of(resource).shard(resource)).map_or(0, |shard| shard.len())
}

impl RejectReason {
    fn reason(self) -> &'static str {
        match self {
            Self::ConcurrencyLimit => "concurrency-limit",
            Self::QueueFull => "queue-full",
            Self::TimeOut => "time-out",
        }
    }
}

/// Counts a request as queued until dropped.
struct QueuedGuard<'a>(&'a Gauge);

impl<'a> QueuedGuard<'a> {
    fn new(gauge: &'a Gauge) -> Self {
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for QueuedGuard<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_list_takes_seats_by_the_number_of_objects() {
        let seats = |verb: &'static str, name: &str, count: usize| {
            width(&RequestInfo { verb, name: name.into(), ..RequestInfo::default() }, || count)
        };
        let counts = [0, 100, 101, 900, 901, 150_000];
        assert_eq!(counts.map(|count| seats("list", "", count)), [1, 1, 2, 9, 10, 10]);
        for (verb, name) in [("list", "one"), ("get", "one"), ("watch", ""), ("create", "")] {
            assert_eq!(seats(verb, name, 150_000), 1, "{verb} {name}");
        }
    }

    #[test]
    fn levels_get_their_shares() {
        let (counts, pool) = (Counts::default(), Arc::<Pool>::default());
        pool.total.store(600, Relaxed);
        let plan = Plan::new(&[], &[], &pool, None, &counts);
        assert_eq!(pool.lendable.load(Relaxed), 24 + 24 + 49 + 220 + 24);
        assert_eq!((plan.schemas.len(), plan.levels.len()), (13, 7));
        let object = |value: serde_json::Value| Arc::new(Object::try_from(value).unwrap());
        let own = [object(json!({"metadata": {"name": "mine"}, "spec": {"type": "Limited", "limited":
            {"nominalConcurrencyShares": 15, "limitResponse": {"type": "Reject"}}}}))];
        let schema = |name: &str, level: &str| {
            object(json!({"metadata": {"name": name},
                "spec": {"matchingPrecedence": 5, "priorityLevelConfiguration": {"name": level}}}))
        };
        let plan = Plan::new(&[schema("a", "mine"), schema("b", "gone")], &own, &pool, Some(&plan), &counts);
        let names: Vec<&str> = plan.schemas.iter().map(|row| row.schema.name.as_str()).collect();
        assert_eq!(names, ["exempt", "a", CATCH_ALL]);
        // The remaining 5 shares belong to catch-all.
        let expect = Limits { seats: 450, borrowed: 600, ..Limits::default() };
        assert_eq!(limits(&own[0], 600, 20.0), (expect, 0));
    }
}
