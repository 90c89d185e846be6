//! Applies a table with the `nft` program: incrementally if the previous state is known, otherwise in full.
//!
//! Invariants: each call is one transaction; after a failure nothing is assumed about the kernel, and the next call
//! replaces the whole table. Acts in the network namespace of the calling thread.

use std::time::Duration;

use meta::network::Family;
use nix::libc::{EINVAL, EOPNOTSUPP, EPROTONOSUPPORT};
use process::{Limit, Program};

use crate::netlink::{Socket, attribute, string_attribute};
use crate::table::{Table, delete_script};
use crate::{Error, affinity, exec};

/// Netlink messages of subsystem 10 (nftables), and their attributes.
const GET_TABLE: u16 = 0xa01;
const GET_RULE: u16 = 0xa07;
const TABLE_NAME: u16 = 1;
const TABLE_HANDLE: u16 = 4;
const RULE_TABLE: u16 = 1;
const RULE_CHAIN: u16 = 2;

/// A table in the kernel, with its last applied state.
#[derive(Debug, Default)]
pub struct KernelTable {
    applied: Option<Table>,
    /// The kernel's handle of the table. It changes when the table is reloaded from a saved ruleset.
    handle: Option<u64>,
}

/// How much of a table was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Applied {
    /// The table was already up to date.
    Nothing,
    /// Only what changed.
    Difference,
    /// The whole table.
    Everything,
}

impl KernelTable {
    /// Applies a new state of the table. Every call must pass a table with the same name.
    pub async fn apply(&mut self, rules: Table) -> Result<Applied, Error> {
        let old = self.applied.take().filter(|old| old.base == rules.base);
        let (text, done) = match &old {
            Some(old) => (rules.difference(old), Applied::Difference),
            None => (rules.render(), Applied::Everything),
        };
        if text.is_empty() {
            self.applied = Some(rules);
            return Ok(Applied::Nothing);
        }
        run_with_clients(&text, &affinity::refill_script(&rules, old.as_ref())).await?;
        if done == Applied::Everything {
            self.handle = handle(rules.family, rules.name, rules.main);
        }
        self.applied = Some(rules);
        Ok(done)
    }

    /// Replaces a part of the table. Returns false if the table lacks `old` or nft fails, and then needs [`Self::apply`].
    pub(crate) async fn patch(&mut self, old: &Table, new: Table) -> bool {
        let Some(mut table) = self.applied.take_if(|table| table.contains(old)) else { return false };
        let script = new.difference(old);
        if !script.is_empty()
            && let Err(error) = run(&["-f", "-"], &script).await
        {
            tracing::warn!(%error, "cannot change the rules of some Services, applying all rules");
            return false;
        }
        table.replace(old, new);
        self.applied = Some(table);
        true
    }

    /// Whether the table is intact: not deleted, flushed or replaced. If it is not, the next
    /// [`KernelTable::apply`] recreates it.
    pub fn check(&mut self) -> bool {
        let is_intact = |table: &Table| {
            self.handle.is_some() && handle(table.family, table.name, table.main) == self.handle
        };
        self.applied = self.applied.take().filter(is_intact);
        self.applied.is_some()
    }
}

/// Runs a script together with the `clients` of session affinity, or without them if nft accepts it only so.
async fn run_with_clients(script: &str, clients: &str) -> Result<(), Error> {
    match run(&["-f", "-"], &[script, clients].concat()).await {
        Err(Error::Refused { message }) if !clients.is_empty() => {
            run(&["-f", "-"], script).await?;
            tracing::warn!(message, "cannot keep session affinity: clients choose their endpoints again");
            Ok(())
        }
        done => done.map(drop),
    }
}

/// The handle of a table, if its `chain` exists and has rules. Uses netlink, which is cheap enough to ask after
/// each change of nftables.
pub(crate) fn handle(family: Family, table: &str, chain: &str) -> Option<u64> {
    let socket = Socket::open(family).ok()?;
    let filter = [string_attribute(RULE_TABLE, table)?, string_attribute(RULE_CHAIN, chain)?].concat();
    socket.dump(GET_RULE, &filter, |_| Some(())).ok()?.first()?;
    table_handle(&socket, table).ok()?
}

fn table_handle(socket: &Socket, table: &str) -> std::io::Result<Option<u64>> {
    let read = |attributes: &[u8]| {
        let name = attribute(attributes, TABLE_NAME)?.strip_suffix(b"\0")?;
        let handle = attribute(attributes, TABLE_HANDLE).filter(|_| name == table.as_bytes())?;
        Some(u64::from_be_bytes(*handle.first_chunk()?))
    };
    Ok(socket.dump(GET_TABLE, &[], read)?.pop())
}

/// Validates a table with `nft --check`, without applying it.
pub async fn validate(table: &Table) -> Result<(), Error> {
    run(&["--check", "-f", "-"], &table.render()).await.map(drop)
}

/// Whether the policy of iptables' FORWARD chain is DROP, as Docker sets it. Our rules cannot override that
/// policy, because a packet must pass both tables.
pub async fn drops_forwarded() -> bool {
    let chain = run(&["list", "chain", "ip", "filter", "FORWARD"], "").await;
    chain.is_ok_and(|chain| chain.contains("policy drop;"))
}

/// Warns when iptables drops traffic between pods of different nodes, which nothing else reports.
pub(crate) async fn watch_firewall(period: Duration) {
    let mut drops = false;
    loop {
        let dropped_before = std::mem::replace(&mut drops, drops_forwarded().await);
        if drops && !dropped_before {
            tracing::warn!(
                "iptables drops forwarded packets (Docker sets this policy), so pods on different nodes can connect \
                 only if the FORWARD chain accepts their addresses; trireme agent adds such rules on its hosts"
            );
        }
        tokio::time::sleep(period).await;
    }
}

/// Removes the tables of these families that have this name, if there are any.
pub(crate) async fn remove(families: impl IntoIterator<Item = Family>, table: &str) -> Result<(), Error> {
    // A kernel that lacks nftables, or a family, has no such table, and would refuse the script.
    let may_exist =
        |family: &Family| match Socket::open(*family).and_then(|socket| table_handle(&socket, table)) {
            Ok(handle) => handle.is_some(),
            Err(error) => !matches!(error.raw_os_error(), Some(EINVAL | EOPNOTSUPP | EPROTONOSUPPORT)),
        };
    let script: String =
        families.into_iter().filter(may_exist).map(|family| delete_script(family, table)).collect();
    if script.is_empty() {
        return Ok(());
    }
    run(&["-f", "-"], &script).await.map(drop)
}

pub(crate) async fn run(arguments: &[&str], input: &str) -> Result<String, Error> {
    exec::run(Program::new("nft", Limit::BRIEF).args(arguments).input(input), "nftables").await
}
