//! The soak: applications and definitions come and go, and what the components hold must level off.
//!
//! Each cycle uses new names, and ends with the same objects with which it began. A figure grows if its highest value
//! in the last third of the run is more than a tenth above the highest before.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::cluster::Cluster;
use crate::request::Result;

const OBJECTS: &str = include_str!("soak.yaml");
/// Number of rows in the table. The last third of them is compared with the others.
const PERIODS: u32 = 12;
/// The time between the starts of two cycles. It keeps the work the same on every machine.
const CYCLE_TIME: Duration = Duration::from_secs(15);
const MAX_GROWTH: f64 = 1.1;
const TIMEOUT: &str = "--timeout=180s";

type Measure = fn(&Cluster) -> Result<f64>;
/// The function that reduces the samples of a period to one figure: the maximum or the minimum.
type Pick = fn(f64, f64) -> f64;

/// The figures, each a sum over the three hosts. The archive is left out: it grows until its retention ends.
const FIGURES: [(&str, Pick, Measure); 7] = [
    ("Heap, MB", f64::max, |cluster| cluster.sum(|process| chaos::megabytes(process, "Pss_Anon"))),
    // Thread pools grow for some seconds in a burst. Only leaked threads raise the lowest count.
    ("Threads", f64::min, |cluster| cluster.sum(|process| Ok(process.stat()?.num_threads as f64))),
    ("Open files", f64::max, |cluster| cluster.sum(|process| Ok(process.fd_count()? as f64))),
    ("Lines of rules", f64::max, rules),
    ("Mounts", f64::max, mounts),
    ("Store, MB", f64::max, |cluster| disk_use(cluster, &["store/member"]).map(|bytes| bytes / 1e6)),
    ("Pods' files, kB", f64::max, |cluster| {
        disk_use(cluster, &["kubelet", "pods-log", "cni"]).map(|bytes| bytes / 1e3)
    }),
];

/// Runs the soak and prints the figures of each period. Fails if one grows.
pub(crate) fn run(cluster: &Cluster, length: Duration) -> Result<()> {
    let names: String = FIGURES.iter().map(|(name, ..)| format!(" {name} |")).collect();
    println!("| Minute | Cycles |{names}\n|{}", "--:|".repeat(FIGURES.len() + 2));
    let (begun, mut cycles, mut rows) = (Instant::now(), 0, Vec::new());
    for period in 1..=PERIODS {
        let mut row = Vec::new();
        loop {
            cycles += 1;
            cycle(cluster, &format!("soak-{cycles}"))?;
            std::thread::sleep((CYCLE_TIME * cycles).saturating_sub(begun.elapsed()));
            for (column, (_, pick, measure)) in FIGURES.iter().enumerate() {
                let sample = measure(cluster)?;
                match row.get_mut(column) {
                    Some(figure) => *figure = pick(*figure, sample),
                    None => row.push(sample),
                }
            }
            if begun.elapsed() >= length * period / PERIODS {
                break;
            }
        }
        let cells: String = row.iter().map(|figure| format!(" {figure:.0} |")).collect();
        println!("| {} | {cycles} |{cells}", begun.elapsed().as_secs() / 60);
        rows.push(row);
    }
    let grown = FIGURES.iter().enumerate().filter(|(column, _)| grows(rows.iter().map(|row| row[*column])));
    match Vec::from_iter(grown.map(|(_, (name, ..))| *name)).as_slice() {
        [] => Ok(()),
        names => Err(format!("these figures did not level off: {}", names.join("; ")).into()),
    }
}

fn grows(values: impl Iterator<Item = f64>) -> bool {
    let values = Vec::from_iter(values);
    let highest = |part: &[f64]| part.iter().copied().fold(0.0, f64::max);
    let (before, last) = values.split_at(values.len() * 2 / 3);
    highest(last) > highest(before) * MAX_GROWTH
}

/// Deploys an application and a custom resource in a new namespace, uses them, and deletes everything.
fn cycle(cluster: &Cluster, name: &str) -> Result<()> {
    let cache = format!("--cache-dir={}", cluster.sandbox.layout.folder.join("kubectl").display());
    let kubectl = |line: &str, input: &str| {
        let words = ["--namespace", name, &cache].into_iter().chain(line.split(' '));
        cluster.sandbox.kubectl_with_input(&Vec::from_iter(words), input)
    };
    let (group, definition) = (format!("{name}.example.com"), format!("crd/widgets.{name}.example.com"));
    let widget =
        json!({"apiVersion": format!("{group}/v1"), "kind": "Widget", "metadata": {"name": "a"}, "size": 1});
    kubectl(&format!("create namespace {name}"), "")?;
    kubectl("apply --filename=-", &OBJECTS.replace("NAME", name))?;
    kubectl(&format!("wait --for=condition=Established {definition} {TIMEOUT}"), "")?;
    kubectl("apply --server-side --filename=-", &widget.to_string())?;
    kubectl(&format!("rollout status deployment/web {TIMEOUT}"), "")?;
    kubectl(&format!("wait --for=condition=Complete job/client {TIMEOUT}"), "")?;
    kubectl("logs job/client", "")?;
    kubectl("exec deployment/web -- cat /settings/cycle", "")?;
    kubectl(&format!("delete namespace/{name} {definition} {TIMEOUT}"), "")?;
    Ok(())
}

fn rules(cluster: &Cluster) -> Result<f64> {
    let lines = |host: &sandbox::Host| -> Result<f64> {
        let listed = cluster.sandbox.command(&host.name, "nft")?.args(["list", "ruleset"]).output()?;
        if !listed.status.success() {
            return Err(format!("cannot list the rules of {}: {}", host.name, listed.status).into());
        }
        Ok(String::from_utf8_lossy(&listed.stdout).lines().count() as f64)
    };
    cluster.masters().iter().map(lines).sum()
}

fn mounts(cluster: &Cluster) -> Result<f64> {
    let all = procfs::process::Process::myself()?.mountinfo()?;
    Ok(all.iter().filter(|mount| mount.mount_point.starts_with(&cluster.sandbox.layout.folder)).count()
        as f64)
}

/// The bytes that these folders of the hosts take on disk. Files that vanish meanwhile are skipped.
fn disk_use(cluster: &Cluster, folders: &[&str]) -> Result<f64> {
    let hosts = cluster.masters();
    let mut open: Vec<PathBuf> =
        hosts.iter().flat_map(|host| folders.iter().map(|folder| host.folder.join(folder))).collect();
    if let Some(missing) = open.iter().find(|folder| !folder.is_dir()) {
        return Err(format!("{} is missing", missing.display()).into());
    }
    let mut bytes = 0;
    while let Some(path) = open.pop() {
        let Ok(found) = path.symlink_metadata() else { continue };
        bytes += found.blocks() * 512;
        if found.is_dir() {
            open.extend(path.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()));
        }
    }
    Ok(bytes as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_rise_is_growth_and_a_sawtooth_is_not() {
        let rise = [241, 278, 285, 295, 296, 302, 310, 318, 332, 349, 351, 342];
        let sawtooth = [120, 179, 247, 202, 285, 233, 257, 267, 275, 279, 234, 283];
        assert!(grows(rise.into_iter().map(f64::from)));
        assert!(!grows(sawtooth.into_iter().map(f64::from)));
    }
}
