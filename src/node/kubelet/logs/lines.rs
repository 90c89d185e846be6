//! Reassembles lines from the partial records of a container log.
//!
//! A line keeps the timestamp of its first record, and records of stdout and stderr are never mixed.

use jiff::Timestamp;

use super::{Options, record::Record};

/// An unterminated line is emitted in chunks of this size.
const MAX_CHUNK_BYTES: usize = 1 << 20;

/// A line whose final record has not been read yet.
struct PartialLine {
    stream: String,
    wanted: bool,
    text: Vec<u8>,
}

/// Assembles and filters lines.
pub(super) struct Lines {
    options: Options,
    open: Vec<PartialLine>,
}

impl Lines {
    pub(super) fn new(options: Options) -> Self {
        Self { options, open: Vec::new() }
    }

    fn begin(&self, record: &Record<'_>) -> PartialLine {
        let of_stream = self.options.stream.as_deref().is_none_or(|wanted| wanted == record.stream);
        let late = match (self.options.since, record.time.parse::<Timestamp>()) {
            (Some(since), Ok(at)) => at >= since,
            _ => true,
        };
        let (wanted, mut text) = (of_stream && late, Vec::new());
        if wanted && self.options.timestamps {
            text.extend_from_slice(with_nanoseconds(record.time).as_bytes());
            text.push(b' ');
        }
        PartialLine { stream: record.stream.to_owned(), wanted, text }
    }

    /// Consumes one record, and returns the bytes that are ready for output.
    pub(super) fn take(&mut self, record: &[u8]) -> Vec<u8> {
        let Some(record) = Record::parse(record.strip_suffix(b"\n").unwrap_or(record)) else {
            return Vec::new();
        };
        let at = self.open.iter().position(|open| open.stream == record.stream).unwrap_or_else(|| {
            self.open.push(self.begin(&record));
            self.open.len() - 1
        });
        let open = &mut self.open[at];
        if open.wanted {
            open.text.extend_from_slice(&record.text);
        }
        if record.partial {
            return if open.text.len() < MAX_CHUNK_BYTES {
                Vec::new()
            } else {
                std::mem::take(&mut open.text)
            };
        }
        let mut open = self.open.swap_remove(at);
        if open.wanted {
            open.text.push(b'\n');
        }
        open.text
    }

    /// Returns the buffered text of unterminated lines.
    pub(super) fn unfinished(&mut self) -> Vec<u8> {
        self.open.iter_mut().flat_map(|open| std::mem::take(&mut open.text)).collect()
    }
}

/// A time in RFC 3339 with all nine decimals. Runtimes drop the trailing zeros, and clients sort lines as text.
fn with_nanoseconds(time: &str) -> String {
    let Some((seconds, rest)) = time.split_at_checked("2006-01-02T15:04:05".len()) else {
        return time.to_owned();
    };
    let rest = rest.strip_prefix('.').unwrap_or(rest);
    let (decimals, zone) = rest.split_at(rest.bytes().take_while(u8::is_ascii_digit).count());
    format!("{seconds}.{decimals:0<9}{zone}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(records: &[&str], options: Options) -> String {
        let mut lines = Lines::new(options);
        let mut out: Vec<u8> = records.iter().flat_map(|record| lines.take(record.as_bytes())).collect();
        out.extend(lines.unfinished());
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn options_filter_lines() {
        let record = "2026-11-23T10:00:00.000000001Z stdout F hello world\n";
        let since = |time: &str| Options { since: Some(time.parse().unwrap()), ..Options::default() };
        for (options, expect) in [
            (Options::default(), "hello world\n"),
            (
                Options { timestamps: true, ..Options::default() },
                "2026-11-23T10:00:00.000000001Z hello world\n",
            ),
            (Options { stream: Some("stderr".into()), ..Options::default() }, ""),
            (since("2026-11-24T00:00:00Z"), ""),
            (since("2026-11-23T00:00:00Z"), "hello world\n"),
        ] {
            assert_eq!(shown(&[record], options), expect);
        }
    }

    #[test]
    fn timestamps_have_one_width() {
        assert_eq!(with_nanoseconds("2026-12-29T19:00:01.5Z"), "2026-12-29T19:00:01.500000000Z");
        assert_eq!(with_nanoseconds("2026-12-29T21:00:00+02:00"), "2026-12-29T21:00:00.000000000+02:00");
    }

    #[test]
    fn partial_records_form_one_line() {
        let records = ["1 stdout P a ", "2 stdout P b", "3 stderr F other", "4 stdout F c", "5 stdout P end"];
        let options = Options { timestamps: true, ..Options::default() };
        assert_eq!(shown(&records, options), "3 other\n1 a bc\n5 end");
    }

    #[test]
    fn a_character_may_span_two_records() {
        let mut lines = Lines::new(Options::default());
        assert!(lines.take(b"1 stdout P \xc3\n").is_empty());
        assert_eq!(lines.take(b"1 stdout F \xa9\n"), "é\n".as_bytes());
    }

    #[test]
    fn fuzz_container_logs() {
        let seeds = [
            "2026-11-23T10:00:00.5Z stdout P a\n2026-11-23T10:00:01+01:00 stderr F b\n1969-01-01T00:00:00Z stdout F c\n",
            r#"{"log":"\u003c é\n","stream":"stdout","time":"2026-11-23T10:00:00.000000001Z"}"#,
        ];
        support::fuzz::bytes(seeds, |input| {
            let length = |options| {
                let mut lines = Lines::new(options);
                let records = input.split_inclusive(|byte| *byte == b'\n');
                records.map(|record| lines.take(record).len()).sum::<usize>() + lines.unfinished().len()
            };
            let all = length(Options::default());
            let since = Some(Timestamp::UNIX_EPOCH);
            assert!(all <= input.len());
            assert!(length(Options { timestamps: true, ..Options::default() }) >= all);
            assert!(length(Options { since, stream: Some("stdout".into()), ..Options::default() }) <= all);
        });
    }
}
