//! Reads container logs with all options of `kubectl logs`. A follower continues across a rotation without losing or
//! repeating lines.

mod collapse;
mod cursor;
mod files;
mod lines;
mod record;

use std::{
    fs::File,
    io::SeekFrom,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use jiff::Timestamp;
use tokio::sync::mpsc::Sender;

use cursor::Cursor;
pub use files::rotate;
pub(crate) use files::{link, log_dir, remove, remove_dangling_links, remove_directory, remove_pod};
use lines::Lines;
use record::Record;

/// Polling interval of a follower.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Block size for reading a file.
const BLOCK_BYTES: u64 = 64 << 10;
/// Maximum size of a record. Docker's hold up to 16 KiB of text, and JSON escapes a byte as up to six.
const MAX_RECORD_BYTES: usize = 128 << 10;

/// The options of a log request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Options {
    /// Number of lines from the end.
    pub tail: Option<usize>,
    /// Skip lines before this time.
    pub since: Option<Timestamp>,
    /// Prefix each line with its timestamp.
    pub timestamps: bool,
    /// Keep streaming until the container exits.
    pub follow: bool,
    /// Maximum number of bytes.
    pub limit: Option<usize>,
    /// Only this stream (`stdout`, `stderr`).
    pub stream: Option<String>,
}

fn first_record(bytes: &[u8]) -> &[u8] {
    bytes[..bytes.len().min(MAX_RECORD_BYTES)].split(|byte| *byte == b'\n').next().unwrap_or_default()
}

/// The offset of the last `lines` lines of a file. A line may consist of several partial records.
fn tail_start(file: &File, length: u64, lines: usize) -> std::io::Result<u64> {
    let (mut end, mut found) = (length, 0_usize);
    // `head`: the first, possibly incomplete record of the previously read block. `later`: the offset of the next
    // record.
    let (mut head, mut later) = (Vec::new(), length);
    while end > 0 {
        let start = end.saturating_sub(BLOCK_BYTES);
        let mut block = vec![0; usize::try_from(end - start).unwrap_or(0)];
        file.read_exact_at(&mut block, start)?;
        let inside = block.len();
        block.append(&mut head);
        let begins = |at: &usize| (*at == 0 && start == 0) || (*at > 0 && block[*at - 1] == b'\n');
        for at in (0..=inside).rev().filter(begins) {
            let position = start + u64::try_from(at).unwrap_or(0);
            if position >= length {
                continue;
            }
            // An unfinished line at the end of the file also counts.
            if !Record::parse(first_record(&block[at..])).is_some_and(|record| record.partial)
                || later == length
            {
                if found == lines {
                    return Ok(later);
                }
                found += 1;
            }
            later = position;
        }
        head = first_record(&block).to_vec();
        end = start;
    }
    Ok(0)
}

