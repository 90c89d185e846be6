//! Quantities (`100m`, `1Gi`, `0.5`, `1e3`): parsing, arithmetic and formatting as in Kubernetes.
//!
//! Values are exact to 10⁻⁹, which is Kubernetes' precision. Smaller fractions are rounded up.

use std::{borrow::Cow, cmp::Ordering, fmt, str::FromStr};

use serde_json::Value;

/// The notation of a quantity, which is preserved for formatting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Format {
    /// Powers of 1000: `n u m k M G T P E`.
    #[default]
    DecimalSi,
    /// Powers of 1024: `Ki Mi Gi Ti Pi Ei`.
    BinarySi,
    /// `e3`.
    DecimalExponent,
}

/// An amount of a resource.
#[derive(Clone, Copy, Debug, Default)]
pub struct Quantity {
    nano: i128,
    format: Format,
}

/// The text is not a quantity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// The syntax is invalid.
    #[error("quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'")]
    Format,
    /// The suffix is unknown (`1Kii`, `1e`).
    #[error("unable to parse quantity's suffix")]
    Suffix,
}

const NANO: i128 = 1_000_000_000;
/// Binary values are capped where Kubernetes caps them: at 2⁶³-1.
const MAX_BINARY: i128 = i64::MAX as i128 * NANO;
/// Other values are capped so that the sum of two cannot overflow.
const MAX: i128 = 10_i128.pow(37);
const DECIMAL: [(&str, i32); 10] =
    [("n", -9), ("u", -6), ("m", -3), ("", 0), ("k", 3), ("M", 6), ("G", 9), ("T", 12), ("P", 15), ("E", 18)];
const BINARY: [&str; 6] = ["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];

impl Quantity {
    /// A JSON quantity (a string or a number), if it is one.
    pub fn read(value: &Value) -> Option<Self> {
        canonical(value).ok()?.parse().ok()
    }

    /// A whole number.
    pub fn new(value: i64) -> Self {
        Self { nano: i128::from(value) * NANO, format: Format::DecimalSi }
    }

    /// From thousandths, the unit of CPU requests.
    pub fn from_milli(milli: i64) -> Self {
        Self { nano: i128::from(milli) * (NANO / 1000), format: Format::DecimalSi }
    }

    /// From billionths, the unit of CPU usage.
    pub fn from_nano(nano: i64) -> Self {
        Self { nano: i128::from(nano), format: Format::DecimalSi }
    }

    /// A whole number of bytes, written with `Ki`, `Mi`, ….
    pub fn from_bytes(bytes: i64) -> Self {
        Self { nano: i128::from(bytes) * NANO, format: Format::BinarySi }
    }

    /// The value, rounded up to a whole number.
    pub fn value(&self) -> i64 {
        saturate(ceil_div(self.nano, NANO))
    }

    /// The value in thousandths, rounded up.
    pub fn milli_value(&self) -> i64 {
        saturate(ceil_div(self.nano, NANO / 1000))
    }

    /// The value as a floating-point number, for ratios.
    pub fn as_f64(&self) -> f64 {
        self.nano as f64 / NANO as f64
    }

    /// Whether this is zero.
    pub fn is_zero(&self) -> bool {
        self.nano == 0
    }

    /// Whether this is a whole number.
    pub fn is_whole(&self) -> bool {
        self.nano % NANO == 0
    }

    /// -1, 0 or 1.
    pub fn sign(&self) -> i32 {
        i32::try_from(self.nano.signum()).expect("a sign")
    }

    /// The sum, in the format of `self`, or of `other` if `self` is zero.
    #[must_use]
    pub fn add(&self, other: &Self) -> Self {
        let format = if self.is_zero() { other.format } else { self.format };
        Self { nano: (self.nano + other.nano).clamp(-MAX, MAX), format }
    }

    /// The difference, in the format of `self`, or of `other` if `self` is zero.
    #[must_use]
    pub fn sub(&self, other: &Self) -> Self {
        self.add(&Self { nano: -other.nano, format: other.format })
    }

    fn write_decimal(&self, f: &mut fmt::Formatter<'_>, exponent: bool) -> fmt::Result {
        let (mut mantissa, mut power) = (self.nano, -9);
        while mantissa != 0 && mantissa % 1000 == 0 && (exponent || power < 18) {
            mantissa /= 1000;
            power += 3;
        }
        match (mantissa, exponent, power) {
            (0, ..) => f.write_str("0"),
            (_, true, 0) => write!(f, "{mantissa}"),
            (_, true, _) => write!(f, "{mantissa}e{power}"),
            _ => {
                let suffix = DECIMAL.iter().find(|(_, p)| *p == power).map_or("", |(s, _)| s);
                write!(f, "{mantissa}{suffix}")
            }
        }
    }

    /// Values below 1024 and fractions are written in decimal, because a binary suffix would lose precision.
    fn write_binary(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.nano.abs() < 1024 * NANO || !self.is_whole() {
            return self.write_decimal(f, false);
        }
        let (mut mantissa, mut suffix) = (self.nano / NANO, "");
        for next in BINARY {
            if mantissa % 1024 != 0 {
                break;
            }
            (mantissa, suffix) = (mantissa / 1024, next);
        }
        write!(f, "{mantissa}{suffix}")
    }
}

/// Division that rounds away from zero, as Kubernetes rounds.
fn ceil_div(n: i128, by: i128) -> i128 {
    let (quotient, rest) = (n / by, n % by);
    quotient + rest.signum()
}

fn saturate(n: i128) -> i64 {
    i64::try_from(n).unwrap_or(if n < 0 { i64::MIN } else { i64::MAX })
}

/// The parsed components of a quantity string.
struct Parts<'t> {
    negative: bool,
    /// The digits before the decimal point, without leading zeros, and after it.
    whole: &'t str,
    fraction: &'t str,
    format: Format,
    /// The exponent: of ten, or of two for binary suffixes.
    power: i32,
}

