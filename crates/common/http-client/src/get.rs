//! Downloads: redirects, and bodies that may stall.

use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, LOCATION};
use http::{HeaderMap, HeaderValue, Method, Response, Uri};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use tokio::time::timeout;

use crate::url::{self, Origin};
use crate::{Client, Error, Proxies, Result, Stage, TlsOptions};

/// How many redirects one request follows. Source: Go `net/http`.
pub const REDIRECTS_MAX: usize = 10;
/// How long a response body may stall.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(60);

impl Client {
    /// Requests a URL and follows its redirects. Returns the body, and the last URL as messages may show it.
    ///
    /// `authorization` goes to the URL's own server only. A status other than 2xx is an error.
    #[coracle_tasks::boxed]
    pub async fn get(&self, location: &str, authorization: Option<&str>) -> Result<(Incoming, String)> {
        let mut uri = url::parse(location)?;
        let first = Origin::of(&uri);
        for _ in 0..=REDIRECTS_MAX {
            let (credentials, _) = url::split_userinfo(uri.authority().map_or("", |it| it.as_str()));
            let basic = credentials.as_ref().map(url::basic_authorization);
            let mut headers = HeaderMap::new();
            if let Some(value) = basic.as_deref().or(authorization.filter(|_| Origin::of(&uri) == first)) {
                let invalid = |_| Error::fatal("credentials contain characters that cannot be sent");
                headers.insert(AUTHORIZATION, HeaderValue::from_str(value).map_err(invalid)?);
            }

            let response = self.send(&Method::GET, &uri, headers, Empty::new()).await?;
            if let Some(target) = redirect_target(&uri, &response)? {
                uri = target;
                continue;
            }
            let name = url::redacted(&uri);
            if !response.status().is_success() {
                return Err(Error::fatal(format!("failed to download {name}: {}", response.status())));
            }
            return Ok((response.into_body(), name));
        }
        Err(Error::fatal(format!("{}: stopped after {REDIRECTS_MAX} redirects", url::redacted(&uri))))
    }
}

/// Returns the content of a URL, which may have `bytes_max` bytes, and the URL as messages may show it.
#[coracle_tasks::boxed]
pub async fn fetch(location: &str, proxies: Proxies, bytes_max: usize) -> Result<(Vec<u8>, String)> {
    let name = url::redacted(&url::parse(location)?);
    let (mut body, _) = Client::new(TlsOptions::default(), proxies).get(location, None).await?;
    let mut content = Vec::new();
    while let Some(chunk) = next_chunk(&mut body).await? {
        if content.len() + chunk.len() > bytes_max {
            return Err(Error::fatal(format!("{name} has more than {bytes_max} bytes")));
        }
        content.extend_from_slice(&chunk);
    }
    Ok((content, name))
}

/// Returns where a response redirects to, if it does.
pub fn redirect_target(uri: &Uri, response: &Response<Incoming>) -> Result<Option<Uri>> {
    let location = response.headers().get(LOCATION).and_then(|value| value.to_str().ok());
    location.filter(|_| response.status().is_redirection()).map(|location| url::join(uri, location)).transpose()
}

/// Returns the next chunk of a body, or `None` at its end.
pub async fn next_chunk(body: &mut Incoming) -> Result<Option<Bytes>> {
    loop {
        let frame = timeout(STALL_TIMEOUT, body.frame()).await;
        match frame.map_err(|_| Error::new(Stage::Timeout, "the server stopped sending"))? {
            None => return Ok(None),
            Some(Err(error)) => {
                return Err(Error::new(Stage::Protocol, format!("the download was interrupted: {error}")));
            }
            Some(Ok(frame)) => {
                if let Ok(data) = frame.into_data() {
                    return Ok(Some(data));
                }
            }
        }
    }
}
