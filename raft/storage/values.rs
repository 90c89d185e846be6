//! Reads key records from disk by revision, singly or in bulk.
//!
//! `mvcc/index.rs` and `mvcc/query.rs` choose the revisions. `consensus/state_machine.rs` writes and deletes
//! the records.

use crate::{
    mvcc::{
        command::KeyValue,
        record::{self, Reader, Record},
        revision::Revision,
        state::Values,
    },
    storage::{engine::Engine, schema::KV},
};
use std::{io, sync::Arc};

/// The records on disk. A caller that reads several must prevent their removal meanwhile.
pub(crate) struct Disk<'a>(pub(crate) &'a Engine);

impl Values for Disk<'_> {
    fn load(&self, revision: Revision) -> io::Result<Option<Arc<KeyValue>>> {
        let found = self.0.get(KV, &revision.to_bytes())?;
        found.map(|bytes| record::decode(&bytes).map(Arc::new)).transpose()
    }

    /// Reads in revision order, which is the order on disk, and with an iterator if most records are
    /// adjacent.
    fn records(&self, revisions: &[Revision]) -> io::Result<Vec<Option<Record>>> {
        let mut order: Vec<usize> = (0..revisions.len()).collect();
        order.sort_unstable_by_key(|place| revisions[*place]);
        let keys: Vec<[u8; 12]> = order.iter().map(|place| revisions[*place].to_bytes()).collect();
        let near = |pair: &&[usize]| revisions[pair[1]].main - revisions[pair[0]].main <= 1;
        let dense = order.windows(2).filter(near).count() * 4 >= order.len() * 3;
        let mut records = vec![None; revisions.len()];
        let mut reader = Reader::new(revisions.len());
        let keys: Vec<&[u8]> = keys.iter().map(<[u8; 12]>::as_slice).collect();
        let keep = &mut |at: usize, value: Option<&[u8]>| {
            records[order[at]] = value.map(|bytes| reader.read(bytes)).transpose()?;
            Ok(())
        };
        if dense {
            self.0.walk(KV, &keys, keep)?
        } else {
            self.0.get_all(KV, &keys, keep)?
        }
        Ok(records)
    }
}
