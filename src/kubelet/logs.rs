//! Container logs in the CRI format: reading with all of `kubectl logs`' options, and following. Keeps true: a
//! follower sees every line once, also over a rotation. Where a log lies is decided in `pod`.

mod files;
mod lines;

use std::{
    fs,
    io::SeekFrom,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use jiff::Timestamp;
use tokio::{
    fs::File,
    io::{AsyncBufReadExt, AsyncReadExt, AsyncSeekExt, BufReader, Take},
    sync::mpsc::Sender,
};

pub use files::rotate;
pub(crate) use files::{link, remove, remove_pod, sweep};
use lines::Lines;

/// How long a follower waits before it looks for more.
const POLL: Duration = Duration::from_millis(100);
/// A block of a file read backwards.
const BLOCK: u64 = 64 << 10;

/// What of a log is wanted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Options {
    /// Only so many lines from the end.
    pub tail: Option<usize>,
    /// Only lines since then.
    pub since: Option<Timestamp>,
    /// Each line with its time.
    pub timestamps: bool,
    /// Go on until the container ends.
    pub follow: bool,
    /// Stop after so many bytes.
    pub limit: Option<usize>,
    /// Only this stream (`stdout`, `stderr`).
    pub stream: Option<String>,
}

/// Where the last `lines` lines of a file of this length begin: after the piece that ends the line before them.
async fn tail_start(file: &mut File, length: u64, lines: usize) -> std::io::Result<u64> {
    let (mut end, mut found) = (length, 0_usize);
    // The head of the record at the start of the block that was read before, and where later records begin.
    let (mut head, mut later) = (Vec::new(), length);
    while end > 0 {
        let start = end.saturating_sub(BLOCK);
        let mut block = vec![0; usize::try_from(end - start).unwrap_or(0)];
        file.seek(SeekFrom::Start(start)).await?;
        file.read_exact(&mut block).await?;
        let inside = block.len();
        block.append(&mut head);
        let begins = |at: &usize| (*at == 0 && start == 0) || (*at > 0 && block[*at - 1] == b'\n');
        for at in (0..=inside).rev().filter(begins) {
            let position = start + u64::try_from(at).unwrap_or(0);
            if position >= length {
                continue;
            }
            // An unfinished line at the end of the file is a line, too.
            if !lines::is_partial(&block[at..]) || later == length {
                if found == lines {
                    return Ok(later);
                }
                found += 1;
            }
            later = position;
        }
        head = block[..inside.min(lines::HEAD)].to_vec();
        end = start;
    }
    Ok(0)
}

/// Reads a log into `send` up to where it ends now, or while `alive` says so when following.
///
/// # Errors
/// When the file cannot be opened or read.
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
    let mut file = File::open(&path).await?;
    let length = file.seek(SeekFrom::End(0)).await?;
    let start = match options.tail {
        Some(0) => length,
        Some(lines) => tail_start(&mut file, length, lines).await?,
        None => 0,
    };
    file.seek(SeekFrom::Start(start)).await?;
    let follow = options.follow;
    let mut reader = BufReader::new(file.take(if follow { u64::MAX } else { length - start }));
    let mut left = options.limit.unwrap_or(usize::MAX);
    let mut lines = Lines::new(options);
    let mut record = Vec::new();
    let mut last_look = false;
    loop {
        let count = reader.read_until(b'\n', &mut record).await?;
        let ended = record.last() == Some(&b'\n');
        let mut out = if ended { lines.take(&record) } else { lines.unfinished() };
        if ended {
            record.clear();
        }
        if !out.is_empty() {
            out.truncate(left);
            left -= out.len();
            if send.send(out.into()).await.is_err() || left == 0 {
                return Ok(());
            }
        }
        if ended || count > 0 {
            continue;
        }
        if !follow || last_look || send.is_closed() {
            return Ok(());
        }
        if let Some(fresh) = reopened(&path, &mut reader).await {
            reader = fresh;
            continue;
        }
        // What was written before the end is read once more.
        last_look = !alive().await;
        if !last_look {
            tokio::time::sleep(POLL).await;
        }
    }
}

/// The new file when the log was rotated away under the reader.
async fn reopened(path: &Path, reader: &mut BufReader<Take<File>>) -> Option<BufReader<Take<File>>> {
    use std::os::unix::fs::MetadataExt;
    let here = reader.get_ref().get_ref().metadata().await.ok()?;
    let there = tokio::fs::metadata(path).await.ok()?;
    if here.ino() == there.ino() {
        return None;
    }
    Some(BufReader::new(File::open(path).await.ok()?.take(u64::MAX)))
}

/// The last lines of a log as text, for termination messages.
#[must_use]
pub fn last_lines(path: &Path, lines: usize, bytes: usize) -> String {
    use std::io::{Read, Seek};
    let mut raw = Vec::new();
    let read = fs::File::open(path).and_then(|mut file| {
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(BLOCK)))?;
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

    #[test]
    fn last_words() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text: String = (0..10).map(|n| format!("2026-11-23T10:00:00Z stdout F {n}\n")).collect();
        fs::write(file.path(), text).unwrap();
        assert_eq!(last_lines(file.path(), 3, 100), "7\n8\n9\n");
        assert_eq!(last_lines(file.path(), 3, 2), "9\n");
    }
}
