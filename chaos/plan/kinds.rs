//! The table of faults.

use std::ops::RangeInclusive;
use std::sync::LazyLock;

use sandbox::component;

/// A fault that a plan can contain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultKind {
    /// The fault's name, which `chaos/run` also accepts as a scenario.
    pub name: String,
    /// The scenario that it belongs to.
    pub scenario: &'static str,
    /// One line for `chaos/run list`.
    pub about: String,
    pub(crate) action: Action,
    pub(crate) target: Target,
    /// How many seconds it lasts.
    pub(crate) hold: RangeInclusive<u64>,
}

/// The kind of cluster that a plan runs on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Real processes and containers.
    Sandbox,
    /// The control plane in a simulation.
    Simulator,
}

/// The action that a fault applies to its hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Kill(&'static [&'static str]),
    Stop(&'static [&'static str]),
    Pause(&'static [&'static str]),
    /// SIGSTOP for every process of the host, containers included.
    PauseHost,
    PowerOff,
    Partition,
    OneWay,
    /// Only the link between the two victims fails.
    CutBetween,
    Flap,
    CutStore,
    Loss,
    /// Heartbeats reach a store member, and entries do not.
    LoseLargePackets,
    Delay,
    FullDisk,
    SlowDisk,
    /// No sync completes for the whole duration.
    HangDisk,
    /// The disk returns to an earlier moment, as with a virtual machine's snapshot.
    SetBackDisk,
    DamageDisk,
    WipeDisk,
    WrongValue,
    JumpClock,
    ReplaceMember,
    Restore,
    RollingRestart,
    Overload,
    Starve,
    /// Every sync of the masters' disks takes 200 ms.
    SlowSyncs,
    /// Packets between masters take 50 ms.
    Distance,
    Compact,
    /// The process of the named component is killed right after one of its requests.
    CrashAtRequest(&'static str),
    LagInformers,
    LoseAnswers,
    /// Power loss for minutes, after which the hosts return one by one.
    Outage,
    /// The same for days.
    LongOutage,
}

/// How the victims are chosen. Roles are resolved to hosts when the fault begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    StoreLeader,
    /// A master that does not lead the store, if there is one.
    StoreFollower,
    /// The store's leader and one follower.
    Pair,
    /// The store's leader and as many followers as it takes to lose the quorum.
    Majority,
    AllMasters,
    /// All masters and nodes.
    AllHosts,
    AnyMaster,
    ActiveScheduler,
    ActiveControllerManager,
    AnyNode,
    Balancer,
    /// The cluster as a whole.
    Cluster,
}

impl Action {
    /// Whether it needs a healthy cluster and no other fault beside it. Losing the data of one member while another
    /// is down would exceed what three members can tolerate.
    pub(crate) fn runs_alone(self) -> bool {
        use Action::{DamageDisk, ReplaceMember, Restore, RollingRestart, SetBackDisk, WipeDisk, WrongValue};
        self.is_outage()
            || self.only_slows()
            || matches!(
                self,
                DamageDisk | WipeDisk | SetBackDisk | WrongValue | ReplaceMember | Restore | RollingRestart
            )
    }

    /// Whether it slows all masters alike, so that no election could help.
    pub(crate) fn only_slows(self) -> bool {
        matches!(self, Self::Starve | Self::SlowSyncs | Self::Distance)
    }

    /// Whether it stops the cluster for much longer than the time for which it is planned.
    pub(crate) fn is_outage(self) -> bool {
        matches!(self, Self::Outage | Self::LongOutage)
    }

    /// The only kind of cluster that can have it; `None` if both can.
    pub(crate) fn only_in(self) -> Option<Stage> {
        use Action::{CrashAtRequest, Kill, LagInformers, LongOutage, LoseAnswers, Outage, Pause, Stop};
        match self {
            CrashAtRequest(_) | LagInformers | LoseAnswers | Outage | LongOutage => Some(Stage::Simulator),
            Self::SlowSyncs | Self::Distance | Self::LoseLargePackets => Some(Stage::Simulator),
            Self::HangDisk | Self::SetBackDisk => Some(Stage::Simulator),
            Kill([name]) | Stop([name]) | Pause([name]) if ["containerd", "proxy"].contains(name) => {
                Some(Stage::Sandbox)
            }
            _ => None,
        }
    }

    /// Whether it aims at one Trireme component. In a process that the host's components share, it hits all of them.
    pub(crate) fn needs_separate_processes(self) -> bool {
        match self {
            Self::Kill([name]) | Self::Stop([name]) | Self::Pause([name]) => component::is_trireme(name),
            other => other == Self::CutStore,
        }
    }

    /// Whether it may make a victim's Node unready, or interrupt the pods on it.
    pub(crate) fn disturbs_node(self) -> bool {
        use Action::{
            CutBetween, Delay, Flap, Kill, Loss, OneWay, Partition, Pause, PauseHost, PowerOff, Stop,
        };
        match self {
            Kill(components) | Stop(components) | Pause(components) => {
                components.iter().any(|name| ["kubelet", "containerd"].contains(name))
            }
            other => {
                other.is_outage()
                    || matches!(
                        other,
                        PauseHost
                            | PowerOff
                            | Self::SetBackDisk
                            | Partition
                            | OneWay
                            | CutBetween
                            | Flap
                            | Loss
                            | Delay
                    )
            }
        }
    }
}

