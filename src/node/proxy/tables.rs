//! The tables of one name, one for each IP family of the cluster.

use std::sync::Arc;
use std::time::Duration;

use client::Recorder;
use meta::network::Family;

use crate::Error;
use crate::nft::{Applied, KernelTable};
use crate::notices::Notices;
use crate::quarantine::{Quarantine, Source};
use crate::table::Table;

/// The shortest and the longest time between two checks that the tables are still in the kernel.
const MIN_CHECK_PERIOD: Duration = Duration::from_millis(20);
const CHECK_PERIOD: Duration = Duration::from_secs(10);

pub(crate) struct Tables(Vec<(Family, KernelTable, Quarantine)>);

impl Tables {
    pub(crate) fn new(families: &[Family], recorder: &Recorder) -> Self {
        let of = |family: &Family| (*family, KernelTable::default(), Quarantine::new(recorder.clone()));
        Self(families.iter().map(of).collect())
    }

    /// Applies each family's table as [`Quarantine::apply`] does, even if another has failed. Returns the most that was
    /// applied of any, and each family's extra value.
    pub(crate) async fn apply<K: Source, T>(
        &mut self,
        objects: &[Arc<K>],
        plan: impl Fn(Family, &[Arc<K>]) -> (Table, T),
    ) -> Result<(Applied, Vec<(Family, T)>), Error> {
        let (mut most, mut values) = (Applied::Nothing, Vec::new());
        for (family, kernel, quarantine) in &mut self.0 {
            let outcome = quarantine.apply(kernel, objects.to_vec(), |some| plan(*family, some)).await;
            values.push(outcome.map(|(applied, value)| {
                most = most.max(applied);
                (*family, value)
            }));
        }
        Ok((most, values.into_iter().collect::<Result<_, _>>()?))
    }

    /// See [`KernelTable::patch`].
    pub(crate) async fn patch(&mut self, old: &Table, new: Table) -> bool {
        let Some((_, kernel, _)) = self.0.iter_mut().find(|(family, ..)| *family == new.family) else {
            return false;
        };
        kernel.patch(old, new).await
    }

    /// Waits until [`KernelTable::check`] fails for a table.
    pub(crate) async fn wait_until_lost(&mut self) {
        // The subscription ends with the wait, so the kernel need not report our own large transactions.
        let notices = Notices::of_nftables();
        while self.0.iter_mut().map(|(_, kernel, _)| kernel.check()).filter(|is_intact| !is_intact).count()
            == 0
        {
            tokio::time::sleep(MIN_CHECK_PERIOD).await;
            let _ = tokio::time::timeout(CHECK_PERIOD, notices.next()).await;
        }
    }
}
