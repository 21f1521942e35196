//! Decides which requests may use the caller's credentials.
//!
//! The link's token is exchanged, once, for a session secret that the page sends in a header. A cookie would not do:
//! browsers send it to every port of the host.

use std::sync::{Mutex, PoisonError};

use http::{HeaderMap, HeaderValue, header};

pub(crate) struct Access {
    port: u16,
    token: Mutex<String>,
    session: String,
}

impl Access {
    pub fn new(port: u16) -> Self {
        Self { port, token: Mutex::new(secret()), session: secret() }
    }

    /// Returns the link that is valid now. The token is in the fragment, which browsers neither send nor log.
    pub fn link(&self) -> String {
        format!("http://127.0.0.1:{}/#token={}", self.port, self.token.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Refuses other host names, which a site can point at 127.0.0.1, and requests from other origins.
    pub(crate) fn check_origin(&self, headers: &HeaderMap) -> Result<(), &'static str> {
        let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
        let host = text("host").unwrap_or_default();
        let (name, port) = host.split_once(':').unwrap_or((host, "80"));
        if !matches!(name, "127.0.0.1" | "localhost") || port != self.port.to_string() {
            return Err("the dashboard answers only to 127.0.0.1 and localhost, on its own port");
        }
        if text("origin").is_some_and(|origin| origin.strip_prefix("http://") != Some(host)) {
            return Err("the dashboard refuses requests from other origins");
        }
        Ok(())
    }

    /// Returns the session secret if the request has the link's token, and replaces that token.
    pub fn redeem(&self, headers: &HeaderMap) -> Option<&str> {
        let mut token = self.token.lock().unwrap_or_else(PoisonError::into_inner);
        if !has_bearer(headers, &token) {
            return None;
        }
        *token = secret();
        Some(&self.session)
    }

    pub fn has_session(&self, headers: &HeaderMap) -> bool {
        has_bearer(headers, &self.session)
    }
}

/// Returns 244 random bits from the operating system.
fn secret() -> String {
    format!("{}{}", uuid::Uuid::new_v4().simple(), uuid::Uuid::new_v4().simple())
}

fn has_bearer(headers: &HeaderMap, expected: &str) -> bool {
    let value = headers.get(header::AUTHORIZATION).map(HeaderValue::as_bytes);
    value
        .and_then(|value| value.strip_prefix(b"Bearer "))
        .is_some_and(|given| aws_lc_rs::constant_time::verify_slices_are_equal(given, expected.as_bytes()).is_ok())
}
