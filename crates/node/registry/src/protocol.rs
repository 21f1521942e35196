//! The paths and the errors of the distribution API.

use coracle_client::{Body, full_body};
use coracle_image::Error;
use coracle_json::json;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};

/// What a path names in a repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target<'a> {
    Blob(&'a str),
    /// The ID is empty for a new one.
    Upload(&'a str),
    /// By tag or by digest.
    Manifest(&'a str),
    Tags,
    /// The manifests whose `subject` has this digest.
    Referrers(&'a str),
}

/// Returns the repository and the target. The path is read from its end, because a repository may be called `a/blobs`.
pub(crate) fn parse(path: &str) -> Option<(&str, Target<'_>)> {
    let (rest, last) = path.strip_prefix("/v2/")?.rsplit_once('/')?;
    Some(match rest.rsplit_once('/')? {
        (name, "blobs") => (name, Target::Blob(last)),
        (name, "manifests") => (name, Target::Manifest(last)),
        (name, "referrers") => (name, Target::Referrers(last)),
        (name, "tags") if last == "list" => (name, Target::Tags),
        (name, "uploads") => (name.strip_suffix("/blobs")?, Target::Upload(last)),
        _ => return None,
    })
}

pub(crate) type Result<T> = std::result::Result<T, Refusal>;

/// An error for the client.
#[derive(Debug)]
pub(crate) struct Refusal {
    status: StatusCode,
    code: &'static str,
    message: String,
}

impl Refusal {
    pub fn new(status: StatusCode, code: &'static str, message: impl ToString) -> Self {
        Self { status, code, message: message.to_string() }
    }

    pub fn invalid(code: &'static str, message: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, code, message)
    }

    pub fn unknown(code: &'static str) -> Self {
        Self::new(StatusCode::NOT_FOUND, code, code.to_lowercase().replace('_', " "))
    }

    pub fn internal(error: impl ToString) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "UNKNOWN", error)
    }

    pub fn into_response(self) -> Response<Body> {
        let body = json!({"errors": [{"code": self.code, "message": self.message}]});
        let mut response = Response::new(full_body(body.to_string()));
        *response.status_mut() = self.status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        response
    }
}

impl From<std::io::Error> for Refusal {
    fn from(error: std::io::Error) -> Self {
        Self::internal(error)
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        match error {
            Error::InvalidReference(_) => Self::invalid("NAME_INVALID", error),
            Error::NotFound(_) => Self::invalid("MANIFEST_BLOB_UNKNOWN", error),
            Error::Corrupt(_) | Error::TooLarge(_) => Self::invalid("MANIFEST_INVALID", error),
            _ => Self::internal(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repository_may_contain_the_words_of_the_api() {
        assert_eq!(parse("/v2/a/blobs/manifests/1"), Some(("a/blobs", Target::Manifest("1"))));
        assert_eq!(parse("/v2/tags/blobs/uploads/"), Some(("tags", Target::Upload(""))));
        assert_eq!(["/v2/manifests/1", "/v2/a/uploads/1", "/v1/a/tags/list"].map(parse), [None; 3]);
    }
}
