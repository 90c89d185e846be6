//! `trireme undo`: shows what was deleted or changed in a namespace since a time, and brings it back.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::IsTerminal,
    path::PathBuf,
};

use backup::{
    archive::{self, Archive},
    source::parse_past_time,
};
use cluster::api::connect;
use host_base::{Error, Result, Steps, consent, print};
use jiff::Timestamp;
use tokio::runtime::Handle;
use undo::{
    cluster::{Cluster, Outcome},
    held::Held,
    later::{self, Version},
    object::{Id, is_terminating, text},
    past::{self, Past},
    plan::{plan, protections, with_protections},
    report,
    state::{Action, Selection, State, Step},
    write,
};

/// The flags of `trireme undo`.
#[derive(clap::Args, Clone, Debug)]
pub struct UndoFlags {
    /// Restrict the undo to these kinds or objects, such as secrets or deployment/web. An object that is named
    /// is written even if the plan would skip it.
    #[arg(value_name = "KIND[/NAME]")]
    pub only: Vec<String>,
    /// Namespace in which to undo changes.
    #[arg(short, long)]
    pub namespace: String,
    /// Time to go back to: a time (2026-11-25T17:40:00Z, "2026-11-25 18:40"), or a duration before now (15m).
    #[arg(long, value_name = "TIME|DURATION", value_parser = parse_past_time)]
    pub since: Timestamp,
    /// Only show what would be done.
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(short, long, conflicts_with = "dry_run")]
    pub yes: bool,
    /// Path to the API server's EncryptionConfiguration. Needed only if the API server does not use the one
    /// in /etc/kubernetes/pki.
    #[arg(long, value_name = "FILE")]
    pub encryption_provider_config: Option<PathBuf>,
}

/// The result of comparing the past with the present.
struct Findings {
    planned: Vec<Step>,
    /// The text about the objects that were created since the given time, and then deleted or changed.
    missed: String,
    /// The protections that the whole namespace needs, whatever is selected.
    protections: Vec<Step>,
    /// The reason why the flags select no past state.
    refusal: Option<String>,
}

/// Undoes the changes that the flags select. Fails if any object could not be restored.
pub(crate) fn undo(flags: &UndoFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    let setup = archive::master()?;
    let archive = Archive::open(&setup, flags.encryption_provider_config.as_deref())?;
    let spool = archive.spool()?;
    let Past { objects, unreadable, later, gap } =
        past::read(&archive, &flags.namespace, flags.since, &spool, handle)?;
    // The scratch directory has the encryption keys, and the question below may wait for long.
    drop(archive);
    let last = later.iter().filter_map(|(id, versions)| Some((id.clone(), versions.last()?.value.clone())));
    let mut state = State { past: objects, last: last.collect(), ..State::default() };
    let cluster = handle.block_on(async {
        let client = connect(&setup.host.paths.admin_conf()).await?;
        let mut cluster = Cluster::discover(client, &flags.namespace, &state).await?;
        cluster.read(&mut state, &spool).await.map(|()| cluster)
    })?;
    let findings = compare(flags, &cluster, state, &later);
    spool.check()?;
    let unknown = unreadable
        .iter()
        .map(|key| format!("{key}: no encryption key of this master or its backups decrypts it"));
    let unknown = unknown.chain(cluster.failures.iter().map(|(what, why)| format!("{what}: {why}")));
    let warnings: Vec<String> = unknown.map(|text| report::line(&format!("cannot compare {text}"))).collect();
    let gap = gap.map(|why| format!("cannot tell what was created or has finished since: {why}\n"));
    print(&(format_findings(flags, &findings) + &warnings.concat() + &gap.unwrap_or_default()))?;
    if let Some(why) = findings.refusal {
        return Err(Error::Refused(why));
    }
    if flags.dry_run {
        return Ok(String::new());
    }
    let todo: Vec<&Step> = findings.planned.iter().filter(|step| step.action != Action::Skip).collect();
    if !todo.is_empty() {
        confirm(flags, todo.len())?;
        // A duration would mean a later time in the next run.
        print(&format!("If this is interrupted, run it again with --since {}\n", flags.since))?;
    }
    let outcomes = handle.block_on(write::perform(&cluster, &todo, &mut steps.progress()));
    conclude(flags, &todo, &outcomes, warnings.len())
}

/// Prints the outcomes, and returns the summary. `unknown` counts what could not be compared.
fn conclude(
    flags: &UndoFlags,
    todo: &[&Step],
    outcomes: &[Outcome<String>],
    unknown: usize,
) -> Result<String> {
    let row = |(step, outcome): (&&Step, &Outcome<String>)| match outcome {
        Ok(remark) => (!remark.is_empty()).then(|| report::line(&format!("{}: {remark}", step.id))),
        Err(why) => Some(report::line(&format!("failed: {}: {why}", step.id))),
    };
    let all = || todo.iter().zip(outcomes);
    let unprotected = all().filter(|(step, outcome)| step.action == Action::Protect && outcome.is_err());
    let unprotected: Vec<&Step> = unprotected.map(|(step, _)| *step).collect();
    print(&(all().filter_map(row).collect::<String>() + &report::urgent(&unprotected)))?;
    let done = all().filter(|(step, outcome)| step.action != Action::Protect && outcome.is_ok()).count();
    match outcomes.iter().filter(|outcome| outcome.is_err()).count() + unknown {
        0 if done == 0 => Ok(String::new()),
        0 => Ok(format!("{} back.\n", objects_are(done))),
        failed => Err(Error::Refused(format!(
            "{} back, {failed} failed. Remove the causes, then run undo again with --since {}",
            objects_are(done),
            flags.since
        ))),
    }
}

