//! The OpenAPI string formats, checked as leniently as in Kubernetes. Unknown formats accept every string.

use std::net::{Ipv4Addr, Ipv6Addr};

use base64::{
    Engine, alphabet,
    engine::general_purpose::{GeneralPurpose, PAD, STANDARD},
};
use meta::{name, time};

/// Formats that are recognized but not checked.
const UNCHECKED: [&str; 10] =
    ["creditcard", "double", "float", "int32", "int64", "isbn", "isbn10", "isbn13", "password", "rgbcolor"];
const CHECKED: [&str; 21] = [
    "bsonobjectid",
    "byte",
    "cidr",
    "date",
    "date-time",
    "datetime",
    "duration",
    "email",
    "hexcolor",
    "hostname",
    "ipv4",
    "ipv6",
    "k8s-long-name",
    "k8s-short-name",
    "mac",
    "ssn",
    "uri",
    "uuid",
    "uuid3",
    "uuid4",
    "uuid5",
];

/// Whether Kubernetes knows this format.
pub fn is_known(format: &str) -> bool {
    CHECKED.contains(&format) || UNCHECKED.contains(&format)
}

/// Whether a string is valid for this format.
pub(crate) fn is_valid(format: &str, text: &str) -> bool {
    match format {
        "ipv4" => ipv4(text),
        "ipv6" => text.parse::<Ipv6Addr>().is_ok(),
        "cidr" => cidr(text),
        "mac" => mac(text),
        "uuid" | "uuid3" | "uuid4" | "uuid5" => uuid(format, text),
        "byte" => STANDARD.decode(text).is_ok(),
        "date" => text.len() == 10 && text.parse::<jiff::civil::Date>().is_ok(),
        "datetime" | "date-time" => time::parse(&text.to_uppercase()).is_some(),
        "duration" => duration(text),
        "hostname" => hostname(text),
        "email" => email(text),
        "uri" => uri(text),
        "hexcolor" => hex(text.strip_prefix('#').unwrap_or(text), &[3, 6]),
        "bsonobjectid" => hex(text, &[24]),
        "k8s-short-name" => name::dns1123_label(text).is_empty(),
        "k8s-long-name" => name::dns1123_subdomain(text).is_empty(),
        _ => true,
    }
}

/// The offset at which Go reports invalid base64. Line breaks and trailing bits are ignored.
pub(crate) fn base64_error_offset(text: &str) -> Option<usize> {
    // `group` counts the characters in the current group of four; `padding` counts the `=` still expected.
    let (mut group, mut padding, mut ended) = (0, 0, false);
    for (i, byte) in text.bytes().enumerate() {
        match byte {
            b'\n' | b'\r' => {}
            _ if ended => return Some(i),
            b'=' if padding > 0 => ended = true,
            _ if padding > 0 => return Some(i - 1),
            b'=' if group == 2 => padding = 1,
            b'=' if group == 3 => ended = true,
            b'+' | b'/' | b'0'..=b'9' | b'A'..=b'Z' | b'a'..=b'z' => group = (group + 1) % 4,
            _ => return Some(i),
        }
    }
    match (ended, padding, group) {
        (true, ..) | (_, 0, 0) => None,
        (_, 0, _) => Some(text.len() - group),
        _ => Some(text.len()),
    }
}

/// Canonicalizes base64: removes line breaks and clears trailing bits, which strict decoders reject.
pub(crate) fn canonicalize_base64(text: &mut String) {
    const LENIENT: GeneralPurpose =
        GeneralPurpose::new(&alphabet::STANDARD, PAD.with_decode_allow_trailing_bits(true));
    if text.contains(['\n', '\r']) {
        text.retain(|c| !matches!(c, '\n' | '\r'));
    }
    let last = text.len().saturating_sub(4);
    if let Some(group) = text.get(last..)
        && STANDARD.decode(group).is_err()
        && let Ok(bytes) = LENIENT.decode(group)
    {
        text.replace_range(last.., &STANDARD.encode(bytes));
    }
}

