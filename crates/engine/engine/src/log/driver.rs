//! The log drivers that send a container's output to a receiver: `fluentd`, `journald` and `syslog`.
//!
//! This module and those of the protocols only decide: where to connect, what to send, and what to do after a failure.
//! [`Forwarder`] acts on that.

mod address;
mod connection;
mod fluentd;
mod forwarder;
mod journald;
mod queue;
mod syslog;

use std::time::Duration;

use coracle_backoff::Backoff;
use coracle_format::parse_size;
use jiff::Timestamp;

use self::address::Address;
pub(crate) use self::forwarder::Forwarder;
use self::queue::Limits;
use crate::{Container, LogConfig, Result};

/// The default of `max-buffer-size`.
const BUFFER_BYTES_DEFAULT: u64 = 1_000_000;

/// How lines reach a receiver.
pub(super) struct Driver {
    pub protocol: Box<dyn Protocol>,
    address: Address,
    queue: Limits,
    /// Whether the container starts and stops without waiting for a receiver that is down.
    is_async: bool,
    /// How often a line is sent again before it is dropped.
    retries_max: u32,
    retry_delays: Backoff,
    /// For sending one line.
    timeout: Option<Duration>,
    /// An older connection is replaced, so that the receiver's name is resolved again.
    connection_age_max: Option<Duration>,
}

/// The format of a driver's messages.
pub(super) trait Protocol: Send {
    /// Returns the names of the options that only this driver has.
    fn options(&self) -> &'static [&'static str];

    /// Appends the message for a line, or nothing to skip the line. Returns the reply to wait for, if there is one.
    fn encode(&self, source: &Source, line: &Line<'_>, to: &mut Vec<u8>) -> Option<String>;
}

/// What all lines of one run of a container have in common.
#[derive(Default)]
pub(super) struct Source {
    id: String,
    name: String,
    image: String,
    tag: String,
    attributes: std::collections::BTreeMap<String, String>,
    hostname: String,
    /// Of the sending process.
    pid: u32,
    /// 64 random hexadecimal digits.
    run_id: String,
}

/// A line, or a part of one.
pub(super) struct Line<'a> {
    /// Without the newline.
    text: &'a [u8],
    time: Timestamp,
    is_stderr: bool,
    /// Counts the messages of a run, from 1.
    number: u64,
    part: Option<Part>,
}

/// The place of a message in a line that is long or has no newline.
#[derive(Clone, Copy)]
struct Part {
    /// The [`Line::number`] of the first part.
    first: u64,
    /// From 1.
    ordinal: u64,
    is_last: bool,
}

impl Driver {
    /// Returns `None` for a driver that sends nothing.
    pub fn parse(config: &LogConfig) -> Result<Option<Self>> {
        let mut driver = match config.driver.as_str() {
            "fluentd" => fluentd::driver(config)?,
            "journald" => journald::driver(),
            "syslog" => syslog::driver(config)?,
            _ => return Ok(None),
        };
        if config.text("mode") == Some("non-blocking") {
            let size = config.parsed("max-buffer-size", |text| parse_size(text).ok())?;
            let text_bytes_max = size.unwrap_or(BUFFER_BYTES_DEFAULT);
            driver.queue = if driver.is_async {
                Limits { text_bytes_max: text_bytes_max.max(driver.queue.text_bytes_max), ..driver.queue }
            } else {
                Limits { text_bytes_max, lines_max: u64::MAX, drops: true }
            };
        }
        Ok(Some(driver))
    }

    /// Returns a driver that connects again once for each line that it cannot send.
    fn new(protocol: Box<dyn Protocol>, address: Address) -> Self {
        Self {
            protocol,
            address,
            queue: Limits::BLOCKING,
            is_async: false,
            retries_max: 1,
            retry_delays: Backoff::new(Duration::ZERO, Duration::ZERO),
            timeout: None,
            connection_age_max: None,
        }
    }
}

impl Source {
    fn of(container: &Container) -> Result<Self> {
        let record = &container.record;
        Ok(Self {
            id: record.id.clone(),
            name: record.config.name.clone(),
            image: record.config.image.clone(),
            tag: container.log_tag()?,
            attributes: container.log_attributes(),
            hostname: hostname(),
            pid: std::process::id(),
            run_id: crate::new_id()?,
        })
    }

    /// Returns an ID that no message of any run shares with the message `number`.
    fn message_id(&self, number: u64) -> String {
        format!("{:.48}{number:016x}", self.run_id)
    }
}

pub(super) fn hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}
