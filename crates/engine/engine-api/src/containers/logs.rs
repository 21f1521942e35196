//! Sends a container's log.

use std::io::{BufWriter, Write};
use std::os::fd::AsFd as _;

use coracle_engine::{LogRecords, LogSelection};

use crate::Service;
use crate::error::{Error, Result};
use crate::http::{Request, Response};
use crate::relay::write_output;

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
    /// Sends the records that have been written so far.
    pub fn copy(&self, log: &mut LogRecords, to: &mut dyn Write) -> Result<()> {
        let mut to = BufWriter::with_capacity(BUFFER_BYTES, to);
        while let Some(mut record) = log.next_record()? {
            if let Some(details) = &self.details {
                record.text = [details.as_bytes(), b" ", &record.text].concat();
            }
            if self.outputs[usize::from(record.is_stderr)] {
                write_output(&mut to, self.is_multiplexed, record.is_stderr, &record.into_line(self.has_times))?;
            }
        }
        Ok(to.flush()?)
    }
}

pub(crate) fn logs(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let container = service.container(name)?;
    let query = &request.query;
    let outputs = [query.flag("stdout"), query.flag("stderr")];
    if outputs == [false; 2] {
        return Err(Error::invalid("Bad parameters: you must choose at least one stream"));
    }
    if container.config().log.driver == "none" {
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
    let mut log = LogRecords::open(&container.log_path(), selection)?;
    request.output.begin(request.stream_type(format.is_multiplexed));
    loop {
        format.copy(&mut log, &mut request.output)?;
        let Some(exit) = &waiter else { return Ok(Response::default()) };
        if !log.wait(exit, request.client.as_fd())? {
            waiter = None;
        }
    }
}
