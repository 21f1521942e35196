//! The lifetimes of the settings of automatic backups, which a start that omits them takes from the last one.
//!
//! With the defaults it would write unencrypted backups, to another place, or delete those beyond the default count.

use std::time::Duration;

use crate::settings::{Carry, Lifetime, Settings, Store, Value};

pub const KEY: Lifetime = Lifetime::Kept(Store::LastStart(|_, _| Carry::Use));
pub const INTERVAL: Lifetime = Lifetime::Kept(Store::LastStart(interval));
/// Where backups go and how many stay, which an interval of zero excludes.
pub const STORAGE: Lifetime = Lifetime::Kept(Store::LastStart(storage));
pub const S3: Lifetime = Lifetime::Kept(Store::LastStart(s3));

/// The settings that together say how the target is reached.
pub const TARGET_KEYS: [&str; 5] = ["backup-to", "s3-endpoint", "s3-region", "s3-credentials-file", "s3-ca-file"];

/// A start that says where or how many to keep wants backups again.
fn interval(last: &Settings, now: &Settings) -> Carry {
    let has_value = |key: &str| !now.value(key).to_string().is_empty() && now.entry(key).is_some();
    let wants_backups = ["backup-to", "backup-keep", "backup-max-size"].into_iter().any(has_value);
    if turns_off(last) && wants_backups { Carry::End } else { Carry::Use }
}

fn storage(last: &Settings, now: &Settings) -> Carry {
    let inherits_interval = now.entry("backup-interval").is_none() && interval(last, now) == Carry::Use;
    if turns_off(if inherits_interval { last } else { now }) { Carry::Suspend } else { Carry::Use }
}

/// These end with the target that they were given for.
fn s3(last: &Settings, now: &Settings) -> Carry {
    let keeps_target = now.entry("backup-to").is_none() && last.value("backup-to").to_string().starts_with("s3://");
    if keeps_target { storage(last, now) } else { Carry::End }
}

fn turns_off(settings: &Settings) -> bool {
    settings.value("backup-interval") == Value::Duration(Duration::ZERO)
}
