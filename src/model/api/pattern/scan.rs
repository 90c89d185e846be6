//! Scans the tokens of a pattern in Go's syntax: characters, escapes and repeat counts. Each function
//! consumes its token from the front of `rest`.

pub(super) const TOO_LARGE: &str = "expression too large";
pub(super) const BAD_RANGE: &str = "invalid character class range";

/// The maximum number of pattern bytes quoted in an error.
const MAX_QUOTED_BYTES: usize = 256;
/// Escaped letters that stand for a control character.
const CONTROLS: [(char, u32); 6] = [('a', 7), ('t', 9), ('n', 10), ('v', 11), ('f', 12), ('r', 13)];

/// An error in Go's wording: the reason and the offending part.
pub(super) fn syntax_error(why: &str, part: &str) -> String {
    let more = if part.len() > MAX_QUOTED_BYTES { "..." } else { "" };
    format!("error parsing regexp: {why}: `{}{more}`", &part[..part.floor_char_boundary(MAX_QUOTED_BYTES)])
}

/// The prefix of `start` that precedes its suffix `rest`.
pub(super) fn consumed<'a>(start: &'a str, rest: &str) -> &'a str {
    &start[..start.len() - rest.len()]
}

pub(super) fn next(rest: &mut &str) -> Option<char> {
    let c = rest.chars().next()?;
    *rest = &rest[c.len_utf8()..];
    Some(c)
}

/// Consumes `prefix` if present.
pub(super) fn skip(rest: &mut &str, prefix: &str) -> bool {
    rest.strip_prefix(prefix).map(|behind| *rest = behind).is_some()
}

/// Scans a code point. It is a `u32` because Go allows escaped surrogates.
pub(super) fn character(rest: &mut &str) -> Result<u32, String> {
    let start = *rest;
    if !skip(rest, r"\") {
        return Ok(next(rest).map_or(0, u32::from));
    }
    let c = next(rest).ok_or_else(|| syntax_error("trailing backslash at end of expression", ""))?;
    let octal = rest.chars().take(2).take_while(|c| c.is_digit(8)).count();
    let code = match c {
        // A single nonzero digit would be a backreference.
        '0'..='7' if c == '0' || octal > 0 => {
            *rest = &rest[octal..];
            u32::from_str_radix(&consumed(start, rest)[1..], 8).ok()
        }
        'x' => hexadecimal(rest),
        _ if c.is_ascii() && !c.is_ascii_alphanumeric() => Some(c.into()),
        _ => CONTROLS.iter().find(|(letter, _)| *letter == c).map(|(_, code)| *code),
    };
    code.ok_or_else(|| syntax_error("invalid escape sequence", consumed(start, rest)))
}

/// Two digits, or any number of them in braces.
fn hexadecimal(rest: &mut &str) -> Option<u32> {
    if !skip(rest, "{") {
        let (high, low) = (next(rest)?, next(rest)?);
        return Some(high.to_digit(16)? * 16 + low.to_digit(16)?);
    }
    let mut code = None;
    while !skip(rest, "}") {
        let longer = code.unwrap_or(0) * 16 + next(rest)?.to_digit(16)?;
        if longer > u32::from(char::MAX) {
            return None;
        }
        code = Some(longer);
    }
    code
}

/// Scans the minimum and maximum of `*`, `+`, `?`, `{2}`, `{2,}` or `{2,3}`. A literal brace is not consumed.
pub(super) fn counts(rest: &mut &str) -> Option<(usize, Option<usize>)> {
    let mut ahead = *rest;
    let counts = match next(&mut ahead)? {
        '*' => (0, None),
        '+' => (1, None),
        '?' => (0, Some(1)),
        '{' => {
            let least = number(&mut ahead)?;
            let most = match skip(&mut ahead, ",") {
                true if ahead.starts_with('}') => None,
                true => Some(number(&mut ahead)?),
                false => Some(least),
            };
            skip(&mut ahead, "}").then_some((least, most))?
        }
        _ => return None,
    };
    *rest = ahead;
    Some(counts)
}

/// Digits without a leading zero.
fn number(rest: &mut &str) -> Option<usize> {
    let (digits, behind) = rest.split_at(rest.bytes().take_while(u8::is_ascii_digit).count());
    *rest = behind;
    let valid = digits == "0" || digits.starts_with(|c| c != '0');
    valid.then(|| digits.parse().unwrap_or(usize::MAX))
}
