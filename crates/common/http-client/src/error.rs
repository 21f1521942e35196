//! Why a request failed.

/// The result of a request, or of one of its steps.
pub type Result<T> = std::result::Result<T, Error>;

/// A request that got no complete response.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// Where it failed.
    pub stage: Stage,
    /// Set if a TLS setting could be the remedy.
    pub tls_fault: Option<TlsFault>,
    message: String,
}

/// At which step a request failed. It decides whether a retry or another scheme can help.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// No connection was made.
    Dial,
    /// The server closed the connection or spoke another protocol.
    Protocol,
    /// The server did not respond in time.
    Timeout,
    /// A certificate was rejected, or the configuration is invalid.
    Fatal,
}

/// Why a TLS handshake failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsFault {
    /// The server responded without TLS.
    PlainText,
    /// The server's certificate was rejected.
    Certificate,
}

impl Error {
    /// Returns an error with this message.
    pub fn new(stage: Stage, message: impl ToString) -> Self {
        Self { stage, tls_fault: None, message: message.to_string() }
    }

    pub(crate) fn fatal(message: impl ToString) -> Self {
        Self::new(Stage::Fatal, message)
    }

    pub(crate) fn prefixed(self, prefix: &str) -> Self {
        Self { message: format!("{prefix}: {}", self.message), ..self }
    }

    pub(crate) fn of_protocol(error: &dyn std::error::Error) -> Self {
        let cause = error.source().map(|cause| format!(": {cause}")).unwrap_or_default();
        Self::new(Stage::Protocol, format!("{error}{cause}"))
    }

    pub(crate) fn of_handshake(error: &std::io::Error) -> Self {
        match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
            None => Self::new(Stage::Protocol, format!("tls: {error}")),
            Some(rustls::Error::InvalidMessage(_)) => Self {
                tls_fault: Some(TlsFault::PlainText),
                ..Self::new(Stage::Protocol, "http: server gave HTTP response to HTTPS client")
            },
            Some(rustls::Error::InvalidCertificate(_)) => Self {
                tls_fault: Some(TlsFault::Certificate),
                ..Self::fatal(format!("tls: failed to verify certificate: {error}"))
            },
            Some(_) => Self::fatal(format!("tls: {error}")),
        }
    }
}
