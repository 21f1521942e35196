//! Why a process could not be started in a container.

use serde::{Deserialize, Serialize};

/// The step that failed, with its errno.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// The program could not be found or executed.
    Program(i32),
    /// A system call failed while the container was set up.
    Setup(i32),
    /// The settings are invalid.
    Invalid,
    /// Anything without an errno.
    Other,
}

/// A failure to start a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// For decisions.
    pub cause: Cause,
    /// For the user.
    pub message: String,
}

impl Failure {
    /// Puts `operation` before the message of an error, and keeps its cause.
    pub(crate) fn during(operation: &str, error: impl Into<Self>) -> Self {
        let Self { cause, message } = error.into();
        Self { cause, message: format!("{operation}: {message}") }
    }

    /// Takes the response of a shim. One of release 0.3.0 or earlier sends no cause, and is still asked for execs.
    pub(crate) fn of_shim(message: String, cause: Option<Cause>) -> Self {
        let cause = cause.unwrap_or_else(|| {
            let is_program = message.starts_with("exec: ") || message.starts_with("exec ");
            let is_missing = message.ends_with("no such file or directory") || message.ends_with("not found in $PATH");
            if is_program { Cause::Program(if is_missing { libc::ENOENT } else { libc::EACCES }) } else { Cause::Other }
        });
        Self { cause, message }
    }
}

impl From<String> for Failure {
    fn from(message: String) -> Self {
        Self { cause: Cause::Other, message }
    }
}

impl From<coracle_host::Error> for Failure {
    fn from(error: coracle_host::Error) -> Self {
        Self { cause: Cause::Setup(error.errno()), message: error.to_string() }
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self { cause: error.raw_os_error().map_or(Cause::Other, Cause::Setup), message: error.to_string() }
    }
}

impl From<coracle_cri::Error> for Failure {
    fn from(error: coracle_cri::Error) -> Self {
        let is_invalid = matches!(error, coracle_cri::Error::InvalidArgument(_));
        Self { cause: if is_invalid { Cause::Invalid } else { Cause::Other }, message: error.to_string() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::{Response, ShimMessage};

    #[test]
    fn the_text_counts_only_if_the_shim_sends_no_cause() {
        for (text, field, expected) in [
            ("exec: x: executable file not found in $PATH", "", Cause::Program(libc::ENOENT)),
            ("exec /x: exec format error", "", Cause::Program(libc::EACCES)),
            ("chdir: no such file or directory", "", Cause::Other),
            ("exec /x: no such file or directory", r#","cause":{"Setup":28}"#, Cause::Setup(libc::ENOSPC)),
        ] {
            let json = format!(r#"{{"Answer":{{"id":0,"answer":{{"Failed":"{text}"}}{field}}}}}"#);
            let Ok(ShimMessage::Response { response: Response::Failed(text), cause, .. }) =
                coracle_json::from_str(&json)
            else {
                panic!("{json}")
            };
            assert_eq!(Failure::of_shim(text, cause).cause, expected, "{json}");
        }
    }
}
