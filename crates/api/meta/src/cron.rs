//! Cron schedules of CronJobs. Source of syntax and error messages: the standard parser of `github.com/robfig/cron/v3`.

use jiff::civil::{Date, Time};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan};

use crate::duration;

/// Why a schedule is invalid, in upstream's words.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

impl From<Error> for String {
    fn from(error: Error) -> Self {
        error.0
    }
}

/// How far to search for the next match: more than four years, to reach February 29.
const DAYS_MAX: usize = 366 * 5;

/// The range of values of a field, and the names of those from `low` on.
struct Bounds {
    low: u32,
    high: u32,
    names: &'static [&'static str],
}

const MINUTES: Bounds = Bounds { low: 0, high: 59, names: &[] };
const HOURS: Bounds = Bounds { low: 0, high: 23, names: &[] };
const DAYS: Bounds = Bounds { low: 1, high: 31, names: &[] };
const MONTHS: Bounds = Bounds {
    low: 1,
    high: 12,
    names: &["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"],
};
const WEEKDAYS: Bounds = Bounds { low: 0, high: 6, names: &["sun", "mon", "tue", "wed", "thu", "fri", "sat"] };

/// The values that one field matches, as a bit set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Field {
    bits: u64,
    /// Written as `*` or `?`. It decides whether day and weekday combine by "and" or by "or".
    is_wildcard: bool,
}

impl Field {
    fn has(self, value: i8) -> bool {
        u32::try_from(value).is_ok_and(|value| value < u64::BITS && self.bits & (1 << value) != 0)
    }
}

/// A parsed schedule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule {
    minute: Field,
    hour: Field,
    day: Field,
    month: Field,
    weekday: Field,
    /// The interval of `@every` in seconds. If set, the fields are not used.
    every: Option<i64>,
    /// The zone of a `TZ=` or `CRON_TZ=` prefix. It overrides the caller's.
    zone: Option<TimeZone>,
}

/// Returns whether Go would accept this time zone name, which is case-sensitive.
#[must_use]
pub fn is_time_zone(name: &str) -> bool {
    matches!(name, "" | "Local") || TimeZone::get(name).is_ok_and(|zone| zone.iana_name() == Some(name))
}

impl Schedule {
    /// Parses `minute hour day month weekday`, a descriptor such as `@daily`, or `@every 1h`.
    pub fn parse(text: &str) -> Result<Self, Error> {
        if text.is_empty() {
            return Err(Error("empty spec string".to_owned()));
        }
        let Some(rest) = text.strip_prefix("TZ=").or_else(|| text.strip_prefix("CRON_TZ=")) else {
            return Self::parse_without_zone(text).map_err(Error);
        };
        let (zone, rest) =
            rest.split_once(' ').ok_or_else(|| Error("invalid schedule format: missing fields".to_owned()))?;
        if !is_time_zone(zone) {
            return Err(Error(format!("provided bad location {zone}: unknown time zone {zone}")));
        }
        Ok(Self { zone: TimeZone::get(zone).ok(), ..Self::parse_without_zone(rest.trim()).map_err(Error)? })
    }

    fn parse_without_zone(text: &str) -> Result<Self, String> {
        if let Some(every) = text.strip_prefix("@every ") {
            let every = duration::parse_nanos(every)
                .map_err(|_| format!("failed to parse duration {text}: time: invalid duration {every:?}"))?;
            return Ok(Self { every: Some((every / 1_000_000_000).max(1)), ..Self::parse("* * * * *")? });
        }
        let text = match text {
            "@yearly" | "@annually" => "0 0 1 1 *",
            "@monthly" => "0 0 1 * *",
            "@weekly" => "0 0 * * 0",
            "@daily" | "@midnight" => "0 0 * * *",
            "@hourly" => "0 * * * *",
            _ if text.starts_with('@') => return Err(format!("unrecognized descriptor: {text}")),
            _ => text,
        };
        let fields: Vec<&str> = text.split_whitespace().collect();
        let [minute, hour, day, month, weekday] = fields.as_slice() else {
            return Err(format!("expected exactly 5 fields, found {}: [{}]", fields.len(), fields.join(" ")));
        };
        Ok(Self {
            minute: parse_field(minute, &MINUTES)?,
            hour: parse_field(hour, &HOURS)?,
            day: parse_field(day, &DAYS)?,
            month: parse_field(month, &MONTHS)?,
            weekday: parse_field(weekday, &WEEKDAYS)?,
            every: None,
            zone: None,
        })
    }

