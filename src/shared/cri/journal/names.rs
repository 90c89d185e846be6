//! The names of the images that pulls and imports write, which tell those from images loaded or built by hand. Pure.

use std::collections::BTreeSet;

/// Names in the form of [`comparable`]. A record may have none.
#[derive(Debug, Default)]
pub(super) struct Written(pub(super) BTreeSet<String>);

impl Written {
    /// Returns whether a name is new.
    pub(super) fn add(&mut self, images: &[String]) -> bool {
        let before = self.0.len();
        self.0.extend(images.iter().map(|image| comparable(image)));
        self.0.len() > before
    }

    /// Whether an image with these names is certainly not among them. An interrupted pull may not have named its image.
    pub(super) fn excludes<'a>(&self, names: impl IntoIterator<Item = &'a String>) -> bool {
        let names =
            names.into_iter().filter(|name| !name.starts_with("sha256:") && !name.starts_with("<none>"));
        let names: BTreeSet<String> = names.map(|name| comparable(name)).collect();
        !self.0.is_empty() && !names.is_empty() && self.0.is_disjoint(&names)
    }
}

/// A reference's digest or, without one, its name with the tag and without the default registry.
fn comparable(reference: &str) -> String {
    // A name is one line of the record.
    let reference: String = reference.chars().filter(|letter| !letter.is_control()).collect();
    if let Some((_, digest)) = reference.split_once('@') {
        return digest.to_owned();
    }
    let prefixes = ["index.docker.io/", "docker.io/", "library/"];
    let name =
        prefixes.iter().fold(reference.as_str(), |name, prefix| name.strip_prefix(prefix).unwrap_or(name));
    let has_tag = name.rsplit('/').next().is_some_and(|last| last.contains(':'));
    if has_tag { name.to_owned() } else { format!("{name}:latest") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_of_another_name_was_not_pulled() {
        let list = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        for (pulled, names, is_other) in [
            ("web:1", "app:1", true),
            ("web:1", "web:2 sha256:1", true),
            ("r.io/web:1", "web:1", true),
            ("web", "docker.io/library/web:latest", false),
            ("index.docker.io/team/web:1", "mine:1 team/web:1", false),
            ("r.io:5000/web", "r.io:5000/web:latest", false),
            ("r.io/web:1@sha256:1", "r.io/web@sha256:1", false),
            ("web:1", "sha256:1 <none>:<none>", false),
            ("", "app:1", false),
        ] {
            let mut written = Written::default();
            written.add(&list(pulled));
            assert_eq!(written.excludes(&list(names)), is_other, "{pulled}: {names}");
        }
    }
}
