//! Gives each demand a device of its own from its candidates, under constraints. Pure; devices are numbers here.
//!
//! Without constraints this is bipartite matching, so many equal devices cause no search through their combinations.
//! Only the values of constraints are tried one by one, and the devices of a matching that exceeds shared counters.

use std::collections::{BTreeMap, BTreeSet};

use super::counters::Counters;

/// The lane of the demands that consume counters: all without admin access.
pub(super) const EXCLUSIVE: usize = 0;

/// The demand for one device.
#[derive(Clone, Debug)]
pub(super) struct Demand {
    /// Demands of the same lane get different devices.
    pub(super) lane: usize,
    /// In the order of preference.
    pub(super) candidates: Vec<usize>,
}

/// Demands whose devices must have the same value of an attribute.
pub(super) struct Constraint<'a> {
    pub(super) demands: Vec<usize>,
    /// The value of each device as a number; `None` if it lacks the attribute.
    pub(super) values: &'a [Option<usize>],
}

/// The steps of a search are used up.
#[derive(Debug, PartialEq)]
pub(super) struct Exhausted;

/// The device of each demand; `None` if there is no solution.
pub(super) fn solve(
    demands: &[Demand],
    constraints: &[Constraint<'_>],
    counters: &Counters,
    steps: &mut u64,
) -> Result<Option<Vec<usize>>, Exhausted> {
    let Some((Constraint { demands: bound, values }, others)) = constraints.split_first() else {
        return pack(demands, 0, counters, steps);
    };
    if assign(demands, steps)?.is_none() {
        return Ok(None);
    }
    let Some(first) = bound.first() else { return solve(demands, others, counters, steps) };
    let mut tried = BTreeSet::new();
    for value in demands[*first]
        .candidates
        .iter()
        .filter_map(|device| values[*device])
        .filter(|value| tried.insert(*value))
    {
        let mut narrowed = demands.to_vec();
        for demand in bound {
            narrowed[*demand].candidates.retain(|device| values[*device] == Some(value));
        }
        if let Some(devices) = solve(&narrowed, others, counters, steps)? {
            return Ok(Some(devices));
        }
    }
    Ok(None)
}

/// A matching within the counters. The exclusive demands before `from` have one candidate each.
fn pack(
    demands: &[Demand],
    from: usize,
    counters: &Counters,
    steps: &mut u64,
) -> Result<Option<Vec<usize>>, Exhausted> {
    let Some(devices) = assign(demands, steps)? else { return Ok(None) };
    let exclusive = || (0..demands.len()).filter(|demand| demands[*demand].lane == EXCLUSIVE);
    if counters.after(exclusive().map(|demand| devices[demand])).is_some() {
        return Ok(Some(devices));
    }
    let Some(next) = exclusive().find(|demand| *demand >= from) else { return Ok(None) };
    let candidates = &demands[next].candidates;
    for (position, &device) in candidates.iter().enumerate() {
        let fixed = exclusive().take_while(|demand| *demand < next).map(|demand| devices[demand]);
        let Some(left) = counters.after(fixed.chain([device])) else { continue };
        let mut narrowed = demands.to_vec();
        narrowed[next].candidates = vec![device];
        for later in exclusive().filter(|demand| *demand > next) {
            let own = &mut narrowed[later].candidates;
            *steps = steps.checked_sub(own.len() as u64).ok_or(Exhausted)?;
            // Equal demands are interchangeable, so a device that has failed for one fails for all.
            if *own == *candidates {
                own.drain(..position);
            }
            own.retain(|other| *other != device && counters.allow(&left, *other));
        }
        if let Some(devices) = pack(&narrowed, next + 1, counters, steps)? {
            return Ok(Some(devices));
        }
    }
    Ok(None)
}

fn assign(demands: &[Demand], steps: &mut u64) -> Result<Option<Vec<usize>>, Exhausted> {
    let mut owners = BTreeMap::new();
    for demand in 0..demands.len() {
        if !augment(demands, demand, &mut owners, &mut BTreeSet::new(), steps)? {
            return Ok(None);
        }
    }
    let mut devices = vec![0; demands.len()];
    owners.into_iter().for_each(|((_, device), demand)| devices[demand] = device);
    Ok(Some(devices))
}

/// Gives a demand a free device, or else one whose owner can move to another. `owners` is keyed by lane and device.
fn augment(
    demands: &[Demand],
    demand: usize,
    owners: &mut BTreeMap<(usize, usize), usize>,
    visited: &mut BTreeSet<usize>,
    steps: &mut u64,
) -> Result<bool, Exhausted> {
    let Demand { lane, candidates } = &demands[demand];
    *steps = steps.checked_sub(1 + candidates.len() as u64).ok_or(Exhausted)?;
    let free = candidates.iter().find(|device| !owners.contains_key(&(*lane, **device)));
    for device in free.into_iter().chain(candidates) {
        let is_available = match owners.get(&(*lane, *device)) {
            None => true,
            Some(&owner) => visited.insert(*device) && augment(demands, owner, owners, visited, steps)?,
        };
        if is_available {
            owners.insert((*lane, *device), demand);
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn demands(all: &[&[usize]]) -> Vec<Demand> {
        all.iter().map(|candidates| Demand { lane: 0, candidates: candidates.to_vec() }).collect()
    }

    #[test]
    fn an_earlier_demand_makes_way_for_a_later_one() {
        let solved = |all: &[&[usize]]| solve(&demands(all), &[], &Counters::default(), &mut 100).unwrap();
        assert_eq!(solved(&[&[0, 1, 2], &[0, 1, 2]]), Some(vec![0, 1]));
        assert_eq!(solved(&[&[0, 1], &[1, 2], &[0]]), Some(vec![1, 2, 0]));
        assert_eq!(solved(&[&[0, 1], &[0, 1], &[1]]), None);
    }

    #[test]
    fn a_constraint_holds_for_its_demands_only() {
        let values = &[Some(7), None, Some(8), Some(8)];
        let all = demands(&[&[0, 1, 2, 3], &[0, 1, 2, 3], &[0, 1, 2, 3]]);
        let solved = |bound: &[usize]| {
            solve(&all, &[Constraint { demands: bound.to_vec(), values }], &Counters::default(), &mut 1000)
                .unwrap()
        };
        assert_eq!(
            [solved(&[0, 1]), solved(&[0, 1, 2]), solved(&[])],
            [Some(vec![2, 3, 0]), None, Some(vec![0, 1, 2])]
        );
    }

    #[test]
    fn one_device_too_few_is_found_without_trying_all_combinations() {
        let all = vec![Demand { lane: 0, candidates: (0..31).collect() }; 32];
        assert_eq!(solve(&all, &[], &Counters::default(), &mut 5000), Ok(None));
        assert_eq!(solve(&all, &[], &Counters::default(), &mut 100), Err(Exhausted));
    }

    #[test]
    fn a_solution_within_the_counters_is_found_if_there_is_one() {
        // The whole, a part in its middle, and its two halves.
        let uses = [&[0, 1, 2, 3][..], &[1, 2], &[0, 1], &[2, 3]];
        let uses = uses.map(|all| all.iter().map(|counter| (*counter, 1)).collect());
        let counters = Counters { left: vec![1; 4], uses: uses.into() };
        let sets: Vec<Vec<usize>> =
            (1..16).map(|bits| (0..4).filter(|at| bits >> at & 1 == 1).collect()).collect();
        for (first, second) in sets.iter().flat_map(|first| sets.iter().map(move |second| (first, second))) {
            let expect =
                [[2, 3], [3, 2]].iter().any(|[one, other]| first.contains(one) && second.contains(other));
            let found = solve(&demands(&[first, second]), &[], &counters, &mut 1000).unwrap();
            assert_eq!(found.is_some(), expect, "{first:?} {second:?}");
            assert!(found.is_none_or(|devices| devices == [2, 3] || devices == [3, 2]));
        }
    }
}
