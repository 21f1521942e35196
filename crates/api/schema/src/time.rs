//! RFC 3339 parsing that matches Go's `time.Parse`, and formatting of Unix times.

use coracle_api_meta::calendar::{civil, days};
use coracle_api_meta::go_quote;

/// The Unix time of Go's zero time, which Kubernetes writes as `null`.
pub(crate) const ZERO_SECONDS: i64 = -62_135_596_800;
/// The range of Unix times with a four-digit year.
const FIRST_SECONDS: i64 = -62_167_219_200;
pub(crate) const LAST_SECONDS: i64 = 253_402_300_799;
const LAYOUT: &str = "2006-01-02T15:04:05Z07:00";
const LAYOUT_MICRO: &str = "2006-01-02T15:04:05.000000Z07:00";
const DAY_SECONDS: i64 = 86_400;

/// Unix seconds and nanoseconds.
pub(crate) type Instant = (i64, u32);

/// Parses RFC 3339, with Go's error messages.
pub(crate) fn parse(text: &str, micro: bool) -> Result<Instant, String> {
    let layout = if micro { LAYOUT_MICRO } else { LAYOUT };
    let quoted = go_quote(text);
    let mut reader = Reader { rest: text };
    let fields = reader.fields(micro).map_err(|(rest, element)| {
        let rest = go_quote(rest);
        format!("parsing time {quoted} as \"{layout}\": cannot parse {rest} as \"{element}\"")
    })?;
    if !reader.rest.is_empty() {
        let rest = go_quote(reader.rest);
        return Err(format!("parsing time {quoted}: extra text: {rest}"));
    }
    fields.instant().map_err(|component| format!("parsing time {quoted}: {component} out of range"))
}

/// Formats as `2006-01-02T15:04:05Z`.
pub(crate) fn seconds(seconds: i64) -> String {
    let days = seconds.div_euclid(DAY_SECONDS);
    let rest = seconds.rem_euclid(DAY_SECONDS);
    let (year, month, day) = civil(days);
    format!("{year:04}-{month:02}-{day:02}T{:02}:{:02}:{:02}Z", rest / 3600, rest / 60 % 60, rest % 60)
}

/// Formats as `2006-01-02T15:04:05.000000Z`.
pub(crate) fn micros((whole, nanos): Instant) -> String {
    let mut text = seconds(whole);
    text.pop();
    format!("{text}.{:06}Z", nanos / 1000)
}

struct Fields {
    date: [i64; 3],
    time: [i64; 3],
    nanos: u32,
    offset_seconds: i64,
}

impl Fields {
    fn instant(&self) -> Result<Instant, &'static str> {
        let [year, month, day] = self.date;
        let [hour, minute, second] = self.time;
        for (component, in_range) in [
            ("month", (1..=12).contains(&month)),
            ("hour", hour < 24),
            ("minute", minute < 60),
            ("second", second < 60),
            ("day", day >= 1 && day <= month_days(year, month)),
        ] {
            if !in_range {
                return Err(component);
            }
        }
        let local = days(year, month, day) * DAY_SECONDS + hour * 3600 + minute * 60 + second;
        let seconds = local - self.offset_seconds;
        // The formatted time could not be parsed back.
        if !(FIRST_SECONDS..=LAST_SECONDS).contains(&seconds) {
            return Err("year");
        }
        Ok((seconds, self.nanos))
    }
}

struct Reader<'a> {
    rest: &'a str,
}

type Failure<'a> = (&'a str, &'static str);

