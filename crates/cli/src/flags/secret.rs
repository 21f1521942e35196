//! Flags whose values are credentials.

use std::ffi::OsStr;

use clap::builder::TypedValueParser;
use clap::error::{ContextKind, ContextValue};
use clap::{Arg, Command, Error};

/// Keeps the value out of a parser's error: a token with a stray character is still a secret.
#[derive(Clone)]
pub struct Secret<P>(pub P);

impl<P: TypedValueParser> TypedValueParser for Secret<P> {
    type Value = P::Value;

    fn parse_ref(&self, command: &Command, argument: Option<&Arg>, value: &OsStr) -> Result<P::Value, Error> {
        self.0.parse_ref(command, argument, value).map_err(|mut error| {
            error.insert(ContextKind::InvalidValue, ContextValue::String("***".to_owned()));
            error
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_has_the_reason_but_not_the_value() {
        let parser = Secret(|_: &str| Err::<u8, _>("too long"));
        let error = parser.parse_ref(&Command::new("join"), None, "made-up".as_ref()).expect_err("invalid").to_string();
        assert!(error.contains("too long") && !error.contains("made-up"), "{error}");
    }
}
