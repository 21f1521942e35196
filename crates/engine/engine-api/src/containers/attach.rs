//! Starts containers, and attaches to them.
//!
//! Clients attach before they start a container, so that they miss no output. Such a request waits, and the request that
//! starts the container hands it the streams.

use std::io::Write as _;

use coracle_engine::{Container, DetachKeys, LogRecords, LogSelection, Phase, Streams};

use super::{logs, settings};
use crate::Service;
use crate::error::{Error, Result};
use crate::http::{Client, Request, Response};
use crate::relay::Relay;
use crate::watch::{Notice, Watch};

pub(crate) fn start(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let container = service.container(name)?;
    if request.json()?.as_object().is_some_and(|fields| !fields.is_empty()) {
        return Err(Error::invalid("starting container with non-empty request body was removed in API v1.24"));
    }
    if matches!(container.status.phase, Phase::Running | Phase::Restarting) {
        return Ok(Response::empty(304));
    }
    let (selected, attached) = service.watches.claim(container.id()).unzip();
    let size = settings::terminal_size(container.config());
    let Some(started) = service.engine.start(&container, selected.unwrap_or_default(), size)? else {
        return Ok(Response::empty(304));
    };
    if let Some(attached) = attached {
        // If that client is gone, the streams are closed.
        attached.send(started.streams).ok();
    }
    Ok(Response::empty(204))
}

pub(crate) fn resize(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    service.engine.resize(&service.container(name)?, request.query.terminal_size()?)?;
    Ok(Response::empty(200))
}

pub(crate) fn attach(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let container = service.container(name)?;
    let keys = DetachKeys::parse(request.query.optional("detachKeys").unwrap_or(DetachKeys::DEFAULT))?;
    if matches!(container.status.phase, Phase::Paused | Phase::Restarting) {
        container.require_running()?;
    }
    let config = container.config();
    let query = &request.query;
    let stdin = query.flag("stdin") && config.open_stdin;
    let outputs = [query.flag("stdout"), query.flag("stderr")];
    // A terminal has no separate stream for errors.
    let selected = [stdin, outputs[0], outputs[1] && !config.tty];
    let keys = if config.tty && stdin { keys } else { DetachKeys::default() };
    let watch = query.flag("stream").then(|| service.watches.add(&service.engine, container.id(), Some(selected)));
    let watch = watch.transpose()?;
    let earlier = LogSelection { until: Some(jiff::Timestamp::now()), ..LogSelection::default() };
    let log = query.flag("logs").then(|| LogRecords::open(&container, earlier)).transpose()?;
    let running = watch.as_ref().map(|_| attach_if_running(service, container.id(), selected)).transpose()?.flatten();

    service.engine.record_for(&container, "attach", &[]);
    let mut connection = request.hijack(!config.tty)?;
    if let Some(mut log) = log {
        logs::Format { is_multiplexed: !config.tty, outputs, has_times: false, details: None }
            .copy(&mut log, &mut |batch| Ok(connection.write_all(&batch.bytes)?))?;
    }
    let streams = match (running, watch) {
        (None, Some(watch)) => await_start(service, &container, &watch, selected, &connection.client)?,
        (running, _) => running,
    };
    if let Some(streams) = &mut { streams } {
        Relay { connection: &mut connection, streams, is_multiplexed: !config.tty, keys, exited: None }.run()?;
    }
    Ok(Response::default())
}

fn attach_if_running(service: &Service, id: &str, selected: [bool; 3]) -> Result<Option<Streams>> {
    let container = service.container(id)?;
    let attached = service.engine.shim(&container).and_then(|mut shim| Ok(shim.attach(selected)?));
    match attached {
        // It may have exited just now.
        Err(error) if container.status.phase == Phase::Running => Err(Error { status: 409, ..error.into() }),
        attached => Ok(attached.ok()),
    }
}

/// Returns `None` if the container fails to start or is removed.
fn await_start(
    service: &Service,
    container: &Container,
    watch: &Watch,
    selected: [bool; 3],
    client: &Client,
) -> Result<Option<Streams>> {
    loop {
        match watch.next(client)? {
            Notice::Starting(streams) => return Ok(streams.recv().ok()),
            Notice::Started => return attach_if_running(service, container.id(), selected),
            Notice::Removed => return Ok(None),
            Notice::Exited(_) => {}
        }
    }
}
