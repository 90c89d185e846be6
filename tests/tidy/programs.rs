//! Checks that the product runs programs only through the crate `process`, and so with a time limit.

use crate::{assert_none, code_files, read, root};

/// The files that start a program without a limit, and why it has none.
const EXCEPTIONS: &[(&str, &str)] = &[
    ("src/build.rs", "it runs during the build"),
    ("src/shared/process/lib.rs", "it enforces the limits"),
    ("src/shared/relay/daemon.rs", "the relay runs until systemd stops it, which also limits its start"),
    ("src/node/kubelet/fence/watchdog.rs", "the watchdog outlives the kubelet"),
    (
        "src/node/kubelet/os/cgroup/freezer.rs",
        "the guard outlives a killed kubelet, and has a limit of its own",
    ),
    ("src/node/proxy/backstop/owner.rs", "nft owns a table for as long as the proxy runs"),
    ("src/node/proxy/routes/wireguard/daemon.rs", "wireguard-go outlives the proxy"),
    ("src/host/base/ssh.rs", "a session holds a host's lock until trireme apply ends"),
    ("src/host/commands/recover.rs", "the store serves until it gets SIGTERM"),
    ("src/host/commands/run.rs", "the components replace the process"),
    ("src/host/dev/child.rs", "the masters and the user's command run until the user ends them"),
    ("raft/sim.rs", "only tests have it"),
];

/// Whether the code before a file's tests names the `Command` of std or tokio.
fn names_command(text: &str) -> bool {
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    code.split("process::").skip(1).any(|rest| {
        let end =
            if rest.starts_with('{') { rest.find('}') } else { rest.find(|c: char| !c.is_alphabetic()) };
        rest[..end.unwrap_or(rest.len())].split(|c: char| !c.is_alphabetic()).any(|word| word == "Command")
    })
}

#[test]
fn every_program_has_a_time_limit() {
    let is_product = |path: &String| {
        let is_aside =
            path.split('/').any(|part| matches!(part, "tests" | "tests.rs" | "examples" | "chaos"));
        path.ends_with(".rs") && !is_aside
    };
    let mut found = code_files();
    found.retain(|path| is_product(path) && names_command(&read(&root().join(path))));
    let listed = Vec::from_iter(EXCEPTIONS.iter().map(|(path, _)| path.to_string()));
    assert_none(found.iter().filter(|path| !listed.contains(path)).cloned(), "use process::Program");
    assert_none(listed.into_iter().filter(|path| !found.contains(path)), "remove the file from EXCEPTIONS");
}
