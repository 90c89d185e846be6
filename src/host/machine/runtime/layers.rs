//! Repairs the layers that containerd had unpacked, and nobody had synced, when the power was cut. Their files are too
//! short, but containerd syncs the blobs that they come from.
//!
//! The files are written in place, because a layer cannot be removed while a container or another image uses it.
//! Invariant: only regular files inside the layer's folder are written.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufReader, Read},
    path::{Path, PathBuf},
};

use host_base::{Error, Result};
use process::{Limit, Program};
use rustix::fs::{XattrFlags, fgetxattr, fsetxattr};
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::containerd::{ctr, ctr_options};

/// The attribute with a file's capabilities, which a write removes.
const CAPABILITIES: &str = "security.capability";

/// Files by the position of their entry in a layer's archive.
type Files = BTreeMap<usize, PathBuf>;

/// Repairs the layers of an image.
pub(super) fn repair(socket: &Path, name: &str) -> Result<()> {
    let listed = ctr(socket, &["images", "list"])?;
    let mut rows = listed.lines().map(str::split_whitespace);
    let digest = rows.find_map(|mut row| (row.next()? == name).then(|| row.nth(1))?);
    let mut documents = Vec::from_iter(digest.map(|digest| document(socket, &digest.into())));
    while let Some(manifest) = documents.pop() {
        documents.extend(items(&manifest["manifests"]).iter().map(|one| document(socket, &one["digest"])));
        let layers = items(&manifest["layers"]);
        let folders = unpacked(socket, &document(socket, &manifest["config"]["digest"])).unwrap_or_default();
        // Only the snapshotter overlayfs has a folder for each layer.
        if folders.len() == layers.len() {
            layers
                .iter()
                .zip(&folders)
                .try_for_each(|(layer, folder)| repair_layer(socket, name, layer, folder))?;
        }
    }
    Ok(())
}