impl<'a> Reader<'a> {
    fn fields(&mut self, micro: bool) -> Result<Fields, Failure<'a>> {
        let year = self.digits(4, "2006")?;
        self.literal("-")?;
        let month = self.digits(2, "01")?;
        self.literal("-")?;
        let day = self.digits(2, "02")?;
        self.literal("T")?;
        let hour = self.digits(2, "15")?;
        self.literal(":")?;
        let minute = self.digits(2, "04")?;
        self.literal(":")?;
        let second = self.digits(2, "05")?;
        let nanos = self.fraction();
        if micro && nanos.is_none() {
            return Err((self.rest, ".000000"));
        }
        let offset_seconds = self.offset()?;
        Ok(Fields { date: [year, month, day], time: [hour, minute, second], nanos: nanos.unwrap_or(0), offset_seconds })
    }

    fn digits(&mut self, count: usize, element: &'static str) -> Result<i64, Failure<'a>> {
        let failure = (self.rest, element);
        let digits = self.rest.get(..count).ok_or(failure)?;
        if !digits.bytes().all(|b| b.is_ascii_digit()) {
            return Err(failure);
        }
        self.rest = &self.rest[count..];
        digits.parse().map_err(|_| failure)
    }

    fn literal(&mut self, literal: &'static str) -> Result<(), Failure<'a>> {
        self.rest = self.rest.strip_prefix(literal).ok_or((self.rest, literal))?;
        Ok(())
    }

    fn fraction(&mut self) -> Option<u32> {
        let digits = self.rest.strip_prefix(['.', ','])?;
        let count = digits.bytes().take_while(u8::is_ascii_digit).count();
        if count == 0 {
            return None;
        }
        self.rest = &digits[count..];
        let nanos: String = digits[..count].chars().chain("000000000".chars()).take(9).collect();
        nanos.parse().ok()
    }

    fn offset(&mut self) -> Result<i64, Failure<'a>> {
        const ELEMENT: &str = "Z07:00";
        if let Some(rest) = self.rest.strip_prefix('Z') {
            self.rest = rest;
            return Ok(0);
        }
        let start = self.rest;
        let failure = |_| (start, ELEMENT);
        let sign = match start.bytes().next() {
            Some(b'+') => 1,
            Some(b'-') => -1,
            _ => return Err((start, ELEMENT)),
        };
        self.rest = &start[1..];
        let hours = self.digits(2, ELEMENT).map_err(failure)?;
        self.literal(":").map_err(failure)?;
        let minutes = self.digits(2, ELEMENT).map_err(failure)?;
        if hours > 24 || minutes > 60 { Err((start, ELEMENT)) } else { Ok(sign * (hours * 3600 + minutes * 60)) }
    }
}

fn month_days(year: i64, month: i64) -> i64 {
    match month {
        2 if year % 4 == 0 && (year % 100 != 0 || year % 400 == 0) => 29,
        2 => 28,
        4 | 6 | 9 | 11 => 30,
        _ => 31,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_formats() {
        for (text, expected) in [
            ("1970-01-01T00:00:00Z", "1970-01-01T00:00:00Z"),
            ("2024-02-29T23:59:59+02:00", "2024-02-29T21:59:59Z"),
            ("1969-12-31T23:59:59.5Z", "1969-12-31T23:59:59Z"),
            ("2026-11-20T13:15:00.123456-01:30", "2026-11-20T14:45:00Z"),
        ] {
            assert_eq!(parse(text, false).map(|(s, _)| seconds(s)).as_deref(), Ok(expected));
        }
        let micro = parse("2026-11-20T13:15:00.123456Z", true).expect("time");
        assert_eq!(micros(micro), "2026-11-20T13:15:00.123456Z");
        assert_eq!(seconds(ZERO_SECONDS), "0001-01-01T00:00:00Z");
    }

    #[test]
    fn errors_match_go() {
        for (text, expected) in [
            ("soon", r#"parsing time "soon" as "2006-01-02T15:04:05Z07:00": cannot parse "soon" as "2006""#),
            ("2024-02-30T00:00:00Z", r#"parsing time "2024-02-30T00:00:00Z": day out of range"#),
            (
                "2024-02-01 00:00:00Z",
                r#"parsing time "2024-02-01 00:00:00Z" as "2006-01-02T15:04:05Z07:00": cannot parse " 00:00:00Z" as "T""#,
            ),
            ("2024-02-01T00:00:00Zz", r#"parsing time "2024-02-01T00:00:00Zz": extra text: "z""#),
        ] {
            assert_eq!(parse(text, false), Err(expected.to_owned()));
        }
    }
}
