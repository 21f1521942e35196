//! Reads and validates the options that Docker's log drivers share.

use std::collections::BTreeMap;

use coracle_format::parse_size;
use coracle_runtime::standalone::JsonLog;
use regex::Regex;

use super::driver::Driver;
use crate::{Error, LogConfig, Result, parse};

/// The drivers that do what they do in Docker.
pub(crate) const DRIVERS: [&str; 5] = ["fluentd", "journald", "json-file", "local", "syslog"];
/// The rotation of Docker's driver `local`, and of the local copy of the drivers that send. `json-file` has it too, unless an
/// option is given.
const FILE_BYTES_DEFAULT: u64 = 20 << 20;
const FILES_DEFAULT: u64 = 5;
/// The default of `max-size` for `json-file` with `max-file`.
const JSON_FILE_BYTES_DEFAULT: u64 = 64 << 20;

impl LogConfig {
    pub(crate) fn is_json_file(&self) -> bool {
        matches!(self.driver.as_str(), "" | "json-file")
    }

    /// Returns an option, unless it is empty.
    pub(super) fn text(&self, key: &str) -> Option<&str> {
        self.options.get(key).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Parses an option. Fails if `parse` returns `None`.
    pub(super) fn parsed<T>(&self, key: &str, parse: impl FnOnce(&str) -> Option<T>) -> Result<Option<T>> {
        self.text(key).map(|value| parse(value).ok_or_else(|| invalid(key, value))).transpose()
    }

    pub(super) fn flag(&self, key: &str) -> Result<bool> {
        Ok(self.parsed(key, |value| parse::boolean(value).ok())? == Some(true))
    }

    /// Returns how much of a sparse log's end is kept.
    pub(super) fn bytes_max(&self) -> Result<u64> {
        let size = self.file_bytes("cache-max-size")?.or(self.file_bytes("max-size")?);
        let files = self.file_count("cache-max-file")?.or(self.file_count("max-file")?);
        Ok(size.unwrap_or(FILE_BYTES_DEFAULT).saturating_mul(files.unwrap_or(FILES_DEFAULT)))
    }

    pub(super) fn rotation(&self) -> Result<JsonLog> {
        let size = self.parsed("max-size", |text| if text == "-1" { Some(u64::MAX) } else { decimal_size(text) })?;
        let (file_bytes_max, files_max) = match (size, self.file_count("max-file")?) {
            (None, None) => (FILE_BYTES_DEFAULT, FILES_DEFAULT),
            (size, files) => (size.unwrap_or(JSON_FILE_BYTES_DEFAULT), files.unwrap_or(1)),
        };
        let compress = self.flag("compress")? && files_max > 1;
        Ok(JsonLog { file_bytes_max, files_max, compress, attributes: BTreeMap::new() })
    }

    fn file_bytes(&self, key: &str) -> Result<Option<u64>> {
        self.parsed(
            key,
            |text| if text == "-1" { Some(u64::MAX) } else { parse_size(text).ok().filter(|size| *size > 0) },
        )
    }

    fn file_count(&self, key: &str) -> Result<Option<u64>> {
        self.parsed(key, |text| text.parse().ok().filter(|count| *count > 0))
    }
}

pub(crate) fn validate(config: &LogConfig) -> Result<()> {
    let name = config.driver.as_str();
    config.bytes_max()?;
    if name == "none" {
        return Ok(());
    }
    if !name.is_empty() && !DRIVERS.contains(&name) {
        let names = DRIVERS.join(", ");
        return Err(Error::Invalid(format!("the log driver {name:?} is not supported: use {names} or none")));
    }

    let driver = Driver::parse(config)?;
    for (key, value) in &config.options {
        let is_valid = match key.as_str() {
            "max-size" | "max-file" | "labels" | "env" | "tag" => true,
            "labels-regex" | "env-regex" => Regex::new(value).is_ok(),
            "compress" => parse::boolean(value).is_ok(),
            "max-buffer-size" => parse_size(value).is_ok(),
            "mode" => ["", "blocking", "non-blocking"].contains(&value.as_str()),
            "cache-disabled" | "cache-compress" => driver.is_some() && parse::boolean(value).is_ok(),
            "cache-max-size" | "cache-max-file" => driver.is_some(),
            key => driver.as_ref().is_some_and(|driver| driver.protocol.options().contains(&key)),
        };
        if !is_valid {
            return Err(invalid(key, value));
        }
    }
    Ok(())
}

/// Names what has no effect.
pub(crate) fn warning(config: &LogConfig) -> Option<String> {
    let idle: &[&str] = match config.driver.as_str() {
        "" | "json-file" if config.rotation().is_ok_and(|it| it.files_max > 1) => &["max-buffer-size", "mode"],
        "" | "json-file" | "local" | "none" => &["compress", "max-buffer-size", "mode"],
        _ if config.text("mode") == Some("non-blocking") => &["cache-compress", "compress"],
        _ => &["cache-compress", "compress", "max-buffer-size"],
    };
    let has_tls = config.text("syslog-address").is_some_and(|address| address.starts_with("tcp+tls://"));
    let is_idle = |key: &&str| idle.contains(key) || (key.starts_with("syslog-tls-") && !has_tls);
    let idle: Vec<_> = config.options.keys().map(String::as_str).filter(is_idle).collect();
    (!idle.is_empty()).then(|| format!("these log options have no effect: {}", idle.join(", ")))
}

/// Parses a size in which `k` is 1,000, as `json-file` does.
fn decimal_size(text: &str) -> Option<u64> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let power = parse_size(&format!("1{}", &text[number.len()..])).ok()?.ilog(1024);
    let bytes = number.trim_end().parse::<f64>().ok()? * 1000_f64.powi(power.cast_signed());
    Some((bytes as u64).max(1))
}

