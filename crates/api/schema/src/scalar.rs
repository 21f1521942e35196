//! Decoding and canonical forms of scalars in built-in kinds.

use base64::{Engine, alphabet, engine};
use coracle_api_meta::{Quantity, Value};

use crate::{model::ScalarKind, time};

/// Go's standard encoding, which ignores trailing bits.
const BASE64: engine::GeneralPurpose = engine::GeneralPurpose::new(
    &alphabet::STANDARD,
    engine::GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);

/// The reason a JSON scalar was rejected.
pub(crate) enum ScalarError {
    /// The JSON type does not match the field.
    Kind,
    /// The JSON type does not match the Go type that the field's type wraps.
    Inner(&'static str),
    /// An error that aborts decoding.
    Value(String),
    /// An error that is recorded while decoding continues.
    Saved(String),
}

impl ScalarError {
    /// Returns the error for a boolean, object or array in a field of this kind.
    pub fn of(kind: ScalarKind) -> Self {
        match kind {
            ScalarKind::Time | ScalarKind::MicroTime | ScalarKind::Duration => Self::Inner("string"),
            ScalarKind::IntOrString => Self::Inner("int32"),
            ScalarKind::Quantity => Self::Value(coracle_api_meta::quantity::ParseError::Format.to_string()),
            _ => Self::Kind,
        }
    }
}

pub(crate) fn from_string(kind: ScalarKind, text: &str) -> Result<Value, ScalarError> {
    match kind {
        ScalarKind::String => Ok(text.into()),
        ScalarKind::IntOrString => Ok(text.into()),
        ScalarKind::Bytes => bytes(text).map(|bytes| base64(&bytes).into()).map_err(ScalarError::Saved),
        ScalarKind::Quantity => quantity(text),
        ScalarKind::Time => {
            let (seconds, _) = time::parse(text, false).map_err(ScalarError::Value)?;
            Ok(if seconds == time::ZERO_SECONDS { Value::Null } else { time::seconds(seconds).into() })
        }
        ScalarKind::MicroTime => {
            let instant = time::parse(text, true).map_err(ScalarError::Value)?;
            Ok(if instant.0 == time::ZERO_SECONDS { Value::Null } else { time::micros(instant).into() })
        }
        ScalarKind::Duration => Ok(text.into()),
        ScalarKind::Boolean | ScalarKind::Int32 | ScalarKind::Int64 | ScalarKind::Integer | ScalarKind::Double => {
            Err(ScalarError::Kind)
        }
    }
}

pub(crate) fn from_number(kind: ScalarKind, text: &str) -> Result<Value, ScalarError> {
    match kind {
        ScalarKind::Int32 => text.parse::<i32>().map(Value::from).map_err(|_| ScalarError::Kind),
        ScalarKind::Int64 | ScalarKind::Integer => text.parse::<i64>().map(Value::from).map_err(|_| ScalarError::Kind),
        ScalarKind::Double => number(text).ok_or(ScalarError::Kind),
        ScalarKind::IntOrString => text.parse::<i32>().map(Value::from).map_err(|_| ScalarError::Inner("int32")),
        ScalarKind::Quantity => quantity(text),
        ScalarKind::Time | ScalarKind::MicroTime | ScalarKind::Duration => Err(ScalarError::Inner("string")),
        ScalarKind::String | ScalarKind::Boolean | ScalarKind::Bytes => Err(ScalarError::Kind),
    }
}

/// Parses an untyped number, as an integer if it is integral. Returns `None` if it is out of range for Go.
pub(crate) fn number(text: &str) -> Option<Value> {
    if let Ok(integer) = text.parse::<i64>() {
        return Some(integer.into());
    }
    let float: f64 = text.parse().ok()?;
    #[allow(clippy::cast_possible_truncation)]
    if float.fract() == 0.0 && float.abs() < 9.0e18 {
        return Some(Value::from(float as i64));
    }
    coracle_json::Number::from_f64(float).map(Value::Number)
}

fn quantity(text: &str) -> Result<Value, ScalarError> {
    match Quantity::parse_with_text(text.trim()) {
        Ok((_, display)) => Ok(display.into_owned().into()),
        Err(error) => Err(ScalarError::Value(error.to_string())),
    }
}

/// Decodes base64, with Go's error message.
pub(crate) fn bytes(text: &str) -> Result<Vec<u8>, String> {
    let clean: String;
    let text = if text.contains(['\r', '\n']) {
        clean = text.replace(['\r', '\n'], "");
        &clean
    } else {
        text
    };
    BASE64.decode(text).map_err(|error| {
        let at = match error {
            ::base64::DecodeError::InvalidByte(at, _) | ::base64::DecodeError::InvalidLastSymbol(at, _) => at,
            ::base64::DecodeError::InvalidLength(at) => at.saturating_sub(at % 4),
            ::base64::DecodeError::InvalidPadding => text.len(),
        };
        format!("illegal base64 data at input byte {at}")
    })
}

pub(crate) fn base64(bytes: &[u8]) -> String {
    BASE64.encode(bytes)
}
