//! Where a walk through a tree is: links on the stack, written out only when there is something to report.

use std::borrow::Cow;

use crate::meta::field::Path;

/// Unknown fields of one object that are reported, at most, and duplicate ones: Kubernetes' limit.
pub(crate) const MOST_REPORTED: usize = 100;

/// Bytes of a name in a path, at most: more than any valid key has. Each mistake below a name repeats it.
const LONGEST_NAME: usize = 320;

fn shortened(name: &str) -> Cow<'_, str> {
    match name.len() > LONGEST_NAME {
        true => format!("{}...", &name[..name.floor_char_boundary(LONGEST_NAME)]).into(),
        false => name.into(),
    }
}

/// The way from the root to the value at hand.
#[derive(Clone, Copy)]
pub(crate) enum Trail<'a> {
    /// The object itself, below a path.
    Root(&'a Path),
    /// A field of the value before.
    Field(&'a Trail<'a>, &'a str),
    /// An item of the list before.
    Index(&'a Trail<'a>, usize),
    /// An entry of the map before.
    Key(&'a Trail<'a>, &'a str),
}

impl Trail<'_> {
    /// The path: `spec.containers[0].env`.
    pub(crate) fn path(&self) -> Path {
        match self {
            Self::Root(path) => (*path).clone(),
            Self::Field(before, name) => before.path().child(&shortened(name)),
            Self::Index(before, index) => before.path().index(*index),
            Self::Key(before, key) => before.path().key(&shortened(key)),
        }
    }

    /// Adds the path to those that are reported, unless there are enough.
    pub(crate) fn report(&self, paths: &mut Vec<String>) {
        if paths.len() < MOST_REPORTED {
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
