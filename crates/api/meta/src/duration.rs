//! Durations in Go's notation, such as `1h2m3.5s`. Source: Go's `time.ParseDuration` and `Duration.String`.

use std::time::Duration;

use jiff::SignedDuration;

/// Text that is not a duration. The messages are Go's, without its `time: ` prefix.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// The text is malformed, or the duration is too long to represent.
    #[error("invalid duration {0:?}")]
    Invalid(String),
    /// A number other than 0 has no unit.
    #[error("missing unit in duration {0:?}")]
    MissingUnit(String),
    /// A unit is not one of Go's.
    #[error("unknown unit {unit:?} in duration {text:?}")]
    UnknownUnit {
        /// The unknown unit.
        unit: String,
        /// The whole input.
        text: String,
    },
}

/// Digits of a fraction beyond these are below a nanosecond in every unit.
const FRACTION_DIGITS_MAX: usize = 18;

/// Parses a signed duration into nanoseconds. Fails on bad syntax, and beyond the range of `i64` (292 years).
pub fn parse_nanos(text: &str) -> Result<i64, ParseError> {
    let invalid = || ParseError::Invalid(text.to_owned());
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest == "0" {
        return Ok(0);
    }
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut total = 0_i128;
    loop {
        let (number, after) = rest.split_at(rest.find(|c| !is_numeric(c)).unwrap_or(rest.len()));
        let (unit, after) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if whole.is_empty() && fraction.is_empty() || fraction.contains('.') {
            return Err(invalid());
        }
        let unit_nanos = unit_nanos(unit, text)?;
        let fraction = &fraction[..fraction.len().min(FRACTION_DIGITS_MAX)];
        let value = |digits: &str| if digits.is_empty() { Ok(0) } else { digits.parse::<u64>().map(i128::from) };
        let scale: i128 = fraction.bytes().map(|_| 10).product();
        total += value(whole).map_err(|_| invalid())? * unit_nanos;
        total += value(fraction).map_err(|_| invalid())? * unit_nanos / scale;
        let nanos = i64::try_from(if text.starts_with('-') { -total } else { total }).map_err(|_| invalid())?;
        if after.is_empty() {
            return Ok(nanos);
        }
        rest = after;
    }
}

fn unit_nanos(unit: &str, text: &str) -> Result<i128, ParseError> {
    Ok(match unit {
        "ns" => 1,
        // The micro sign and the Greek letter mu.
        "us" | "\u{b5}s" | "\u{3bc}s" => 1_000,
        "ms" => 1_000_000,
        "s" => 1_000_000_000,
        "m" => 60_000_000_000,
        "h" => 3_600_000_000_000,
        "" => return Err(ParseError::MissingUnit(text.to_owned())),
        _ => return Err(ParseError::UnknownUnit { unit: unit.to_owned(), text: text.to_owned() }),
    })
}

/// Parses a duration; a negative one becomes zero.
pub fn parse_clamped(text: &str) -> Result<Duration, ParseError> {
    parse_nanos(text).map(|nanos| Duration::from_nanos(u64::try_from(nanos).unwrap_or(0)))
}

/// Parses a duration in a flag or configuration file, where jiff's spellings (`2 hours`, `PT2H`) are accepted too.
/// Returns `None` for a negative duration or bad syntax.
#[must_use]
pub fn parse_setting(text: &str) -> Option<Duration> {
    let duration = parse_nanos(text).map(SignedDuration::from_nanos).or_else(|_| text.parse()).ok()?;
    duration.try_into().ok()
}

/// Formats a duration to the millisecond: `85ms`, `1.2s`, `5m0s`.
#[must_use]
pub fn format(duration: Duration) -> String {
    let millis = duration.as_millis();
    if millis < 1000 {
        return format!("{millis}ms");
    }
    let seconds = format!("{}.{:03}", millis / 1000 % 60, millis % 1000);
    let seconds = seconds.trim_end_matches('0').trim_end_matches('.');
    match millis / 60_000 {
        0 => format!("{seconds}s"),
        minutes if minutes < 60 => format!("{minutes}m{seconds}s"),
        minutes => format!("{}h{}m{seconds}s", minutes / 60, minutes % 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_go_notation() {
        for (text, nanos) in [
            ("0", 0),
            ("+30s", 30_000_000_000),
            ("1m1.5s", 61_500_000_000),
            ("500ms", 500_000_000),
            ("-.5us", -500),
            ("1.µs2ns", 1_002),
            ("0.3333333333333333333333h", 1_199_999_999_999),
            ("9223372036854775807ns", i64::MAX),
            ("-9223372036854775808ns", i64::MIN),
        ] {
            assert_eq!(parse_nanos(text), Ok(nanos), "{text}");
        }
        assert_eq!(parse_clamped("-5s"), Ok(Duration::ZERO));
    }

    #[test]
    fn errors_match_go() {
        for (text, message) in [
            ("", r#"invalid duration """#),
            ("x", r#"invalid duration "x""#),
            (".s", r#"invalid duration ".s""#),
            ("5", r#"missing unit in duration "5""#),
            ("5 s", r#"unknown unit " s" in duration "5 s""#),
            ("9223372036854775808ns", r#"invalid duration "9223372036854775808ns""#),
            ("99999999999999999999999h", r#"invalid duration "99999999999999999999999h""#),
        ] {
            assert_eq!(parse_nanos(text).map_err(|error| error.to_string()), Err(message.to_owned()));
        }
    }

    #[test]
    fn settings_accept_spelled_out_units() {
        let seconds = |text| parse_setting(text).map(|duration| duration.as_secs());
        assert_eq!(["2m0s", "0", "2 hours", "-1s", "5"].map(seconds), [Some(120), Some(0), Some(7200), None, None]);
    }

    #[test]
    fn formats_as_go_does() {
        let cases =
            [(0, "0ms"), (85, "85ms"), (1200, "1.2s"), (10_000, "10s"), (61_050, "1m1.05s"), (3_600_000, "1h0m0s")];
        for (millis, text) in cases {
            assert_eq!(format(Duration::from_millis(millis)), text);
        }
    }
}
