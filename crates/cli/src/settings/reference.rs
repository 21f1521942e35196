//! Generates `docs/reference/settings.md` from the declarations, and checks that the file is current.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::protections::Protection;
use super::{Change, Declaration, Lifetime, Repeater, Scope};
use crate::config::keys::{Keys, Kind, key_of};

const LIFETIMES: &str = "# Settings and their lifetimes

Generated from the flag definitions by `UPDATE_EXPECT=1 cargo test -p coracle-cli reference`.
[The command reference](../commands/index.md) describes each flag, and [the guide](../guides/configuration.md) explains the configuration file.

## Lifetimes

A setting of `up`, `init` or `join` lasts for one start, unless it is in the table below: a start that omits it has the default.
The systemd unit, `cluster start` and `upgrade` repeat the flags that you gave, except where the table says otherwise.
The files are in the data directory.

Three fixed settings have exceptions. A second IP family can be added to the ranges. The first `init` on a cluster of `up` can
choose `--pod-network-cidr`. `coracle upgrade` can raise the Kubernetes version.

| Flag | Lifetime | Repeated |
| --- | --- | --- |
";
const PROTECTIONS: &str = "
## Protections

A start prints a warning if it differs from the last start in one of these ways. If the cause is an omitted flag,
`init`, `join` and `up --name` [stop instead](../guides/configuration.md#a-start-that-drops-a-protection).

| Flag | Change | Consequence |
| --- | --- | --- |
";
const SHARED: &str = "
## Settings that control planes compare

`coracle status` warns if two control planes disagree on one of these flags.

";

/// Of the flags with one name, the first command's is described.
fn declarations() -> BTreeMap<String, Declaration> {
    let mut all = BTreeMap::new();
    for kind in Kind::ALL {
        let keys = Keys::of(kind);
        for argument in kind.command().get_arguments().filter(|it| !it.is_hide_set()) {
            let name = argument.get_long().map_or_else(|| "HOST:PORT".to_owned(), |long| format!("--{long}"));
            all.entry(name).or_insert_with(|| keys.declaration(key_of(argument)).clone());
        }
    }
    all
}

fn render() -> Result<String, std::fmt::Error> {
    let mut lifetimes = LIFETIMES.to_owned();
    let mut protections = PROTECTIONS.to_owned();
    let mut shared = SHARED.to_owned();
    for (flag, Declaration { lifetime, scope, protection, .. }) in declarations() {
        let repeated = match [Repeater::Service, Repeater::Restart].map(|it| lifetime.is_repeated_by(it)) {
            _ if flag == "--config" => "unless it is a file of kubeadm",
            [_, true] => "yes",
            [true, false] => "only by the unit",
            [false, false] => "no",
        };
        if !matches!(lifetime, Lifetime::Start) {
            writeln!(lifetimes, "| `{flag}` | {lifetime} | {repeated} |")?;
        }
        if let Some(Protection { change, consequence }) = protection {
            writeln!(protections, "| `{flag}` | {} | {consequence} |", describe(&change))?;
        }
        if scope == Scope::Cluster {
            writeln!(shared, "- `{flag}`")?;
        }
    }
    Ok([lifetimes, protections, shared].concat())
}

fn describe(change: &Change) -> String {
    match change {
        Change::Removed => "is removed".to_owned(),
        Change::Becomes(value) => format!("becomes `{value}`"),
        Change::Leaves(value) => format!("is no longer `{value}`"),
        Change::LosesAnItem => "loses an item".to_owned(),
        Change::LosesAddress => "no longer names an address".to_owned(),
        Change::GainsAnItem => "gains an item".to_owned(),
        Change::Gains(item) => format!("gains `{item}`"),
    }
}

#[test]
fn the_page_is_current() -> std::fmt::Result {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/settings.md");
    expect_test::expect_file![path].assert_eq(&render()?);
    Ok(())
}
