//! A running `nft` that owns the table that drops, on a host without iptables-legacy. A flush skips such a table.
//!
//! Invariants:
//! - The kernel deletes the table when that process ends, which it does with the proxy.
//! - No name is used twice, because nft refuses a saved ruleset as a whole while one of its tables has an owner.

use std::process::Stdio;
use std::time::{Duration, UNIX_EPOCH};

use meta::network::Family;
use tokio::io::{self, AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};

use super::rules::{OWNED_CHAIN, OWNED_PREFIX, Traffic};
use crate::{Error, nft};

/// Earlier versions corrupt their memory when any program lists such a table as JSON.
const FIRST_VERSION: [u32; 3] = [1, 0, 9];
/// A command that follows the script, and a word of its answer. A script that succeeds prints nothing.
const LAST_COMMAND: (&str, &str) = ("describe meta mark", "datatype");
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Owner {
    process: Child,
    family: Family,
    table: String,
}

impl Owner {
    /// Whether this host's nft can list a table that has an owner.
    pub(super) async fn is_possible() -> bool {
        nft::run(&["--version"], "").await.is_ok_and(|text| is_new_enough(&text))
    }

    /// Creates a table with a new name. The errors of nft go to the log.
    pub(super) async fn start(traffic: &Traffic) -> Result<Self, Error> {
        let table = format!("{OWNED_PREFIX}-{}", UNIX_EPOCH.elapsed().unwrap_or_default().as_micros());
        let script = traffic.owned_script(&table);
        let failed = |source| Error::Run { program: "nft".into(), package: "nftables", source };
        let mut command = Command::new("nft");
        // Otherwise it writes a history into root's home.
        command.arg("--interactive").env("HOME", "/dev/null");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut owner = Self { process: command.spawn().map_err(failed)?, family: traffic.family, table };
        // The table's existence decides.
        let _ = tokio::time::timeout(TIMEOUT, owner.run(&script)).await;
        if !owner.has_table() {
            return Err(Error::Refused { message: format!("nft has not created the table {}", owner.table) });
        }
        Ok(owner)
    }

    async fn run(&mut self, script: &str) -> io::Result<()> {
        let (Some(input), Some(output)) = (&mut self.process.stdin, &mut self.process.stdout) else {
            return Ok(());
        };
        input.write_all(format!("{script}\n{}\n", LAST_COMMAND.0).as_bytes()).await?;
        let mut lines = BufReader::new(output).lines();
        while lines.next_line().await?.is_some_and(|line| !line.contains(LAST_COMMAND.1)) {}
        Ok(())
    }

    /// Returns when the kernel has deleted the table.
    pub(super) async fn end(mut self) {
        // This fails only if the process has ended before.
        let _ = self.process.kill().await;
    }

    pub(super) fn has_table(&self) -> bool {
        nft::handle(self.family, &self.table, OWNED_CHAIN).is_some()
    }
}

fn is_new_enough(version: &str) -> bool {
    let numbers = version.trim_start_matches("nftables v").split(['.', ' ']);
    numbers.map_while(|number| number.parse::<u32>().ok()).ge(FIRST_VERSION)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mended_nft_owns_a_table() {
        let of = |number: &str| is_new_enough(&format!("nftables v{number} (A Name #3)\n"));
        assert_eq!(["1.0.9", "1.0.10", "1.1.1", "2.0"].map(of), [true; 4]);
        assert_eq!(["0.9.8", "1.0.6", "1.0.6.1", "unknown"].map(of), [false; 4]);
    }
}
