//! The rules of the backstop: those that mark packets, and those that drop the others. Pure.

use std::path::PathBuf;

use ipnet::IpNet;
use meta::network::Family;

use crate::routes::OVERLAY_DEVICE;
use crate::table::{BACKSTOP_TABLE, Table};

/// A chain that has rules as long as packets are marked.
pub(super) const MAIN_CHAIN: &str = "mark-forward";
/// The table of iptables-legacy that runs after all filters, and that firewalls leave alone.
pub(super) const LEGACY_TABLE: &str = "security";
/// The beginning of the name of the table that drops in the place of [`LEGACY_TABLE`], and one of its chains.
pub(super) const OWNED_PREFIX: &str = "trireme-backstop-owned";
pub(super) const OWNED_CHAIN: &str = "drop-forward";
const LEGACY_PRIORITY: i32 = 50;
/// A bit that Kubernetes reserves and no longer uses. A packet has it only while it passes [`LEGACY_TABLE`].
const MARK: u32 = 0x8000;
const HOOKS: [&str; 3] = ["INPUT", "FORWARD", "OUTPUT"];
const CHAIN_PREFIX: &str = "TRIREME-";
/// Our tables filter nothing that these deliver to the host itself, and the proxy may need them to reach the API.
const OPEN_INPUTS: [&str; 2] = ["lo", "trireme-wg"];
/// The host's answer to a segment for which it has no socket. Without NAT, it would end the connections of pods that use
/// the host's address. The resets that refuse or abort the host's own connections have the flag ACK.
const STRAY_RESETS: (&str, &str) = ("tcp flags & (rst | ack) == rst", "-p tcp --tcp-flags RST,ACK RST");

/// The packets that our tables filter or translate, in one family.
#[derive(Debug)]
pub(super) struct Traffic {
    pub(super) family: Family,
    /// The pod network. Without one in this family, pods still have link-local addresses.
    pub(super) pods: Option<IpNet>,
    /// The Service range. Untranslated, the host's own packets for it would take the default route.
    pub(super) services: Option<IpNet>,
}

impl Traffic {
    /// The matches of which one must hold, each for nftables and for iptables.
    fn matches(&self, hook: &str) -> Vec<(String, String)> {
        let ip = self.family.keyword();
        let to = |range: IpNet| (format!("{ip} daddr {range}"), format!("-d {range}"));
        if hook.eq_ignore_ascii_case("OUTPUT") {
            let resets = (STRAY_RESETS.0.into(), STRAY_RESETS.1.into());
            return [resets].into_iter().chain(self.services.map(to)).collect();
        }
        let from = |device: &str| (format!("iifname {device:?}"), format!("-i {device}"));
        let mut all = vec![from("cni0"), from(OVERLAY_DEVICE)];
        if let Some(pods) = self.pods {
            all.push((format!("{ip} saddr {pods}"), format!("-s {pods}")));
            all.push(to(pods));
        }
        all
    }

    /// The script of nft that marks the packets. It fails unless the `needed` tables exist.
    pub(super) fn marking_script(&self, needed: &[&Table]) -> String {
        let table = format!("{} {BACKSTOP_TABLE}", self.family.keyword());
        // Adding a chain that exists changes nothing, and fails without its table.
        let mut lines =
            Vec::from_iter(needed.iter().map(|one| format!("add chain {} {}", one.id(), one.main)));
        for hook in HOOKS.map(str::to_lowercase) {
            for (verb, priority, change) in [
                ("mark", LEGACY_PRIORITY - 1, format!("or {MARK:#x}")),
                ("unmark", LEGACY_PRIORITY + 1, format!("and {:#x}", !MARK)),
            ] {
                let chain = format!("{table} {verb}-{hook}");
                lines.push(format!("add chain {chain} {{ type filter hook {hook} priority {priority} ; }}"));
                for (packets, _) in self.matches(&hook) {
                    lines.push(format!("add rule {chain} {packets} meta mark set meta mark {change} accept"));
                }
            }
        }
        emptying_script(self.family) + &lines.join("\n") + "\n"
    }

    /// The commands for [`script`] that drop unmarked packets. Their switch is a list of the match `recent`, in which the mask
    /// makes one entry stand for all addresses.
    pub(super) fn dropping_rules(&self) -> Vec<String> {
        let switched = format!(
            "-m recent --rcheck --name {} --mask {}",
            switch_name(self.family),
            self.family.unspecified()
        );
        let mut rules =
            Vec::from(OPEN_INPUTS.map(|device| format!("-A {CHAIN_PREFIX}INPUT -i {device} -j RETURN")));
        for hook in HOOKS {
            rules.push(format!("-A {hook} -m mark ! --mark {MARK:#x}/{MARK:#x} -j {CHAIN_PREFIX}{hook}"));
            let rule = |(_, packets): (String, String)| {
                format!("-A {CHAIN_PREFIX}{hook} {packets} {switched} -j DROP")
            };
            rules.extend(self.matches(hook).into_iter().map(rule));
        }
        rules
    }

    /// The line for nft that creates an owned table with the same rules.
    pub(super) fn owned_script(&self, name: &str) -> String {
        let table = format!("{} {name}", self.family.keyword());
        let mut commands = vec![format!("add table {table} {{ flags owner ; }}")];
        for hook in HOOKS.map(str::to_lowercase) {
            let chain = format!("{table} drop-{hook}");
            commands.push(format!(
                "add chain {chain} {{ type filter hook {hook} priority {LEGACY_PRIORITY} ; }}"
            ));
            let mut rules = vec![format!("meta mark & {MARK:#x} != 0 accept")];
            if hook == "input" {
                rules.extend(OPEN_INPUTS.map(|device| format!("iifname {device:?} accept")));
            }
            rules.extend(self.matches(&hook).into_iter().map(|(packets, _)| format!("{packets} drop")));
            commands.extend(rules.iter().map(|rule| format!("add rule {chain} {rule}")));
        }
        commands.join(" ; ")
    }
}

/// The script of nft after which no packet is marked. The table stays, because it must be older than the others.
pub(super) fn emptying_script(family: Family) -> String {
    let table = format!("{} {BACKSTOP_TABLE}", family.keyword());
    format!("add table {table}\nflush table {table}\n")
}

/// The commands for [`script`] that leave nothing of ours.
pub(super) fn removal() -> Vec<String> {
    HOOKS.map(|hook| format!("-X {CHAIN_PREFIX}{hook}")).into()
}

/// The transaction of `iptables-restore --noflush` that replaces our rules in the `listing` by `new`.
pub(super) fn script(listing: &str, new: &[String]) -> String {
    let mut lines = vec![format!("*{LEGACY_TABLE}")];
    // Declaring a chain empties it.
    lines.extend(HOOKS.map(|hook| format!(":{CHAIN_PREFIX}{hook} - [0:0]")));
    let jumps = listing.lines().filter(|rule| rule.contains(&format!(" -j {CHAIN_PREFIX}")));
    lines.extend(jumps.map(|rule| rule.replacen("-A", "-D", 1)));
    lines.extend_from_slice(new);
    lines.join("\n") + "\nCOMMIT\n"
}

fn switch_name(family: Family) -> String {
    format!("trireme-{}", family.keyword())
}

/// The kernel's file of the switch. It exists as long as the rules that drop.
pub(super) fn switch_file(family: Family) -> PathBuf {
    format!("/proc/thread-self/net/xt_recent/{}", switch_name(family)).into()
}