    fn matches_day(&self, date: Date) -> bool {
        let day = self.day.has(date.day());
        let weekday = self.weekday.has(date.weekday().to_sunday_zero_offset());
        let either = if self.day.is_wildcard || self.weekday.is_wildcard { day && weekday } else { day || weekday };
        self.month.has(date.month()) && either
    }

    /// Returns the first match after `after`, or `None` if there is none within five years.
    #[must_use]
    pub fn next(&self, after: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        if let Some(every) = self.every {
            return Timestamp::from_second(after.as_second().saturating_add(every)).ok();
        }
        let zone = self.zone.as_ref().unwrap_or(zone);
        let start = after.to_zoned(zone.clone());
        let mut date = start.date();
        for _ in 0..DAYS_MAX {
            if self.matches_day(date)
                && let Some(found) = self.first_of_day(date, after, zone)
            {
                return Some(found);
            }
            date = date.tomorrow().ok()?;
        }
        None
    }

    fn first_of_day(&self, date: Date, after: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        for hour in (0..24).filter(|&hour| self.hour.has(hour)) {
            for minute in (0..60).filter(|&minute| self.minute.has(minute)) {
                let civil = date.to_datetime(Time::new(hour, minute, 0, 0).ok()?);
                let ambiguous = zone.to_ambiguous_timestamp(civil);
                // A local time that daylight saving skips never matches.
                if matches!(ambiguous.offset(), jiff::tz::AmbiguousOffset::Gap { .. }) {
                    continue;
                }
                if let Ok(moment) = ambiguous.compatible()
                    && moment > after
                {
                    return Some(moment);
                }
            }
        }
        None
    }

    /// Returns the last match in `(after, until]`.
    #[must_use]
    pub fn last(&self, after: Timestamp, until: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        if let Some(every) = self.every {
            let times = (until.as_second() - after.as_second()) / every;
            return Timestamp::from_second(after.as_second() + times * every).ok().filter(|_| times > 0);
        }
        for minutes in [2_i64, 90, 60 * 25, 60 * 24 * 32, 60 * 24 * 366, 60 * 24 * 366 * 5] {
            let from = until.checked_sub(minutes.minutes()).unwrap_or(after).max(after);
            let mut found = None;
            let mut at = from;
            while let Some(next) = self.next(at, zone).filter(|next| *next <= until) {
                found = Some(next);
                at = next;
            }
            if found.is_some() || from == after {
                return found;
            }
        }
        None
    }
}

fn parse_field(text: &str, bounds: &Bounds) -> Result<Field, String> {
    text.split(',').try_fold(Field::default(), |field, range| {
        let range = parse_range(range, bounds)?;
        Ok(Field { bits: field.bits | range.bits, is_wildcard: field.is_wildcard || range.is_wildcard })
    })
}

/// Parses `*`, `5` or `1-5`, each with an optional `/step`.
fn parse_range(text: &str, bounds: &Bounds) -> Result<Field, String> {
    let parts: Vec<&str> = text.split('/').collect();
    let ends: Vec<&str> = parts[0].split('-').collect();
    let is_wildcard = matches!(ends[0], "*" | "?");
    let (start, mut end) = match ends.as_slice() {
        _ if is_wildcard => (bounds.low, bounds.high),
        [only] => parse_value(only, bounds).map(|value| (value, value))?,
        [from, to] => (parse_value(from, bounds)?, parse_value(to, bounds)?),
        _ => return Err(format!("too many hyphens: {text}")),
    };
    let step = match parts.as_slice() {
        [_] => 1,
        [_, step] => {
            if ends.len() == 1 {
                end = bounds.high;
            }
            parse_number(step)?
        }
        _ => return Err(format!("too many slashes: {text}")),
    };
    if step == 0 {
        return Err(format!("step of range should be a positive number: {text}"));
    }
    if start < bounds.low {
        return Err(format!("beginning of range ({start}) below minimum ({}): {text}", bounds.low));
    }
    if end > bounds.high {
        return Err(format!("end of range ({end}) above maximum ({}): {text}", bounds.high));
    }
    if start > end {
        return Err(format!("beginning of range ({start}) beyond end of range ({end}): {text}"));
    }
    let bits = (start..=end).filter(|value| (value - start) % step == 0).fold(0, |bits, value| bits | 1 << value);
    Ok(Field { bits, is_wildcard: is_wildcard && step == 1 })
}

