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
    let [theirs, ours] = [theirs, ours].map(facts);
    let missing = theirs.difference(&ours).map(|fact| format!("-{fact}"));
    let mut left: Vec<_> = missing.chain(ours.difference(&theirs).map(|fact| format!("+{fact}"))).collect();

    let mut outdated = Vec::new();
    let list = std::fs::read_to_string(format!("{DIR}/differences.txt")).expect("the list");
    for entry in list.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (hosts, pattern) = entry.split_once(' ').expect("hosts and a pattern");
        if !["all", "some", version].contains(&hosts) {
            continue;
        }
        let pattern = Regex::new(&format!("^(?:{pattern})$")).expect("a pattern");
        if left.extract_if(.., |line| pattern.is_match(line)).count() == 0 && hosts != "some" {
            outdated.push(entry);
        }
    }

    left.sort_by(|a, b| a[1..].cmp(&b[1..]));
    assert!(left.is_empty() && outdated.is_empty(), "{}\nno longer a difference: {outdated:#?}", left.join("\n"));
}

fn facts(record: &str) -> BTreeSet<String> {
    let ids = Regex::new("[0-9a-f]{64}|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}").expect("a pattern");
    ids.replace_all(record, "ID").lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" ")).collect()
}
