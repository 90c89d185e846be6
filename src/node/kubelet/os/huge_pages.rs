//! The machine's huge pages, and the names of their sizes in the API and in cgroups.

use std::{fs, path::Path};

const POOLS: &str = "/sys/kernel/mm/hugepages";
/// The start of the names of their resources.
pub(crate) const PREFIX: &str = "hugepages-";

/// The size of a huge page.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Size {
    pub(crate) kib: u64,
}

impl Size {
    fn in_largest_unit(self) -> (u64, char) {
        let mut units = [(1 << 20, 'G'), (1 << 10, 'M')].into_iter();
        units
            .find(|(unit, _)| self.kib.is_multiple_of(*unit))
            .map_or((self.kib, 'K'), |(unit, letter)| (self.kib / unit, letter))
    }

    /// For example `hugepages-2Mi`.
    pub(crate) fn resource(self) -> String {
        let (number, unit) = self.in_largest_unit();
        format!("{PREFIX}{number}{unit}i")
    }

    /// For example `2MB`.
    pub(crate) fn in_cgroups(self) -> String {
        let (number, unit) = self.in_largest_unit();
        format!("{number}{unit}B")
    }
}

/// The sizes that the machine supports, each with its number of pages.
pub(crate) fn pools() -> Vec<(Size, u64)> {
    pools_in(Path::new(POOLS))
}

fn pools_in(folder: &Path) -> Vec<(Size, u64)> {
    let pool = |entry: fs::DirEntry| {
        let kib = entry.file_name().to_str()?.strip_prefix(PREFIX)?.strip_suffix("kB")?.parse().ok()?;
        Some((Size { kib }, fs::read_to_string(entry.path().join("nr_hugepages")).ok()?.trim().parse().ok()?))
    };
    let mut all: Vec<_> = fs::read_dir(folder).into_iter().flatten().flatten().filter_map(pool).collect();
    all.sort();
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pools_have_kubernetes_and_the_kernels_names() {
        let folder = tempfile::tempdir().unwrap();
        for (kib, pages) in [(1 << 20, "0\n"), (64, "3\n"), (2048, "512\n")] {
            let pool = folder.path().join(format!("hugepages-{kib}kB"));
            fs::create_dir(&pool).and_then(|()| fs::write(pool.join("nr_hugepages"), pages)).unwrap();
        }
        let show = |(size, pages): (Size, u64)| format!("{} {} {pages}", size.resource(), size.in_cgroups());
        let all: Vec<_> = pools_in(folder.path()).into_iter().map(show).collect();
        assert_eq!(all, ["hugepages-64Ki 64KB 3", "hugepages-2Mi 2MB 512", "hugepages-1Gi 1GB 0"]);
    }
}
