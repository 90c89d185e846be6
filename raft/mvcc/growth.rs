//! Estimates how many bytes a command would add, before it is proposed. A transaction counts for its larger branch.

use crate::mvcc::{
    command::{Command, Op, Put, Txn},
    index::Index,
    usage::{LEASE_BYTES, record_bytes},
};
use std::collections::BTreeSet;

/// The bytes that a command adds at most, whatever the state.
pub(crate) fn at_most(command: &Command) -> u64 {
    of_live_data(&Index::default(), command)
}

/// The bytes by which a command would make the live data grow; 0 if they would stay the same or shrink.
pub(crate) fn of_live_data(index: &Index, command: &Command) -> u64 {
    let bytes = match command {
        Command::Put(put) => of_put(index, put),
        Command::Txn(txn) => of_txn(index, txn, &mut BTreeSet::new()),
        Command::Grant { .. } => return LEASE_BYTES,
        _ => 0,
    };
    u64::try_from(bytes).unwrap_or(0)
}

fn of_put(index: &Index, put: &Put) -> i64 {
    let old = index.live_bytes(&put.key);
    let new = if put.ignore_value && old > 0 { old } else { record_bytes(&put.key, &put.value) };
    i64::from(new) - i64::from(old)
}

/// A deletion of a single key is credited once; `deleted` has the keys that were credited already.
fn of_txn<'a>(index: &Index, txn: &'a Txn, deleted: &mut BTreeSet<&'a [u8]>) -> i64 {
    let mut of_branch = |ops: &'a [Op]| -> i64 {
        let of_op = |op: &'a Op| match op {
            Op::Put(put) => of_put(index, put),
            Op::Txn(inner) => of_txn(index, inner, deleted),
            Op::Delete(delete) if delete.end.is_empty() && deleted.insert(&delete.key) => {
                -i64::from(index.live_bytes(&delete.key))
            }
            Op::Delete(_) | Op::Range(_) => 0,
        };
        ops.iter().map(of_op).sum()
    };
    of_branch(&txn.success).max(of_branch(&txn.failure))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::{command::Delete, revision::Revision};

    #[test]
    fn only_what_a_command_adds_to_the_live_data_counts() {
        let mut index = Index::default();
        index.put(b"a", &[0; 100], Revision { main: 2, sub: 0 }, None);
        let put = |key: &'static str, bytes| {
            Op::Put(Put { key: key.into(), value: vec![0; bytes].into(), ..Put::default() })
        };
        let delete = || Op::Delete(Delete { key: "a".into(), ..Delete::default() });
        let txn = |success, failure| Txn { compare: Vec::new(), success, failure };
        let check = |txn: Txn, expect: (u64, u64)| {
            let command = Command::Txn(txn);
            assert_eq!((of_live_data(&index, &command), at_most(&command)), expect, "{command:?}");
        };
        check(txn(vec![put("a", 100)], vec![]), (0, 133));
        check(txn(vec![put("a", 1)], vec![]), (0, 34));
        check(txn(vec![put("a", 101)], vec![]), (1, 134));
        check(txn(vec![put("a", 90), put("b", 0)], vec![]), (23, 156));
        check(txn(vec![put("a", 1)], vec![Op::Txn(txn(vec![], vec![put("b", 7)]))]), (40, 40));
        check(txn(vec![delete(), put("b", 100)], vec![]), (0, 133));
        check(txn(vec![delete(), delete(), put("b", 200)], vec![]), (100, 233));
        check(txn(vec![delete()], vec![put("b", 100)]), (133, 133));
    }
}