fn invalid(key: &str, value: &str) -> Error {
    Error::Invalid(format!("invalid log option {key}={value}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `DRIVER KEY=VALUE...`.
    fn config(text: &str) -> LogConfig {
        let mut words = text.split(' ');
        let driver = words.next().unwrap_or_default().to_owned();
        let options = words.filter_map(|word| word.split_once('=')).map(|(key, value)| (key.into(), value.into()));
        LogConfig { driver, options: options.collect() }
    }

    #[test]
    fn a_json_log_has_a_limit_unless_the_user_lifts_it() {
        for (text, expected) in [
            ("json-file", (20 << 20, 5)),
            ("json-file max-size=1.5m", (1_500_000, 1)),
            ("json-file max-file=3", (64 << 20, 3)),
            ("json-file max-size=-1", (u64::MAX, 1)),
        ] {
            let log = config(text).rotation().unwrap();
            assert_eq!((log.file_bytes_max, log.files_max), expected, "{text}");
        }
    }

    #[test]
    fn a_sparse_log_keeps_as_much_as_dockers_local_driver() {
        for (text, mebibytes) in [
            ("local", 100),
            ("syslog", 100),
            ("local max-size=1m", 5),
            ("local max-file=2", 40),
            ("journald cache-max-file=1", 20),
        ] {
            assert_eq!(config(text).bytes_max().unwrap(), mebibytes << 20, "{text}");
        }
    }

    #[test]
    fn each_driver_takes_only_its_own_options() {
        for text in ["syslog syslog-address=udp://[::1] syslog-facility=23", "fluentd fluentd-address=:1"] {
            assert!(validate(&config(text)).is_ok(), "{text}");
        }
        for text in [
            "gelf gelf-address=udp://host",
            "awslogs",
            "json-file max-size=0",
            "json-file cache-disabled=true",
            "journald syslog-format=rfc5424",
            "syslog syslog-address=host:514",
            "syslog syslog-address=tcp://host:65536",
            "syslog syslog-facility=24",
            "syslog syslog-address=tcp+tls://host syslog-tls-cert=/certificate",
            "fluentd fluentd-address=udp://host",
            "fluentd fluentd-retry-wait=-1s",
        ] {
            assert!(validate(&config(text)).is_err(), "{text}");
        }
    }

    #[test]
    fn tls_options_without_tls_only_get_a_warning() {
        let plain = config("syslog syslog-address=udp://host syslog-tls-ca-cert=ca");
        assert!(validate(&plain).is_ok());
        assert_eq!(warning(&plain).unwrap(), "these log options have no effect: syslog-tls-ca-cert");
        assert_eq!(warning(&config("syslog syslog-address=tcp+tls://host syslog-tls-ca-cert=/ca")), None);
    }
}
