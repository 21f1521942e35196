//! Finds the protections of the last start that this one lacks.
//!
//! Most settings are not kept between starts, so a command without the last one's flags loses them.

use std::net::IpAddr;

use super::{Entry, Settings, Value};
use crate::config::keys::key_of;

/// A change that weakens a setting.
#[derive(Debug, Clone)]
pub enum Change {
    /// It had a value, and now has none.
    Removed,
    /// It now has this value.
    Becomes(Value),
    /// It had this value, and now has another.
    Leaves(&'static str),
    /// The list lacks an item that it had.
    LosesAnItem,
    /// The list had a mapping of `--publish` for one address of the host, and now has none for that port of the cluster.
    LosesAddress,
    /// The list has a new item.
    GainsAnItem,
    /// The list now has this item.
    Gains(&'static str),
}

/// What a setting protects.
#[derive(Debug, Clone)]
pub struct Protection {
    /// The change that weakens it.
    pub change: Change,
    /// What holds after that change.
    pub consequence: &'static str,
}

impl Protection {
    /// Returns whether the default is weaker than the value of `entry`.
    pub fn is_lost_without(&self, entry: &Entry) -> bool {
        self.change.happened(&entry.value, &entry.default)
    }
}

/// Returns one sentence for each protection of `last` that `now` lacks.
pub fn dropped(last: &Settings, now: &Settings) -> Vec<String> {
    dropped_by_key(last, now).into_iter().map(|(_, sentence)| sentence).collect()
}

/// Like [`dropped`], with the key of each.
pub fn dropped_by_key<'a>(last: &Settings, now: &'a Settings) -> Vec<(&'a str, String)> {
    let describe = |key: &str, consequence: &str| {
        let flag = |settings: &Settings| Some(format!("--{key}={}", settings.entry(key)?.texts.join(",")));
        match (flag(last), flag(now)) {
            (Some(last), Some(now)) => format!("the last start had {last}, and this one has {now}: {consequence}"),
            (Some(last), None) => format!("the last start had {last}, and this one does not: {consequence}"),
            (None, now) => format!("unlike the last start, this one has {}: {consequence}", now.unwrap_or_default()),
        }
    };

    // A worker has none of the API server's flags, which is no change of them.
    let in_both = now.keys.arguments().map(key_of).filter(|key| last.keys.find(key).is_some());
    let warning = |key| {
        let Protection { change, consequence } = now.keys.declaration(key).protection.as_ref()?;
        change.happened(&last.value(key), &now.value(key)).then(|| (key, describe(key, consequence)))
    };
    in_both.filter_map(warning).collect()
}

impl Change {
    fn happened(&self, last: &Value, now: &Value) -> bool {
        let lacks = |list: &Value, item: &str| list.items().iter().all(|other| other != item);
        last != now
            && match self {
                Self::Removed => *now == Value::Unset,
                Self::Becomes(value) => now == value,
                Self::Leaves(text) => last.to_string() == *text,
                Self::LosesAnItem => last.items().iter().any(|item| lacks(now, item)),
                Self::LosesAddress => {
                    let is_kept =
                        |old: &str| now.items().iter().any(|new| names_address(new) && is_same_port(old, new));
                    last.items().iter().any(|old| names_address(old) && !is_kept(old))
                }
                Self::GainsAnItem => now.items().iter().any(|item| lacks(last, item)),
                Self::Gains(item) => lacks(last, item) && !lacks(now, item),
            }
    }
}

/// Returns the mappings of `--publish` that `last` had for one address, and whose port of the cluster `now` does not name.
pub fn omitted_mappings(last: &Value, now: &Value) -> Vec<String> {
    let is_omitted = |old: &&String| names_address(old) && !now.items().iter().any(|new| is_same_port(old, new));
    last.items().iter().filter(is_omitted).cloned().collect()
}

fn is_same_port(first: &str, second: &str) -> bool {
    let [first, second] = [first, second].map(|it| it.rsplit(':').next().unwrap_or(it).trim_end_matches("/tcp"));
    first == second
}

fn names_address(mapping: &str) -> bool {
    let address = mapping.rsplitn(3, ':').nth(2).and_then(|text| text.trim_matches(['[', ']']).parse::<IpAddr>().ok());
    address.is_some_and(|address| !address.is_unspecified())
}
