//! Sends a container's log.

use std::os::fd::AsFd as _;

use coracle_engine::{LogRecord, LogRecords, LogSelection};

use crate::Service;
use crate::error::{Error, Result};
use crate::http::{Batch, Request, Response};
use crate::relay::frame_header;

const BUFFER_BYTES: usize = 64 << 10;

pub(super) struct Format {
    pub is_multiplexed: bool,
    /// Whether to send stdout and stderr.
    pub outputs: [bool; 2],
    pub has_times: bool,
    /// What goes before the text of each record.
    pub details: Option<String>,
}

impl Format {
    /// Sends the records that have been written so far. Each is a chunk, because some clients read only one frame of a chunk.
    pub fn copy(&self, log: &mut LogRecords, send: &mut dyn FnMut(Batch) -> Result<()>) -> Result<()> {
        loop {
            let mut bytes = Vec::new();
            let mut lengths = Vec::new();
            while bytes.len() < BUFFER_BYTES
                && let Some(record) = log.next_record()?
            {
                if self.outputs[usize::from(record.is_stderr)] {
                    let start = bytes.len();
                    self.encode(record, &mut bytes)?;
                    lengths.push(bytes.len() - start);
                }
            }

            let is_last = bytes.len() < BUFFER_BYTES;
            if !bytes.is_empty() {
                send(Batch { bytes: bytes.into(), lengths: lengths.into_iter() })?;
            }
            if is_last {
                return Ok(());
            }
        }
    }

    fn encode(&self, record: &LogRecord, to: &mut Vec<u8>) -> Result<()> {
        if self.is_multiplexed {
            let time = if self.has_times { record.time.len() + 1 } else { 0 };
            let details = self.details.as_ref().map_or(0, |details| details.len() + 1);
            to.extend_from_slice(&frame_header(record.is_stderr, time + details + record.text.len())?);
        }
        if self.has_times {
            to.extend_from_slice(record.time.as_bytes());
            to.push(b' ');
        }
        if let Some(details) = &self.details {
            to.extend_from_slice(details.as_bytes());
            to.push(b' ');
        }
        to.extend_from_slice(&record.text);
        Ok(())
    }
}

pub(crate) fn logs(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let container = service.container(name)?;
    let query = &request.query;
    let outputs = [query.flag("stdout"), query.flag("stderr")];
    if outputs == [false; 2] {
        return Err(Error::invalid("Bad parameters: you must choose at least one stream"));
    }
    if !container.has_log() {
        return Err(Error::new(501, "configured logging driver does not support reading"));
    }
    let details = query.flag("details").then(|| container.log_details()).transpose()?;
    let details = details
        .map(|pairs| form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish().replace('&', ","));
    let format =
        Format { is_multiplexed: !container.config().tty, outputs, has_times: query.flag("timestamps"), details };
    // Whatever is no count means all, as in Docker.
    let tail = query.text("tail").parse().ok();
    let selection =
        LogSelection { tail, follows: query.flag("follow"), since: query.time("since")?, until: query.time("until")? };
    let mut waiter = if query.flag("follow") { service.engine.waiter(&container)? } else { None };
    let mut log = LogRecords::open(&container, selection)?;
    request.output.begin(request.stream_type(format.is_multiplexed));
    loop {
        format.copy(&mut log, &mut |batch| request.output.send_batch(batch))?;
        let Some(exit) = &waiter else { return Ok(Response::default()) };
        if !log.wait(exit, request.client.as_fd())? {
            waiter = None;
        }
    }
}
