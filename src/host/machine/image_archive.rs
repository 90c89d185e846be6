//! An image archive supplied by the operator: the output of `docker save`, or an OCI layout in a tar file,
//! possibly compressed.

use std::{
    fs::File,
    io::{self, Read, Seek},
    path::Path,
};

use host_base::{Error, Result, os::files};
use process::{Limit, Program};
use serde_json::Value;

/// The magic bytes of each compression format, and the program that decompresses it outside this process's
/// memory.
const COMPRESSIONS: [(&[u8], &str); 4] =
    [(b"\x1f\x8b", "gzip"), (b"\x28\xb5\x2f\xfd", "zstd"), (b"\xfd7zXZ\0", "xz"), (b"BZh", "bzip2")];
/// The largest table of contents that is read, in bytes.
const MAX_INDEX_BYTES: u64 = 4 << 20;
const REMEDY: &str = "make it with docker save -o FILE NAME:TAG";

/// Checks `archive` and passes it to `import` as a plain tar file. A compressed archive is first decompressed
/// to the path `scratch`. Returns the names of the archive's images.
pub(crate) fn open(
    archive: &Path,
    scratch: &Path,
    import: impl FnOnce(&Path) -> Result<()>,
) -> Result<Vec<String>> {
    let done = decompress(archive, scratch).and_then(|tar| {
        let names = names_in(tar, archive)?;
        import(tar).map(|()| names)
    });
    files::remove(scratch).and(done)
}

/// The names of the images in a plain tar file. An error about its content names `origin`.
pub(crate) fn names_in(tar: &Path, origin: &Path) -> Result<Vec<String>> {
    let file = File::open(tar).map_err(Error::file("read", tar))?;
    names(file).map_err(|why| Error::Refused(format!("{} {why}", origin.display())))
}

fn decompress<'a>(archive: &'a Path, scratch: &'a Path) -> Result<&'a Path> {
    let mut start = Vec::new();
    let input = File::open(archive).and_then(|mut file| {
        file.by_ref().take(8).read_to_end(&mut start)?;
        file.rewind().map(|()| file)
    });
    let input = input.map_err(Error::file("read", archive))?;
    let Some((_, program)) = COMPRESSIONS.iter().find(|(magic, _)| start.starts_with(magic)) else {
        return Ok(archive);
    };
    let output = files::create_private(scratch)?;
    let filter = Program::new(program, Limit::BULK).named(format!("{program} -dc <{}", archive.display()));
    filter.with(|command| command.arg("-dc").stdin(input).stdout(output)).run()?;
    Ok(scratch)
}

/// The names under which the runtime will know the archive's images, or what is wrong with it.
fn names(file: impl Read + Seek) -> std::result::Result<Vec<String>, String> {
    let (index, manifest) = tables_of_contents(file).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => "is incomplete: copy it again".into(),
        _ => format!("is not a tar archive, or is damaged: {REMEDY}"),
    })?;
    if !index["manifests"].is_array() && !manifest.is_array() {
        return Err(format!("is not an image archive, as it has no index.json or manifest.json: {REMEDY}"));
    }
    let oci = index["manifests"].as_array().into_iter().flatten().filter_map(|image| {
        let annotation = |key: &str| image["annotations"][key].as_str();
        // Without a repository, the reference is only a tag.
        let reference = annotation("org.opencontainers.image.ref.name").filter(|name| name.contains('/'));
        annotation("io.containerd.image.name").or(reference)
    });
    let tags = manifest.as_array().into_iter().flatten().filter_map(|image| image["RepoTags"].as_array());
    let mut names: Vec<String> = oci.chain(tags.flatten().filter_map(Value::as_str)).map(qualified).collect();
    names.sort();
    names.dedup();
    if names.is_empty() {
        Err(format!("gives its images no names, so no pod could use them: {REMEDY}"))
    } else {
        Ok(names)
    }
}

