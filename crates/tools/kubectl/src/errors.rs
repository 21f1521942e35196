//! Errors in kubectl's words, and exit codes. Source: `checkErr` of `kubectl/pkg/cmd/util`.

use std::fmt;
use std::io::Write as _;
use std::process::ExitCode;

use anyhow::{Result, anyhow};
use coracle_api_meta::{Status, reason};
use coracle_client::{Error, TransportError};

use crate::connection::{INVALID_CONFIGURATION, Unconfigured};

/// Such as `Error from server (AlreadyExists): error when creating "a.yaml": ...`.
#[derive(Debug, thiserror::Error)]
pub struct ServerError(Box<Status>);

impl ServerError {
    /// Returns whether `error` is a rejection with this reason, such as `NotFound`.
    #[must_use]
    pub fn has_reason(error: &anyhow::Error, reason: &str) -> bool {
        status(error).is_some_and(|status| status.reason == reason)
    }
}

impl fmt::Display for ServerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Status { reason, message, .. } = &*self.0;
        match reason.as_str() {
            "" => write!(f, "Error from server: {message}"),
            reason::UNAUTHORIZED => write!(f, "error: You must be logged in to the server ({message})"),
            _ => write!(f, "Error from server ({reason}): {message}"),
        }
    }
}

/// Formats an error like kubectl.
pub fn kubectl_error(error: Error) -> anyhow::Error {
    match error {
        Error::Api(status) => ServerError(status).into(),
        other => other.into(),
    }
}

/// Ends the command with this code. Whatever explains it has been printed.
#[derive(Debug, thiserror::Error)]
#[error("exit code {0}")]
pub struct Exit(pub u8);

/// The errors of single objects, after each of which a verb goes on with the next.
#[derive(Debug, Default, thiserror::Error)]
#[error("{}", .0.iter().map(line).collect::<Vec<_>>().join("\n"))]
pub struct Failures(pub Vec<anyhow::Error>);

impl Failures {
    /// Keeps the error, or returns the value.
    pub fn note<T>(&mut self, result: Result<T>) -> Option<T> {
        result.map_err(|error| self.0.push(error)).ok()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn ignore_not_found(&mut self) {
        self.0.retain(|error| !is_not_found(error));
    }

    pub fn finish(mut self) -> Result<()> {
        if self.0.len() > 1 { Err(self.into()) } else { self.0.pop().map_or(Ok(()), Err) }
    }
}

/// Returns the server's rejection, if that is what failed.
pub fn status(error: &anyhow::Error) -> Option<&Status> {
    error.downcast_ref::<ServerError>().map(|error| &*error.0).or_else(|| error.downcast_ref::<Error>()?.status())
}

pub fn is_not_found(error: &anyhow::Error) -> bool {
    ServerError::has_reason(error, reason::NOT_FOUND)
}

pub fn is_refused(error: &anyhow::Error) -> bool {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<std::io::Error>());
    causes.any(|cause| cause.kind() == std::io::ErrorKind::ConnectionRefused)
}

/// Says in a rejection what was done with which file, if there was one.
pub fn with_origin(error: anyhow::Error, action: &str, origin: &str) -> anyhow::Error {
    let Some(status) = status(&error).filter(|_| !origin.is_empty()) else { return error };
    let message = format!("error when {action} {origin:?}: {}", status.message);
    ServerError(Box::new(Status { message, ..status.clone() })).into()
}

/// Puts `prefix` in the place of the usual words before a rejection.
pub fn reworded(error: anyhow::Error, prefix: &str) -> anyhow::Error {
    match status(&error) {
        Some(status) if !prefix.is_empty() => anyhow!("{prefix} {}", status.message),
        _ => error,
    }
}

pub fn usage(verb: &str, message: &str) -> anyhow::Error {
    anyhow!("{message}\nSee 'kubectl {verb} -h' for help and examples")
}

/// Prints the error that ends a command.
pub fn report(error: &anyhow::Error) -> ExitCode {
    if let Some(Exit(code)) = error.downcast_ref() {
        return ExitCode::from(*code);
    }
    match status(error) {
        Some(status) if status.is(reason::INVALID) => eprintln!("{}", invalid(status)),
        _ if error.is::<Failures>() => eprintln!("{error}"),
        _ => eprintln!("{}", standard(error).unwrap_or_else(|| format!("error: {}", line(error)))),
    }
    ExitCode::FAILURE
}

/// Writes to the standard output. If that fails, as on a full disk, the command ends with one error.
pub fn print_or_exit(text: fmt::Arguments<'_>) {
    let mut stdout = std::io::stdout().lock();
    if let Err(error) = stdout.write_fmt(text).and_then(|()| stdout.flush()) {
        // The standard error may be on the same disk.
        let _ = writeln!(std::io::stderr(), "error: write /dev/stdout: {error}");
        std::process::exit(1);
    }
}

/// Formats an error as one of several.
fn line(error: &anyhow::Error) -> String {
    standard(error).unwrap_or_else(|| format!("{error:#}").trim_start_matches("error: ").to_owned())
}

/// Formats a rejection or a failure to connect.
fn standard(error: &anyhow::Error) -> Option<String> {
    if let Some(status) = status(error) {
        return Some(ServerError(Box::new(status.clone())).to_string());
    }
    if let Some(cause) = error.root_cause().downcast_ref::<Unconfigured>() {
        let prefix = if cause.0.starts_with(INVALID_CONFIGURATION) { "" } else { "error: " };
        return Some(format!("{prefix}{cause}"));
    }

    let causes: Vec<String> =
        error.chain().skip_while(|cause| !cause.is::<TransportError>()).map(ToString::to_string).collect();
    Some(match causes.first()?.rsplit(' ').next().filter(|_| is_refused(error)) {
        Some(host) => {
            format!("The connection to the server {host} was refused - did you specify the right host or port?")
        }
        None => format!("Unable to connect to the server: {}", causes.join(": ")),
    })
}

fn invalid(status: &Status) -> String {
    let details = status.details.clone().unwrap_or_default();
    let mut causes: Vec<String> =
        details.causes.iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect();
    causes.dedup();

    let is_named = !details.kind.is_empty() || !details.name.is_empty();
    let subject = if is_named { format!("{} {:?}", details.kind, details.name) } else { "request".to_owned() };
    match causes.as_slice() {
        [] => format!("The {subject} is invalid: {}", status.message),
        [cause] => format!("The {subject} is invalid: {cause}"),
        _ => format!("The {subject} is invalid: \n* {}", causes.join("\n* ")),
    }
}
