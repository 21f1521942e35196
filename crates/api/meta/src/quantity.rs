//! Resource quantities: `100m`, `1.5Gi`, `2e3`. Source: `k8s.io/apimachinery/pkg/api/resource`.

use std::borrow::Cow;
use std::fmt;

/// The suffix family that a quantity was written in. The canonical form preserves it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// `Ki`, `Mi`, ...
    BinarySi,
    /// `m`, `k`, `M`, ...
    DecimalSi,
    /// `e3`, `E3`.
    DecimalExponent,
}

/// A fixed-point number with nano resolution. Finer input is rounded up, as upstream does.
#[derive(Debug, Clone, Copy)]
pub struct Quantity {
    nanos: i128,
    format: Format,
}

const NANO: i128 = 1_000_000_000;
/// Maximum length of the input.
const TEXT_BYTES_MAX: usize = 128;

const BINARY: [(&str, u32); 6] = [("Ki", 10), ("Mi", 20), ("Gi", 30), ("Ti", 40), ("Pi", 50), ("Ei", 60)];
const DECIMAL: [(&str, i32); 10] =
    [("n", -9), ("u", -6), ("m", -3), ("", 0), ("k", 3), ("M", 6), ("G", 9), ("T", 12), ("P", 15), ("E", 18)];

/// An invalid quantity. The messages are upstream's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// The text is not a number with an optional suffix.
    #[error("quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'")]
    Format,
    /// The suffix is neither a unit nor an exponent.
    #[error("unable to parse quantity's suffix")]
    Suffix,
}

impl Quantity {
    /// Zero, in the decimal format.
    pub const ZERO: Self = Self { nanos: 0, format: Format::DecimalSi };

    /// Parses a quantity. A suffix without digits, as left by a template with a missing value, is zero.
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        Parts::parse(text).map(|parts| parts.quantity())
    }

    /// Parses a quantity and returns it with the text that the API serves for it: the canonical form, or `text` itself
    /// where upstream treats it as canonical (`1.250`, `1.073741824e+09`). Clients compare this with what they sent.
    /// Source: `ParseQuantity`.
    pub fn parse_with_text(text: &str) -> Result<(Self, Cow<'_, str>), ParseError> {
        let parts = Parts::parse(text)?;
        let quantity = parts.quantity();
        Ok((quantity, if parts.keeps_original_text() { text.into() } else { quantity.to_string().into() }))
    }

    /// Creates a quantity of whole units, such as bytes or cores, that prints in `format`.
    #[must_use]
    pub fn from_units(units: i64, format: Format) -> Self {
        Self { nanos: i128::from(units) * NANO, format }
    }

    /// Creates a quantity of thousandths, such as millicores, in the decimal format.
    #[must_use]
    pub fn from_millis(millis: i64) -> Self {
        Self { nanos: i128::from(millis) * 1_000_000, format: Format::DecimalSi }
    }

    /// Returns the value in whole units, rounded up and saturating.
    #[must_use]
    pub fn value(&self) -> i64 {
        saturate(div_up(self.nanos, NANO))
    }

    /// Returns the value in thousandths, rounded up and saturating.
    #[must_use]
    pub fn milli_value(&self) -> i64 {
        saturate(div_up(self.nanos, 1_000_000))
    }

    /// Returns whether the amount is exactly zero, in any format.
    #[must_use]
    pub fn is_zero(&self) -> bool {
        self.nanos == 0
    }

    /// Returns whether the amount is below zero.
    #[must_use]
    pub fn is_negative(&self) -> bool {
        self.nanos < 0
    }

    /// Returns the family of suffixes that the quantity prints with.
    #[must_use]
    pub fn format(&self) -> Format {
        self.format
    }

    /// Returns the sum, in the format of `self` (or of `other` if `self` is zero).
    #[must_use]
    pub fn plus(&self, other: &Self) -> Self {
        let format = if self.is_zero() { other.format } else { self.format };
        Self { nanos: self.nanos.saturating_add(other.nanos), format }
    }

    /// Returns the difference, which may be negative, in the format that [`Self::plus`] would choose.
    #[must_use]
    pub fn minus(&self, other: &Self) -> Self {
        self.plus(&Self { nanos: -other.nanos, format: other.format })
    }
}

/// The lexical parts of a quantity.
struct Parts<'t> {
    is_negative: bool,
    whole: &'t str,
    fraction: &'t str,
    scale: Scale,
}