/// The control plane of a master, in the order in which it starts.
pub(crate) const CONTROL_PLANE: &[&str] = &["store", "apiserver", "scheduler", "controller-manager"];

/// Steps of the clock in seconds. Backward steps are small: the sandbox's certificates are only minutes old.
pub(crate) const CLOCK_JUMPS: [i64; 4] = [-60, 30, 600, 3600];

/// Long enough for every election.
const SHORT_HOLD: RangeInclusive<u64> = 3..=7;
/// Long enough for a node's pods to be evicted.
const LONG_HOLD: RangeInclusive<u64> = 45..=55;

type Row = (&'static str, &'static str, Action, Target, RangeInclusive<u64>, &'static str);

#[rustfmt::skip]
const ROWS: &[Row] = {
    use Action::*;
    use Target::*;
    &[
        ("masters", "kill-leader", Kill(CONTROL_PLANE), StoreLeader, SHORT_HOLD, "kill -9 the control plane on the store leader's master"),
        ("masters", "stop-leader", Stop(CONTROL_PLANE), StoreLeader, SHORT_HOLD, "stop the control plane on the store leader's master"),
        ("masters", "pause-leader", PauseHost, StoreLeader, SHORT_HOLD, "pause every process on the store leader's master"),
        ("masters", "poweroff-leader", PowerOff, StoreLeader, SHORT_HOLD, "cut the power of the store leader's master; unsynced data is lost"),
        ("masters", "poweroff-master", PowerOff, StoreFollower, SHORT_HOLD, "cut the power of a master that does not lead the store"),
        ("masters", "kill-majority", Kill(CONTROL_PLANE), Majority, SHORT_HOLD, "kill -9 the control plane on a majority of the masters"),
        ("masters", "poweroff-majority", PowerOff, Majority, SHORT_HOLD, "cut the power of a majority of the masters at once"),
        ("masters", "kill-all", Kill(CONTROL_PLANE), AllMasters, 1..=3, "kill -9 the control plane on all masters"),
        ("masters", "poweroff-all", PowerOff, AllMasters, 1..=3, "cut the power of all masters at once"),
        ("nodes", "reboot-node", PowerOff, AnyNode, SHORT_HOLD, "cut a node's power for a few seconds"),
        ("nodes", "pause-node", PauseHost, AnyNode, SHORT_HOLD, "pause every process on a node, containers included"),
        ("nodes", "lose-node", PowerOff, AnyNode, LONG_HOLD, "cut a node's power until its pods are evicted"),
        ("nodes", "isolate-node", Partition, AnyNode, LONG_HOLD, "partition a node until its pods are evicted; its containers keep running"),
        ("nodes", "hang-kubelet", Pause(&["kubelet", "containerd"]), AnyNode, LONG_HOLD, "pause a node's kubelet and containerd until its pods are evicted"),
        ("network", "partition", Partition, StoreLeader, SHORT_HOLD, "partition the store leader's master; clients still reach its API server"),
        ("network", "one-way", OneWay, StoreLeader, SHORT_HOLD, "drop the packets to, or from, the store leader's master"),
        ("network", "partial", CutBetween, Pair, SHORT_HOLD, "cut only the link between the store leader and one follower"),
        ("network", "flap", Flap, StoreLeader, 6..=10, "partition and reconnect the store leader's master about once a second"),
        ("network", "cut-store", CutStore, AnyMaster, SHORT_HOLD, "cut one API server off from all store members"),
        ("network", "loss", Loss, StoreLeader, 6..=10, "drop 10 to 30 % of the packets of the store leader's master"),
        ("network", "lose-large-packets", LoseLargePackets, StoreFollower, 30..=30, "drop the large packets from its peers to a store member, as a wrong MTU does"),
        ("network", "delay", Delay, StoreLeader, 6..=10, "delay the packets of the store leader's master by 25 to 100 ms each way"),
        ("disks", "full-disk", FullDisk, StoreLeader, 6..=10, "fill the store leader's disk"),
        ("disks", "slow-disk", SlowDisk, StoreLeader, 6..=10, "stall the store leader's disk again and again, for up to 2 s"),
        ("disks", "hang-disk", HangDisk, AnyMaster, 30..=30, "let no sync of a store member's disk complete"),
        ("disks", "set-back-disk", SetBackDisk, AnyMaster, SHORT_HOLD, "cut a master's power, and set its disk back by some seconds"),
        ("disks", "damage-disk", DamageDisk, AnyMaster, 1..=3, "kill a store member and flip bits in one of its files"),
        ("disks", "wipe-disk", WipeDisk, AnyMaster, 1..=3, "kill a store member and delete its data"),
        ("disks", "wrong-value", WrongValue, AnyMaster, 1..=3, "stop a store member and change one value in its intact files"),
        ("clocks", "clock-master", JumpClock, ActiveControllerManager, 6..=10, "step the clock of the active controller manager's master, and back"),
        ("clocks", "clock-node", JumpClock, AnyNode, 6..=10, "step a node's clock, and back"),
        ("operations", "replace-member", ReplaceMember, AnyMaster, 1..=3, "remove a store member and add an empty one in its place"),
        ("operations", "restore", Restore, AllMasters, SHORT_HOLD, "save a snapshot, keep working, then restore the cluster from it"),
        ("operations", "rolling-restart", RollingRestart, AllMasters, 12..=12, "restart the control plane on one master after another"),
        ("operations", "compact", Compact, Cluster, SHORT_HOLD, "compact the store up to its newest revision, again and again"),
        ("controllers", "crash-controller-manager", CrashAtRequest("controller-manager"), ActiveControllerManager, SHORT_HOLD, "kill the active controller manager between two of its requests"),
        ("controllers", "crash-scheduler", CrashAtRequest("scheduler"), ActiveScheduler, SHORT_HOLD, "kill the active scheduler between two of its requests"),
        ("controllers", "lag-informers", LagInformers, Cluster, 6..=10, "hold back the events of some watches of the controller managers and schedulers"),
        ("controllers", "lose-answers", LoseAnswers, Cluster, 6..=10, "reset some of their connections in place of an answer"),
        ("outages", "outage", Outage, AllMasters, 12..=12, "cut the power of all masters for minutes; they return one by one"),
        ("outages", "long-outage", LongOutage, AllHosts, 12..=12, "cut the power of all masters and nodes for days; they return one by one"),
        ("load", "overload", Overload, Cluster, 8..=12, "list all pods in 400 concurrent loops, as an ordinary user"),
        ("load", "slow-syncs", SlowSyncs, AllMasters, 30..=30, "make each sync of the masters' disks take 200 ms"),
        ("load", "distance", Distance, AllMasters, 30..=30, "delay the packets between the masters by 50 ms each way"),
        ("load", "starve", Starve, Cluster, 30..=30, "run 40 busy processes for each core"),
    ]
};

/// The components that are killed, stopped and paused one at a time.
const COMPONENTS: [(&[&str], Target, &str); 8] = [
    (&["store"], Target::StoreLeader, "the store's leader"),
    (&["apiserver"], Target::AnyMaster, "an API server"),
    (&["scheduler"], Target::ActiveScheduler, "the active scheduler"),
    (&["controller-manager"], Target::ActiveControllerManager, "the active controller manager"),
    (&["kubelet"], Target::AnyNode, "a kubelet"),
    (&["containerd"], Target::AnyNode, "a node's containerd"),
    (&["proxy"], Target::AnyNode, "a kube-proxy"),
    (&["relay"], Target::Balancer, "the load balancer"),
];

/// All faults, ordered by scenario.
pub static FAULT_KINDS: LazyLock<Vec<FaultKind>> = LazyLock::new(|| {
    let listed = ROWS.iter().cloned().map(|(scenario, name, action, target, hold, about)| FaultKind {
        name: name.into(),
        scenario,
        about: about.into(),
        action,
        target,
        hold,
    });
    let per_component = COMPONENTS.into_iter().flat_map(|(names, target, about)| {
        let ways = [
            ("kill", Action::Kill(names), "SIGKILL"),
            ("stop", Action::Stop(names), "SIGTERM"),
            ("pause", Action::Pause(names), "SIGSTOP"),
        ];
        ways.map(|(verb, action, signal)| FaultKind {
            name: format!("{verb}-{}", names[0]),
            scenario: "components",
            about: format!("send {signal} to {about}"),
            action,
            target,
            hold: SHORT_HOLD,
        })
    });
    listed.chain(per_component).collect()
});

impl FaultKind {
    /// The only kind of cluster that can have the fault; `None` if both can.
    pub fn only_in(&self) -> Option<Stage> {
        self.action.only_in()
    }

    /// Whether it has its effect within seconds.
    pub(crate) fn is_short(&self) -> bool {
        self.hold != LONG_HOLD
            && ![Action::LoseLargePackets, Action::HangDisk].contains(&self.action)
            && !self.action.is_outage()
            && !self.action.only_slows()
    }

    /// Whether it takes away the whole control plane of exactly one master.
    pub(crate) fn loses_one_master(&self) -> bool {
        use Action::{Kill, Partition, PauseHost, PowerOff, Stop};
        matches!(self.target, Target::StoreLeader | Target::StoreFollower)
            && [Kill(CONTROL_PLANE), Stop(CONTROL_PLANE), PauseHost, PowerOff, Partition]
                .contains(&self.action)
    }

    /// Whether it keeps one node from renewing its Lease until its pods are evicted.
    pub(crate) fn loses_one_node(&self) -> bool {
        self.target == Target::AnyNode && self.hold == LONG_HOLD
    }

    pub(crate) fn named(name: &str) -> Option<&'static Self> {
        FAULT_KINDS.iter().find(|kind| kind.name == name)
    }
}
