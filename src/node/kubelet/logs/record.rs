//! One record of a container log, in the CRI format or in the format of Docker's `json-file` driver.

use std::borrow::Cow;

use serde::Deserialize;

/// A line, or a part of one.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Record<'a> {
    pub(super) time: &'a str,
    pub(super) stream: &'a str,
    /// Whether the line continues in the next record of the same stream.
    pub(super) partial: bool,
    /// Without the line feed.
    pub(super) text: Cow<'a, [u8]>,
}

impl<'a> Record<'a> {
    /// Parses a record that has no line feed at its end.
    pub(super) fn parse(record: &'a [u8]) -> Option<Self> {
        match record.first()? {
            b'{' => Self::docker(record),
            // The kubelet's rotation of Docker's log leaves a line of spaces.
            b' ' => None,
            _ => Self::cri(record),
        }
    }

    /// `TIME STREAM FLAG TEXT`; the flag `P` marks a partial line.
    fn cri(record: &'a [u8]) -> Option<Self> {
        let mut parts = record.splitn(4, |byte| *byte == b' ');
        let mut word = || parts.next().and_then(|part| str::from_utf8(part).ok());
        let (time, stream, flag) = (word()?, word()?, word()?);
        let text = parts.next().unwrap_or_default().into();
        Some(Self { time, stream, partial: flag.starts_with('P'), text })
    }

    /// A JSON object; `log` ends with a line feed unless the line is partial.
    fn docker(record: &'a [u8]) -> Option<Self> {
        #[derive(Deserialize)]
        struct Fields<'a> {
            #[serde(default)]
            log: String,
            stream: &'a str,
            time: &'a str,
        }
        let Fields { log, stream, time } = serde_json::from_slice(record).ok()?;
        let mut text = log.into_bytes();
        let partial = text.pop_if(|last| *last == b'\n').is_none();
        Some(Self { time, stream, partial, text: text.into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_formats_are_parsed() {
        for (record, expect) in [
            ("T stdout F a b", Some(("stdout", false, "a b"))),
            ("T stderr P {", Some(("stderr", true, "{"))),
            (
                r#"{"log":"\u003ca\u003e \"é\"\n","stream":"stdout","time":"T"}"#,
                Some(("stdout", false, "<a> \"é\"")),
            ),
            (
                r#"{"log":"tty\r\n","stream":"stdout","attrs":{"tag":"x"},"time":"T"}"#,
                Some(("stdout", false, "tty\r")),
            ),
            (r#"{"log":"a\\n","stream":"stderr","time":"T"}"#, Some(("stderr", true, "a\\n"))),
            (r#"{"log":"cut off by a power fai"#, None),
            ("", None),
            ("     ", None),
        ] {
            let expect = expect.map(|(stream, partial, text)| Record {
                time: "T",
                stream,
                partial,
                text: text.as_bytes().into(),
            });
            assert_eq!(Record::parse(record.as_bytes()), expect, "{record}");
        }
    }
}
