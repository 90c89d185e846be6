//! `trireme history`: an object's changes, or objects as they were at a time, from this master's archive.

use std::{collections::BTreeMap, num::NonZeroUsize, path::PathBuf};

use backup::{
    archive::{self, Archive, Decryptor},
    source::parse_past_time,
    spool::Spooled,
};
use bytes::Bytes;
use host_base::{Error, Result, print};
use jiff::Timestamp;
use serde_json::Value;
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

impl Format {
    /// The texts before, between and after the objects.
    fn delimiters(self) -> [&'static str; 3] {
        match self {
            Self::Yaml => ["", "---\n", ""],
            Self::Json => {
                ["{\n  \"apiVersion\": \"v1\",\n  \"kind\": \"List\",\n  \"items\": [\n", ",\n", "\n  ]\n}\n"]
            }
            Self::Name => [""; 3],
        }
    }
}

pub(crate) fn history(flags: &HistoryFlags, handle: &Handle) -> Result<String> {
    if flags.at.is_none() && flags.objects.iter().any(|selector| selector.name.is_none()) {
        return Err(Error::Refused(
            "changes are shown for single objects: give KIND/NAME. To find a name, add --at TIME --output name".into(),
        ));
    }
    let archive = Archive::open(&archive::master()?, flags.encryption_provider_config.as_deref())?;
    let moment = archive.moment(flags.at.or(flags.since))?;
    let decryptor = archive.decryptor(&moment, handle)?;
    let keys = archive.keys(&moment)?;
    let mut names = Names::builtin();
    keys.values(|key| key.starts_with(DEFINITIONS))
        .try_for_each(|found| found.map(|(_, value)| names.define(&value)))?;
    if flags.at.is_some() {
        let mut printer = Printer { flags, count: 0 };
        for found in keys.values(|key| flags.may_select(key)) {
            let (key, value) = found?;
            let object = parse(&decryptor, &key, value).filter(|object| flags.selects(&names, object));
            object.into_iter().try_for_each(|object| printer.print(&shown(object)))?;
        }
        return printer.finish(moment.time);
    }
    let spool = archive.spool()?;
    let mut all = BTreeMap::new();
    for found in keys.values(|key| flags.may_select(key)) {
        let (key, value) = found?;
        all.insert(key, Writes { before: Some(spool.add(&value)?), ..Writes::default() });
    }
    drop(keys);
    let gap = archive.changes(&moment, |time, key, value| {
        value.filter(|_| key.starts_with(DEFINITIONS)).into_iter().for_each(|value| names.define(value));
        if flags.may_select(key)
            && let Ok(value) = value.map(|value| spool.add(value)).transpose()
        {
            all.entry(key.to_owned()).or_default().push(time, value, flags.limit.get());
        }
    });
    spool.check()?;
    gap.iter().for_each(|why| eprintln!("warning: later changes are unknown: {why}"));
    let mut separator = "";
    for (key, writes) in &all {
        let read = |value: &Spooled| Ok(parse(&decryptor, key, value.read()?));
        let versions = writes.before.iter().chain(writes.latest.iter().flat_map(|(_, value)| value));
        let any = versions.map(read).find_map(Result::transpose).transpose()?;
        if let Some(object) = any.filter(|object| flags.selects(&names, object)) {
            print(&(separator.to_owned() + &line(&title(&object, true))))?;
            print_changes(writes, read, moment.time)?;
            separator = "\n";
        }
    }
    if separator.is_empty() {
        Err(flags.not_found(&format!("since {:.0}", moment.time)))
    } else {
        Ok(String::new())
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

/// The object in a stored value. Warns about a value that stays encrypted.
fn parse(decryptor: &Decryptor<'_>, key: &str, value: Bytes) -> Option<Value> {
    let value = decryptor.decrypt(key, value);
    if value.starts_with(b"k8s") {
        eprint!("{}", line(&format!("warning: a value of {key} is left out: {UNREADABLE}")));
    }
    serde_json::from_slice(&value).ok()
}

/// Prints the objects of `--at`, one at a time.
struct Printer<'a> {
    flags: &'a HistoryFlags,
    count: usize,
}

impl Printer<'_> {
    fn print(&mut self, object: &Value) -> Result<()> {
        let [start, separator, _] = self.flags.output.delimiters();
        let text = match self.flags.output {
            Format::Yaml => serde_saphyr::to_string(object).map_err(Error::api("print an object as YAML"))?,
            Format::Json => format!("    {object:#}").replace('\n', "\n    "),
            Format::Name => line(&title(object, self.flags.all_namespaces)),
        };
        self.count += 1;
        print(&[if self.count == 1 { start } else { separator }, &text].concat())
    }

    /// Returns the end of the text.
    fn finish(self, time: Timestamp) -> Result<String> {
        let [.., end] = self.flags.output.delimiters();
        if self.count == 0 { Err(self.flags.not_found(&format!("at {time:.0}"))) } else { Ok(end.into()) }
    }
}

fn title(object: &Value, with_namespace: bool) -> String {
    match text(object, "/metadata/namespace") {
        namespace if with_namespace && !namespace.is_empty() => format!("{} in {namespace}", Id::of(object)),
        _ => Id::of(object).to_string(),
    }
}

/// Prints the writes of a key. `read` gives `None` for a value that stays encrypted, which is left out.
fn print_changes(
    writes: &Writes,
    read: impl Fn(&Spooled) -> Result<Option<Value>>,
    since: Timestamp,
) -> Result<()> {
    let mut old = writes.before.as_ref().map(&read).transpose()?.flatten();
    if writes.omitted > 0 {
        print(&format!("{} earlier changes are left out: see --limit\n", writes.omitted))?;
    } else if old.is_some() {
        print(&format!("{since:.3}  existed\n"))?;
    }
    for (time, value) in &writes.latest {
        let new = value.as_ref().map(&read).transpose()?.flatten();
        if new.is_some() == value.is_some() {
            print(&diff::describe(*time, old.as_ref(), new.as_ref()))?;
            old = new;
        }
    }
    Ok(())
}