fn parse_value(text: &str, bounds: &Bounds) -> Result<u32, String> {
    let lowercase = text.to_lowercase();
    let named = (bounds.low..).zip(bounds.names).find(|(_, name)| **name == lowercase);
    named.map_or_else(|| parse_number(text), |(value, _)| Ok(value))
}

fn parse_number(text: &str) -> Result<u32, String> {
    let error = |reason: &str| format!("failed to parse int from {text}: strconv.Atoi: parsing {text:?}: {reason}");
    match text.parse::<i64>() {
        Ok(value) if value < 0 => Err(format!("negative number ({value}) not allowed: {text}")),
        Ok(value) => u32::try_from(value).map_err(|_| error("value out of range")),
        Err(_) => Err(error("invalid syntax")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(schedule: &str, after: &str, expected: &[&str]) {
        let schedule = Schedule::parse(schedule).expect("schedule");
        let mut at: Timestamp = after.parse().expect("time");
        for expected in expected {
            at = schedule.next(at, &TimeZone::UTC).expect("a next time");
            assert_eq!(at.to_string(), *expected);
        }
    }

    #[test]
    fn next_times() {
        check("*/1 * * * ?", "2026-01-01T00:00:30Z", &["2026-01-01T00:01:00Z", "2026-01-01T00:02:00Z"]);
        check("* */1 * * ?", "2026-01-01T00:00:00Z", &["2026-01-01T00:01:00Z"]);
        check(
            "30 4 1,15 * fri",
            "2026-01-01T05:00:00Z",
            &["2026-01-02T04:30:00Z", "2026-01-09T04:30:00Z", "2026-01-15T04:30:00Z"],
        );
        check("0 0 29 feb *", "2026-01-01T00:00:00Z", &["2028-02-29T00:00:00Z"]);
        check("@monthly", "2026-01-01T00:00:00Z", &["2026-02-01T00:00:00Z"]);
        check("@every 1h30m", "2026-01-01T00:00:30Z", &["2026-01-01T01:30:30Z", "2026-01-01T03:00:30Z"]);
        check("10-20/5 0 * * 1-5", "2026-01-02T00:16:00Z", &["2026-01-02T00:20:00Z", "2026-01-05T00:10:00Z"]);
    }

    #[test]
    fn last_times_and_invalid_schedules() {
        let schedule = Schedule::parse("0 0 1 1 *").expect("schedule");
        let time = |text: &str| text.parse::<Timestamp>().expect("time");
        let last = schedule.last(time("2020-01-01T00:00:00Z"), time("2026-06-01T00:00:00Z"), &TimeZone::UTC);
        assert_eq!(last, Some(time("2026-01-01T00:00:00Z")));
        let every = Schedule::parse("@every 1h").expect("schedule");
        let last = every.last(time("2026-01-01T00:10:00Z"), time("2026-01-01T05:00:00Z"), &TimeZone::UTC);
        assert_eq!(last, Some(time("2026-01-01T04:10:00Z")));
        for bad in
            ["@every x", "", "* * * *", "60 * * * *", "* * 0 * *", "5-1 * * * *", "*/0 * * * *", "x * * * *", "@never"]
        {
            assert!(Schedule::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn errors_match_robfig_cron() {
        for good in [
            "* * * * *",
            "*/5 0-3 1,2 jan mon-fri",
            "@daily",
            "@every 1h30m",
            "0 0 * * ?",
            "1/2 * * * *",
            "TZ=Europe/Berlin @daily",
        ] {
            assert_eq!(Schedule::parse(good).err(), None, "{good}");
        }
        let bad = [
            ("* * * *", "expected exactly 5 fields, found 4: [* * * *]"),
            ("60 * * * *", "end of range (60) above maximum (59): 60"),
            ("x * * * *", "failed to parse int from x: strconv.Atoi: parsing \"x\": invalid syntax"),
            ("* * 0 * *", "beginning of range (0) below minimum (1): 0"),
            ("5-1 * * * *", "beginning of range (5) beyond end of range (1): 5-1"),
            ("*/0 * * * *", "step of range should be a positive number: */0"),
            ("@never", "unrecognized descriptor: @never"),
            ("CRON_TZ=Moon/Base 0 0 * * *", "provided bad location Moon/Base: unknown time zone Moon/Base"),
        ];
        for (schedule, text) in bad {
            assert_eq!(Schedule::parse(schedule), Err(Error(text.to_owned())), "{schedule}");
        }
    }
}
