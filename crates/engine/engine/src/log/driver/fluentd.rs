//! The driver `fluentd`. Source: "Message Mode" of Fluentd's Forward Protocol v1, the MessagePack specification, and the
//! options and fields of Docker's `daemon/logger/fluentd`.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_backoff::Backoff;
use coracle_format::parse_size;

use super::{Address, Driver, Limits, Line, Protocol, Source};
use crate::{LogConfig, Result};

const SCHEMES: [&str; 3] = ["tcp", "tls", "unix"];
const PORT: u16 = 24224;
const BUFFER_LINES_DEFAULT: u64 = 1 << 20;
/// Docker limits only the number of buffered lines.
const BUFFER_TEXT_BYTES_MAX: u64 = 64 << 20;
const RETRY_DELAY_DEFAULT: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

// The first bytes of MessagePack's types. The short forms add their length.
const SHORT_MAP: u8 = 0x80;
const SHORT_ARRAY: u8 = 0x90;
const SHORT_STRING: u8 = 0xa0;
const UINT_32: u8 = 0xce;
const STRING_32: u8 = 0xdb;
const MAP_32: u8 = 0xdf;
/// An extension of eight bytes with the type 0.
const EVENT_TIME: [u8; 2] = [0xd7, 0];

struct Fluentd {
    has_nanoseconds: bool,
    requests_ack: bool,
}

pub(super) fn driver(config: &LogConfig) -> Result<Driver> {
    let duration = |key| {
        let parse = |text: &str| match text {
            "0" => Some(Duration::ZERO),
            _ => Duration::try_from(text.parse::<jiff::SignedDuration>().ok()?).ok(),
        };
        Result::Ok(config.parsed(key, parse)?.filter(|duration| !duration.is_zero()))
    };
    let address = config.parsed("fluentd-address", |text| {
        let scheme = if text.contains("://") { "" } else { "tcp://" };
        Address::parse(&format!("{scheme}{text}"), &SCHEMES, PORT)
    })?;
    let fluentd = Fluentd {
        has_nanoseconds: config.flag("fluentd-sub-second-precision")?,
        requests_ack: config.flag("fluentd-request-ack")?,
    };

    let is_async = config.flag("fluentd-async")? || config.flag("fluentd-async-connect")?;
    let lines_max = config.parsed("fluentd-buffer-limit", |text| parse_size(text).ok())?.filter(|lines| *lines > 0);
    let lines_max = lines_max.unwrap_or(BUFFER_LINES_DEFAULT);
    let buffer = Limits { text_bytes_max: BUFFER_TEXT_BYTES_MAX, lines_max, drops: true };
    Ok(Driver {
        protocol: Box::new(fluentd),
        address: address.unwrap_or_else(|| Address::Tcp("127.0.0.1".to_owned(), PORT)),
        queue: if is_async { buffer } else { Limits::BLOCKING },
        is_async,
        retries_max: config.parsed("fluentd-max-retries", |text| text.parse().ok())?.unwrap_or(u32::MAX),
        retry_delays: Backoff::new(duration("fluentd-retry-wait")?.unwrap_or(RETRY_DELAY_DEFAULT), RETRY_DELAY_MAX),
        timeout: duration("fluentd-write-timeout")?,
        connection_age_max: duration("fluentd-async-reconnect-interval")?,
    })
}

impl Protocol for Fluentd {
    fn options(&self) -> &'static [&'static str] {
        &[
            "fluentd-address",
            "fluentd-async",
            "fluentd-async-connect",
            "fluentd-async-reconnect-interval",
            "fluentd-buffer-limit",
            "fluentd-max-retries",
            "fluentd-request-ack",
            "fluentd-retry-wait",
            "fluentd-sub-second-precision",
            "fluentd-write-timeout",
        ]
    }

    fn encode(&self, source: &Source, line: &Line<'_>, to: &mut Vec<u8>) -> Option<String> {
        to.push(SHORT_ARRAY + 4);
        write_string(source.tag.as_bytes(), to);
        to.extend_from_slice(if self.has_nanoseconds { &EVENT_TIME } else { &[UINT_32] });
        to.extend_from_slice(&(line.time.as_second() as u32).to_be_bytes());
        if self.has_nanoseconds {
            to.extend_from_slice(&line.time.subsec_nanosecond().to_be_bytes());
        }

        let name = format!("/{}", source.name);
        let of_part = line.part.map(|part| {
            [
                ("partial_message", "true".to_owned()),
                ("partial_id", source.message_id(part.first)),
                ("partial_ordinal", part.ordinal.to_string()),
                ("partial_last", part.is_last.to_string()),
            ]
        });
        let mut fields = BTreeMap::from([
            ("container_id", source.id.as_bytes()),
            ("container_name", name.as_bytes()),
            ("source", if line.is_stderr { "stderr" } else { "stdout" }.as_bytes()),
            ("log", line.text),
        ]);
        fields.extend(source.attributes.iter().map(|(name, value)| (name.as_str(), value.as_bytes())));
        fields.extend(of_part.iter().flatten().map(|(name, value)| (*name, value.as_bytes())));
        write_map(&fields, to);

        let chunk = self.requests_ack.then(|| source.message_id(line.number));
        write_map(&chunk.iter().map(|id| ("chunk", id.as_bytes())).collect(), to);
        chunk
    }
}

fn write_map(fields: &BTreeMap<&str, &[u8]>, to: &mut Vec<u8>) {
    match fields.len() {
        count @ ..16 => to.push(SHORT_MAP + count as u8),
        count => to.extend([MAP_32].into_iter().chain((count as u32).to_be_bytes())),
    }
    for (name, value) in fields {
        write_string(name.as_bytes(), to);
        write_string(value, to);
    }
}

fn write_string(text: &[u8], to: &mut Vec<u8>) {
    match text.len() {
        length @ ..32 => to.push(SHORT_STRING + length as u8),
        length => to.extend([STRING_32].into_iter().chain((length as u32).to_be_bytes())),
    }
    to.extend_from_slice(text);
}