fn objects_are(count: usize) -> String {
    if count == 1 { "1 object is".into() } else { format!("{count} objects are") }
}

/// Plans the objects that the command line selects, and looks for what a later time would bring back.
fn compare(
    flags: &UndoFlags,
    cluster: &Cluster,
    mut state: State,
    later: &BTreeMap<Id, Vec<Version<Held>>>,
) -> Findings {
    let choice = |object: &Held| {
        flags.only.iter().map(|word| cluster.choice(word, object.head())).max().unwrap_or(Selection::Included)
    };
    let selected = |state: &State| plan(state, |id| state.past.get(id).map_or(Selection::Excluded, choice));
    let refusal = refusal(flags, cluster, &state);
    let planned = if refusal.is_none() { selected(&state) } else { Vec::new() };
    let mut missed = later::missed(later, &state);
    missed.retain(|id, _| state.last.contains_key(*id));
    state.past.extend(missed.iter().map(|(id, version)| ((*id).clone(), version.value.clone())));
    let mut steps = if missed.is_empty() { Vec::new() } else { selected(&state) };
    steps.retain(|step| step.action != Action::Skip && missed.contains_key(&step.id));
    let places: BTreeMap<&Id, usize> = steps.iter().map(|step| &step.id).zip(0..).collect();
    let group = |(time, ids): (Timestamp, Vec<&Id>)| {
        let in_order: BTreeSet<usize> = ids.iter().map(|id| places[id]).collect();
        let rows: Vec<&Step> = in_order.into_iter().map(|place| &steps[place]).collect();
        let command = report::line(&report::command(&flags.namespace, time, &ids));
        format!("{}  with: {command}\n", report::table(&rows))
    };
    let times = later::times(steps.iter().map(|step| (&step.id, missed[&step.id])).collect());
    let protections = protections(&state);
    let planned = with_protections(planned, &protections);
    Findings { planned, missed: times.into_iter().map(group).collect(), protections, refusal }
}

/// The reason why the flags select no past state.
fn refusal(flags: &UndoFlags, cluster: &Cluster, state: &State) -> Option<String> {
    let UndoFlags { namespace, since, .. } = flags;
    let is_idle = |word: &&String| {
        state.past.values().all(|object| cluster.choice(word, object.head()) == Selection::Excluded)
    };
    let id = Id::core("Namespace", namespace);
    match state.past.get(&id).map(Held::head) {
        None => {
            let later = state.last.get(&id).map(Held::value);
            let later = later.as_ref().map(|later| text(later, "/metadata/creationTimestamp"));
            Some(format!(
                "the namespace {namespace:?} did not exist at {since:.0}: choose a time between its creation{} and the \
                 mistake",
                later.map(|time| format!(" ({time})")).unwrap_or_default()
            ))
        }
        Some(past) if is_terminating(past) => Some(format!(
            "the namespace {namespace:?} was already being deleted at {since:.0}: choose a time before {}",
            text(past, "/metadata/deletionTimestamp")
        )),
        Some(_) => flags.only.iter().find(is_idle).map(|word| {
            format!(
                "the namespace {namespace} had no {word} at {since:.0}: run the command without it and with --dry-run \
                 for a list"
            )
        }),
    }
}

fn format_findings(flags: &UndoFlags, findings: &Findings) -> String {
    let (Findings { planned, missed, protections, refusal }, since) = (findings, flags.since);
    let scope = format!("in the namespace {} since {since:.0}", flags.namespace);
    let mut text = match report::table(&Vec::from_iter(planned)) {
        table if !table.is_empty() => format!("Deleted or changed {scope}:\n\n{table}\n"),
        _ if missed.is_empty() && refusal.is_none() => format!("There is nothing to undo {scope}.\n"),
        _ => String::new(),
    };
    if !missed.is_empty() {
        text +=
            &format!("Created {scope}, and then deleted or changed. These need a later time:\n\n{missed}");
    }
    let planned: BTreeSet<&Id> = planned.iter().map(|step| &step.id).collect();
    let is_imminent = |step: &Step| flags.yes && planned.contains(&step.id);
    text + &report::urgent(&Vec::from_iter(protections.iter().filter(|step| !is_imminent(step))))
}

fn confirm(flags: &UndoFlags, count: usize) -> Result<()> {
    if flags.yes {
        return Ok(());
    }
    if !std::io::stdin().is_terminal() {
        return Err(Error::Refused(format!(
            "nothing was changed: there is no terminal to confirm. To continue, run undo with --since {} --yes",
            flags.since
        )));
    }
    consent::confirm(&format!("{} to be written.", objects_are(count)), false)
}