impl<'t> Parts<'t> {
    fn read(text: &'t str) -> Result<Self, ParseError> {
        let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
        let end = unsigned.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(unsigned.len());
        let (number, suffix) = unsigned.split_at(end);
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if whole.is_empty() && fraction.is_empty() || fraction.contains('.') {
            return Err(ParseError::Format);
        }
        let (format, power) = parse_suffix(suffix)?;
        let whole = whole.trim_start_matches('0');
        Ok(Self { negative: text.starts_with('-'), whole, fraction, format, power })
    }

    /// Whether Kubernetes preserves this spelling instead of writing the canonical form. `smallest` is the
    /// power of ten to which values are rounded.
    fn keeps_spelling(&self, smallest: i32) -> bool {
        let digits = self.whole.len().max(1) + self.fraction.len();
        if self.format == Format::BinarySi {
            // Kubernetes treats a number that is not a multiple of 8 as already canonical.
            let odd = self.whole.parse::<u64>().is_ok_and(|n| n % 8 != 0);
            return self.fraction.is_empty() && odd && digits + (self.power * 3 / 10) as usize <= 14;
        }
        let scale = self.power.saturating_sub(self.fraction.len() as i32);
        let thousands =
            if self.fraction.len() < 3 { [self.whole, self.fraction].concat() } else { self.fraction.into() };
        digits <= 18
            && !self.whole.is_empty()
            && scale >= smallest
            && scale % 3 == 0
            && !thousands.ends_with("000")
    }

    fn quantity(&self) -> Quantity {
        // Further digits cannot matter: larger values are capped, and smaller fractions are rounded up.
        let kept = self.fraction.len().min(27_usize.min(37_usize.saturating_sub(self.whole.len())));
        let lost = self.fraction[kept..].bytes().any(|b| b != b'0');
        let digits = self.whole.bytes().chain(self.fraction[..kept].bytes());
        let number = digits.fold(0_i128, |n, b| n.saturating_mul(10).saturating_add(i128::from(b - b'0')));
        let number = number.saturating_add(i128::from(lost));
        let (binary, ten) = match self.format {
            Format::BinarySi => (1 << self.power, 0),
            _ => (1, self.power.clamp(-40, 40)),
        };
        let ten = ten + 9 - kept as i32;
        let factor = 10_i128.checked_pow(ten.unsigned_abs());
        let nano = match (number.checked_mul(binary), factor) {
            (None, _) => MAX,
            (Some(0), _) => 0,
            (Some(n), Some(factor)) if ten >= 0 => n.saturating_mul(factor),
            (Some(n), Some(factor)) => ceil_div(n, factor),
            (Some(_), None) => {
                if ten > 0 {
                    MAX
                } else {
                    1
                }
            }
        };
        let nano = nano.min(if self.format == Format::BinarySi { MAX_BINARY } else { MAX });
        Quantity { nano: if self.negative { -nano } else { nano }, format: self.format }
    }
}

