//! The target for the short values of fields and flags that have a syntax of their own.

use coracle_api_meta::{cron, duration};
use coracle_dockerfile::GitSource;
use coracle_format::JsonPath;
use coracle_image::{Platform, Reference};
use jiff::Timestamp;
use jiff::tz::TimeZone;

/// At least one valid value for each parser.
pub(crate) const SEEDS: [&str; 9] = [
    "CRON_TZ=UTC */5 1-3,7 ? JAN-jun/2 mon",
    "@every 1h30m",
    "-1h2.5m3µs",
    "1.5GiB",
    "registry.example:5000/a/b_c:1.0@sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef",
    "linux/arm64/v8",
    "https://git.example/a.git#branch:dir",
    "{range .items[*]}{.name}{\"\\n\"}{end}{..size}",
    "{.items[?(@.size>=1)]['name','size']}{.items[-2:2:1]}",
];

/// Reads the input as a schedule, a duration, a size, an image reference, a platform, a Git URL and a JSONPath.
pub fn values(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    if let Ok(schedule) = cron::Schedule::parse(text) {
        let next = schedule.next(Timestamp::UNIX_EPOCH, &TimeZone::UTC);
        assert!(next.is_none_or(|next| next > Timestamp::UNIX_EPOCH), "the next run is not in the future");
    }

    if let Ok(reference) = Reference::parse(text) {
        let _ = reference.familiar();
    }

    if let Ok(path) = JsonPath::parse(text) {
        let object = coracle_json::json!({"items": [{"name": "a", "size": 1}, {"name": "é", "size": 2.5}, null]});
        let _ = path.find(&object, true);
    }

    let _ = duration::parse_clamped(text).map(duration::format);
    let _ = duration::parse_setting(text);
    let _ = coracle_format::parse_size(text);
    let _ = Platform::parse(text);
    let _ = GitSource::parse(text);
}
