//! Drops the traffic of pods while a reload of the firewall has removed our tables.
//!
//! A small table marks the packets that have passed the others, and a rule of iptables-legacy, which `flush ruleset` does
//! not reach, drops unmarked ones. A host without iptables-legacy gets a table with the flag `owner` instead. That is the
//! second choice, because it ends with the proxy, and nft loads a saved ruleset only when that table has got another name.
//!
//! Invariants:
//! - The marking table is filled only in a transaction that finds the tables that it vouches for.
//! - It marks after their verdicts, and a flush detaches it before them, so a packet in flight is dropped too.
//! - The drop of iptables-legacy outlasts the proxy. Only its switch ends it, which the package turns off on the way back to
//!   release 1.0.0, because that does not restore the marking table. So a process turns it on only at its start, and with
//!   new rules.

mod owner;
mod rules;

use std::sync::Arc;
use std::time::Duration;

use meta::network::Family;
use process::{Limit, Program};
use tokio::sync::{Notify, watch};

use crate::policy::{self, LocalNode};
use crate::table::{BACKSTOP_TABLE, Table};
use crate::{Config, Error, NodeView, Options, exec, guard, nft};
use owner::Owner;

/// The interval of checks that the rules are still in the kernel.
const CHECK_PERIOD: Duration = Duration::from_secs(10);

/// The marking tables and the rules that drop, in the network namespace of the calling thread.
#[derive(Debug)]
pub struct Backstop {
    /// The empty forms of the tables that close the pod network to other machines.
    guards: Vec<Table>,
    parts: Vec<Part>,
}

/// The backstop of one family.
#[derive(Debug)]
struct Part {
    traffic: rules::Traffic,
    /// The handle of the marking table when this process filled it. A saved ruleset brings another.
    handle: Option<u64>,
    /// Whether this process has written the rules that drop. Those of an earlier one may have another pod network.
    is_written: bool,
    /// Whether this process has tried to turn on the rules of an earlier one.
    has_started: bool,
    owner: Option<Owner>,
}

impl Backstop {
    /// Changes nothing in the kernel.
    #[must_use]
    pub fn new(config: &Config) -> Self {
        let guarded =
            config.options.iter().filter(|options| config.manage_routes && options.cluster_cidr.is_some());
        let guard =
            |options: &Options| guard::guarded_rules(config, &[], &[], &NodeView::default(), options).table;
        let part = |family: Family| {
            let options = config.options.iter().find(|options| options.family == family);
            let pods = options.and_then(|options| options.cluster_cidr);
            let services =
                config.service_cidr.filter(|_| config.proxy_services).and_then(|all| all.of(family));
            let traffic = rules::Traffic { family, pods, services };
            Part { traffic, handle: None, is_written: false, has_started: false, owner: None }
        };
        Self {
            guards: guarded.map(guard).collect(),
            parts: policy::table_families(&config.families()).into_iter().map(part).collect(),
        }
    }

    /// Opens each family whose tables are in the kernel. `has_policies` says whether the host needs
    /// the tables of NetworkPolicies; while that is unknown, a closed host stays closed.
    pub async fn sync(&mut self, has_policies: Option<bool>) -> Result<(), Error> {
        let mut outcome = Ok(());
        for part in &mut self.parts {
            let family = part.traffic.family;
            if !std::mem::replace(&mut part.has_started, true) {
                turn_on(family);
            }
            part.is_written &= rules::switch_file(family).exists();
            let Some(has_policies) = has_policies else { continue };
            let policies = has_policies
                .then(|| policy::plan(&[], &[], &[], &LocalNode { family, ..LocalNode::default() }));
            let guard = self.guards.iter().find(|table| table.family == family);
            outcome = outcome.and(part.sync(&Vec::from_iter(guard.into_iter().chain(&policies))).await);
        }
        outcome
    }