/// What a suffix means: its format, and the power of ten or of two.
fn parse_suffix(suffix: &str) -> Result<(Format, i32), ParseError> {
    if let Some(i) = BINARY.iter().position(|s| *s == suffix) {
        return Ok((Format::BinarySi, 10 * (i as i32 + 1)));
    }
    if let Some((_, power)) = DECIMAL.iter().find(|(s, _)| *s == suffix) {
        return Ok((Format::DecimalSi, *power));
    }
    let number = suffix.trim_start_matches(|c| "eEinumkKMGTP".contains(c));
    if !number.strip_prefix(['+', '-']).unwrap_or(number).bytes().all(|b| b.is_ascii_digit()) {
        return Err(ParseError::Format);
    }
    let exponent = suffix.strip_prefix(['e', 'E']).and_then(|e| e.parse().ok());
    exponent.map(|power| (Format::DecimalExponent, power)).ok_or(ParseError::Suffix)
}

impl FromStr for Quantity {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        Parts::read(text).map(|parts| parts.quantity())
    }
}

impl fmt::Display for Quantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.format {
            Format::DecimalSi => self.write_decimal(f, false),
            Format::BinarySi => self.write_binary(f),
            Format::DecimalExponent => self.write_decimal(f, true),
        }
    }
}

impl PartialEq for Quantity {
    fn eq(&self, other: &Self) -> bool {
        self.nano == other.nano
    }
}

impl Eq for Quantity {}

