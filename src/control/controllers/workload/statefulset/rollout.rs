//! Rolling update of a StatefulSet: selects the outdated pods to replace next.
//!
//! Invariants:
//! - An update makes at most `maxUnavailable` pods unavailable, starting with the highest ordinal.
//! - An outdated pod that is already unavailable is replaced without waiting, so a corrected template repairs a stuck
//!   rollout.

/// The state of a pod that a rolling update depends on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Replica {
    pub(super) ordinal: i32,
    /// Whether the pod must be replaced: it has an old revision, and is not below the partition.
    pub(super) stale: bool,
    /// Whether the pod has been ready for minReadySeconds.
    pub(super) available: bool,
    /// Whether the pod is being deleted.
    pub(super) terminating: bool,
}

/// The ordinals to replace now, given the pods in ascending order and the number of missing pods. With `broken_only`,
/// which applies while the set is incomplete, available pods are kept.
pub(super) fn replace(replicas: &[Replica], missing: i32, limit: i32, broken_only: bool) -> Vec<i32> {
    let down = |r: &&Replica| r.terminating || !r.available;
    let count = |list: usize| i32::try_from(list).unwrap_or(i32::MAX).saturating_add(missing);
    let mut unavailable = count(replicas.iter().filter(down).count());
    // Unavailable pods that need no action, because they are updated already or are being replaced.
    let mut coming = count(replicas.iter().filter(down).filter(|r| r.terminating || !r.stale).count());
    let mut chosen = Vec::new();
    for replica in replicas.iter().rev().filter(|r| r.stale && !r.terminating) {
        let allowed = if replica.available { !broken_only && unavailable < limit } else { coming < limit };
        if allowed {
            coming = coming.saturating_add(1);
            unavailable += i32::from(replica.available);
            chosen.push(replica.ordinal);
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A letter for each pod: upper case if it is updated; a: available, u: unavailable, g: terminating.
    fn replicas(text: &str) -> Vec<Replica> {
        let one = |(ordinal, letter): (usize, char)| Replica {
            ordinal: i32::try_from(ordinal).unwrap(),
            stale: letter.is_lowercase(),
            available: letter.eq_ignore_ascii_case(&'a'),
            terminating: letter.eq_ignore_ascii_case(&'g'),
        };
        text.chars().enumerate().map(one).collect()
    }

    #[test]
    fn pods_to_replace_are_chosen_by_availability_and_ordinal() {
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
        // An unavailable pod is replaced before available ones.
        check("aua", 0, 1, false, &[1]);
        check("aau", 0, 1, true, &[2]);
        check("uuu", 0, 1, false, &[2]);
        check("uuu", 0, 2, false, &[2, 1]);
        // An unavailable outdated pod is not replaced while another replacement is in progress.
        check("uaU", 0, 1, false, &[]);
        check("uag", 0, 1, false, &[]);
        check("uaU", 0, 2, false, &[0]);
        check("aaa", 0, 3, true, &[]);
    }
}
