//! Finds what was set aside and is no longer there, because it was deleted or its disk is not mounted.

use std::path::Path;

use host_base::os::files;

use super::{Item, SetAside, State};

impl SetAside {
    /// The place of a thing that [`Self::put_back`] would not find.
    pub fn missing(&self) -> Option<&Path> {
        let is_missing = |item: &&Item| match item.state {
            State::Copied => !item.to.exists(),
            State::Moved => !files::entries(&item.to).is_ok_and(|entries| !entries.is_empty()),
            State::Moving => false,
        };
        self.contents.items.iter().find(is_missing).map(|item| item.to.as_path())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deleted_store_or_file_is_found() {
        let root = tempfile::tempdir().unwrap();
        let (store, key) = (root.path().join("store"), root.path().join("ca.key"));
        for file in [&store.join("member/log"), &key] {
            pki::write(file, "text", pki::Mode::Secret).unwrap();
        }
        let mut aside = SetAside::begin_in(root.path(), "restore").unwrap();
        aside.take(&key).and_then(|()| aside.take_store(&store)).unwrap();
        assert_eq!(aside.missing(), None);
        let (key, store) = (&aside.contents.items[0].to, &aside.contents.items[1].to);
        files::remove(&store.join("member")).unwrap();
        assert_eq!(aside.missing(), Some(store.as_path()));
        files::remove(key).unwrap();
        assert_eq!(aside.missing(), Some(key.as_path()));
    }
}
