//! Chooses the revisions of a store that may hold less than its clients have seen, as after a restore or a data loss.
//!
//! Clients compare revisions, so each entry needs one that is above all that they have seen. The store knows only a
//! lower bound of those: the original ran on after its backup, and the same backup may have been restored before. So
//! revisions continue at the time in microseconds, which rises faster than any store writes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::{Entry, Key, Revision};

/// The start of 2026. An earlier clock is wrong.
const CLOCK_MICROS_MIN: u64 = 1_767_225_600_000_000;
/// A later clock is wrong. Clients may parse revisions as floats, which are exact up to twice this.
const CLOCK_MICROS_MAX: u64 = 1 << 52;
/// The least jump without a usable clock. It exceeds any plausible number of writes between a backup and its use.
const JUMP_MIN: u64 = 1_000_000_000;
const WEEK_MICROS: u64 = 7 * 24 * 3600 * 1_000_000;

/// Returns a revision above any that a store has issued after `highest`.
pub(crate) fn above(highest: Revision) -> Revision {
    let micros = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros());
    Revision(above_at(highest.0, u64::try_from(micros).unwrap_or(0)))
}

/// Moves the revisions of all entries above `start`, in their present order. Returns the last one.
pub(crate) fn renumber(entries: &mut [(Key, Arc<Entry>)], start: Revision) -> Revision {
    let used = BTreeSet::from_iter(entries.iter().flat_map(|(_, entry)| [entry.created, entry.modified]));
    let used = Vec::from_iter(used);
    let moved = |old: Revision| Revision(start.0 + used.partition_point(|other| *other <= old) as u64);

    for (_, entry) in entries {
        let modified = moved(entry.modified);
        *entry = Arc::new(Entry {
            value: entry.value_at(modified),
            created: moved(entry.created),
            modified,
            version: entry.version,
            expires_at: entry.expires_at,
            revision_at: entry.revision_at,
            name: entry.name.clone(),
            seal: entry.seal,
            ..Entry::default()
        });
    }
    Revision(start.0 + used.len() as u64)
}

/// A clock that is behind `highest`, or implausible, is shifted by whole weeks. A fixed jump would give two restores of
/// one backup the same revisions.
fn above_at(highest: u64, clock_micros: u64) -> u64 {
    let known = highest.max(CLOCK_MICROS_MIN);
    if known < clock_micros && clock_micros <= CLOCK_MICROS_MAX {
        return clock_micros;
    }

    let lowest = known.saturating_add(JUMP_MIN);
    let wait = (clock_micros % WEEK_MICROS + WEEK_MICROS - lowest % WEEK_MICROS) % WEEK_MICROS;
    lowest.saturating_add(wait)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;
    const NOW: u64 = 1_800_000_000 * SECOND;
    const YEAR: u64 = 365 * 24 * 3600 * SECOND;

    #[test]
    fn each_restore_of_one_backup_is_above_the_original_and_the_restore_before() {
        let backups = [("never restored", 500), ("just restored", NOW - 5 * SECOND), ("once ahead", NOW + 20 * YEAR)];
        let clocks = [("right", NOW), ("1970", 30 * SECOND), ("behind", NOW - YEAR / 2), ("2200", NOW + 173 * YEAR)];

        for ((backup, highest), (clock, micros)) in backups.into_iter().flat_map(|it| clocks.map(|clock| (it, clock))) {
            // Five seconds have passed since the backup that was just restored, so it has seen fewer writes.
            let writes = if (backup, clock) == ("just restored", "right") { 500_000 } else { 900_000_000 };
            let first = above_at(highest, micros);
            let second = above_at(highest, micros + 10 * SECOND);

            assert!(first > highest + writes, "backup {backup}, clock {clock}");
            assert!(second > first + 1_000_000 && second < 1 << 53, "backup {backup}, clock {clock}");
        }
    }

    #[test]
    fn an_older_backup_after_a_newer_one_still_rises() {
        let first = above_at(500, NOW);
        let of_newer = above_at(first + 100, NOW + SECOND);
        assert!(first + 100 < of_newer && of_newer < above_at(500, NOW + 2 * SECOND));
    }

    #[test]
    fn a_restore_after_the_clock_was_set_is_above_one_before() {
        for wrong in [0, 30 * SECOND, NOW - 20 * YEAR, NOW + 173 * YEAR] {
            assert!(above_at(500, wrong) < above_at(500, NOW), "{wrong}");
        }
    }
}
