//! Checks linearizability by backtracking with memoization, after Wing and Gong, and Lowe.
//!
//! The verdict does not depend on revisions, which only order the attempts. If no linearization of the whole history is
//! found, single keys and short windows of all keys are searched, so that the violation names a small counterexample.
//! The limits are in steps, not time, so the verdict is the same on every machine; reaching one is a violation, not a
//! pass.
//!
//! A correct history takes about one step per request, because values are unique: a value cannot be overwritten while
//! an unplaced request has read it, and a write with unknown outcome is tried only where its value was read.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use super::operations::{self, ABSENT, Operation, UNCONSTRAINED, Value};
use super::search_state::SearchState;
use super::{Rule, Violation};
use crate::history::{Call, History};

/// The step limit of a search, in addition to one step per request.
const MAX_STEPS: usize = 200_000;
/// The step limit of all windows together.
const MAX_TOTAL_WINDOW_STEPS: usize = 1_000_000;
/// The step limit of one window.
const MAX_WINDOW_STEPS: usize = 20_000;
/// Requests in a window.
const WINDOW_SIZE: usize = 40;
/// Requests between the beginnings of windows.
const WINDOW_STRIDE: usize = 20;

pub(super) fn check(history: &History) -> Vec<Violation> {
    check_within(history, MAX_STEPS + history.calls.len())
}

/// Like `check`, with the given step limit for each search.
pub(super) fn check_within(history: &History, steps: usize) -> Vec<Violation> {
    let (operations, keys) = operations::operations(history);
    let hints: Vec<Hint> = history.calls.iter().map(hint).collect();
    let whole = Search::new(operations.clone(), &hints).run(vec![ABSENT; keys], &mut steps.clone());
    let Err(whole) = whole else { return Vec::new() };
    let mut found = parts(&operations, keys, &hints, steps);
    if !found.iter().any(|failure| failure.rule == Rule::Linearizable) {
        found.push(whole);
    }
    found.into_iter().map(|failure| failure.violation(history)).collect()
}

/// Searches each key separately, and windows of all keys. Returns the failures.
fn parts(operations: &[Operation], keys: usize, hints: &[Hint], steps: usize) -> Vec<Failure> {
    let one_key = |key: usize| {
        let parts = operations.iter().filter_map(|op| op.restrict_to(key)).collect();
        Search::new(parts, hints).run(vec![ABSENT; keys], &mut steps.clone())
    };
    let mut left = MAX_TOTAL_WINDOW_STEPS;
    let window = |window| {
        let mut budget = left.min(MAX_WINDOW_STEPS).min(steps);
        left -= budget;
        let verdict = Search::new(window, hints).run(vec![UNCONSTRAINED; keys], &mut budget);
        left += budget;
        verdict
    };
    let windows: Vec<_> = windows(operations).into_iter().map(window).collect();
    (0..keys).map(one_key).chain(windows).filter_map(Result::err).collect()
}

/// The order in which to try requests: by response revision, and writes before reads of the same revision.
type Hint = (i64, bool);

fn hint(call: &Call) -> Hint {
    (call.answer.revision().unwrap_or(i64::MAX), !call.answer.wrote())
}

/// Splits the history into short overlapping windows. Each window also includes the other writes that may
/// have taken effect during it, marked as uncertain.
fn windows(operations: &[Operation]) -> Vec<Vec<Operation>> {
    let (mut certain, maybe): (Vec<&Operation>, Vec<&Operation>) =
        operations.iter().partition(|op| op.certain);
    certain.sort_by_key(|op| op.invoked);
    let window = |first: usize| {
        let inside = &certain[first..certain.len().min(first + WINDOW_SIZE)];
        let begin = inside.iter().map(|op| op.invoked).min().unwrap_or_default();
        let end = inside.iter().map(|op| op.returned).max().unwrap_or_default();
        let (before, after) = (&certain[..first], &certain[first + inside.len()..]);
        let across = before.iter().chain(after).filter(|op| op.returned >= begin && op.invoked <= end);
        let maybe = maybe.iter().filter(|op| op.invoked <= end).map(|op| (*op).clone());
        let certain = inside.iter().map(|op| (*op).clone());
        certain.chain(across.flat_map(|op| op.uncertain_writes())).chain(maybe).collect()
    };
    (0..certain.len()).step_by(WINDOW_STRIDE).map(window).collect()
}

/// A failed search.
struct Failure {
    rule: Rule,
    /// The candidate calls at the deepest point, none of which could be placed.
    calls: Vec<usize>,
    /// The number of operations placed at that point.
    placed: usize,
}

impl Failure {
    fn violation(self, history: &History) -> Violation {
        let calls: Vec<_> = self.calls.iter().map(|call| &history.calls[*call]).collect();
        Violation::new(
            self.rule,
            format!("after {} requests none of these can be linearized next: {calls:?}", self.placed),
        )
    }
}

/// One level of the backtracking stack.
struct Frame {
    /// The operation that was placed, with what it overwrote.
    placed: Option<(usize, Vec<(usize, Value)>)>,
    /// The untried candidates. The last one is tried first.
    choices: Vec<usize>,
}

