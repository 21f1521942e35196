//! The messages between commands and a monitor. A monitor outlives an upgrade, so these types may only gain fields.

use std::os::fd::AsFd;

use coracle_host::unix;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::Result;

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
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    Started,
    AlreadyRunning,
    Signalled,
    Exited(i32),
    Failed(String),
}

pub(crate) fn send(socket: impl AsFd, message: &impl Serialize) -> Result<()> {
    Ok(unix::send(socket, &coracle_json::to_vec(message)?, &[])?)
}

/// Returns `None` if the peer has closed the connection.
pub(crate) fn receive<T: DeserializeOwned>(socket: impl AsFd) -> Result<Option<T>> {
    Ok(unix::receive(socket)?.map(|message| coracle_json::from_slice(&message.bytes)).transpose()?)
}
