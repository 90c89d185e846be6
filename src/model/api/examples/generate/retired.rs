//! Types and fields that Kubernetes has removed. They stay in the table, because stored objects may have them.

use std::collections::BTreeMap;

/// The lines of a table by type and field. The line of the type itself has the empty field name.
fn rows(table: &str) -> impl Iterator<Item = ((&str, &str), &str)> {
    let mut definition = "";
    table.lines().filter_map(move |line| match line.split('\t').collect::<Vec<_>>()[..] {
        ["T", name, ..] => {
            definition = name;
            Some(((name, ""), line))
        }
        ["F", name, ..] => Some(((definition, name), line)),
        _ => None,
    })
}

/// The lines of `new`, and those of `committed` that it lacks, sorted by type and field.
pub(crate) fn keep(committed: &str, new: &str) -> String {
    let all: BTreeMap<_, _> = rows(committed).chain(rows(new)).collect();
    all.into_values().flat_map(|line| [line, "\n"]).collect()
}
