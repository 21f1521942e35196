//! Sizes and durations as Docker prints and reads them. Source: `docker/go-units`.

use std::time::Duration;

use crate::{Error, Result};

/// Formats bytes in decimal units with three significant digits: `1.23MB`.
#[must_use]
pub fn human_size(bytes: u64) -> String {
    scaled(bytes, 1000.0, ["B", "kB", "MB", "GB", "TB", "PB"], 3)
}

/// Formats bytes in binary units with four significant digits: `1.234MiB`.
#[must_use]
pub fn binary_size(bytes: u64) -> String {
    scaled(bytes, 1024.0, ["B", "KiB", "MiB", "GiB", "TiB", "PiB"], 4)
}

fn scaled(bytes: u64, base: f64, units: [&str; 6], digits: usize) -> String {
    let mut size = bytes as f64;
    let mut unit = units[0];
    for larger in &units[1..] {
        if size < base {
            break;
        }
        (size, unit) = (size / base, larger);
    }
    let decimals = digits.saturating_sub((size as u64).to_string().len());
    let text = format!("{size:.decimals$}");
    let text = if decimals > 0 { text.trim_end_matches('0').trim_end_matches('.') } else { &text };
    format!("{text}{unit}")
}

/// Parses a size such as `512m`, `1.5GB` or `4096`. All units are powers of 1024.
pub fn parse_size(text: &str) -> Result<u64> {
    let invalid = || Error::Size(text.to_owned());
    let lower = text.to_ascii_lowercase();
    let (number, unit) = lower.split_at(lower.trim_end_matches(char::is_alphabetic).len());
    let power = match unit {
        "" | "b" => 0,
        "k" | "kb" | "ki" | "kib" => 1,
        "m" | "mb" | "mi" | "mib" => 2,
        "g" | "gb" | "gi" | "gib" => 3,
        "t" | "tb" | "ti" | "tib" => 4,
        "p" | "pb" | "pi" | "pib" => 5,
        _ => return Err(invalid()),
    };
    let bytes = number.trim_end().parse::<f64>().map_err(|_| invalid())? * 1024_f64.powi(power);
    if (0.0..i64::MAX as f64).contains(&bytes) { Ok(bytes as u64) } else { Err(invalid()) }
}

/// Formats a duration approximately: `About a minute`, `4 hours`.
#[must_use]
pub fn human_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let hours = seconds.saturating_add(1800) / 3600;
    match (seconds, hours) {
        (0, _) => "Less than a second".to_owned(),
        (1, _) => "1 second".to_owned(),
        (..60, _) => format!("{seconds} seconds"),
        (..120, _) => "About a minute".to_owned(),
        (..3600, _) => format!("{} minutes", seconds / 60),
        (_, 1) => "About an hour".to_owned(),
        (_, ..48) => format!("{hours} hours"),
        (_, ..336) => format!("{} days", hours / 24),
        (_, ..1440) => format!("{} weeks", hours / 24 / 7),
        (_, ..17520) => format!("{} months", hours / 24 / 30),
        _ => format!("{} years", hours / 24 / 365),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_sizes_and_durations() {
        assert_eq!([0, 100, 1000, 1_234_567].map(human_size), ["0B", "100B", "1kB", "1.23MB"]);
        assert_eq!([1000, 64 << 20, 1_300_000].map(binary_size), ["1000B", "64MiB", "1.24MiB"]);
        let durations = [0, 59, 61, 3700, 7200, 200_000].map(|seconds| human_duration(Duration::from_secs(seconds)));
        let expected = ["Less than a second", "59 seconds", "About a minute", "About an hour", "2 hours", "2 days"];
        assert_eq!(durations, expected);
    }

    #[test]
    fn parses_sizes() {
        assert_eq!(["12", "1k", "1.5GB", "2 MiB"].map(parse_size), [Ok(12), Ok(1024), Ok(3 << 29), Ok(2 << 20)]);
        assert_eq!(["64Mi", "1e3"].map(parse_size), [Ok(64 << 20), Ok(1000)]);
        for text in ["", "m", "-1", "1x", "1.2.3", "99999999p"] {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }
}