/// The archive's `index.json` and `manifest.json`; null where there is none.
fn tables_of_contents(mut file: impl Read + Seek) -> io::Result<(Value, Value)> {
    let length = file.seek(io::SeekFrom::End(0))?;
    file.rewind()?;
    let (mut index, mut manifest) = (Value::Null, Value::Null);
    for entry in tar::Archive::new(file).entries_with_seek()? {
        let entry = entry?;
        if entry.raw_file_position().saturating_add(entry.size()) > length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let table = match entry.path()?.to_string_lossy().trim_start_matches("./") {
            "index.json" => &mut index,
            "manifest.json" => &mut manifest,
            _ => continue,
        };
        *table = serde_json::from_reader(io::BufReader::new(entry.take(MAX_INDEX_BYTES))).unwrap_or_default();
    }
    Ok((index, manifest))
}

/// Qualifies an image name with the default registry, which Docker omits.
fn qualified(name: &str) -> String {
    match name.split_once('/') {
        Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => name.into(),
        Some(_) => format!("docker.io/{name}"),
        None => format!("docker.io/library/{name}"),
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, io::Write};

    use super::*;

    fn tar(name: &str, text: &str) -> Vec<u8> {
        let mut tar = tar::Builder::new(Vec::new());
        for (name, bytes) in [(name, text.as_bytes()), ("layer.tar", &[7; 4096])] {
            let mut header = tar::Header::new_gnu();
            header.set_size(bytes.len() as u64);
            tar.append_data(&mut header, name, bytes).unwrap();
        }
        tar.into_inner().unwrap()
    }

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(bytes).unwrap();
        gzip.finish().unwrap()
    }

    /// Opens an archive with the contents `bytes`. Returns the image names or the error message, and the
    /// bytes that were passed to the runtime.
    fn opened(bytes: &[u8]) -> (String, Option<Vec<u8>>) {
        let folder = tempfile::tempdir().unwrap();
        let (archive, scratch) = (folder.path().join("a.tar"), folder.path().join("scratch"));
        fs::write(&archive, bytes).unwrap();
        let mut handed = None;
        let names = open(&archive, &scratch, |tar| {
            handed = fs::read(tar).ok();
            Ok(())
        });
        assert!(!scratch.exists() && archive.exists());
        (names.map_or_else(|error| error.with_cause(), |names| names.join(" ")), handed)
    }

    #[test]
    fn both_formats_are_read_also_compressed() {
        let saved =
            tar("manifest.json", r#"[{"RepoTags": ["web:1", "team/db:2"]}, {"RepoTags": ["r:1/a:3"]}]"#);
        let names = "docker.io/library/web:1 docker.io/team/db:2 r:1/a:3";
        assert_eq!(opened(&saved), (names.into(), Some(saved.clone())));
        assert_eq!(opened(&gzip(&saved)), (names.into(), Some(saved)));
        let index = r#"{"manifests": [{"annotations": {"org.opencontainers.image.ref.name": "r.io/a:1"}},
            {"annotations": {"org.opencontainers.image.ref.name": "2", "io.containerd.image.name": "r.io/b:2"}}]}"#;
        assert_eq!(opened(&tar("index.json", index)).0, "r.io/a:1 r.io/b:2");
    }

    #[test]
    fn invalid_archives_are_not_passed_to_the_runtime() {
        let check = |bytes: &[u8], expect: &str| {
            let (error, handed) = opened(bytes);
            assert!(error.contains(expect) && error.contains("a.tar") && handed.is_none(), "{error}");
        };
        let saved = tar("manifest.json", r#"[{"RepoTags": ["web:1"]}]"#);
        check(b"", "is not an image archive");
        check(&b"<html>404</html>".repeat(99), "is not a tar archive");
        check(&tar("etc/passwd", "root"), "is not an image archive");
        check(&tar("manifest.json", r#"[{"RepoTags": null}]"#), "no names");
        check(&saved[..3000], "is incomplete");
        check(&gzip(&saved)[..40], "gzip -dc");
    }
}
