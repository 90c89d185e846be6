//! Counts the rare paths that a run reaches, by their log messages. Some are events at which a fault can strike.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::LazyLock;

use tokio::sync::watch;
use tracing::Subscriber;
use tracing::field::Field;
use tracing_subscriber::layer::{Context, Layer};

use crate::plan::Event;

/// A part of each message, and its event.
const PATHS: [(&str, Option<Event>); 16] = [
    ("leadership changed", Some(Event::Election)),
    ("the leader's host is silent", Some(Event::Election)),
    ("the leader's process has died", Some(Event::Election)),
    ("transferred leadership", None),
    ("no reachable voter to transfer", None),
    ("installing a snapshot", Some(Event::Snapshot)),
    ("changing the membership", Some(Event::MemberChange)),
    ("completed an interrupted membership change", None),
    ("this member rejoins under a new ID", None),
    ("cannot get a new member ID", None),
    ("raised the alarm NOSPACE", None),
    ("this member waits for free space", None),
    ("lost the watch on the store", None),
    ("listing the store again", None),
    ("lost leadership, back to standby", None),
    ("could not release the lease", None),
];

static COUNTS: LazyLock<watch::Sender<[u64; PATHS.len()]>> = LazyLock::new(watch::Sender::default);

/// The layer of the log that counts.
pub(super) struct Counter;

impl<S: Subscriber> Layer<S> for Counter {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        event.record(&mut |field: &Field, value: &dyn Debug| {
            let Some(message) = (field.name() == "message").then(|| format!("{value:?}")) else { return };
            if let Some(index) = PATHS.iter().position(|(part, _)| message.contains(part)) {
                COUNTS.send_modify(|counts| counts[index] += 1);
            }
        });
    }
}

pub(super) fn counts() -> BTreeMap<String, u64> {
    PATHS.iter().map(|(part, _)| (*part).into()).zip(*COUNTS.borrow()).collect()
}

/// Returns when an event next occurs on any host.
pub(super) async fn next(event: Event) {
    let count = |counts: &[u64]| -> u64 {
        PATHS.iter().zip(counts).filter(|(path, _)| path.1 == Some(event)).map(|(_, count)| count).sum()
    };
    let before = count(&*COUNTS.borrow());
    // The sender is never dropped.
    let _ = COUNTS.subscribe().wait_for(|counts| count(counts) > before).await;
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_product_has_each_message() {
        for (part, _) in super::PATHS {
            let mut grep = std::process::Command::new("grep");
            grep.args(["-rqF", "--include=*.rs", part, "../raft", "../src"]);
            assert!(grep.current_dir(env!("CARGO_MANIFEST_DIR")).status().unwrap().success(), "{part}");
        }
    }
}
