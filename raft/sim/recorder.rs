//! Records the clients' calls and watches as a history for `guarantees`, and hashes all events into a trace.
//!
//! Invariant: a simulation does one thing at a time and numbers its events. The numbers are the history's times,
//! because many events share one simulated moment.

use guarantees::history::{Answer, Call, History, Mark, MemberEvent, Request, Watch, WatchResponse};
use std::{
    collections::BTreeSet,
    fmt::Debug,
    hash::{DefaultHasher, Hash, Hasher},
    time::Duration,
};

/// The history of a run so far.
#[derive(Default)]
pub(super) struct Recorder {
    /// The calls are in the order in which they began. One that has not returned has an unknown outcome.
    pub(super) history: History,
    /// The simulated time at which each call began.
    starts: Vec<Duration>,
    /// The calls whose clients are still waiting.
    pub(super) pending_calls: BTreeSet<usize>,
    /// The watches whose clients are still reading.
    pub(super) open_watches: BTreeSet<usize>,
    /// For each watch, the revision up to which it has caught up.
    pub(super) watched_up_to: Vec<i64>,
    clock: u64,
    trace: DefaultHasher,
}

impl Recorder {
    /// Adds an event to the trace and returns its number.
    pub(super) fn tick(&mut self, what: &impl Debug) -> u64 {
        let now = simulation::elapsed();
        self.clock += 1;
        let text = format!("{what:?}");
        (now, &text).hash(&mut self.trace);
        if super::is_tracing() {
            eprintln!("{:6} {:9.3} {text}", self.clock, now.as_secs_f64());
        }
        self.clock
    }

    /// A hash of all events.
    pub(super) fn trace(&self) -> u64 {
        self.trace.finish()
    }

    /// The calls that began after event number `since`, newest first.
    pub(super) fn calls_since(&self, since: u64) -> impl Iterator<Item = &Call> {
        self.history.calls.iter().rev().take_while(move |call| call.invoked > since)
    }

    /// All calls, each with the simulated time at which it began.
    pub(super) fn calls_with_start(&self) -> impl Iterator<Item = (&Call, Duration)> {
        self.history.calls.iter().zip(self.starts.iter().copied())
    }

    /// Records that all further calls to `member` reach a new process.
    pub(super) fn member_started(&mut self, member: usize) {
        self.history.marks.push(Mark { at: self.clock + 1, member, what: MemberEvent::Started });
    }

    /// Records a request and returns the index of its call.
    pub(super) fn begin_call(&mut self, client: usize, member: usize, request: Request) -> usize {
        let index = self.history.calls.len();
        let invoked = self.tick(&("call", index, member, &request));
        let answer = Answer::Unknown { text: "no response".into() };
        self.history.calls.push(Call { client, member, invoked, returned: u64::MAX, request, answer });
        self.starts.push(simulation::elapsed());
        self.pending_calls.insert(index);
        index
    }

    pub(super) fn end_call(&mut self, index: usize, answer: Answer) {
        let returned = self.tick(&("ended", index, &answer));
        let call = &mut self.history.calls[index];
        (call.returned, call.answer) = (returned, answer);
    }

    /// Records a watch with the response that created it, and returns its index.
    pub(super) fn begin_watch(&mut self, mut watch: Watch, created: WatchResponse) -> usize {
        let index = self.history.watches.len();
        let first = if watch.start == 0 { created.revision + 1 } else { watch.start };
        watch.invoked = self.tick(&("watch", index, watch.member, first, &watch.span));
        watch.responses.push(WatchResponse { at: watch.invoked, ..created });
        self.history.watches.push(watch);
        self.open_watches.insert(index);
        self.watched_up_to.push(first - 1);
        index
    }

    pub(super) fn watch_response(&mut self, index: usize, mut response: WatchResponse) {
        response.at = self.tick(&("watch response", index, &response));
        let up_to = &mut self.watched_up_to[index];
        *up_to = response.covered_revision().unwrap_or_default().max(*up_to);
        self.history.watches[index].responses.push(response);
    }
}
