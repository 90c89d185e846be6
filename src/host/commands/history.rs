//! `trireme history`: an object's changes, or objects as they were at a time, from this master's archive.

use std::{collections::BTreeMap, num::NonZeroUsize, path::PathBuf};

use backup::{
    archive::{self, Archive},
    source::parse_past_time,
};
use host_base::{Error, Result};
use jiff::Timestamp;
use raft::backup::history::Moment;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use undo::{
    history::{
        Writes, diff,
        names::{DEFINITIONS, Names, Selector},
        shown,
    },
    object::{Id, text},
    report::line,
};

const UNREADABLE: &str = "no encryption key of this master or its backups decrypts it";

/// The flags of `trireme history`.
#[derive(clap::Args, Clone, Debug)]
pub struct HistoryFlags {
    /// Objects, such as deployment/web. With --at also whole kinds, such as configmaps, or none for all objects of the
    /// namespace but Events.
    #[arg(value_name = "KIND/NAME", required_unless_present = "at")]
    pub objects: Vec<Selector>,
    /// Namespace of the objects.
    #[arg(short, long, default_value = "default")]
    pub namespace: String,
    /// Select the objects of all namespaces.
    #[arg(short = 'A', long, conflicts_with = "namespace")]
    pub all_namespaces: bool,
    /// Print the objects as they were at a time (2026-11-25T17:40:00Z, "2026-11-25 18:40"), or a duration before now (15m).
    #[arg(long, value_name = "TIME|DURATION", value_parser = parse_past_time)]
    pub at: Option<Timestamp>,
    /// Format of the objects that --at prints.
    #[arg(short, long, value_enum, default_value = "yaml", requires = "at")]
    pub output: Format,
    /// Show only the changes after this time [default: all that the archive has].
    #[arg(long, value_name = "TIME|DURATION", value_parser = parse_past_time, conflicts_with = "at")]
    pub since: Option<Timestamp>,
    /// Number of an object's latest changes to show.
    #[arg(long, value_name = "COUNT", default_value = "100", conflicts_with = "at")]
    pub limit: NonZeroUsize,
    /// Path to the API server's EncryptionConfiguration. Needed only if the API server does not use the one
    /// in /etc/kubernetes/pki.
    #[arg(long, value_name = "FILE")]
    pub encryption_provider_config: Option<PathBuf>,
}

/// A format of objects.
#[derive(clap::ValueEnum, Clone, Copy, Debug)]
pub enum Format {
    /// YAML documents.
    Yaml,
    /// A List in JSON.
    Json,
    /// Kinds and names.
    Name,
}

pub(crate) fn history(flags: &HistoryFlags, handle: &Handle) -> Result<String> {
    if flags.at.is_none() && flags.objects.iter().any(|selector| selector.name.is_none()) {
        return Err(Error::Refused(
            "changes are shown for single objects: give KIND/NAME. To find a name, add --at TIME --output name".into(),
        ));
    }
    let archive = Archive::open(&archive::master()?, flags.encryption_provider_config.as_deref())?;
    let moment = archive.moment(flags.at.or(flags.since))?;
    let (mut names, mut keys) = (Names::builtin(), BTreeMap::new());
    for (key, value) in archive.keys(&moment, |key| flags.may_select(key) || key.starts_with(DEFINITIONS))? {
        if key.starts_with(DEFINITIONS) {
            names.define(&value);
        }
        keys.extend(
            flags.may_select(&key).then(|| (key, Writes { before: Some(value), ..Writes::default() })),
        );
    }
    if flags.at.is_some() {
        decrypt(&archive, &moment, &mut keys, handle)?;
        return objects(flags, &names, &keys, moment.time);
    }
    let gap = archive.changes(&moment, |time, key, value| {
        value.filter(|_| key.starts_with(DEFINITIONS)).into_iter().for_each(|value| names.define(value));
        if flags.may_select(key) {
            keys.entry(key.to_owned()).or_default().push(time, value, flags.limit.get());
        }
    });
    gap.iter().for_each(|why| eprintln!("warning: later changes are unknown: {why}"));
    decrypt(&archive, &moment, &mut keys, handle)?;
    let all: Vec<String> =
        keys.iter().filter_map(|(key, writes)| changes(flags, &names, key, writes, moment.time)).collect();
    if all.is_empty() {
        Err(flags.not_found(&format!("since {:.0}", moment.time)))
    } else {
        Ok(all.join("\n"))
    }
}

