//! Names automatic backups, and decides which are kept. Their order is that of a counter, never that of a clock.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail};
use jiff::Timestamp;

use crate::Location;
use crate::wire::printable;

/// How many files an error suggests.
const NAMES_MAX: usize = 10;
/// Without a limit of the user's, this many stay whatever their size, which one namespace can choose.
const KEPT_MIN: usize = 3;
const BYTES_MAX_DEFAULT: u64 = 1 << 30;

/// A file named `SERIES.NUMBER.TIME.backup`. A series is of one control plane, which touches no other.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Stored {
    pub number: u64,
    pub name: String,
    pub bytes: u64,
}

pub(crate) fn name(series: &str, number: u64, time: Timestamp) -> String {
    format!("{series}.{number:06}.{}.backup", time.strftime("%Y%m%dT%H%M%SZ"))
}

/// Returns the automatic backups among the files by series, the oldest first.
pub(crate) fn by_series(files: Vec<(String, u64)>) -> BTreeMap<String, Vec<Stored>> {
    let parse = |name: &str| {
        let (rest, time) = name.strip_suffix("Z.backup")?.rsplit_once('.')?;
        let (series, number) = rest.rsplit_once('.')?;
        let is_time = time.bytes().all(|byte| byte.is_ascii_digit() || byte == b'T');
        number.parse::<u32>().ok().filter(|_| is_time).map(|number| (series.to_owned(), u64::from(number)))
    };
    let mut all = BTreeMap::<String, Vec<Stored>>::new();
    for (name, bytes) in files {
        if let Some((series, number)) = parse(&name) {
            all.entry(series).or_default().push(Stored { number, name, bytes });
        }
    }
    all.values_mut().for_each(|series| series.sort());
    all
}

/// Returns the oldest backups of a series, as many as exceed the limits. The newest always stays.
pub(crate) fn expired(series: &[Stored], count_max: usize, bytes_max: Option<u64>) -> &[Stored] {
    let kept_min = if bytes_max.is_some() { 1 } else { KEPT_MIN.min(count_max) };
    let mut bytes = 0_u64;
    let fits = |stored: &&Stored| {
        bytes = bytes.saturating_add(stored.bytes);
        bytes <= bytes_max.unwrap_or(BYTES_MAX_DEFAULT)
    };
    let kept = series.iter().rev().take(count_max).take_while(fits).count().max(kept_min);
    &series[..series.len().saturating_sub(kept)]
}

/// Returns the newest automatic backup in a directory. Fails if several control planes write there.
pub(crate) fn newest_in(dir: &Location) -> Result<Location> {
    let files = dir.list("").with_context(|| format!("list {dir}"))?;
    let mut named = Vec::from_iter(files.iter().map(|(name, _)| name.clone()).filter(|name| name.ends_with(".backup")));
    named.sort();
    let named = named[named.len().saturating_sub(NAMES_MAX)..].join(", ");

    let all = by_series(files);
    let newest: Vec<&str> = all.values().filter_map(|series| Some(series.last()?.name.as_str())).collect();
    match newest.as_slice() {
        [] if named.is_empty() => bail!("{dir} is not a backup, and has no automatic backups"),
        [] => bail!("{dir} has no automatic backups: name one of its files, such as {}", printable(&named)),
        [name] => Ok(dir.join(name)),
        names => bail!("{dir} has backups of several control planes: choose one of {}", printable(&names.join(", "))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn series(files: &[(u64, &str, u64)]) -> Vec<Stored> {
        let file =
            |(number, time, bytes): &(u64, &str, u64)| (name("a.b-1", *number, time.parse().expect("time")), *bytes);
        let others =
            ["status.json", "a.b-1.mine.backup", "a.b-1.000009.copyZ.backup", "c.000001.20200101T000000Z.backup"];
        let files = files.iter().map(file).chain(others.map(|name| (name.to_owned(), 1)));
        by_series(files.collect()).remove("a.b-1").unwrap_or_default()
    }

    #[test]
    fn a_directory_without_automatic_backups_names_its_other_backups() -> Result<()> {
        let dir = tempfile::tempdir()?;
        for name in ["coracle-upgrade-1.backup", "status.json"] {
            std::fs::write(dir.path().join(name), "")?;
        }

        let error = newest_in(&Location::on_disk(dir.path().to_owned())).expect_err("none is automatic");

        assert!(error.to_string().ends_with("such as coracle-upgrade-1.backup"), "{error}");
        Ok(())
    }

    #[test]
    fn the_oldest_go_first_whatever_the_clock_said() {
        let all = series(&[
            (1_000_000, "1970-01-01T00:00:00Z", 30),
            (8, "2099-01-01T00:00:00Z", 10),
            (9, "2026-01-01T00:00:00Z", 20),
        ]);
        assert_eq!(all[0].name, "a.b-1.000008.20990101T000000Z.backup");
        for (count_max, bytes_max, expected) in
            [(3, 60, &[][..]), (2, 60, &[8]), (3, 59, &[8]), (3, 49, &[8, 9]), (3, 1, &[8, 9])]
        {
            let numbers: Vec<u64> =
                expired(&all, count_max, Some(bytes_max)).iter().map(|stored| stored.number).collect();
            assert_eq!(numbers, expected, "{count_max} {bytes_max}");
        }
        assert!(expired(&[], 1, None).is_empty());
    }

    #[test]
    fn by_default_large_backups_do_not_displace_all_others() {
        let all = series(&[1, 2, 3, 4].map(|number| (number, "2026-01-01T00:00:00Z", 2 << 30)));
        assert_eq!([24, 2].map(|count_max| expired(&all, count_max, None).len()), [1, 2]);
    }
}
