//! Tests with real programs.

use std::{
    cell::Cell,
    fs,
    io::{BufRead, BufReader},
    time::Duration,
};

use super::*;

const SHORT: Duration = Duration::from_millis(300);

fn shell(script: &str, limit: Limit) -> Program {
    Program::new("sh", limit).args(["-c", script]).named("script")
}

/// A process that was killed has no command line, also before it is reaped.
fn runs(pid: &str) -> bool {
    fs::read(format!("/proc/{}/cmdline", pid.trim())).is_ok_and(|line| !line.is_empty())
}

#[test]
fn a_failure_has_the_command_and_its_reason() {
    let check = |script: &str, expect: Result<&str, &str>| {
        let done = shell(script, Limit::BRIEF).run().map_err(|error| error.to_string());
        assert_eq!(done.as_deref().map_err(String::as_str), expect);
    };
    check("echo a; echo b >&2", Ok("a\n"));
    check("echo a; echo b >&2; false", Err("script failed: b"));
    check("echo a; false", Err("script failed: a"));
    check("exit 3", Err("script failed: exit status: 3"));
    check("kill $$", Err("script failed: signal: 15 (SIGTERM)"));
    assert_eq!(
        run("false", &["a", "b"], Limit::BRIEF).unwrap_err().to_string(),
        "false a b failed: exit status: 1"
    );
    assert!(
        matches!(run("/missing", &["a"], Limit::BRIEF), Err(Error::Start { program, .. }) if program == "/missing")
    );
}

#[test]
fn a_summary_has_the_first_lines_that_matter() {
    let script = shell("{ echo 'long\tline'; echo '^^^'; seq 100000; } >&2", Limit::BRIEF);
    assert_eq!(script.ignoring(|line| line == "2").output().unwrap().summary(6), "long l; 1; 3; 4");
}

#[test]
fn full_pipes_do_not_block() {
    let text = "line\n".repeat(200_000);
    let done = shell("tee /dev/stderr", Limit::BRIEF).input(&*text).output().unwrap();
    assert!(done.text() == text && done.errors == text);
    assert_eq!(shell("echo unread", Limit::BRIEF).input(text).run().unwrap(), "unread\n");
}

#[test]
fn endless_messages_keep_their_beginning_and_their_last_line() {
    let script = "{ echo first; yes $(printf %09999d 0) | head -n 2000; echo last; } >&2";
    let errors = shell(script, Limit::BRIEF).output().unwrap().errors;
    assert!(errors.starts_with("first\n") && errors.ends_with("last\n") && errors.len() < 17 << 20);
}

#[test]
fn the_error_of_a_late_program_names_it_and_its_limit() {
    let error = run("sleep", &["600"], Limit::Total(SHORT)).unwrap_err();
    assert!(matches!(error, Error::Late { .. }));
    assert!(error.to_string().starts_with("sleep 600 was killed: no result within 0.3 s. Check the disk"));
    // The limit also holds against a flood of output.
    assert!(matches!(shell("yes >&2", Limit::Total(SHORT)).run(), Err(Error::Late { .. })));
}

#[test]
fn a_kill_ends_all_helpers_before_the_call_returns() {
    let in_session = shell("setsid sh -c 'sleep 600 & echo $! >pid; wait' & wait", Limit::BRIEF);
    let orphan = shell("(sleep 600 & echo $! >next); mv next pid", Limit::BRIEF).in_own_group();
    for script in [in_session, orphan] {
        let folder = tempfile::tempdir().unwrap();
        let helper = || fs::read_to_string(folder.path().join("pid")).unwrap_or_default();
        let check = || {
            if helper().ends_with('\n') { Err(Box::<dyn std::error::Error>::from("enough")) } else { Ok(()) }
        };
        let done = script.with(|command| command.current_dir(folder.path())).output_while(check);
        assert_eq!(done.unwrap_err().to_string(), "enough");
        assert!(!runs(&helper()));
    }
}