impl HistoryFlags {
    fn may_select(&self, key: &str) -> bool {
        let is_named = self.objects.iter().any(|selector| selector.may_select(key));
        let is_in_scope = self.all_namespaces || key.rsplit('/').nth(1) == Some(&self.namespace);
        let is_any = self.objects.is_empty() && is_in_scope && !key.starts_with("/registry/events/");
        key.starts_with("/registry/") && (is_named || is_any)
    }

    /// An object without a namespace is selected in any namespace, as by kubectl.
    fn selects(&self, names: &Names, object: &Value) -> bool {
        let namespace = text(object, "/metadata/namespace");
        let is_named = self.objects.iter().any(|selector| names.selects(selector, object));
        let is_any = self.objects.is_empty() && !text(object, "/kind").is_empty();
        is_named && namespace.is_empty()
            || (is_named || is_any) && (self.all_namespaces || namespace == self.namespace)
    }

    fn not_found(&self, when: &str) -> Error {
        let place = if self.all_namespaces {
            "the cluster".into()
        } else {
            format!("the namespace {}", self.namespace)
        };
        Error::Refused(format!(
            "{place} had no such object {when}: check the kind, the name, --namespace and the time"
        ))
    }
}

fn decrypt(
    archive: &Archive,
    moment: &Moment,
    keys: &mut BTreeMap<String, Writes>,
    handle: &Handle,
) -> Result<()> {
    let stored = keys
        .iter_mut()
        .flat_map(|(key, writes)| writes.values_mut().map(|value| (key.clone(), value.clone())));
    let plain = archive.decrypt(moment, stored.collect(), handle)?;
    keys.values_mut().flat_map(Writes::values_mut).zip(plain).for_each(|(value, (_, plain))| *value = plain);
    Ok(())
}

/// The object in a stored value. Warns about a value that is still encrypted.
fn parse(key: &str, value: &[u8]) -> Option<Value> {
    if value.starts_with(b"k8s") {
        eprint!("{}", line(&format!("warning: a value of {key} is left out: {UNREADABLE}")));
    }
    serde_json::from_slice(value).ok()
}

/// The text for `--at`.
fn objects(
    flags: &HistoryFlags,
    names: &Names,
    keys: &BTreeMap<String, Writes>,
    time: Timestamp,
) -> Result<String> {
    let all = keys.iter().filter_map(|(key, writes)| parse(key, writes.before.as_ref()?));
    let all: Vec<Value> =
        all.filter(|object| flags.selects(names, object)).map(|object| shown(&object)).collect();
    let yaml = |object| serde_saphyr::to_string(object).map_err(Error::api("print an object as YAML"));
    match flags.output {
        _ if all.is_empty() => Err(flags.not_found(&format!("at {time:.0}"))),
        Format::Yaml => Ok(all.iter().map(yaml).collect::<Result<Vec<_>>>()?.join("---\n")),
        Format::Json => Ok(format!("{:#}\n", json!({"apiVersion": "v1", "kind": "List", "items": all}))),
        Format::Name => Ok(all.iter().map(|object| line(&title(object, flags.all_namespaces))).collect()),
    }
}

fn title(object: &Value, with_namespace: bool) -> String {
    match text(object, "/metadata/namespace") {
        namespace if with_namespace && !namespace.is_empty() => format!("{} in {namespace}", Id::of(object)),
        _ => Id::of(object).to_string(),
    }
}

/// The text for the writes of a key; `None` if its object is not selected.
fn changes(
    flags: &HistoryFlags,
    names: &Names,
    key: &str,
    writes: &Writes,
    since: Timestamp,
) -> Option<String> {
    let mut old = writes.before.as_ref().and_then(|value| parse(key, value));
    let readable = writes.latest.iter().filter_map(|(time, value)| match value {
        Some(value) => Some((*time, Some(parse(key, value)?))),
        None => Some((*time, None)),
    });
    let versions: Vec<(Timestamp, Option<Value>)> = readable.collect();
    let any = old.iter().chain(versions.iter().filter_map(|(_, version)| version.as_ref())).next();
    let mut text = line(&title(any.filter(|object| flags.selects(names, object))?, true));
    if writes.omitted > 0 {
        text += &format!("{} earlier changes are left out: see --limit\n", writes.omitted);
    } else if old.is_some() {
        text += &format!("{since:.3}  existed\n");
    }
    for (time, new) in versions {
        text += &diff::describe(time, old.as_ref(), new.as_ref());
        old = new;
    }
    Some(text)
}
