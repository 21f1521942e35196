//! The log drivers and options of Docker, and what they mean for the engine's one log.

use std::collections::BTreeMap;

use coracle_format::{Template, parse_size};
use coracle_json::json;
use regex::Regex;

use crate::names::short_id;
use crate::{Container, Error, LogConfig, Result, parse};

/// How much of a log's end is kept by default.
const BYTES_DEFAULT: u64 = 64 << 20;
const FILE_DRIVERS: [&str; 3] = ["", "json-file", "local"];
/// Docker keeps a local copy of what these send, and that copy is all that the engine has.
const REMOTE_DRIVERS: [&str; 7] = ["awslogs", "fluentd", "gcplogs", "gelf", "journald", "splunk", "syslog"];
const IDLE_OPTIONS: [&str; 3] = ["compress", "max-buffer-size", "mode"];

impl Container {
    /// Returns the tag, labels and variables that its log options select, which `docker logs --details` prints.
    pub fn log_details(&self) -> Result<BTreeMap<String, String>> {
        let config = self.config();
        let options = &config.log.options;
        let labels = config.labels.iter().map(|(name, value)| ("labels", name.as_str(), value.as_str()));
        let variables = config.environment.iter().filter_map(|entry| entry.split_once('='));

        let mut details = BTreeMap::new();
        for (kind, name, value) in labels.chain(variables.map(|(name, value)| ("env", name, value))) {
            let is_listed = options.get(kind).is_some_and(|list| list.split(',').any(|listed| listed == name));
            let pattern = options.get(&format!("{kind}-regex")).and_then(|pattern| Regex::new(pattern).ok());
            if is_listed || pattern.is_some_and(|pattern| pattern.is_match(name)) {
                details.insert(name.to_owned(), value.to_owned());
            }
        }

        if let Some(tag) = options.get("tag") {
            let image_id = &self.record.image_id;
            let fields = json!({
                "ID": short_id(self.id()), "FullID": self.id(), "Name": config.name, "DaemonName": "docker",
                "ImageID": short_id(image_id), "ImageFullID": image_id, "ImageName": config.image,
            });
            let tag = Template::parse(tag).and_then(|template| template.render(&fields));
            details.insert("tag".to_owned(), tag.map_err(|error| Error::Invalid(format!("invalid log tag: {error}")))?);
        }
        Ok(details)
    }
}

pub(crate) fn validate(config: &LogConfig) -> Result<()> {
    let driver = config.driver.as_str();
    let is_file = FILE_DRIVERS.contains(&driver);
    if !is_file && driver != "none" && !REMOTE_DRIVERS.contains(&driver) {
        return Err(Error::Invalid(format!(
            "the log driver {driver:?} is not supported: use json-file, local or none"
        )));
    }

    for (key, value) in config.options.iter().filter(|_| is_file) {
        let is_valid = match key.as_str() {
            "max-size" | "max-file" | "labels" | "env" | "tag" => true,
            "labels-regex" | "env-regex" => Regex::new(value).is_ok(),
            "compress" => parse::boolean(value).is_ok(),
            "max-buffer-size" => parse_size(value).is_ok(),
            "mode" => ["", "blocking", "non-blocking"].contains(&value.as_str()),
            _ => false,
        };
        if !is_valid {
            return Err(invalid(key, value));
        }
    }
    bytes_max(config).map(drop)
}

/// Names what has no effect.
pub(crate) fn warning(config: &LogConfig) -> Option<String> {
    if REMOTE_DRIVERS.contains(&config.driver.as_str()) {
        return Some(format!("nothing is sent to {}: the output is kept only in the container's log", config.driver));
    }

    let idle: Vec<_> = IDLE_OPTIONS.into_iter().filter(|key| config.options.contains_key(*key)).collect();
    (!idle.is_empty()).then(|| format!("these log options have no effect: {}", idle.join(", ")))
}

/// Returns how much of the log's end is kept.
pub(super) fn bytes_max(config: &LogConfig) -> Result<u64> {
    let mut size = BYTES_DEFAULT;
    let mut files = 1;
    for (key, value) in &config.options {
        match (key.as_str(), parse_size(value), value.parse()) {
            ("max-size", ..) if value == "-1" => size = u64::MAX,
            ("max-size", Ok(bytes @ 1..), _) => size = bytes,
            ("max-file", _, Ok(count @ 1_u64..)) => files = count,
            ("max-size" | "max-file", ..) => return Err(invalid(key, value)),
            _ => {}
        }
    }
    Ok(size.saturating_mul(files))
}

fn invalid(key: &str, value: &str) -> Error {
    Error::Invalid(format!("invalid log option {key}={value}"))
}