    /// Runs until dropped. `restored` announces a new table of Services, and `policies` each new one of NetworkPolicies.
    pub(crate) async fn run(mut self, restored: Arc<Notify>, mut policies: watch::Receiver<Option<bool>>) {
        let mut last_reason = None;
        loop {
            let has_policies = *policies.borrow_and_update();
            let reason = self.sync(has_policies).await.err().map(|error| serve::error::chain(&error));
            if reason != last_reason
                && let Some(reason) = &reason
            {
                tracing::warn!(reason, "cannot keep pods closed during a reload of the firewall");
            }
            last_reason = reason;
            tokio::select! {
                Ok(()) = policies.changed() => {}
                _ = tokio::time::timeout(CHECK_PERIOD, restored.notified()) => {}
            }
        }
    }
}

impl Part {
    async fn sync(&mut self, needed: &[&Table]) -> Result<(), Error> {
        let family = self.traffic.family;
        let handle = || nft::handle(family, BACKSTOP_TABLE, rules::MAIN_CHAIN);
        if needed.is_empty() {
            self.end_owner().await;
            remove_rules(family).await?;
            if handle().is_some() {
                nft::run(&["-f", "-"], &rules::emptying_script(family)).await?;
            }
            return Ok(());
        }
        let are_present = || needed.iter().all(|table| nft::handle(family, table.name, table.main).is_some());
        if !are_present() {
            return Ok(());
        }
        let is_flushed = self.handle.is_none() || self.handle != handle();
        if is_flushed {
            if let Err(error) = nft::run(&["-f", "-"], &self.traffic.marking_script(needed)).await {
                // A restart of nftables.service flushes twice.
                return if are_present() { Err(error) } else { Ok(()) };
            }
            self.handle = handle();
        }
        self.drop_unmarked(is_flushed).await
    }

    /// An owned table is replaced after a flush, so that the next attempt to load a saved ruleset succeeds.
    async fn drop_unmarked(&mut self, is_flushed: bool) -> Result<(), Error> {
        let family = self.traffic.family;
        if self.is_written {
            return Ok(());
        }
        match replace_rules(family, &self.traffic.dropping_rules()).await {
            Ok(()) => {
                self.is_written = turn_on(family);
                self.end_owner().await;
            }
            Err(_) if !is_flushed && self.owner.as_ref().is_some_and(Owner::has_table) => {}
            Err(_) if Owner::is_possible().await => {
                let next = Owner::start(&self.traffic).await?;
                self.end_owner().await;
                self.owner = Some(next);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn end_owner(&mut self) {
        if let Some(owner) = self.owner.take() {
            owner.end().await;
        }
    }
}

/// Removes the backstop of a family, if there is one.
pub(crate) async fn remove(family: Family) -> Result<(), Error> {
    remove_rules(family).await?;
    nft::remove([family], BACKSTOP_TABLE).await
}

async fn remove_rules(family: Family) -> Result<(), Error> {
    // A mere listing would load iptables-legacy.
    if !rules::switch_file(family).exists() {
        return Ok(());
    }
    replace_rules(family, &rules::removal()).await
}

/// Returns false if the rules that drop are missing.
fn turn_on(family: Family) -> bool {
    std::fs::write(rules::switch_file(family), format!("+{}\n", family.unspecified())).is_ok()
}

async fn replace_rules(family: Family, new: &[String]) -> Result<(), Error> {
    let list = legacy(family, "", &["--table", rules::LEGACY_TABLE, "--list-rules"]);
    let script = rules::script(&exec::run(list, "iptables").await?, new);
    exec::run(legacy(family, "-restore", &["--noflush"]).input(script), "iptables").await.map(drop)
}

fn legacy(family: Family, suffix: &str, arguments: &[&str]) -> Program {
    Program::new(format!("{}tables-legacy{suffix}", family.keyword()), Limit::BRIEF)
        .args(["--wait", "5"])
        .args(arguments)
}
