//! The place of the manual's pages, for messages that refer to one.

use std::{env, path::Path};

/// The path of a page, such as `store.md`, as it is installed beside this program. `cargo install` brings no manual, and then
/// the path is that in the repository.
pub fn page(name: &str) -> String {
    beside(&env::current_exe().unwrap_or_default(), name)
}

fn beside(program: &Path, name: &str) -> String {
    let installed = program.ancestors().nth(2).map(|prefix| prefix.join("share/doc/trireme/docs").join(name));
    match installed {
        Some(path) if path.exists() => path.display().to_string(),
        _ => format!("docs/{name}"),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_page_is_found_below_the_programs_prefix() {
        let prefix = tempfile::tempdir().unwrap();
        let program = prefix.path().join("bin/trireme");
        assert_eq!(beside(&program, "store.md"), "docs/store.md");
        let page = prefix.path().join("share/doc/trireme/docs/store.md");
        fs::create_dir_all(page.parent().unwrap()).and_then(|()| fs::write(&page, "")).unwrap();
        assert_eq!(Path::new(&beside(&program, "store.md")), page);
    }
}
