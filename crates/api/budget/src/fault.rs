//! Why the work on an object did not finish.

use std::any::Any;

/// The reason of the Warning Event on an object whose work ended in a [`Fault`].
pub const SET_ASIDE: &str = "SetAside";

/// Why the work on an object did not finish.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// It would produce more than this many bytes.
    #[error("it would take more than {} KiB of memory", .0 >> 10)]
    Bytes(u64),
    /// It would take more than this many steps.
    #[error("it would take more than {0} steps")]
    Steps(u64),
    /// The client that asked for it has gone.
    #[error("the request was cancelled")]
    Cancelled,
    /// It panicked, with this message.
    #[error("it causes a panic, which is a bug in Coracle: {0}")]
    Panic(String),
}

impl Fault {
    /// Converts the error of `catch_unwind`.
    #[must_use]
    pub fn from_unwind(payload: Box<dyn Any + Send>) -> Self {
        match payload.downcast::<Self>() {
            Ok(fault) => *fault,
            Err(panic) => {
                let owned = panic.downcast_ref::<String>().map(String::as_str);
                let message = panic.downcast_ref::<&str>().copied().or(owned);
                Self::Panic(message.unwrap_or("no message").to_owned())
            }
        }
    }
}
