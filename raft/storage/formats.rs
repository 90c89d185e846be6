//! The bytes of every disk record and peer message, as released builds encode them.
//!
//! These tests fail if an encoding changes. Never edit the expected bytes: a new encoding gets a new version
//! and a new test case.

use crate::{
    identity::Identity,
    mvcc::{
        command::{
            Alarm, AlarmKind, Batch, Command, Fault, KeyValue, Member, Outcome, RangeResult, Response,
        },
        record::Record,
        revision::Position,
    },
    network::messages::{
        Appended, Change, Hello, Listed, MemberFault, Refusal, Replacement, Reply, Request, Roster, Signal,
    },
    storage::{codec, frozen::Frozen, schema::Saved},
    types::{Entry, LogId, Membership, PeerNode, SnapshotMeta, TypeConfig, Vote},
};
use openraft::{
    EntryPayload,
    raft::{
        AppendEntriesRequest, SnapshotResponse, TransferLeaderError, TransferLeaderRequest, VoteRequest,
        VoteResponse,
    },
};
use serde::{Serialize, de::DeserializeOwned};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

#[derive(Default)]
struct Formats {
    changed: Vec<String>,
}

impl Formats {
    fn check<T: DeserializeOwned + Serialize>(&mut self, name: &str, value: &T, expect: &str) {
        let hex =
            |value: &T| codec::encode(value).iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let read = codec::decode::<T>(&codec::from_hex(expect)).map(|read| hex(&read));
        if read.as_deref().ok() != Some(expect) || hex(value) != expect {
            self.changed.push(format!("{name}: {}", hex(value)));
        }
    }
}

impl Drop for Formats {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            assert!(self.changed.is_empty(), "these encodings have changed:\n{}", self.changed.join("\n"));
        }
    }
}

fn node() -> PeerNode {
    PeerNode { urls: vec!["u".into()], joining: true }
}

fn membership() -> openraft::Membership<u64, PeerNode> {
    let voters = vec![BTreeSet::from([1, 2]), BTreeSet::from([2, 3])];
    let nodes: BTreeMap<u64, PeerNode> = (1..=4).map(|id| (id, node())).collect();
    openraft::Membership::new(voters, nodes).unwrap()
}

fn log_id() -> LogId {
    openraft::testing::log_id::<TypeConfig>(5, 1, 300)
}

fn signal() -> Signal {
    let (sync, commit) = (Duration::from_nanos(1), Some(Duration::from_nanos(2)));
    Signal {
        vote: vote(),
        leads: true,
        applied: Some(log_id()),
        sync,
        stall: Duration::ZERO,
        commit,
        is_reluctant: true,
    }
}

fn vote() -> Vote {
    Vote::new_committed(5, 1)
}

#[test]
fn on_disk_record_formats_are_frozen() {
    let mut formats = Formats::default();
    let identity = Identity { cluster: 1, id: 2, instance: 300, token: 4, restored: true };
    formats.check("identity", &identity, "020102fb2c010401");
    let batch = Batch { time: 1000, commands: [Command::Compact(5)].into_iter().collect() };
    let entry = |payload| Entry { log_id: log_id(), payload }.freeze();
    formats.check("entry", &entry(EntryPayload::Normal(batch)), "020501fb2c0101fbd0070102030a");
    formats.check("blank entry", &entry(EntryPayload::Blank), "020501fb2c0100");
    formats.check(
        "membership entry",
        &entry(EntryPayload::Membership(membership())),
        "020501fb2c010202020102020203040101017501020101750103010175010401017501",
    );
    formats.check("vote", &vote().freeze(), "02050101");
    formats.check("purged and committed", &log_id().freeze(), "020501fb2c01");
    let stored = Membership::new(Some(log_id()), membership());
    let saved = Saved {
        applied: Some(log_id()),
        membership: stored.clone(),
        revision: 7,
        compacted: 6,
        removed: BTreeSet::from([9]),
    };
    formats.check(
        "state",
        &saved,
        "02010501fb2c01010501fb2c01020201020202030401010175010201017501030101750104010175010e0c0109",
    );
    let member = Member {
        id: 1,
        instance: 2,
        name: "a".into(),
        peer_urls: vec!["p".into()],
        client_urls: vec!["c".into()],
    };
    formats.check("member", &member, "0201020161010170010163");
    formats.check(
        "snapshot's meta",
        &SnapshotMeta { last_log_id: Some(log_id()), last_membership: stored }.freeze(),
        "02010501fb2c01010501fb2c010202010202020304010101750102010175010301017501040101750100",
    );
    formats.check("archive's position", &Position { index: 1, revision: 2, time: 3 }, "02010406");
}

