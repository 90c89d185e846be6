//! Simulates a power loss for the file `log.mark` (`storage/durable_mark.rs`): any version written since the
//! file's last sync may survive.

use super::world::World;
use std::path::Path;

/// Records a write of a mark file.
pub(crate) fn written(path: &Path, bytes: Vec<u8>) {
    if let Some(world) = World::current() {
        world.marks.borrow_mut().entry(path.into()).or_default().push(bytes);
    }
}

/// Records a sync: only the last version can survive now.
pub(crate) fn synced(path: &Path) {
    if let Some(world) = World::current()
        && let Some(written) = world.marks.borrow_mut().get_mut(path)
    {
        written.drain(..written.len().saturating_sub(1));
    }
}

impl World {
    /// Simulates a power loss for the mark file of `host`. `keep` selects which version survives.
    pub(super) fn cut_mark(&self, host: usize, keep: u64) {
        let path = self.data_dir(host).join("member/log.mark");
        let mut marks = self.marks.borrow_mut();
        let Some(written) = marks.get_mut(&path).filter(|written| !written.is_empty()) else { return };
        let index = usize::try_from(keep % written.len() as u64).unwrap_or_default();
        *written = vec![written.swap_remove(index)];
        std::fs::write(path, &written[0]).unwrap();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::durable_mark::{Mark, Marker};

    /// The log is truncated and then grows a little. A power loss must not bring back the higher mark from
    /// before the truncation.
    #[test]
    fn a_power_cut_leaves_no_mark_beyond_the_log() {
        for keep in 0..6 {
            let folder = tempfile::tempdir().unwrap();
            let world = World::new(0, crate::sim::world::Scenario::Faults, folder.path());
            let path = world.data_dir(0).join("member/log.mark");
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            let mut marker = Marker::open(&path).unwrap();
            let raise =
                |marker: &mut Marker, last| marker.set(Mark { last: Some(last), vote: None }).unwrap();
            [5, 9].into_iter().for_each(|last| raise(&mut marker, last));
            marker.lower(7).unwrap();
            raise(&mut marker, 7);
            world.cut_mark(0, keep);
            let left = Marker::open(&path).unwrap().mark.last;
            assert!([Some(6), Some(7)].contains(&left), "{left:?}");
            world.end();
        }
    }
}