impl PartialOrd for Quantity {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Quantity {
    fn cmp(&self, other: &Self) -> Ordering {
        self.nano.cmp(&other.nano)
    }
}

/// Parses a quantity to thousandths, rounded up; `None` if invalid. Unlike [`Quantity::milli_value`], the
/// result does not saturate for large byte counts.
#[must_use]
pub fn milli(text: &str) -> Option<i128> {
    text.trim().parse::<Quantity>().ok().map(|quantity| ceil_div(quantity.nano, NANO / 1000))
}

/// A JSON quantity (a string or a number) as Kubernetes writes it.
///
/// # Errors
/// When the value is not a quantity.
pub fn canonical(value: &Value) -> Result<String, ParseError> {
    written(value, -9)
}

/// Like [`canonical`], for resource amounts, which Kubernetes rounds to thousandths.
///
/// # Errors
/// When the value is not a quantity.
pub fn resource(value: &Value) -> Result<String, ParseError> {
    written(value, -3)
}

fn written(value: &Value, smallest: i32) -> Result<String, ParseError> {
    let text = match value {
        Value::String(text) => Cow::Borrowed(text.trim()),
        Value::Number(number) => Cow::Owned(number.to_string()),
        _ => return Err(ParseError::Format),
    };
    let parts = Parts::read(&text)?;
    if parts.keeps_spelling(smallest) {
        return Ok(text.trim_start_matches('+').to_owned());
    }
    let quantity = parts.quantity();
    let unit = 10_i128.pow((smallest + 9).unsigned_abs());
    Ok(Quantity { nano: ceil_div(quantity.nano, unit) * unit, ..quantity }.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canonical_forms() {
        for (text, expect) in [
            ("100m", "100m"),
            ("0.5", "500m"),
            ("1Gi", "1Gi"),
            ("1.5Gi", "1536Mi"),
            ("1024Mi", "1Gi"),
            ("1500m", "1500m"),
            ("2000m", "2"),
            ("1000k", "1M"),
            ("0", "0"),
            ("0Gi", "0"),
            ("512Ki", "512Ki"),
            ("1023", "1023"),
            ("0.5Ki", "512"),
            ("1e3", "1e3"),
            ("1E3", "1e3"),
            ("12e5", "1200e3"),
            ("1e-3", "1e-3"),
            ("1E", "1E"),
            ("-1.5", "-1500m"),
            ("+3", "3"),
            (".5", "500m"),
            ("5.", "5"),
            ("0.1n", "1n"),
            ("1000000", "1M"),
            ("129M", "129M"),
            ("123Mi", "123Mi"),
            ("9223372036854775807", "9223372036854775807"),
            ("100E", "100E"),
            ("1000000000E", "1000000000E"),
            ("100Ei", "9223372036854775807"),
            ("0.1Gi", "107374182400m"),
            ("1.999999999999E", "1999999999999M"),
            ("1.0000000000000000001E", "1000000000000000000100m"),
            ("1e19", "10e18"),
            ("0.000000000000000000000001", "1n"),
        ] {
            assert_eq!(text.parse::<Quantity>().unwrap().to_string(), expect, "{text}");
        }
        for bad in ["", "-", ".", "1.2.3", "1 Gi", "Gi", "1gi", "1e", "0x1", "1m1", "1Kii"] {
            assert!(bad.parse::<Quantity>().is_err(), "{bad}");
        }
    }

    /// The expected values come from Kubernetes' own library. The one difference: Kubernetes keeps a leading
    /// plus sign, and we drop it.
    #[test]
    fn a_spelling_is_kept_where_kubernetes_keeps_it() {
        for (text, expect, resource) in [
            ("1.500", "1.500", "1.500"),
            ("1.5", "1500m", "1500m"),
            ("1500m", "1500m", "1500m"),
            ("1000m", "1", "1"),
            ("0100m", "0100m", "0100m"),
            ("0.100", "100m", "100m"),
            ("1.999999999999E", "1.999999999999E", "1.999999999999E"),
            ("1.234567", "1.234567", "1235m"),
            ("0.0001", "100u", "1m"),
            ("64e6", "64e6", "64e6"),
            ("1E3", "1E3", "1E3"),
            ("12e5", "1200e3", "1200e3"),
            ("+100M", "100M", "100M"),
            ("1000Ki", "1000Ki", "1000Ki"),
            ("1025Mi", "1025Mi", "1025Mi"),
            ("0.1Gi", "107374182400m", "107374182400m"),
            (" 1Gi ", "1Gi", "1Gi"),
        ] {
            let value = Value::from(text);
            let got = (canonical(&value).unwrap(), super::resource(&value).unwrap());
            assert_eq!(got, (expect.to_owned(), resource.to_owned()), "{text}");
        }
        assert_eq!(canonical(&serde_json::json!(0.5)).unwrap(), "500m");
        assert_eq!(canonical(&Value::Bool(true)), Err(ParseError::Format));
        assert_eq!(canonical(&"1e".into()), Err(ParseError::Suffix));
    }

    #[test]
    fn arithmetic() {
        let q = |s: &str| s.parse::<Quantity>().unwrap();
        assert_eq!(q("1Gi").add(&q("512Mi")).to_string(), "1536Mi");
        assert_eq!(q("1").sub(&q("100m")).to_string(), "900m");
        assert_eq!(q("250m").milli_value(), 250);
        assert_eq!(q("1.2").value(), 2);
        assert!(q("1Ki") > q("1k"));
        assert_eq!(q("1"), q("1000m"));
    }

    #[test]
    fn quantities_in_thousandths() {
        for (text, expect) in [
            ("100m", Some(100)),
            ("1", Some(1000)),
            ("0.5", Some(500)),
            (".5", Some(500)),
            ("1Ki", Some(1_024_000)),
            ("1.5Gi", Some(1_610_612_736_000)),
            ("1e3", Some(1_000_000)),
            ("12E", Some(12_000_000_000_000_000_000_000)),
            ("1n", Some(1)),
            ("x", None),
            ("", None),
        ] {
            assert_eq!(milli(text), expect, "{text}");
        }
    }
}