#[test]
fn messages_between_members_are_frozen() {
    let mut formats = Formats::default();
    let mut request = |name, request: Request, expect| formats.check(name, &request, expect);
    request("Hello", Request::Hello(Hello { cluster: 1, from: 2, to: 3 }), "0200010203");
    request("Ping", Request::Ping, "0201");
    let append = AppendEntriesRequest {
        vote: vote(),
        prev_log_id: Some(log_id()),
        entries: vec![Entry { log_id: log_id(), payload: EntryPayload::Blank }],
        leader_commit: None,
    };
    request("Append", Request::Append(append), "0202050101010501fb2c01010501fb2c010000");
    let stands =
        VoteRequest { vote: vote(), last_log_id: Some(log_id()), leadership_transfer_from: Some(vote()) };
    request("Vote", Request::Vote(stands.clone()), "0203050101010501fb2c0101");
    request("PreVote", Request::PreVote(stands), "0204050101010501fb2c0101");
    request(
        "Transfer",
        Request::Transfer(TransferLeaderRequest::new(vote(), 2, Some(log_id()))),
        "020505010102010501fb2c01",
    );
    request("SnapshotBegin", Request::SnapshotBegin, "0206");
    request("SnapshotChunk", Request::SnapshotChunk("x".into()), "02070178");
    let meta = SnapshotMeta { last_log_id: None, last_membership: Membership::default() };
    request("SnapshotEnd", Request::SnapshotEnd { vote: vote(), meta }, "02080501010000000000");
    request("Propose", Request::Propose([Command::Compact(5)].into_iter().collect()), "02090102030a");
    request("ReadIndex", Request::ReadIndex, "020a");
    request("KeepAlive", Request::KeepAlive(3), "020b06");
    request("TimeToLive", Request::TimeToLive(3), "020c06");
    for (name, change, expect) in [
        ("Add", Change::Add { id: 1, node: node() }, "020d000101017501"),
        ("Remove", Change::Remove(1), "020d0101"),
        ("Update", Change::Update { id: 1, urls: vec!["u".into()] }, "020d0201010175"),
        ("Promote", Change::Promote(1), "020d0301"),
        ("Replace", Change::Replace { old: 1, id: 2, node: node() }, "020d04010201017501"),
    ] {
        request(name, Request::Change(change), expect);
    }
    request("Roster", Request::Roster, "020e");
    let replacement = Replacement { cluster: 1, old: 2, id: 3, urls: vec!["u".into()] };
    request("Replace", Request::Replace(replacement), "020f010203010175");
    request("Sums", Request::Sums, "0210");
    request("Hash", Request::Hash { index: 3, revision: 4 }, "02110308");
    request("Signal", Request::Signal(signal()), "021205010101010501fb2c010001000001000201");
    request("State", Request::State { cluster: 1, from: 2 }, "02130102");
}

/// One of each kind.
fn outcomes() -> Vec<Outcome> {
    let kv = KeyValue { key: "k".into(), value: "v".into(), create: 1, modified: 2, version: 3, lease: 4 };
    let range = RangeResult { kvs: vec![Record::from(&kv)], more: true, count: 2 };
    let responses = [
        Response::Done,
        Response::Put(Some(kv.clone())),
        Response::Delete { deleted: 1, prev: vec![kv] },
        Response::Range(range),
        Response::Txn { succeeded: true, responses: vec![Response::Done] },
        Response::Alarm(Some(Alarm { kind: AlarmKind::DiskFull, member: 1 })),
    ];
    let results = responses.into_iter().map(Ok).chain([Err(Fault::Corrupt)]);
    results.map(|result| Outcome { revision: 7, result }).collect()
}

#[test]
fn responses_between_members_are_frozen() {
    let mut formats = Formats::default();
    let mut reply = |name, reply: Reply, expect| formats.check(name, &reply, expect);
    reply("Done", Reply::Done, "0200");
    reply("Append", Reply::Append(Appended::PartialSuccess(Some(log_id()))), "020101010501fb2c01");
    reply("Append, refused", Reply::Append(Appended::HigherVote(vote())), "020103050101");
    reply("Vote", Reply::Vote(VoteResponse::new(vote(), Some(log_id()), true)), "020205010101010501fb2c01");
    reply("Transfer", Reply::Transfer(Ok(())), "020300");
    let behind = TransferLeaderError::LogNotFlushed { expected: Some(log_id()), actual: None };
    reply("Transfer, refused", Reply::Transfer(Err(behind)), "02030101010501fb2c0100");
    reply("Snapshot", Reply::Snapshot(SnapshotResponse::new(vote())), "0204050101");
    reply(
        "Proposed",
        Reply::Proposed { index: 3, outcomes: outcomes() },
        "020503070e00000e000101016b0176020406080e00020201016b0176020406080e0003010e0a016b1001180220032a0176300401040e00040101000e00050102010e0106",
    );
    let meta = SnapshotMeta { last_log_id: None, last_membership: Membership::default() };
    reply("State", Reply::State(meta), "020d0000000000");
    reply("ReadIndex", Reply::ReadIndex(3), "020603");
    reply("Lease", Reply::Lease { remaining: 3, granted: 4 }, "02070608");
    for (name, refusal, expect) in [
        ("NotLeader", Refusal::NotLeader, "020800"),
        ("Unknown", Refusal::Unknown, "020801"),
        ("LeaseNotFound", Refusal::LeaseNotFound, "020802"),
        ("Member", Refusal::Member(MemberFault::Answers), "02080306"),
        ("Removed", Refusal::Removed, "020804"),
        ("Failed", Refusal::Failed("x".into()), "0208050178"),
    ] {
        reply(name, Reply::Refused(refusal), expect);
    }
    let members = vec![Listed { id: 1, urls: vec!["u".into()], instance: Some(2) }];
    reply(
        "Roster",
        Reply::Roster(Roster { cluster: 1, token: 2, members, certain: true }),
        "020901020101010175010201",
    );
    reply("Sums", Reply::Sums { format: 1, sums: vec![(1, 2)] }, "020a01010102");
    reply("Signal", Reply::Signal(signal()), "020c05010101010501fb2c010001000001000201");
    reply("Hash", Reply::Hash { hash: Some(7), is_copy: true }, "020b010701");
}
