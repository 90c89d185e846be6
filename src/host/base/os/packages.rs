//! The command that installs packages on this system, for messages. Callers name packages as Debian does.

use std::fs;

/// Debian's packages that Fedora and its relatives name differently.
const FEDORA_NAMES: [(&str, &str); 4] = [
    ("busybox-static", "busybox"),
    ("conntrack", "conntrack-tools"),
    ("docker.io", "moby-engine"),
    ("iproute2", "iproute"),
];

/// The advice that gets these packages, such as `apt-get install age`.
pub fn install(packages: &[&str]) -> String {
    let release =
        fs::read_to_string("/etc/os-release").or_else(|_| fs::read_to_string("/usr/lib/os-release"));
    advice(&release.unwrap_or_default(), packages)
}

/// `release` is the text of os-release(5).
fn advice(release: &str, packages: &[&str]) -> String {
    let values =
        release.lines().filter_map(|line| line.strip_prefix("ID=").or(line.strip_prefix("ID_LIKE=")));
    let systems: Vec<&str> = values.flat_map(|value| value.split([' ', '"', '\''])).collect();
    let is_like = |names: [&str; 2]| names.iter().any(|name| systems.contains(name));
    if is_like(["debian", "ubuntu"]) {
        format!("apt-get install {}", packages.join(" "))
    } else if is_like(["fedora", "rhel"]) {
        let names: Vec<&str> = packages.iter().copied().map(fedora_name).collect();
        let source = if systems.contains(&"rhel") { " (EPEL has what the system lacks)" } else { "" };
        format!("dnf install {}{source}", names.join(" "))
    } else {
        format!("install what Debian calls {}", packages.join(", "))
    }
}

fn fedora_name(package: &str) -> &str {
    FEDORA_NAMES.iter().find(|(debian, _)| *debian == package).map_or(package, |(_, fedora)| fedora)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_fits_the_system() {
        let apt = "apt-get install conntrack runc";
        let epel = "dnf install conntrack-tools runc (EPEL has what the system lacks)";
        let other = "install what Debian calls conntrack, runc";
        for (release, expect) in [
            ("NAME=\"Debian GNU/Linux\"\nID=debian\n", apt),
            ("ID=pop\nID_LIKE=\"ubuntu\"\n", apt),
            ("VERSION_ID=43\nID=fedora\n", "dnf install conntrack-tools runc"),
            ("ID=\"rhel\"\nID_LIKE=\"fedora\"\n", epel),
            ("ID=\"rocky\"\nID_LIKE='rhel centos fedora'\n", epel),
            ("ID=\"opensuse-leap\"\nID_LIKE=\"suse opensuse\"\n", other),
            ("", other),
        ] {
            assert_eq!(advice(release, &["conntrack", "runc"]), expect, "{release}");
        }
    }
}
