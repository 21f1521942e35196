//! Waits for a container's exit or removal.

use std::os::fd::AsFd as _;

use coracle_engine::Container;
use coracle_json::json;

use crate::Service;
use crate::error::{Error, Result};
use crate::http::{Client, JSON, Request, Response};
use crate::watch::{Notice, Watch};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Condition {
    NotRunning,
    NextExit,
    Removed,
}

pub(crate) fn wait(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let condition = match request.query.text("condition") {
        "" | "not-running" => Condition::NotRunning,
        "next-exit" => Condition::NextExit,
        "removed" => Condition::Removed,
        other => return Err(Error::invalid(format!("invalid condition: {other:?}"))),
    };
    let found = service.container(name)?;
    let watch = service.watches.add(&service.engine, found.id(), None)?;
    // A client starts the container only once it has the headers.
    request.output.begin(JSON);
    let result = match await_condition(service, found, &watch, condition, &request.client) {
        Ok(code) => json!({"StatusCode": code}),
        Err(error) => json!({"StatusCode": -1, "Error": {"Message": error.message}}),
    };
    request.output.json(&result)?;
    Ok(Response::default())
}

/// Returns the exit code.
fn await_condition(
    service: &Service,
    found: Container,
    watch: &Watch,
    condition: Condition,
    client: &Client,
) -> Result<i32> {
    let mut code = found.status.exit_code;
    let mut awaits_exit = condition != Condition::NextExit;
    loop {
        // The monitor's reply follows the cleanup, and its connection ends even if it is killed.
        if let Some(waiter) = service.engine.waiter(&found)? {
            client.wait(Some(waiter.as_fd()), None)?;
            awaits_exit = true;
            match waiter.wait() {
                Ok(own) if condition != Condition::Removed || found.config().auto_remove => return Ok(own),
                Ok(own) => code = own,
                Err(coracle_engine::Error::NoSuchContainer(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let current = service.engine.container(found.id());
        service.watches.catch_up();
        let mut notice = watch.try_next();
        match current {
            _ if notice.is_some() => {}
            Err(coracle_engine::Error::NoSuchContainer(_)) => return Ok(code),
            Ok(current) if current.status.phase.is_active() => continue,
            current if awaits_exit && condition != Condition::Removed => return Ok(current?.status.exit_code),
            _ => notice = Some(watch.next(client)?),
        }
        match notice {
            Some(Notice::Exited(own)) => (code, awaits_exit) = (own, true),
            Some(Notice::Removed) => return Ok(code),
            _ => {}
        }
    }
}