impl<'t> Parts<'t> {
    fn parse(text: &'t str) -> Result<Self, ParseError> {
        let (whole, rest) = digits(text.strip_prefix(['+', '-']).unwrap_or(text));
        let (fraction, suffix) = rest.strip_prefix('.').map_or(("", rest), digits);
        if text.is_empty() || text.len() > TEXT_BYTES_MAX || !text.is_ascii() || suffix.starts_with('.') {
            return Err(ParseError::Format);
        }
        Ok(Self { is_negative: text.starts_with('-'), whole, fraction, scale: Scale::parse(suffix)? })
    }

    fn quantity(&self) -> Quantity {
        let magnitude = self.scale.apply(self.whole, self.fraction);
        Quantity { nanos: if self.is_negative { -magnitude } else { magnitude }, format: self.scale.format() }
    }

    /// Returns whether upstream treats the input as canonical: the digits fit well within 64 bits and no larger suffix
    /// applies.
    fn keeps_original_text(&self) -> bool {
        let whole = self.whole.trim_start_matches('0');
        match self.scale {
            Scale::Binary(bits) => {
                let fits = whole.len() + bits as usize * 3 / 10 <= 14;
                fits && self.fraction.is_empty() && whole.parse::<u64>().is_ok_and(|number| number % 8 != 0)
            }
            Scale::Decimal(power) | Scale::Exponent(power) => {
                let power = power.saturating_sub_unsigned(u32::try_from(self.fraction.len()).unwrap_or(u32::MAX));
                let zeros = whole.bytes().chain(self.fraction.bytes()).rev().take_while(|digit| *digit == b'0');
                let fits = whole.len() + self.fraction.len() <= 18 && power >= -9;
                fits && !whole.is_empty() && power % 3 == 0 && zeros.count() < 3
            }
        }
    }
}

/// Splits `text` after its leading digits.
fn digits(text: &str) -> (&str, &str) {
    text.split_at(text.bytes().take_while(u8::is_ascii_digit).count())
}

fn div_up(value: i128, by: i128) -> i128 {
    let quotient = value / by;
    if value % by > 0 { quotient + 1 } else { quotient }
}

fn saturate(value: i128) -> i64 {
    i64::try_from(value).unwrap_or(if value < 0 { i64::MIN } else { i64::MAX })
}

enum Scale {
    Binary(u32),
    Decimal(i32),
    Exponent(i32),
}

impl Scale {
    fn parse(suffix: &str) -> Result<Self, ParseError> {
        if let Some(&(_, bits)) = BINARY.iter().find(|(name, _)| *name == suffix) {
            return Ok(Self::Binary(bits));
        }
        if let Some(&(_, power)) = DECIMAL.iter().find(|(name, _)| *name == suffix) {
            return Ok(Self::Decimal(power));
        }
        let rest = suffix.trim_start_matches(|c| "eEinumkKMGTP".contains(c));
        let rest = rest.strip_prefix(['+', '-']).unwrap_or(rest);
        if rest.bytes().any(|byte| !byte.is_ascii_digit()) {
            return Err(ParseError::Format);
        }
        let exponent = suffix.strip_prefix(['e', 'E']).ok_or(ParseError::Suffix)?;
        let power: i32 = exponent.parse().map_err(|_| ParseError::Suffix)?;
        if power.unsigned_abs() > 100 { Err(ParseError::Suffix) } else { Ok(Self::Exponent(power)) }
    }

    fn format(&self) -> Format {
        match self {
            Self::Binary(_) => Format::BinarySi,
            Self::Decimal(_) => Format::DecimalSi,
            Self::Exponent(_) => Format::DecimalExponent,
        }
    }

    /// Returns the value in nano units, rounded up. Binary quantities are capped at 2^63-1 units.
    fn apply(&self, whole: &str, fraction: &str) -> i128 {
        const BINARY_MAX: i128 = i64::MAX as i128 * NANO;
        /// Leaves headroom for summing many quantities.
        const DECIMAL_MAX: i128 = 10_i128.pow(36);
        /// The smallest 36-digit number. Further digits are dropped.
        const DIGITS_MAX: i128 = 10_i128.pow(35);
        let max = if matches!(self, Self::Binary(_)) { BINARY_MAX } else { DECIMAL_MAX };
        let fraction_len = i32::try_from(fraction.len()).unwrap_or(i32::MAX);
        let (multiplier, power) = match *self {
            Self::Binary(bits) => (1_i128 << bits, 9 - fraction_len),
            Self::Decimal(power) | Self::Exponent(power) => (1, 9 + power - fraction_len),
        };
        let digits = whole.bytes().chain(fraction.bytes()).map(|digit| i128::from(digit - b'0'));
        let mut value = 0_i128;
        let mut dropped = 0_i32;
        for digit in digits {
            if value < DIGITS_MAX {
                value = value * 10 + digit;
            } else {
                dropped += 1;
            }
        }
        let power = power.saturating_add(dropped);
        let Some(value) = value.checked_mul(multiplier) else { return max };
        if value == 0 {
            return 0;
        }
        let scaled = if power >= 0 {
            10_i128.checked_pow(power.unsigned_abs()).and_then(|factor| value.checked_mul(factor))
        } else {
            Some(10_i128.checked_pow(power.unsigned_abs()).map_or(1, |divisor| div_up(value, divisor)))
        };
        scaled.map_or(max, |nanos| nanos.min(max))
    }
}