#[test]
fn only_progress_extends_a_stall_limit() {
    let limit = Limit::Stall(Duration::from_secs(1));
    let error = shell("while echo alive; do sleep 0.1; done", limit).run().unwrap_err();
    assert!(matches!(&error, Error::Late { printed, .. } if printed.starts_with("alive\n")), "{error}");
    assert!(error.to_string().contains("no progress within 1 s"));
    // The work is done by a helper, and takes several periods.
    let done = shell("timeout 2.5 cat /dev/zero >/dev/null; echo done", limit).run();
    assert_eq!(done.unwrap(), "done\n");
}

#[test]
fn a_program_never_sees_the_end_of_an_input_that_has_failed() {
    struct Panics;
    impl Read for Panics {
        fn read(&mut self, _: &mut [u8]) -> std::io::Result<usize> {
            panic!("a bug in the source")
        }
    }
    let folder = tempfile::tempdir().unwrap();
    // A directory cannot be read.
    let sources: [Box<dyn Read + Send>; 2] =
        [Box::new(fs::File::open(folder.path()).unwrap()), Box::new(Panics)];
    for source in sources {
        let script =
            shell("cat; touch complete", Limit::BRIEF).with(|command| command.current_dir(folder.path()));
        assert!(matches!(script.input_from(b"part".chain(source)).run(), Err(Error::Exchange { .. })));
        assert!(!folder.path().join("complete").exists());
    }
}

#[test]
fn the_check_also_follows_the_end() {
    let calls = Cell::new(0);
    let count = || {
        calls.update(|count| count + 1);
        Ok::<_, Error>(())
    };
    shell("true", Limit::BRIEF).output_while(count).unwrap();
    assert!(calls.get() > 0);
}

#[test]
fn a_program_shares_the_process_group_that_gets_ctrl_c() {
    let group = shell("cut -d' ' -f5 /proc/$$/stat", Limit::BRIEF).run().unwrap();
    assert_eq!(group.trim(), rustix::process::getpgrp().as_raw_nonzero().to_string());
}

#[test]
fn a_reader_is_released_by_a_drop_and_by_the_limit() {
    let (output, running) = shell("sleep 600 & echo begun; wait", Limit::BRIEF).start_piped().unwrap();
    let mut lines = BufReader::new(output).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "begun");
    drop(running);
    assert!(lines.next().is_none());

    let (output, running) = shell("sleep 600", Limit::Total(SHORT)).start_piped().unwrap();
    assert_eq!(io::read_to_string(output).unwrap(), "");
    assert!(matches!(running.wait(), Err(Error::Late { .. })));
}

#[tokio::test]
async fn an_asynchronous_caller_gets_the_same_output() {
    let (mut pipe, running) =
        shell("cat; echo b >&2; exit 2", Limit::BRIEF).input("a").start_piped_async().unwrap();
    let mut text = String::new();
    tokio::io::AsyncReadExt::read_to_string(&mut pipe, &mut text).await.unwrap();
    let done = running.ended().await.unwrap();
    assert_eq!((&*text, &*done.errors, done.status.code()), ("a", "b\n", Some(2)));
}

#[tokio::test]
async fn only_a_late_program_loses_its_daemon() {
    let daemon = "sleep 600 >/dev/null 2>&1 & echo $!";
    let pid = shell(daemon, Limit::BRIEF).in_own_group().output_async().await.unwrap().text();
    let process = procfs::process::Process::new(pid.trim().parse().unwrap()).unwrap();
    assert!(!matches!(process.stat().unwrap().state, 'T' | 'Z'));
    shell(&format!("kill {pid}"), Limit::BRIEF).run().unwrap();

    let (mut pipe, running) = shell("sleep 600 & wait", Limit::Total(SHORT)).start_piped_async().unwrap();
    assert!(matches!(running.ended().await, Err(Error::Late { .. })));
    assert_eq!(tokio::io::AsyncReadExt::read(&mut pipe, &mut [0_u8; 1]).await.unwrap(), 0);
}
