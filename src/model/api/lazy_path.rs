//! The current path of a tree traversal, as a linked list on the stack. It is formatted only to report an
//! error.

use std::borrow::Cow;

use meta::field::Path;

/// The maximum number of unknown or duplicate fields reported per object, as in Kubernetes.
pub(crate) const MAX_REPORTED: usize = 100;

/// Names in paths are truncated to this many bytes, because each error repeats the names of all its parent
/// fields. No valid key is this long.
const MAX_NAME_LENGTH: usize = 320;

fn truncated(name: &str) -> Cow<'_, str> {
    if name.len() > MAX_NAME_LENGTH {
        format!("{}...", &name[..name.floor_char_boundary(MAX_NAME_LENGTH)]).into()
    } else {
        name.into()
    }
}

/// The path from the root to the current value.
#[derive(Clone, Copy)]
pub(crate) enum LazyPath<'a> {
    /// The root object, at the given path.
    Root(&'a Path),
    /// A field of the parent value.
    Field(&'a LazyPath<'a>, &'a str),
    /// An item of the parent list.
    Index(&'a LazyPath<'a>, usize),
    /// An entry of the parent map.
    Key(&'a LazyPath<'a>, &'a str),
}

impl LazyPath<'_> {
    /// The path: `spec.containers[0].env`.
    pub(crate) fn path(&self) -> Path {
        match self {
            Self::Root(path) => (*path).clone(),
            Self::Field(before, name) => before.path().child(&truncated(name)),
            Self::Index(before, index) => before.path().index(*index),
            Self::Key(before, key) => before.path().key(&truncated(key)),
        }
    }

    /// Adds the path to `paths`, unless the reporting limit is reached.
    pub(crate) fn report(&self, paths: &mut Vec<String>) {
        if paths.len() < MAX_REPORTED {
            paths.push(self.path().as_str().to_owned());
        }
    }

    /// Field names only, as Go's decoder reports them: `spec.template.spec.containers.ports`.
    pub(crate) fn names(&self) -> String {
        match self {
            Self::Root(_) => String::new(),
            Self::Index(before, _) | Self::Key(before, _) => before.names(),
            Self::Field(before, name) => match before.names() {
                names if names.is_empty() => (*name).to_owned(),
                names => format!("{names}.{name}"),
            },
        }
    }

    /// Whether this is the top-level field of that name, or inside it.
    pub(crate) fn is_below(&self, field: &str) -> bool {
        match self {
            Self::Root(_) => false,
            Self::Field(Self::Root(_), name) => *name == field,
            Self::Field(before, _) | Self::Index(before, _) | Self::Key(before, _) => before.is_below(field),
        }
    }
}