fn hex(text: &str, lengths: &[usize]) -> bool {
    lengths.contains(&text.len()) && text.bytes().all(|b| b.is_ascii_hexdigit())
}

fn cidr(text: &str) -> bool {
    let Some((address, bits)) = text.split_once('/') else { return false };
    let Ok(bits) = bits.parse::<u8>() else { return false };
    address.parse::<Ipv4Addr>().is_ok() && bits <= 32 || address.parse::<Ipv6Addr>().is_ok() && bits <= 128
}

/// Octets with leading zeros are read as decimal, as Kubernetes always has.
fn ipv4(text: &str) -> bool {
    let parts: Vec<_> = text.split('.').collect();
    let byte = |part: &&str| part.bytes().all(|b| b.is_ascii_digit()) && part.parse::<u8>().is_ok();
    parts.len() == 4 && parts.iter().all(byte)
}

/// A single label, or labels that end in a top-level domain.
fn hostname(text: &str) -> bool {
    let last = text.rsplit_once('.').map(|(_, last)| last);
    let top = last.is_none_or(|last| last.len() > 1 && last.bytes().all(|b| b.is_ascii_alphabetic()));
    top && text.len() < 256 && text.split('.').all(|l| name::dns1123_label(&l.to_lowercase()).is_empty())
}

/// An address, also with a name before it: `Jane <jane@example.com>`.
fn email(text: &str) -> bool {
    let address = text.split_once('<').and_then(|(_, rest)| rest.strip_suffix('>')).unwrap_or(text);
    let parts = address.split_once('@');
    parts.is_some_and(|(l, r)| !l.is_empty() && !r.is_empty() && !address.contains([' ', '<', '>']))
}

fn mac(text: &str) -> bool {
    let parts: Vec<_> = text.split([':', '-']).collect();
    let quads: Vec<_> = text.split('.').collect();
    [6, 8, 20].contains(&parts.len()) && parts.iter().all(|p| hex(p, &[2]))
        || [3, 4, 10].contains(&quads.len()) && quads.iter().all(|q| hex(q, &[4]))
}

fn uuid(format: &str, text: &str) -> bool {
    let plain: String = text.chars().filter(|c| *c != '-').collect();
    let version = format.strip_prefix("uuid").unwrap_or_default();
    hex(&plain, &[32]) && plain.get(12..13).is_some_and(|v| version.is_empty() || v == version)
}

fn uri(text: &str) -> bool {
    let scheme = |s: &str| s.starts_with(|c: char| c.is_ascii_alphabetic()) && !s.contains([' ', '/']);
    text.starts_with('/') || text.split_once(':').is_some_and(|(s, rest)| scheme(s) && !rest.contains(' '))
}

/// Go's durations (`1h30m`, `-1.5s`), and any number with a unit in words (`3 days`).
fn duration(text: &str) -> bool {
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    unsigned == "0" || go_duration::seconds(unsigned).is_some() || in_words(text)
}

/// Decodes a string of the format `byte`.
pub(crate) fn bytes(text: &str) -> Option<Vec<u8>> {
    STANDARD.decode(text).ok()
}

const SECOND: f64 = 1e9;
/// Names of the units of a duration, and their nanoseconds.
const UNITS: [(&[&str], f64); 8] = [
    (&["ns", "nano"], 1.0),
    (&["us", "µs", "micro"], 1e3),
    (&["ms", "milli"], 1e6),
    (&["s", "sec"], SECOND),
    (&["m", "min"], 60.0 * SECOND),
    (&["h", "hr", "hour"], 3600.0 * SECOND),
    (&["d", "day"], 24.0 * 3600.0 * SECOND),
    (&["w", "wk", "week"], 7.0 * 24.0 * 3600.0 * SECOND),
];

