//! Acknowledged writes survive repeated power cuts of one, two or all store members.
//!
//! Each member has its own disk, which loses unsynced data. The clients' history is checked as under other
//! faults, and after each cut the store's revision must be at least the highest that a client has seen. A run
//! fails if too few writes were at risk. A control test uses disks that ignore fsync, and fails if no write
//! is lost.
//!
//! A printed seed determines the victims and the timing; `TRIREME_SEED` repeats it. `TRIREME_CYCLES=N` sets the number
//! of power cuts. A failed round leaves its history and logs in `target/power`.

#![allow(clippy::unwrap_used, reason = "clippy knows test functions, but not their helpers")]

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use chaos::store::disk::{Disks, FakeSync, lost_bytes};
use chaos::store::isolated;
use chaos::store::members::{Kind, Members};
use chaos::store::sizes::Sizes;
use chaos::store::workload::Workload;
use guarantees::history::MemberEvent;
use guarantees::mix::EVERYTHING;
use guarantees::{Rule, Violation, check, check_hashes};
use rand::rngs::StdRng;
use rand::seq::index::sample;
use rand::{RngExt, SeedableRng};

const MEMBERS: usize = 3;
/// The default number of power cuts.
const DEFAULT_CUTS: usize = 60;
/// Power cuts per round. Each round has new members and clients, and ends with a check of the history.
const CUTS_PER_ROUND: usize = 20;
/// Acknowledged writes between two losses of power.
const WRITES: std::ops::Range<usize> = 10..60;
/// How long the store may take to answer after the power is back.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of violations to print.
const MAX_PRINTED: usize = 20;

/// The members' flags. All rounds but the first add drawn [`Sizes`].
const FLAGS: &[&str] = &["--heartbeat-interval=50", "--election-timeout=500"];

/// One power cut.
#[derive(Clone, Debug, Eq, PartialEq)]
struct PowerCut {
    /// The members that lose power.
    victims: Vec<usize>,
    /// The number of acknowledged writes before the cut.
    writes: usize,
}

/// Power cuts of one, two and all members, equally often and in random order.
fn schedule(random: &mut StdRng, cuts: usize) -> Vec<PowerCut> {
    let cut = |number: usize| {
        let victims = sample(random, MEMBERS, 1 + number % MEMBERS).into_vec();
        PowerCut { victims, writes: random.random_range(WRITES) }
    };
    let mut cuts: Vec<PowerCut> = (0..cuts).map(cut).collect();
    rand::seq::SliceRandom::shuffle(&mut cuts[..], random);
    cuts
}

/// The summed results of power cuts.
#[derive(Debug, Default)]
struct Totals {
    /// How often one, two and all members lost power.
    cuts: [usize; MEMBERS],
    /// Writes acknowledged since the previous power cut.
    at_risk: usize,
    /// Bytes lost from the ends of files.
    unsynced: u64,
    /// Revisions that a client had seen and the store has lost.
    lost_revisions: i64,
    /// The time from a power cut to the next successful read: the maximum, and the sum.
    max_outage: Duration,
    total_outage: Duration,
    violations: Vec<Violation>,
    calls: usize,
}

impl Totals {
    fn add(&mut self, other: Self) {
        self.cuts.iter_mut().zip(other.cuts).for_each(|(sum, more)| *sum += more);
        self.at_risk += other.at_risk;
        self.unsynced += other.unsynced;
        self.lost_revisions += other.lost_revisions;
        self.max_outage = self.max_outage.max(other.max_outage);
        self.total_outage += other.total_outage;
        self.violations.extend(other.violations);
        self.calls += other.calls;
    }

    fn line(&self) -> String {
        let [one, two, all] = self.cuts;
        let (times, kib) = (self.cuts.iter().sum::<usize>().max(1), self.unsynced / 1024);
        let (mean, max_outage) =
            (self.total_outage.as_secs_f64() / times as f64, self.max_outage.as_secs_f64());
        let Self { at_risk, lost_revisions, violations, calls, .. } = self;
        format!(
            "power lost {one} times by one member, {two} by two, {all} by all, answers again after {mean:.2} s, \
             {max_outage:.2} s at most; {calls} calls, {at_risk} acknowledged writes at risk; lost: {kib} KiB \
             that were not synced, {lost_revisions} revisions; {} violations",
            violations.len()
        )
    }
}

