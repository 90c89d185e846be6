//! Network faults. Packets are dropped by nftables, whose counters verify the fault, and delayed by a `Wire`.
//!
//! Rules at the switch affect traffic between hosts only, so the run's clients still reach a partitioned API server.

use std::time::Duration;

use rand::RngExt;
use sandbox::layout::SWITCH;
use sandbox::namespace;

use super::{Injection, Undo, Wire};
use crate::script::counted;
use crate::{Result, exec};

pub(super) fn partition(it: &Injection<'_>) -> Result<String> {
    proof(drop_at_switch(it, &both_ways(it, ""))?)
}

pub(super) fn one_way(it: &mut Injection<'_>) -> Result<String> {
    let side = if it.random.random() { "iifname" } else { "oifname" };
    proof(drop_at_switch(it, &[format!("{side} \"{}\" ether type ip", it.victim().port())])?)
}

pub(super) fn cut_between(it: &Injection<'_>) -> Result<String> {
    let ports = format!("{{ \"{}\", \"{}\" }}", it.victims[0].port(), it.victims[1].port());
    proof(drop_at_switch(it, &[format!("iifname {ports} oifname {ports}")])?)
}

pub(super) fn flap(it: &mut Injection<'_>) -> Result<String> {
    let (rules, mut dropped) = (both_ways(it, ""), 0);
    let table = Table::at_switch(it);
    let pulses = it.pulses(Duration::from_millis(1500), |length| {
        dropped += table.drop_while(&rules, || std::thread::sleep(length))?;
        Ok(())
    })?;
    Ok(format!("{} in {pulses} partitions", proof(dropped)?))
}

pub(super) fn loss(it: &mut Injection<'_>) -> Result<String> {
    let percent: u8 = it.random.random_range(10..=30);
    let rules = both_ways(it, &format!("ether type ip numgen random mod 100 < {percent}"));
    Ok(format!("{} ({percent} %)", proof(drop_at_switch(it, &rules)?)?))
}

pub(super) fn cut_store(it: &Injection<'_>) -> Result<String> {
    let table = Table { namespace: it.victim().namespace.clone(), name: "inet fault".into(), hook: "output" };
    proof(table.drop_while(&["tcp dport 2379".into()], || it.hold())?)
}

/// Rules that match packets to and from the victim.
fn both_ways(it: &Injection<'_>, condition: &str) -> [String; 2] {
    ["iifname", "oifname"].map(|side| format!("{side} \"{}\" {condition}", it.victim().port()))
}

fn drop_at_switch(it: &Injection<'_>, rules: &[String]) -> Result<u64> {
    Table::at_switch(it).drop_while(rules, || it.hold())
}

fn proof(dropped: u64) -> Result<String> {
    counted(dropped, "packets were dropped")
}

/// An nftables table that belongs to one fault.
struct Table {
    namespace: String,
    /// The family and the name.
    name: String,
    hook: &'static str,
}

impl Table {
    fn at_switch(it: &Injection<'_>) -> Self {
        let namespace = it.testbed.sandbox.layout.namespace(SWITCH);
        Self { namespace, name: format!("bridge fault_{}", it.victim().name), hook: "forward" }
    }

    /// Drops the packets that match any rule while `wait` runs, and returns their number.
    fn drop_while(&self, rules: &[String], wait: impl FnOnce()) -> Result<u64> {
        let Self { name, hook, .. } = self;
        let rules: String = rules.iter().map(|rule| format!("{rule} counter drop\n")).collect();
        self.nft(&format!(
            "table {name} {{\nchain drops {{\ntype filter hook {hook} priority 0\n{rules}}}\n}}\n"
        ))?;
        let _delete = Undo(|| self.nft(&format!("delete table {name}\n")).map(drop));
        wait();
        Ok(packets(&self.nft(&format!("list table {name}\n"))?))
    }

    fn nft(&self, script: &str) -> Result<String> {
        let namespace = format!("--net={}", namespace::file(&self.namespace).display());
        Ok(exec::run_with_input("nsenter", &[&namespace, "nft", "-f", "-"], script)?)
    }
}

/// The sum of the counters in a listing of nftables.
fn packets(listing: &str) -> u64 {
    listing
        .split("counter packets ")
        .skip(1)
        .filter_map(|rest| rest.split(' ').next()?.parse::<u64>().ok())
        .sum()
}

pub(super) fn delay(it: &mut Injection<'_>) -> Result<String> {
    let delay = Duration::from_millis(it.random.random_range(25..=100));
    let wire = Wire::insert(&it.testbed.sandbox.layout, it.victim(), delay)?;
    it.hold();
    Ok(format!("a ping took {:.0?}", wire.verify()?))
}

#[cfg(test)]
mod tests {
    #[test]
    fn counters_are_added_up() {
        let listing = "iifname \"p-m1\" counter packets 12 bytes 900 drop\noifname \"p-m1\" counter packets 30 bytes 1 drop";
        assert_eq!(super::packets(listing), 42);
    }
}
