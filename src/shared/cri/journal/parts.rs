//! The parts of images, and the decision which of them a power loss may have damaged. Pure.

use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Kind {
    /// A whole image, in a runtime that does not show its parts.
    Image,
    /// A manifest, a configuration or a packed layer.
    Blob,
    /// An unpacked layer.
    Layer,
    /// The files of a container, or a layer that is being unpacked. Neither is used after a boot.
    Scratch,
}

#[derive(Debug)]
pub(super) struct Part {
    pub(super) kind: Kind,
    pub(super) name: String,
    /// The encoded creation time, which tells this part from an earlier one of its name.
    pub(super) created: Vec<u8>,
    /// The parts that this one refers to.
    pub(super) needs: Vec<(Kind, String)>,
}

impl Part {
    /// The part's line in the record; none for a part that needs no sync.
    pub(super) fn key(&self) -> Option<String> {
        let kind = match self.kind {
            Kind::Image => "image",
            Kind::Blob => "blob",
            Kind::Layer => "layer",
            Kind::Scratch => return None,
        };
        let created: String = self.created.iter().map(|byte| format!("{byte:02x}")).collect();
        Some(format!("{kind} {} {created}", self.name))
    }

    fn refers_to(&self, other: &Self) -> bool {
        self.needs.iter().any(|(kind, name)| *kind == other.kind && *name == other.name)
    }
}

/// The parts that are not `safe`, and those that depend on them. Each precedes the parts that it needs.
///
/// The images or top blobs named in `spared` stay, with their blobs. They lose only unsafe layers, which the pull may
/// share: containerd syncs blobs, and unpacks a missing layer again when a container needs it.
pub(super) fn doomed<'a>(parts: &'a [Part], safe: &BTreeSet<String>, spared: &[String]) -> Vec<&'a Part> {
    let mut seen = vec![false; parts.len()];
    for index in (0..parts.len()).filter(|index| spared.contains(&parts[*index].name)) {
        spare(parts, index, &mut seen);
    }
    let mut found = Vec::new();
    for (index, part) in parts.iter().enumerate() {
        if part.key().is_some_and(|key| !safe.contains(&key)) {
            add_with_users(parts, index, &mut seen, &mut found);
        }
    }
    found
}

fn spare(parts: &[Part], index: usize, seen: &mut [bool]) {
    if !matches!(parts[index].kind, Kind::Image | Kind::Blob) || std::mem::replace(&mut seen[index], true) {
        return;
    }
    for needed in (0..parts.len()).filter(|needed| parts[index].refers_to(&parts[*needed])) {
        spare(parts, needed, seen);
    }
}

fn add_with_users<'a>(parts: &'a [Part], index: usize, seen: &mut [bool], found: &mut Vec<&'a Part>) {
    if std::mem::replace(&mut seen[index], true) {
        return;
    }
    for user in (0..parts.len()).filter(|user| parts[*user].refers_to(&parts[index])) {
        add_with_users(parts, user, seen, found);
    }
    found.push(&parts[index]);
}

#[cfg(test)]
mod tests {
    use super::{Kind::*, *};

    fn part(kind: Kind, name: &str, needs: &[(Kind, &str)]) -> Part {
        let needs = needs.iter().map(|(kind, name)| (*kind, (*name).to_owned())).collect();
        Part { kind, name: name.into(), created: vec![1], needs }
    }

    #[test]
    fn a_part_that_was_written_again_dooms_its_users_and_nothing_else() {
        for (written, expect) in [
            (&[][..], &[][..]),
            (&[2], &[]),
            (&[4], &["manifest"]),
            (&[1], &["container", "manifest", "config", "top"]),
            (&[0, 1], &["container", "manifest", "config", "top", "base"]),
            // The blob of an uncompressed first layer has the name of that layer.
            (&[5], &["base"]),
        ] {
            let mut parts = [
                part(Layer, "base", &[]),
                part(Layer, "top", &[(Layer, "base")]),
                part(Scratch, "container", &[(Layer, "top")]),
                part(Blob, "config", &[(Layer, "top")]),
                part(Blob, "manifest", &[(Blob, "config")]),
                part(Blob, "base", &[]),
            ];
            let safe = parts.iter().filter_map(Part::key).collect();
            written.iter().for_each(|index: &usize| parts[*index].created = vec![2]);
            let names: Vec<&str> = doomed(&parts, &safe, &[]).iter().map(|one| one.name.as_str()).collect();
            assert_eq!(names, expect, "{written:?}");
        }
    }

    #[test]
    fn a_spared_image_loses_only_what_is_unpacked_again() {
        let parts = [
            part(Layer, "unpacked", &[]),
            part(Blob, "shared", &[]),
            part(Blob, "config", &[(Layer, "unpacked")]),
            part(Blob, "built", &[(Blob, "config"), (Blob, "shared")]),
            part(Blob, "pulled", &[(Blob, "shared")]),
            part(Image, "built by Docker", &[]),
            part(Image, "pulled by Docker", &[]),
        ];
        let doomed = doomed(&parts, &BTreeSet::new(), &["built".into(), "built by Docker".into()]);
        let names: Vec<&str> = doomed.iter().map(|one| one.name.as_str()).collect();
        assert_eq!(names, ["unpacked", "pulled", "pulled by Docker"]);
    }

    #[test]
    fn keys_are_frozen_because_another_release_may_read_them() {
        let keys = [Image, Blob, Layer].map(|kind| part(kind, "a", &[]).key().unwrap());
        assert_eq!(keys, ["image a 01", "blob a 01", "layer a 01"]);
    }
}
