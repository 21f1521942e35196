//! The target for the lines of a container's log, and for the options of its log driver.

use coracle_engine::internals::{is_valid_log_config, log_record};

/// Both formats of a line, and the options of each driver.
pub(crate) const SEEDS: [&str; 6] = [
    "{\"log\":\"a \\\"b\\\" \\u001b\\n\",\"stream\":\"stderr\",\"time\":\"2026-01-02T03:04:05.000000006Z\"}\n",
    "2026-01-02T03:04:05.000000006Z stdout P text\n",
    "driver: json-file\noptions: {max-size: 10m, max-file: '3', compress: 'true', labels-regex: '^a.*'}",
    "driver: journald\noptions: {tag: '{{.Name}}', mode: non-blocking, max-buffer-size: 4m}",
    "driver: syslog\noptions: {syslog-address: 'udp://[::1]:514', syslog-facility: local0, syslog-format: rfc5424}",
    "driver: fluentd\noptions: {fluentd-address: 'tcp://localhost:24224', fluentd-async: 'true', fluentd-retry-wait: 2s,\n \
     fluentd-max-retries: '3', fluentd-buffer-limit: '100'}",
];

/// Returns whether the input is a line of a log, or a valid driver with its options in YAML.
pub fn logs(data: &[u8]) -> bool {
    let record = log_record(data);
    assert!(record.as_ref().is_none_or(|record| record.text.len() <= data.len()), "a text is longer than its line");

    let document = coracle_api_meta::yaml::first(&String::from_utf8_lossy(data));
    let config = document.ok().and_then(|document| coracle_json::from_value(document.value).ok());
    config.map_or(record.is_some(), |config| is_valid_log_config(&config))
}