/// The nanoseconds of a unit. Names longer than two letters match as prefixes: `seconds`.
fn unit(name: &str) -> Option<f64> {
    let name = name.to_lowercase();
    let is_known = |known: &&str| *known == name || known.chars().count() > 2 && name.starts_with(known);
    UNITS.iter().find(|(names, _)| names.iter().any(is_known)).map(|(_, nanoseconds)| *nanoseconds)
}

/// Parses a string of the format `duration` to nanoseconds.
pub(crate) fn nanoseconds(text: &str) -> Option<i64> {
    let (mut rest, mut sum) = (text.trim_start_matches(['-', '+']), 0.0);
    while !rest.is_empty() && rest != "0" {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (number, behind) = rest.split_at(digits);
        let behind = behind.trim_start();
        let (name, behind) =
            behind.split_at(behind.find(|c: char| !c.is_alphabetic()).unwrap_or(behind.len()));
        sum += number.parse::<f64>().ok()? * unit(name)?;
        rest = behind.trim_start();
    }
    let sum = if text.starts_with('-') { -sum } else { sum };
    #[expect(clippy::cast_possible_truncation, reason = "Go's durations end there, too")]
    Some(sum.round() as i64)
}

fn in_words(text: &str) -> bool {
    text.char_indices().filter(|(_, c)| c.is_ascii_digit()).any(|(at, _)| {
        let behind = text[at + 1..].trim_start();
        unit(&behind.chars().take_while(|c| c.is_alphabetic()).collect::<String>()).is_some()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats() {
        // Values that kube-apiserver accepts and rejects.
        for (format, good, bad) in [
            ("ipv4", &["10.0.0.1", "01.2.3.4"][..], &["10.0.0.256", "1.2.3", "::1"][..]),
            ("ipv6", &["::1", "::ffff:1.2.3.4"], &["1.2.3.4", "fe80::1%eth0"]),
            ("cidr", &["10.0.0.1/8", "::/0"], &["10.0.0.0/33", "10.0.0.0"]),
            ("mac", &["00:11:22:33:44:55", "0011.2233.4455"], &["00:11", "0:1:2:3:4:5"]),
            ("uuid4", &["123e4567-e89b-42d3-a456-426614174000"], &["123e4567-e89b-12d3-a456-426614174000"]),
            ("byte", &["aGk="], &["%", "YQ", "_-8="]),
            ("date", &["2024-02-29"], &["2026-1-1", "2023-02-29"]),
            ("date-time", &["2026-01-01T00:00:00Z", "2024-01-01t00:00:00z"], &["now", "2024-01-01"]),
            ("duration", &["1h30m", "1.5h", "-1h", "3 days", "1 hour", "P1D", "0"], &["1x", "5", ""]),
            ("hostname", &["a", "Example.com"], &["-x", "a.b", "a_b"]),
            ("email", &["a@b", "A <a@b.c>"], &["a", "a b@c"]),
            ("uri", &["http://x/y", "/a", "urn:a:b"], &["x y", "a/b"]),
        ] {
            assert!(is_known(format), "{format}");
            good.iter().for_each(|text| assert!(is_valid(format, text), "{format} {text}"));
            bad.iter().for_each(|text| assert!(!is_valid(format, text), "{format} {text}"));
        }
        assert!(is_valid("anything", ""));
    }

    /// The expected values come from Go's `base64.StdEncoding`.
    #[test]
    fn base64_as_go_reads_it() {
        for (text, fault, line) in [
            ("", None, ""),
            ("YWJj\r\nZA==\n", None, "YWJjZA=="),
            ("YWJjZB==", None, "YWJjZA=="),
            ("billy", Some(4), ""),
            ("b%ll", Some(1), ""),
            ("YQ", Some(0), ""),
            ("YQ=", Some(3), ""),
            ("YQ=x", Some(2), ""),
            ("YQ==YQ==", Some(4), ""),
            ("=", Some(0), ""),
        ] {
            assert_eq!(base64_error_offset(text), fault, "{text:?}");
            if fault.is_none() {
                let mut text = text.to_owned();
                canonicalize_base64(&mut text);
                assert_eq!(text, line);
            }
        }
    }
}
