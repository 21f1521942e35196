//! The messages between commands and a monitor. A monitor outlives an upgrade, so these types may only gain fields.

use std::os::fd::AsFd;

use coracle_host::unix;
use coracle_runtime::standalone::Failure;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::change::Change;
use crate::{Error, Result};

/// The first message on the monitor's stdin. It carries a pipe for each attached stream.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StartRequest {
    pub attach: [bool; 3],
    pub terminal_size: Option<(u16, u16)>,
}

/// The only message on a connection to the monitor.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// The reply follows the next exit.
    Wait,
    /// The reply follows the exit.
    Stop {
        signal: Option<i32>,
        seconds: Option<i64>,
    },
    /// The reply follows the next start.
    Restart {
        signal: Option<i32>,
        seconds: Option<i64>,
    },
    Signal(i32),
    Change(Box<Change>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    Started,
    AlreadyRunning,
    Signalled,
    Exited(i32),
    Failed(String),
    Changed,
    /// The failure of a first start or of a change.
    Refused(Refusal),
}

/// An error on its way from the monitor.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Refusal {
    NoSuchContainer(String),
    NoSuchNetwork(String),
    /// Only for the command that started the monitor, which is of the same release.
    Start(Failure),
    /// The status of [`Error::status`], and the message.
    Other(u16, String),
}

impl From<&Error> for Refusal {
    fn from(error: &Error) -> Self {
        match error {
            Error::NoSuchContainer(name) => Self::NoSuchContainer(name.clone()),
            Error::NoSuchNetwork(name) => Self::NoSuchNetwork(name.clone()),
            Error::Start(failure) => Self::Start(failure.clone()),
            other => Self::Other(other.status(), other.to_string()),
        }
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::NoSuchContainer(name) => Self::NoSuchContainer(name),
            Refusal::NoSuchNetwork(name) => Self::NoSuchNetwork(name),
            Refusal::Start(failure) => Self::Start(failure),
            Refusal::Other(400, text) => Self::Invalid(text),
            Refusal::Other(403, text) => Self::Forbidden(text),
            Refusal::Other(409, text) => Self::Conflict(text),
            Refusal::Other(_, text) => Self::Failed(text),
        }
    }
}

pub(crate) fn send(socket: impl AsFd, message: &impl Serialize) -> Result<()> {
    Ok(unix::send(socket, &coracle_json::to_vec(message)?, &[])?)
}

/// Returns `None` if the peer has closed the connection.
pub(crate) fn receive<T: DeserializeOwned>(socket: impl AsFd) -> Result<Option<T>> {
    Ok(unix::receive(socket)?.map(|message| coracle_json::from_slice(&message.bytes)).transpose()?)
}
