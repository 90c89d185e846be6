//! Removes the data of deleted local volumes when they expire, and earlier if their disk runs short.

use std::{path::Path, sync::Arc, time::Duration};

use jiff::Timestamp;

use super::MONITORING_INTERVAL;
use crate::{
    config::thresholds::{Signal, Threshold},
    context::Context,
    node::machine,
    os::blocking,
    volume::local,
};

/// A disk is short this many percent of its size before an eviction threshold is met.
const MARGIN_PERCENT: u64 = 5;
/// The longest wait for a removal. One that takes longer goes on in the background.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs until dropped.
pub(super) async fn run(context: Arc<Context>, thresholds: Vec<Threshold>) {
    loop {
        tokio::time::sleep(MONITORING_INTERVAL).await;
        purge(&context, &thresholds).await;
    }
}

pub(super) async fn purge(context: &Context, thresholds: &[Threshold]) {
    let (root, thresholds) = (context.config.root.clone(), thresholds.to_vec());
    let is_short = move |path: &Path| {
        is_short(&thresholds, [Signal::Nodefs, Signal::Imagefs], machine::disk(path))
            || is_short(&thresholds, [Signal::NodefsInodes, Signal::ImagefsInodes], machine::inodes(path))
    };
    let all = local::folder(&root, "");
    let purged =
        blocking::call(&all, "purge", TIMEOUT, move |_| local::purge(&root, Timestamp::now(), is_short));
    if let Err(error) = purged.await.flatten() {
        tracing::warn!(%error, "the data of deleted local volumes are not removed yet");
    }
}

/// `level` is the free and the total amount of what `signals` measure.
fn is_short(thresholds: &[Threshold], signals: [Signal; 2], level: Option<(u64, u64)>) -> bool {
    let Some((free, total)) = level else { return false };
    let mut relevant = thresholds.iter().filter(|threshold| signals.contains(&threshold.signal));
    let spare = free.checked_sub(total / 100 * MARGIN_PERCENT);
    spare.is_none_or(|spare| relevant.any(|threshold| threshold.is_met(spare, total, true)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::thresholds::{Settings, Thresholds};

    #[test]
    fn a_disk_is_short_well_before_pods_are_evicted() {
        let hard =
            [("nodefs.available", "10%"), ("imagefs.available", "15%"), ("memory.available", "90%")].into();
        let thresholds = Thresholds::new(&Settings { hard, ..Settings::default() }).unwrap().list(false);
        let check = |thresholds: &[Threshold], free| {
            is_short(thresholds, [Signal::Nodefs, Signal::Imagefs], Some((free, 1000)))
        };
        assert_eq!([190, 210].map(|free| check(&thresholds, free)), [true, false]);
        assert_eq!([40, 60].map(|free| check(&[], free)), [true, false]);
    }
}
