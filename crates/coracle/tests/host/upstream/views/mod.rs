//! Compares what pods and containers look like, from inside and from the node, with containerd and dockerd.

use std::collections::BTreeSet;

use regex::Regex;

/// The scripts and manifests.
pub const DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/host/upstream/views");

#[test]
fn pods_and_containers_look_as_under_containerd_and_dockerd() {
    let dir = super::run_with("views/record.sh", &[], super::SECONDS_MAX);
    let [theirs, ours] = ["theirs", "ours"].map(|name| std::fs::read_to_string(dir.path().join(name)).expect(name));
    compare(&theirs, &ours);
}

/// Fails on each difference that `differences.txt` lacks, and on each entry there that matches none.
pub fn compare(theirs: &str, ours: &str) {
    let version = if ours.contains("limit memory.max") { "v2" } else { "v1" };
    let mut list = Differences::parse(include_str!("differences.txt"), version);
    let left = list.unlisted(theirs, ours);
    let outdated = list.outdated();
    assert!(left.is_empty() && outdated.is_empty(), "{}\nno longer a difference: {outdated:#?}", left.join("\n"));
}

/// The intended differences, in the format of `differences.txt`.
pub struct Differences(Vec<Entry>);

struct Entry {
    line: &'static str,
    pattern: Regex,
    must_still_match: bool,
}

impl Differences {
    /// Reads the entries for a host with this `version` of cgroups.
    pub fn parse(list: &'static str, version: &str) -> Self {
        let mut entries = Vec::new();
        for line in list.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let (hosts, pattern) = line.split_once(' ').expect("hosts and a pattern");
            if ["all", "some", version].contains(&hosts) {
                let pattern = Regex::new(&format!("^(?:{pattern})$")).expect("a pattern");
                entries.push(Entry { line, pattern, must_still_match: hosts != "some" });
            }
        }
        Self(entries)
    }

    /// Returns the lines that only one side has and that no entry matches. Upstream's start with -, and Coracle's with +.
    pub fn unlisted(&mut self, theirs: &str, ours: &str) -> Vec<String> {
        let [theirs, ours] = [theirs, ours].map(facts);
        let missing = theirs.difference(&ours).map(|fact| format!("-{fact}"));
        let mut left: Vec<_> = missing.chain(ours.difference(&theirs).map(|fact| format!("+{fact}"))).collect();
        for entry in &mut self.0 {
            if left.extract_if(.., |line| entry.pattern.is_match(line)).count() > 0 {
                entry.must_still_match = false;
            }
        }

        left.sort_by(|a, b| a[1..].cmp(&b[1..]));
        left
    }

    /// Returns the entries that have matched nothing so far.
    pub fn outdated(&self) -> Vec<&'static str> {
        self.0.iter().filter(|entry| entry.must_still_match).map(|entry| entry.line).collect()
    }
}

fn facts(record: &str) -> BTreeSet<String> {
    let ids = Regex::new("[0-9a-f]{64}|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}").expect("a pattern");
    ids.replace_all(record, "ID").lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" ")).collect()
}