/// Streams a log into `send`: up to its current end or, when following, for as long as `alive` returns true.
///
/// # Errors
/// When the file cannot be opened or read. The kind is `UnexpectedEof` if lines were deleted before they were read.
pub async fn read<F, Fut>(
    path: PathBuf,
    options: Options,
    send: Sender<Bytes>,
    alive: F,
) -> std::io::Result<()>
where
    F: Fn() -> Fut,
    Fut: Future<Output = bool>,
{
    let Options { tail, follow, .. } = options;
    let mut cursor = files::blocking(move || Cursor::open(path, tail, follow)).await?;
    let mut left = options.limit.unwrap_or(usize::MAX);
    let mut lines = Lines::new(options);
    let mut record = Vec::new();
    let mut last_look = false;
    loop {
        let block;
        (block, cursor) = files::blocking(move || Ok((cursor.next_block()?, cursor))).await?;
        let mut ready = Vec::new();
        for piece in block.split_inclusive(|byte| *byte == b'\n') {
            record.extend_from_slice(piece);
            if piece.ends_with(b"\n") {
                ready.push(lines.take(&record));
                record.clear();
            }
        }
        if block.is_empty() {
            ready.push(lines.unfinished());
        }
        for mut out in ready.into_iter().filter(|out| !out.is_empty()) {
            out.truncate(left);
            left -= out.len();
            if send.send(out.into()).await.is_err() || left == 0 {
                return Ok(());
            }
        }
        if !block.is_empty() {
            continue;
        }
        if !follow || last_look || send.is_closed() {
            return Ok(());
        }
        // After the container has exited, the file is read once more for its last output.
        last_look = !alive().await;
        if !last_look {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// The last lines of a log as text, for termination messages.
#[must_use]
pub fn last_lines(path: &Path, lines: usize, bytes: usize) -> String {
    use std::io::{Read, Seek};
    let mut raw = Vec::new();
    let read = files::open(path).and_then(|mut file| {
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(BLOCK_BYTES)))?;
        file.read_to_end(&mut raw)
    });
    if read.is_err() {
        return String::new();
    }
    let mut whole = Lines::new(Options::default());
    let mut all: Vec<Vec<u8>> =
        raw.split_inclusive(|byte| *byte == b'\n').map(|one| whole.take(one)).collect();
    all.push(whole.unfinished());
    all.retain(|line| !line.is_empty());
    let joined = all[all.len().saturating_sub(lines)..].concat();
    String::from_utf8_lossy(&joined[joined.len().saturating_sub(bytes)..]).into_owned()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    async fn shown(text: &str, options: Options) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), text).unwrap();
        let (send, mut receive) = tokio::sync::mpsc::channel(100);
        read(file.path().to_owned(), options, send, async || false).await.unwrap();
        let mut out = Vec::new();
        while let Some(bytes) = receive.recv().await {
            out.extend_from_slice(&bytes);
        }
        String::from_utf8(out).unwrap()
    }

    #[tokio::test]
    async fn a_log_that_links_to_another_file_is_not_read() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        let line = "2026-11-23T10:00:00Z stdout F marker\n";
        fs::write(at("private"), line).unwrap();
        for (link, to) in [("0.log", "private"), ("id-json.log", "private"), ("1.log", "id-json.log")] {
            std::os::unix::fs::symlink(at(to), at(link)).unwrap();
            let (send, _receive) = tokio::sync::mpsc::channel(9);
            assert!(read(at(link), Options::default(), send, async || false).await.is_err(), "{link}");
            assert_eq!(last_lines(&at(link), 9, 99), "");
        }
        assert!(rotate(&at("1.log"), 1, 2, async { Ok::<(), String>(()) }).await.is_err());
        assert_eq!(last_lines(&at("private"), 9, 99), "marker\n");
    }

    #[tokio::test]
    async fn a_tail_has_no_lines_that_came_later() {
        let line = "2026-11-23T10:00:00Z stdout F a\n";
        let mut file = tempfile::NamedTempFile::new().unwrap();
        std::io::Write::write_all(&mut file, line.repeat(9).as_bytes()).unwrap();
        let (send, mut receive) = tokio::sync::mpsc::channel(1);
        let options = Options { tail: Some(5), ..Options::default() };
        let reading = tokio::spawn(read(file.path().to_owned(), options, send, async || true));
        receive.recv().await.unwrap();
        std::io::Write::write_all(&mut file, line.as_bytes()).unwrap();
        let mut count = 1;
        while receive.recv().await.is_some() {
            count += 1;
        }
        reading.await.unwrap().unwrap();
        assert_eq!(count, 5);
    }

    #[tokio::test]
    async fn tails_count_lines_and_not_their_pieces() {
        let lines: String = (0..10).map(|n| format!("2026-11-23T10:00:00Z stdout F {n}\n")).collect();
        let long: String = (0..3000).map(|_| "2026-11-23T10:00:00Z stdout P piece\n").collect();
        let long = format!("{lines}{long}2026-11-23T10:00:00Z stdout F end\n");
        let open = format!("{lines}2026-11-23T10:00:00Z stdout P a\n2026-11-23T10:00:00Z stdout P b\n");
        let piece = "piece".repeat(3000);
        for (text, tail, expect) in [
            (&lines, 2, "8\n9\n".to_owned()),
            (&lines, 0, String::new()),
            (&lines, 20, (0..10).map(|n| format!("{n}\n")).collect()),
            (&long, 1, format!("{piece}end\n")),
            (&long, 2, format!("9\n{piece}end\n")),
            (&open, 1, "ab".into()),
            (&open, 2, "9\nab".into()),
        ] {
            let options = Options { tail: Some(tail), ..Options::default() };
            assert_eq!(shown(text, options).await, expect, "{tail}");
        }
        assert_eq!(shown(&lines, Options { limit: Some(3), ..Options::default() }).await, "0\n1");
    }

    /// Records as Docker writes them.
    fn docker(texts: &[&str]) -> String {
        let record =
            |log| serde_json::json!({"log": log, "stream": "stdout", "time": "2026-11-23T10:00:00Z"});
        texts.iter().map(|log| format!("{}\n", record(log))).collect()
    }

    #[tokio::test]
    async fn dockers_tails_count_lines_across_blocks() {
        // Each of these records is longer than a block.
        let piece = "\u{1}".repeat(16 << 10);
        let text = docker(&["first\n", &piece, &piece, "end\n", "last\n"]);
        let long = format!("{piece}{piece}end\nlast\n");
        for (tail, expect) in [(1, "last\n"), (2, &long), (3, &format!("first\n{long}"))] {
            assert!(
                shown(&text, Options { tail: Some(tail), ..Options::default() }).await == expect,
                "{tail}"
            );
        }
    }

    #[tokio::test]
    async fn a_follower_of_docker_sees_every_line_once() {
        let folder = tempfile::tempdir().unwrap();
        let (link, log) = (folder.path().join("0.log"), folder.path().join("id-json.log"));
        std::os::unix::fs::symlink(&log, &link).unwrap();
        let append = |text: &str| {
            let mut file = fs::File::options().create(true).append(true).open(&log).unwrap();
            std::io::Write::write_all(&mut file, docker(&[text]).as_bytes()).unwrap();
        };
        append("a long first line\n");
        // Pause the follower at the end of the log while the test changes the log.
        let (idle, resume) = (tokio::sync::Notify::new(), tokio::sync::Semaphore::new(0));
        let alive = async || {
            idle.notify_one();
            resume.acquire().await.map(tokio::sync::SemaphorePermit::forget).is_ok()
        };
        let writer = async {
            idle.notified().await;
            fs::write(&log, "").unwrap();
            append("after\n");
            resume.add_permits(1);
            idle.notified().await;
            append("before Docker rotates\n");
            fs::rename(&log, log.with_added_extension("1")).unwrap();
            append("end\n");
            resume.add_permits(1);
            idle.notified().await;
            resume.close();
        };
        let (send, mut receive) = tokio::sync::mpsc::channel(10);
        let options = Options { follow: true, ..Options::default() };
        tokio::join!(read(link.clone(), options, send, alive), writer).0.unwrap();
        let seen: Vec<Bytes> = std::iter::from_fn(|| receive.try_recv().ok()).collect();
        let expect = "a long first line\nafter\nbefore Docker rotates\nend\n";
        assert_eq!(String::from_utf8_lossy(&seen.concat()), expect);
    }

    #[tokio::test]
    async fn a_follower_sees_every_line_once_if_the_kubelet_rotates_dockers_log() {
        let long = "x".repeat(9000) + "\n";
        let all = docker(&[&long, "second\n", "third\n"]);
        let second = docker(&[&long]).len();
        // The log's length when the follower pauses, and at the rotation. Either may be within a record.
        for (seen, rotated) in
            [(second, all.len()), (second, second), (second + 9, second + 9), (second - 9, second + 9)]
        {
            let folder = tempfile::tempdir().unwrap();
            let (link, log) = (folder.path().join("0.log"), folder.path().join("id-json.log"));
            std::os::unix::fs::symlink(&log, &link).unwrap();
            let append = |text: &str| {
                let mut file = fs::File::options().create(true).append(true).open(&log).unwrap();
                std::io::Write::write_all(&mut file, text.as_bytes()).unwrap();
            };
            append(&all[..seen]);
            let looks = std::cell::Cell::new(0);
            let alive = async || {
                if looks.get() == 0 {
                    append(&all[seen..rotated]);
                    rotate(&link, 1, 2, async { Err("Docker cannot reopen logs") }).await.unwrap();
                    assert!(fs::metadata(&log).unwrap().len() < 4096);
                    append(&all[rotated..]);
                }
                looks.replace(looks.get() + 1) == 0
            };
            let (send, mut receive) = tokio::sync::mpsc::channel(10);
            read(link.clone(), Options { follow: true, ..Options::default() }, send, alive).await.unwrap();
            let shown: Vec<Bytes> = std::iter::from_fn(|| receive.try_recv().ok()).collect();
            assert!(shown.concat() == format!("{long}second\nthird\n").as_bytes(), "{seen} {rotated}");
        }
    }

    /// Pauses a reader after its first line. Meanwhile the log is rotated and refilled twice, and `kept` copies stay.
    /// Returns the outcome and the number of lines, which must be in sequence.
    async fn read_slowly(options: Options, kept: usize) -> (std::io::Result<()>, usize) {
        const LINES: usize = 4000;
        let folder = tempfile::tempdir().unwrap();
        let link = folder.path().join("0.log");
        let log = folder.path().join("id-json.log");
        std::os::unix::fs::symlink(&log, &link).unwrap();
        let mut file = fs::File::options().create(true).append(true).open(&log).unwrap();
        let mut append = |round: usize| {
            let text: String = (0..LINES).map(|n| docker(&[&format!("{}\n", round * LINES + n)])).collect();
            std::io::Write::write_all(&mut file, text.as_bytes()).unwrap();
        };
        append(0);
        let first = LINES - options.tail.unwrap_or(LINES);
        let (send, mut receive) = tokio::sync::mpsc::channel(1);
        let reading = tokio::spawn(read(link.clone(), options, send, async || false));
        assert_eq!(receive.recv().await.unwrap(), format!("{first}\n"));
        for round in 1..=2 {
            collapse::move_lines(&log, &link.with_added_extension(round.to_string())).unwrap();
            files::prune_rotated(&link, kept).unwrap();
            append(round);
        }
        let mut count = 1;
        while let Some(line) = receive.recv().await {
            assert_eq!(line, format!("{}\n", first + count));
            count += 1;
        }
        (reading.await.unwrap(), count)
    }

    #[tokio::test]
    async fn a_slow_reader_sees_every_line_once_although_the_log_has_grown_again() {
        for (follow, tail, expect) in [(true, None, 12_000), (false, None, 4000), (false, Some(3000), 3000)] {
            let (outcome, count) = read_slowly(Options { tail, follow, ..Options::default() }, 2).await;
            assert_eq!((outcome.ok(), count), (Some(()), expect), "{follow} {tail:?}");
        }
    }

    #[tokio::test]
    async fn a_reader_fails_if_its_lines_have_been_deleted() {
        for follow in [true, false] {
            let (outcome, _) = read_slowly(Options { follow, ..Options::default() }, 1).await;
            assert_eq!(outcome.unwrap_err().kind(), std::io::ErrorKind::UnexpectedEof);
        }
    }

    #[test]
    fn last_lines_are_limited() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text: String = (0..10).map(|n| format!("2026-11-23T10:00:00Z stdout F {n}\n")).collect();
        fs::write(file.path(), text).unwrap();
        assert_eq!(last_lines(file.path(), 3, 100), "7\n8\n9\n");
        assert_eq!(last_lines(file.path(), 3, 2), "9\n");
    }
}