/// A store with a disk for each member. The field order drops the members before the disks.
struct Store {
    members: Members,
    disks: Disks,
}

impl Store {
    async fn start(kind: Kind, folder: &Path, flags: &[&str]) -> chaos::Result<Self> {
        let disks = Disks::create(folder, MEMBERS)?;
        let members = Members::start(kind, folder, MEMBERS, flags).await?;
        Ok(Self { members, disks })
    }

    /// Cuts the power and restores it.
    async fn cut_power(&mut self, cut: &PowerCut, workload: &mut Workload) -> chaos::Result<Totals> {
        let mut totals = Totals::default();
        let before = workload.counts().written;
        workload.wait_for_writes(cut.writes).await?;
        self.members.check_running()?;
        let mut files = Vec::new();
        for victim in &cut.victims {
            files.push(self.disks.files(*victim)?);
            workload.mark(*victim, MemberEvent::Ended);
        }
        let cut_at = Instant::now();
        self.disks.cut(&self.members, &cut.victims)?;
        cut.victims.iter().try_for_each(|victim| self.members.kill(*victim))?;
        totals.at_risk = workload.counts().written - before;
        let known = workload.newest();
        for (victim, before) in cut.victims.iter().zip(files) {
            self.disks.restore(*victim)?;
            totals.unsynced += lost_bytes(&before, &self.disks.files(*victim)?);
            workload.mark(*victim, MemberEvent::Started);
            self.members.start_member(*victim)?;
        }
        totals.lost_revisions = (known - self.revision().await?).max(0);
        (totals.max_outage, totals.total_outage) = (cut_at.elapsed(), cut_at.elapsed());
        totals.cuts[cut.victims.len() - 1] = 1;
        Ok(totals)
    }