fn repair_layer(socket: &Path, image: &str, layer: &Value, folder: &Path) -> Result<()> {
    match read_blob(socket, layer, |tar| truncated(tar, folder)) {
        Ok(files) if files.is_empty() => {}
        Ok(files) => {
            read_blob(socket, layer, |tar| rewrite(tar, &files))
                .map_err(Error::file("repair the layer in", folder))?;
            tracing::info!(image, files = files.len(), "repaired truncated files");
        }
        Err(error) => tracing::warn!(image, %error, "cannot check a layer for truncated files"),
    }
    Ok(())
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// An index, a manifest or a configuration; null if containerd lacks it, as for another platform.
fn document(socket: &Path, digest: &Value) -> Value {
    let text = digest.as_str().and_then(|digest| ctr(socket, &["content", "get", digest]).ok());
    text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default()
}

/// The folders of the layers of an image with this configuration, from the lowest; `None` if it is not unpacked.
fn unpacked(socket: &Path, config: &Value) -> Option<Vec<PathBuf>> {
    let layers = items(&config["rootfs"]["diff_ids"]).iter().filter_map(Value::as_str).map(str::to_owned);
    let chain_id = layers.reduce(|below, layer| {
        format!("sha256:{}", hex::encode(Sha256::digest(format!("{below} {layer}"))))
    })?;
    let view = format!("trireme-repair-{}", std::process::id());
    let mounts = ctr(socket, &["snapshots", "view", "--mounts", &view, &chain_id]).ok()?;
    // containerd's garbage collector may have been faster.
    let _ = ctr(socket, &["snapshots", "remove", &view]);
    let mount = &serde_json::from_str::<Value>(&mounts).ok()?[0];
    let lower = items(&mount["Options"]).iter().find_map(|option| option.as_str()?.strip_prefix("lowerdir="));
    lower
        .or(mount["Source"].as_str())?
        .rsplit(':')
        .map(|folder| Path::new(folder).canonicalize().ok())
        .collect()
}

/// Passes a layer's archive to `read`, without its compression.
fn read_blob<T>(
    socket: &Path,
    layer: &Value,
    read: impl FnOnce(&mut dyn Read) -> io::Result<T>,
) -> io::Result<T> {
    let text = |key: &str| layer[key].as_str().unwrap_or_default();
    let compression = ["gzip", "zstd"].into_iter().find(|name| text("mediaType").ends_with(name));
    let filter = compression.map(|program| format!("| {program} -dc")).unwrap_or_default();
    let (output, running) = Program::new("sh", Limit::BULK)
        .args(["-c", &format!("ctr \"$@\" {filter}"), "sh"])
        .args(ctr_options(socket))
        .args(["content", "get", text("digest")])
        .named(format!("ctr content get {filter}"))
        .start_piped()
        .map_err(io::Error::other)?;
    let mut tar = BufReader::new(output);
    let done = read(&mut tar);
    io::copy(&mut tar, &mut io::sink())?;
    running.wait().and_then(process::Output::checked).map_err(io::Error::other).and(done)
}

/// The files in `folder` that are shorter than in the archive. Of several entries for one path, the last counts.
fn truncated(tar: &mut dyn Read, folder: &Path) -> io::Result<Files> {
    let mut positions = BTreeMap::new();
    for (position, entry) in tar::Archive::new(tar).entries()?.enumerate() {
        let entry = entry?;
        let name = entry.path()?;
        let path = folder.join(name.strip_prefix("/").unwrap_or(&name));
        let is_short =
            path.symlink_metadata().is_ok_and(|found| found.is_file() && found.len() < entry.size());
        // A link or `..` in the path could lead out of the folder.
        if is_short && entry.header().entry_type().is_file() && path.canonicalize()? == path {
            positions.insert(path, position);
        } else {
            positions.remove(&path);
        }
    }
    Ok(positions.into_iter().map(|(path, position)| (position, path)).collect())
}

fn rewrite(tar: &mut dyn Read, files: &Files) -> io::Result<()> {
    for (position, entry) in tar::Archive::new(tar).entries()?.enumerate() {
        let mut entry = entry?;
        let Some(path) = files.get(&position) else { continue };
        let mut file = File::options().write(true).open(path)?;
        let modified = file.metadata()?.modified()?;
        let mut capabilities = [0; 64];
        let length = fgetxattr(&file, CAPABILITIES, &mut capabilities);
        io::copy(&mut entry, &mut file)?;
        if let Ok(length) = length {
            fsetxattr(&file, CAPABILITIES, &capabilities[..length], XattrFlags::empty())?;
        }
        file.set_modified(modified)?;
        file.sync_all()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;

    #[test]
    fn only_short_files_of_the_layer_are_written() {
        let temporary = tempfile::tempdir().unwrap();
        let folder = temporary.path().canonicalize().unwrap().join("layer");
        fs::create_dir(&folder).and_then(|()| symlink("..", folder.join("link"))).unwrap();
        // The name, the text in the archive, and the file before and after.
        let rows = [
            ("./empty", "whole", "", "whole"),
            ("half", "whole", "wh", "whole"),
            ("twice", "earlier", "last", "last"),
            ("./twice", "last", "last", "last"),
            ("link/outside", "whole", "", ""),
            ("../outside", "whole", "", ""),
        ];
        let mut builder = tar::Builder::new(Vec::new());
        for (name, text, before, _) in rows {
            let mut header = tar::Header::new_ustar();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_size(text.len() as u64);
            header.set_cksum();
            builder.append(&header, text.as_bytes()).unwrap();
            fs::write(folder.join(name), before).unwrap();
        }
        let tar = builder.into_inner().unwrap();
        rewrite(&mut &tar[..], &truncated(&mut &tar[..], &folder).unwrap()).unwrap();
        for (name, .., after) in rows {
            assert_eq!(fs::read_to_string(folder.join(name)).unwrap(), after, "{name}");
        }
    }
}
