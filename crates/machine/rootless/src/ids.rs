//! Maps the user to root, and the user's subordinate IDs to all others.

use std::ops::Range;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use coracle_host::host_ids::subordinate_ranges;

use crate::advice::{Lack, install};
use crate::{find_program, read};

/// The kernel reads a map from one page.
const RANGES_MAX: usize = 64;
/// Source: `SUB_UID_MIN` and `SUB_UID_COUNT` in login.defs(5).
const FIRST_SUBORDINATE: u64 = 100_000;
const USUAL_COUNT: u64 = 65_536;

/// The subordinate IDs of one kind, and the program that maps them.
pub(crate) struct Subordinate {
    program: PathBuf,
    ranges: Vec<Range<u64>>,
}

/// Returns this user's subordinate user and group IDs, or what is missing. Call it outside the namespaces.
pub(crate) fn find() -> Result<[Subordinate; 2], Lack> {
    let [uid, gid] = own_ids();
    let name = coracle_bootstrap::User::find(&uid.to_string()).map_or_else(|| uid.to_string(), |user| user.name);
    let uids = read("/etc/subuid");
    let gids = read("/etc/subgid");
    let owners = [name.clone(), uid.to_string()];
    let ranges = [ranges_of(&uids, &owners, uid), ranges_of(&gids, &owners, gid)];
    if ranges.iter().any(Vec::is_empty) {
        let first = subordinate_ranges(&uids)
            .chain(subordinate_ranges(&gids))
            .map(|(_, range)| range.end)
            .fold(FIRST_SUBORDINATE, u64::max);
        let range = format!("{first}-{}", first + USUAL_COUNT - 1);
        let remedy = format!("run `sudo usermod --add-subuids {range} --add-subgids {range} {name}`");
        return Err(Lack::ids("you have no subordinate IDs", &remedy));
    }
    let [uids, gids] = ranges;
    match (find_program("newuidmap"), find_program("newgidmap")) {
        (Some(users), Some(groups)) => {
            Ok([Subordinate { program: users, ranges: uids }, Subordinate { program: groups, ranges: gids }])
        }
        _ => Err(Lack::ids("newuidmap is not installed", &install("uidmap", "shadow-utils"))),
    }
}

/// Writes the maps of the new user namespace of `pid`. Returns why it has only one ID, if so.
pub(crate) fn map(pid: i32) -> Result<Option<Lack>> {
    let mapped = find().and_then(|kinds| {
        let mapped = kinds.iter().zip(own_ids()).try_for_each(|(kind, own)| kind.map(pid, own));
        mapped.map_err(|error| Lack::ids(&format!("{error:#}"), "check /etc/subuid, /etc/subgid and that it is setuid"))
    });
    for (file, own) in ["uid_map", "gid_map"].into_iter().zip(own_ids()) {
        let path = format!("/proc/{pid}/{file}");
        if read(&path).is_empty() {
            if file == "gid_map" {
                std::fs::write(format!("/proc/{pid}/setgroups"), "deny").context("deny setgroups")?;
            }
            std::fs::write(&path, format!("0 {own} 1")).with_context(|| format!("write {file}"))?;
        }
    }
    Ok(mapped.err())
}

impl Subordinate {
    fn map(&self, pid: i32, own: u64) -> Result<()> {
        let numbers = map_numbers(own, &self.ranges).into_iter().map(|number| number.to_string());
        let output = Command::new(&self.program).arg(pid.to_string()).args(numbers).stdin(Stdio::null()).output();
        let output = output.with_context(|| format!("run {}", self.program.display()))?;
        let text = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{} failed ({})", self.program.display(), text.trim());
        Ok(())
    }
}

fn own_ids() -> [u64; 2] {
    [rustix::process::geteuid().as_raw().into(), rustix::process::getegid().as_raw().into()]
}

/// Leaves out ranges that overlap earlier ones or the user's own ID, because the kernel would refuse the whole map.
fn ranges_of(text: &str, owners: &[String], own: u64) -> Vec<Range<u64>> {
    let mut ranges: Vec<Range<u64>> = Vec::new();
    for (_, range) in subordinate_ranges(text).filter(|(owner, _)| owners.iter().any(|name| name == owner)) {
        let overlaps = range.contains(&own) || ranges.iter().any(|it| it.start < range.end && range.start < it.end);
        if !overlaps && !range.is_empty() && ranges.len() < RANGES_MAX {
            ranges.push(range);
        }
    }
    ranges
}

/// Returns the first ID inside, the first ID outside and the count of each line of the map.
fn map_numbers(own: u64, ranges: &[Range<u64>]) -> Vec<u64> {
    let mut numbers = vec![0, own, 1];
    let mut inside = 1;
    for range in ranges {
        numbers.extend([inside, range.start, range.end - range.start]);
        inside += range.end - range.start;
    }
    numbers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_the_usable_ranges_one_after_the_other() {
        let text =
            "bob:100000:65536\nada:165536:65536\r\n1000:165536:65536\nada:x:1\nada:900:200\nada:5:0\n1000:300000:10";
        let ranges = ranges_of(text, &["ada".to_owned(), "1000".to_owned()], 1000);
        assert_eq!(map_numbers(1000, &ranges), [0, 1000, 1, 1, 165_536, 65_536, 65_537, 300_000, 10]);
    }
}