/// Writes the canonical form, with the largest suffix that keeps the number an integer.
impl fmt::Display for Quantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.nanos == 0 {
            return f.write_str("0");
        }
        match self.format {
            Format::BinarySi if self.nanos % NANO == 0 && (self.nanos / NANO).abs() >= 1024 => self.write_binary(f),
            Format::DecimalExponent => self.write_decimal(f, true),
            Format::BinarySi | Format::DecimalSi => self.write_decimal(f, false),
        }
    }
}

impl Quantity {
    fn write_binary(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut units = self.nanos / NANO;
        let mut suffix = "";
        for (name, _) in BINARY {
            if units % 1024 != 0 {
                break;
            }
            units /= 1024;
            suffix = name;
        }
        write!(f, "{units}{suffix}")
    }

    fn write_decimal(&self, f: &mut fmt::Formatter<'_>, exponent: bool) -> fmt::Result {
        let mut value = self.nanos;
        let mut power = -9;
        while value % 1000 == 0 && power < 18 {
            value /= 1000;
            power += 3;
        }
        if exponent {
            return if power == 0 { write!(f, "{value}") } else { write!(f, "{value}e{power}") };
        }
        let suffix = DECIMAL.iter().find(|(_, unit_power)| *unit_power == power).map_or("", |(name, _)| *name);
        write!(f, "{value}{suffix}")
    }
}

impl PartialEq for Quantity {
    fn eq(&self, other: &Self) -> bool {
        self.nanos == other.nanos
    }
}
impl Eq for Quantity {}
impl PartialOrd for Quantity {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Quantity {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.nanos.cmp(&other.nanos)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canonical_forms() {
        for (text, canonical) in [
            ("0", "0"),
            ("100m", "100m"),
            ("0.1", "100m"),
            ("1000m", "1"),
            ("1024Ki", "1Mi"),
            ("1.5Gi", "1536Mi"),
            ("1500Mi", "1500Mi"),
            ("1e3", "1e3"),
            ("1000", "1k"),
            ("128974848", "128974848"),
            ("129e6", "129e6"),
            ("0.5Ki", "512"),
            ("-1.2", "-1200m"),
            ("1.0000000001", "1000000001n"),
            ("9E", "9E"),
            ("12E", "12E"),
            ("12Ei", "9223372036854775807"),
            ("+5", "5"),
            ("1Ei", "1Ei"),
            (".5", "500m"),
            ("5.", "5"),
            ("Mi", "0"),
            ("-", "0"),
        ] {
            assert_eq!(Quantity::parse(text).map(|q| q.to_string()).as_deref(), Ok(canonical), "{text}");
        }
    }

    #[test]
    fn rejects_invalid_quantities() {
        for text in ["", "1.2.3", "1KiB", "1ee3", "1 ", "١", "1e999", "1e-2147483648"] {
            assert!(Quantity::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn values_round_up() {
        let q = Quantity::parse("1500m").expect("quantity");
        assert_eq!((q.value(), q.milli_value()), (2, 1500));
        assert_eq!(Quantity::parse("1n").expect("quantity").milli_value(), 1);
        assert_eq!(Quantity::parse("9999999999999999999999").expect("quantity").value(), i64::MAX);
    }

    #[test]
    fn preserves_spellings_that_upstream_keeps() {
        let display = |text| Quantity::parse_with_text(text).expect("quantity").1;
        for text in ["1.073741824e+09", "1.250", "1.500G", "1e+06", "+1Gi", "01Gi", "5.", "100m"] {
            assert_eq!(display(text), text);
        }
        let others = ["1.5", "0.125", "1.000", "1000m", "1024Mi", "+8Gi", "1.125Gi", "1e4", "00"];
        assert_eq!(others.map(display), ["1500m", "125m", "1", "1", "1Gi", "8Gi", "1152Mi", "10e3", "0"]);
    }
}
