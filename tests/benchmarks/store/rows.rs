//! The table of benchmarks: each row has a workload, a minimum number of operations, and goals.

use crate::faults::Fault;
use crate::load::Load;
use crate::memory::Fill;
use crate::op::Op;
use crate::sample::Figure;
use crate::watchers::Watch;

/// One benchmark case: a workload and its performance goals.
pub(crate) struct Row {
    /// The name on the command line.
    pub(crate) name: &'static str,
    /// The description that `--list` prints.
    pub(crate) text: &'static str,
    pub(crate) work: Workload,
    /// The minimum number of operations for a valid measurement.
    pub(crate) least: f64,
    pub(crate) goals: &'static [Goal],
}

/// Kinds of work.
#[derive(Clone, Copy)]
pub(crate) enum Workload {
    Load(Load),
    Watch(Watch),
    Fault(Fault),
    Memory(Fill),
}

/// A figure and its bound.
pub(crate) struct Goal {
    pub(crate) figure: Figure,
    pub(crate) bound: Bound,
}

/// A bound on a figure.
#[derive(Clone, Copy)]
pub(crate) enum Bound {
    /// At least this multiple of etcd's figure.
    AtLeast(f64),
    /// At most this multiple of etcd's figure.
    AtMost(f64),
    /// At most this absolute value.
    Below(f64),
}

const fn goal(figure: Figure, bound: Bound) -> Goal {
    Goal { figure, bound }
}

const fn load(op: Op, clients: usize, keys: usize) -> Workload {
    Workload::Load(Load { op, clients, keys })
}

/// Value sizes.
const SMALL_VALUE: usize = 256;
const LARGE_VALUE: usize = 1024;

/// Without a fault there should be no election.
const NO_ELECTIONS: Goal = goal(Figure::Elections, Bound::Below(0.0));

/// All rows.
pub(crate) const ROWS: &[Row] = &[
    Row {
        name: "puts-1",
        text: "puts of 256 B, 1 client",
        work: load(Op::Put(SMALL_VALUE), 1, 0),
        least: 500.0,
        goals: &[goal(Figure::P50, Bound::AtMost(0.5)), NO_ELECTIONS],
    },
    Row {
        name: "puts-1000",
        text: "puts of 256 B, 1,000 clients",
        work: load(Op::Put(SMALL_VALUE), 1000, 0),
        least: 5000.0,
        goals: &[goal(Figure::Rate, Bound::AtLeast(2.5)), NO_ELECTIONS],
    },
    Row {
        name: "gets",
        text: "linearizable gets of 256 B, 256 clients",
        work: load(Op::Get, 256, 10_000),
        least: 5000.0,
        goals: &[goal(Figure::Rate, Bound::AtLeast(3.0)), NO_ELECTIONS],
    },
    Row {
        name: "txns",
        text: "transactions (compare mod revision, put 1 KiB), 256 clients",
        work: load(Op::Txn(LARGE_VALUE), 256, 0),
        least: 2000.0,
        goals: &[goal(Figure::Rate, Bound::AtLeast(3.0)), NO_ELECTIONS],
    },
    Row {
        name: "range",
        text: "range of 500 in a prefix of 100,000 keys, 16 clients",
        work: load(Op::Range(500), 16, 100_000),
        least: 50.0,
        goals: &[goal(Figure::Rate, Bound::AtLeast(30.0)), NO_ELECTIONS],
    },
    Row {
        name: "watch",
        text: "1,000 watchers on one prefix, 50 writes/s",
        work: Workload::Watch(Watch { watchers: 1000, per_second: 50 }),
        least: 100_000.0,
        goals: &[goal(Figure::P99, Bound::AtMost(0.2)), NO_ELECTIONS],
    },
    Row {
        name: "kill",
        text: "kill -9 of the leader: longest gap of a writing client",
        work: Workload::Fault(Fault::Kill),
        least: 100.0,
        goals: &[goal(Figure::Gap, Bound::Below(300.0))],
    },
    Row {
        name: "stop",
        text: "clean stop of the leader: longest gap of a writing client",
        work: Workload::Fault(Fault::Stop),
        least: 100.0,
        goals: &[goal(Figure::Gap, Bound::Below(50.0))],
    },
    Row {
        name: "memory",
        text: "memory of a member after 250,000 puts of 1 KiB over 100,000 keys, compacted",
        work: Workload::Memory(Fill { puts: 250_000, keys: 100_000, value: LARGE_VALUE }),
        least: 250_000.0,
        goals: &[goal(Figure::Resident, Bound::AtMost(0.5)), NO_ELECTIONS],
    },
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique() {
        let names: std::collections::BTreeSet<_> = ROWS.iter().map(|row| row.name).collect();
        assert_eq!(names.len(), ROWS.len());
    }
}