struct Search<'a> {
    /// The certain operations, then the uncertain ones, each sorted by invocation time.
    operations: Vec<Operation>,
    certain: usize,
    /// For each key and value, the uncertain operations that write it, by invocation time.
    writers: HashMap<(usize, Value), Vec<usize>>,
    /// Indexed by call.
    hints: &'a [Hint],
}

impl<'a> Search<'a> {
    fn new(operations: Vec<Operation>, hints: &'a [Hint]) -> Self {
        let mut operations = operations::relevant(operations);
        operations.sort_by_key(|op| (!op.certain, op.invoked));
        let certain = operations.partition_point(|op| op.certain);
        let mut writers: HashMap<_, Vec<usize>> = HashMap::new();
        for (index, operation) in operations.iter().enumerate().skip(certain) {
            operation.writes.iter().for_each(|cell| writers.entry(*cell).or_default().push(index));
        }
        Self { operations, certain, writers, hints }
    }

    fn hint(&self, index: usize) -> Hint {
        self.hints[self.operations[index].call]
    }

    /// Searches for a linearization from the state `start`. Each attempt decrements the step budget `budget`.
    fn run(&self, start: Vec<Value>, budget: &mut usize) -> Result<(), Failure> {
        let mut now = SearchState::new(&self.operations, self.certain, start);
        let mut visited = HashSet::new();
        let mut deepest = Failure { rule: Rule::Linearizable, calls: Vec::new(), placed: 0 };
        let mut stack = vec![Frame { placed: None, choices: self.choices(&now, &mut deepest) }];
        while let Some(frame) = stack.last_mut() {
            if now.is_complete() {
                return Ok(());
            }
            let Some(next) = frame.choices.pop() else {
                if let Some((index, before)) = stack.pop().and_then(|frame| frame.placed) {
                    now.undo(index, before);
                }
                continue;
            };
            match budget.checked_sub(1) {
                Some(left) => *budget = left,
                None => return Err(Failure { rule: Rule::Undecided, ..deepest }),
            }
            if !now.can_place(next) {
                continue;
            }
            let before = now.place(next);
            if visited.insert(now.fingerprint()) {
                stack.push(Frame { placed: Some((next, before)), choices: self.choices(&now, &mut deepest) });
            } else {
                now.undo(next, before);
            }
        }
        Err(deepest)
    }

    /// The candidates for the next position: operations invoked before the earliest response of an unplaced operation.
    /// Uncertain operations are included only if a candidate needs their write.
    fn choices(&self, now: &SearchState, deepest: &mut Failure) -> Vec<usize> {
        let (open, first) = now.open();
        if now.depth() > deepest.placed || deepest.calls.is_empty() {
            deepest.calls.clear();
            deepest.calls.extend(open.iter().map(|index| self.operations[*index].call));
            deepest.placed = now.depth();
        }
        let next = open.iter().copied().min_by_key(|index| self.hint(*index));
        let (mut choices, waiting): (Vec<usize>, Vec<usize>) =
            open.into_iter().partition(|index| now.reads_match(*index));
        choices.sort_by_key(|index| Reverse((self.hint(*index), self.operations[*index].returned)));
        // The caller tries this list from its end. So it tries first the uncertain writes that the likeliest
        // candidate needs, then the candidates that can be placed now, and last the uncertain writes that
        // other candidates need.
        let next = next.filter(|next| waiting.contains(next));
        let due = next.map(|next| self.needed(now, first, &[next])).unwrap_or_default();
        let mut all = self.needed(now, first, &waiting);
        all.append(&mut choices);
        all.retain(|index| !due.contains(index));
        all.extend(due);
        all
    }

    /// The uncertain operations that can be placed now and whose writes `waiting` needs, directly or transitively.
    fn needed(&self, now: &SearchState, first: u64, waiting: &[usize]) -> Vec<usize> {
        let mut wanted: Vec<(usize, Value)> =
            waiting.iter().flat_map(|index| now.unmatched_reads(*index)).collect();
        let mut found: Vec<usize> = Vec::new();
        let mut next_wanted = 0;
        while let Some(want) = wanted.get(next_wanted).copied() {
            next_wanted += 1;
            let writers = self.writers.get(&want).into_iter().flatten().copied();
            for index in writers.take_while(|index| self.operations[*index].invoked <= first) {
                if now.is_unplaced(index) && !found.iter().any(|other| self.equal(*other, index)) {
                    wanted.extend(now.unmatched_reads(index));
                    found.push(index);
                }
            }
        }
        found.retain(|index| now.reads_match(*index));
        // Conditional writes are tried first: their condition expires, while an unconditional write can still explain
        // a later read.
        found.sort_by_key(|index| self.operations[*index].reads.len());
        found
    }

    /// Whether two uncertain operations are interchangeable. Only the earlier one is then tried.
    fn equal(&self, one: usize, other: usize) -> bool {
        let (one, other) = (&self.operations[one], &self.operations[other]);
        (&one.reads, &one.writes) == (&other.reads, &other.writes)
    }
}