    /// The store's revision, from the first member that serves a linearizable read.
    async fn revision(&mut self) -> chaos::Result<i64> {
        let start = Instant::now();
        for member in (0..MEMBERS).cycle() {
            self.members.check_running()?;
            let read = async {
                let read = self.members.client(member).await.ok()?.get("k0", None).await.ok()?;
                read.header().map(|header| header.revision())
            };
            if let Ok(Some(revision)) = tokio::time::timeout(Duration::from_millis(500), read).await {
                return Ok(revision);
            }
            if start.elapsed() > RECOVERY_TIMEOUT {
                break;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let hint = format!("see the logs beside {}", self.members.log(0).display());
        Err(chaos::Error::Timeout {
            what: "an answer after the power was back".into(),
            seconds: RECOVERY_TIMEOUT.as_secs(),
            hint,
        })
    }
}

/// Runs several power cuts with the same clients, then checks their history.
async fn round(
    store: &mut Store,
    cuts: &[PowerCut],
    sizes: Option<Sizes>,
    seed: u64,
    folder: &Path,
) -> chaos::Result<Totals> {
    let mut workload = Workload::start(store.members.client_urls(), EVERYTHING, seed);
    if let Some(sizes) = sizes {
        workload.add_large_entries(sizes.entry_bytes, seed);
    }
    let mut totals = Totals::default();
    for cut in cuts {
        totals.add(store.cut_power(cut, &mut workload).await?);
    }
    store.members.ready().await?;
    let (history, last) = workload.finish().await?;
    chaos::store::history::save(&history, &folder.join("history.jsonl"))?;
    totals.calls = history.calls.len();
    totals.violations = check(&history);
    totals.violations.extend(check_hashes(last, &store.members.hashes(last).await?));
    Ok(totals)
}

fn folder(name: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap().join("power").join(name);
    let _ = std::fs::remove_dir_all(&folder);
    folder
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect(name))
}

fn binary() -> PathBuf {
    std::env::var_os("TRIREME_BIN").expect("TRIREME_BIN is the path of a built trireme").into()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, and a built trireme: TRIREME_BIN"]
async fn what_was_acknowledged_survives_a_loss_of_power() {
    if !isolated::inside().unwrap() {
        return;
    }
    let seed = number("TRIREME_SEED").unwrap_or_else(rand::random);
    let cycles = number("TRIREME_CYCLES").map_or(DEFAULT_CUTS, |n| usize::try_from(n).unwrap());
    println!("TRIREME_SEED={seed} TRIREME_CYCLES={cycles}");
    let (mut random, start) = (StdRng::seed_from_u64(seed), Instant::now());
    let mut sum = Totals::default();
    for (number, first) in (0..cycles).step_by(CUTS_PER_ROUND).enumerate() {
        let cuts = schedule(&mut random, CUTS_PER_ROUND.min(cycles - first));
        let (folder, begun) = (folder(&format!("round-{number}")), Instant::now());
        let sizes = (number > 0).then(|| Sizes::draw(random.random()));
        let settings: Vec<String> = sizes.iter().flat_map(Sizes::settings).collect();
        let flags: Vec<&str> = settings.iter().map(String::as_str).chain(FLAGS.iter().copied()).collect();
        let mut store = Store::start(Kind::Ours(binary()), &folder, &flags).await.unwrap();
        let totals = round(&mut store, &cuts, sizes, random.random(), &folder).await;
        let totals = totals.unwrap_or_else(|error| {
            panic!("round {number}: {error}: {:?}", std::error::Error::source(&error))
        });
        totals.violations.iter().take(MAX_PRINTED).for_each(|violation| println!("  {violation}"));
        println!("round {number} in {:.1} s: {}", begun.elapsed().as_secs_f64(), totals.line());
        assert!(totals.violations.is_empty() && totals.lost_revisions == 0, "see {}", folder.display());
        assert_eq!(store.members.repairs().unwrap(), [""; 0], "{sizes:?}: see {}", folder.display());
        sum.add(totals);
        drop(store);
        std::fs::remove_dir_all(&folder).unwrap();
    }
    println!("all in {:.1} s: {}", start.elapsed().as_secs_f64(), sum.line());
    assert_eq!(sum.cuts.iter().sum::<usize>(), cycles);
    assert!(sum.cuts.iter().all(|times| *times >= cycles / 4), "all kinds of losses");
    assert!(sum.at_risk >= cycles * WRITES.start, "too little was at risk");
    assert!(sum.unsynced > 0, "no unsynced byte was lost: the power cuts had no effect");
}

/// The control: on disks that ignore fsync, a power cut of all members must lose writes, and the checkers must notice.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, and a built trireme: TRIREME_BIN"]
async fn disks_that_lie_are_found_out() {
    if !isolated::inside().unwrap() {
        return;
    }
    let folder = folder("lies");
    let fake_sync = FakeSync::make(&folder, &binary()).unwrap();
    let mut store = Store::start(Kind::Ours(fake_sync.program.clone()), &folder, FLAGS).await.unwrap();
    fake_sync.begin().unwrap();
    let cut = PowerCut { victims: (0..MEMBERS).collect(), writes: WRITES.end };
    let totals = round(&mut store, &[cut], None, 1, &folder).await.unwrap();
    println!("{}", totals.line());
    assert!(totals.lost_revisions > 0, "disks that ignore fsync lost nothing: the test proves nothing");
    let reported = |rule| totals.violations.iter().any(|violation| violation.rule == rule);
    assert!(reported(Rule::RealTime) || reported(Rule::OneRevision), "the checkers missed the lost writes");
    drop(store);
    std::fs::remove_dir_all(&folder).unwrap();
}

#[test]
fn a_seed_determines_the_schedule() {
    let of = |seed| schedule(&mut StdRng::seed_from_u64(seed), 30);
    assert_eq!(of(7), of(7));
    assert_ne!(of(7), of(8));
    for count in 1..=MEMBERS {
        assert_eq!(of(7).iter().filter(|cut| cut.victims.len() == count).count(), 10);
    }
}
