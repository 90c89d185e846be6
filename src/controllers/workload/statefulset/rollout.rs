//! Rolling update of a StatefulSet: selects the outdated pods to replace next.
//!
//! Invariants:
//! - An update makes at most `maxUnavailable` pods unavailable, starting with the highest ordinal.
//! - An outdated pod that is already unavailable is replaced without waiting, so a corrected template repairs a stuck
//!   rollout.

/// A pod, as far as an update is concerned.
#[derive(Clone, Copy, Debug)]
pub(super) struct Replica {
    pub(super) ordinal: i32,
    /// It is to be replaced: its template is an old one, and it is in the part of the set that is updated.
    pub(super) stale: bool,
    /// It serves, and has done so for minReadySeconds.
    pub(super) available: bool,
    /// It is being deleted.
    pub(super) going: bool,
}

/// The ordinals to replace now, from pods in ascending order and the number of those that are still missing.
/// `broken_only`: while the set is not complete, available pods stay.
pub(super) fn replace(replicas: &[Replica], missing: i32, limit: i32, broken_only: bool) -> Vec<i32> {
    let down = |r: &&Replica| r.going || !r.available;
    let count = |list: usize| i32::try_from(list).unwrap_or(i32::MAX).saturating_add(missing);
    let mut unavailable = count(replicas.iter().filter(down).count());
    // Those that are unavailable and will be better without our doing: they are new, or about to be.
    let mut coming = count(replicas.iter().filter(down).filter(|r| r.going || !r.stale).count());
    let mut chosen = Vec::new();
    for replica in replicas.iter().rev().filter(|r| r.stale && !r.going) {
        let allowed = if replica.available { !broken_only && unavailable < limit } else { coming < limit };
        if allowed {
            coming += 1;
            unavailable += i32::from(replica.available);
            chosen.push(replica.ordinal);
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A letter for each pod: capital if its template is new; a: available, u: not, g: going.
    fn replicas(text: &str) -> Vec<Replica> {
        let one = |(ordinal, letter): (usize, char)| Replica {
            ordinal: i32::try_from(ordinal).unwrap(),
            stale: letter.is_lowercase(),
            available: letter.eq_ignore_ascii_case(&'a'),
            going: letter.eq_ignore_ascii_case(&'g'),
        };
        text.chars().enumerate().map(one).collect()
    }

    #[test]
    fn who_is_replaced() {
        let check = |text: &str, missing, limit, broken_only, expect: &[i32]| {
            assert_eq!(replace(&replicas(text), missing, limit, broken_only), expect, "{text}");
        };
        check("aaa", 0, 1, false, &[2]);
        check("aaa", 0, 2, false, &[2, 1]);
        check("aaA", 0, 1, false, &[1]);
        check("aaU", 0, 1, false, &[]);
        check("aag", 0, 1, false, &[]);
        check("aa", 1, 1, false, &[]);
        check("AAA", 0, 1, false, &[]);
        // A pod that does not serve is replaced before those that do.
        check("aua", 0, 1, false, &[1]);
        check("aau", 0, 1, true, &[2]);
        check("uuu", 0, 1, false, &[2]);
        check("uuu", 0, 2, false, &[2, 1]);
        // But not while another one is on its way.
        check("uaU", 0, 1, false, &[]);
        check("uag", 0, 1, false, &[]);
        check("uaU", 0, 2, false, &[0]);
        check("aaa", 0, 3, true, &[]);
    }
}
