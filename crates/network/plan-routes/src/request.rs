//! The parts of a request that routing reads, and nginx's variables for them.

use std::net::IpAddr;

use http::HeaderMap;

use crate::path;

/// An expansion stops growing here.
const EXPANSION_BYTES_MAX: usize = 64 << 10;

/// The parts of a request that routing reads.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    /// The port of the listener.
    pub port: u16,
    /// The address that the client connected to.
    pub local: IpAddr,
    /// Whether the client used TLS, with this proxy or with a trusted one before it.
    pub https: bool,
    /// The client's address.
    pub client: IpAddr,
    /// The method.
    pub method: &'a str,
    /// The host and port as the client wrote them.
    pub authority: &'a str,
    /// In lower case, without a port and a trailing dot.
    pub host: &'a str,
    /// The result of [`crate::normalize`].
    pub path: &'a str,
    /// The path as the client wrote it.
    pub raw_path: &'a str,
    /// Without the `?`.
    pub query: Option<&'a str>,
    /// The client's headers.
    pub headers: &'a HeaderMap,
}

impl<'a> Request<'a> {
    /// Returns the value of a cookie.
    pub fn cookie(&self, name: &str) -> Option<&'a str> {
        self.cookies().find(|(key, _)| *key == name).map(|(_, value)| value)
    }

    /// Returns `$cookie_NAME`. Source: nginx's `ngx_http_parse_multi_header_lines`, where a comma also starts a name.
    pub(crate) fn cookie_variable(&self, name: &str) -> Option<&'a [u8]> {
        let value_at = |rest: &'a [u8]| {
            let (key, rest) = rest.trim_ascii_start().split_at_checked(name.len())?;
            key.eq_ignore_ascii_case(name.as_bytes()).then_some(())?;
            rest.trim_ascii_start().strip_prefix(b"=")?.trim_ascii_start().split(|byte| *byte == b';').next()
        };
        self.headers.get_all(http::header::COOKIE).into_iter().find_map(|line| {
            let line = line.as_bytes();
            (0..line.len()).filter(|at| *at == 0 || b";,".contains(&line[at - 1])).find_map(|at| value_at(&line[at..]))
        })
    }

    /// Returns `$http_NAME`.
    pub(crate) fn header_variable(&self, name: &str) -> Vec<u8> {
        joined(name, self.headers.get_all(name.replace('_', "-")))
    }

    fn cookies(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        let headers = self.headers.get_all(http::header::COOKIE).into_iter();
        let pairs = headers.flat_map(|header| header.as_bytes().split(|&byte| byte == b';'));
        pairs.filter_map(|pair| str::from_utf8(pair).ok()).filter_map(|pair| pair.trim().split_once('='))
    }

    /// Replaces nginx's variables, such as `$host` and `${request_uri}`. The result has only visible ASCII and spaces.
    pub fn expand(&self, template: &str) -> String {
        self.expand_with(template, &|_| None)
    }

    /// Like [`Request::expand`] for the value of a header, where the spaces of variables stay as they are.
    pub fn expand_header(&self, template: &str) -> String {
        self.substitute(template, &|_| None, b' ')
    }

    /// `group` provides `$1` to `$9`.
    pub(crate) fn expand_with(&self, template: &str, group: &dyn Fn(usize) -> Option<String>) -> String {
        self.substitute(template, group, b'!')
    }

    /// Encodes the bytes of variables that are not between `lowest` and `~`.
    fn substitute(&self, template: &str, group: &dyn Fn(usize) -> Option<String>, lowest: u8) -> String {
        let mut text = String::new();
        let mut is_query = false;
        for (literal, name) in parts(template) {
            text.push_str(literal);
            is_query |= literal.contains('?');
            let group = |number: usize| group(number).map(|it| if is_query { self.group_in_query(&it) } else { it });
            let value = name.parse().map_or_else(|_| self.variable(name), group).unwrap_or_default();
            for byte in value.bytes().take(EXPANSION_BYTES_MAX.saturating_sub(text.len())) {
                if (lowest..=b'~').contains(&byte) {
                    text.push(byte.into())
                } else {
                    path::push_encoded(&mut text, byte)
                }
            }
        }
        text
    }

    /// Encodes a part of the path for a query, where it must stay one value. nginx leaves a path without `%` and `+` alone.
    fn group_in_query(&self, group: &str) -> String {
        if !self.raw_path.contains(['%', '+']) {
            return group.to_owned();
        }
        group.replace('&', "%26").replace('+', "%2B").replace(';', "%3B")
    }

    pub(crate) fn scheme(&self) -> &'static str {
        if self.https { "https" } else { "http" }
    }

    /// Returns the first value of a query parameter, as written.
    pub(crate) fn parameter(&self, name: &str) -> Option<&'a str> {
        let mut pairs = self.query?.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        pairs.find(|(key, _)| path::decode(key).map(|(_, byte)| byte).eq(name.bytes())).map(|(_, value)| value)
    }

    /// Returns `$http_NAME` for a host that passes on headers with `_`, where either spelling counts.
    pub(crate) fn header_in_any_spelling(&self, name: &str) -> Vec<u8> {
        let fold = |byte: u8| if byte == b'-' { b'_' } else { byte.to_ascii_lowercase() };
        let lines = self.headers.iter().filter(|(key, _)| key.as_str().bytes().map(fold).eq(name.bytes().map(fold)));
        joined(name, lines.map(|(_, value)| value))
    }

    /// Returns `None` for an unknown variable.
    pub(crate) fn variable(&self, name: &str) -> Option<String> {
        let uri = || self.query.map_or_else(|| self.raw_path.to_owned(), |query| format!("{}?{query}", self.raw_path));
        let text = match name {
            "scheme" | "pass_access_scheme" => self.scheme(),
            "host" | "server_name" => self.host,
            "http_host" | "best_http_host" => self.authority,
            "request_method" => self.method,
            "uri" => self.path,
            "args" | "query_string" => self.query.unwrap_or_default(),
            "is_args" => self.query.map_or("", |_| "?"),
            "request_uri" => return Some(uri()),
            "escaped_request_uri" => return Some(escape(&uri())),
            "remote_addr" | "binary_remote_addr" => return Some(self.client.to_canonical().to_string()),
            "server_port" => return Some(self.port.to_string()),
            _ => match name.split_once('_')? {
                ("http", header) => return Some(String::from_utf8_lossy(&self.header_variable(header)).into()),
                ("cookie", cookie) => {
                    return Some(String::from_utf8_lossy(self.cookie_variable(cookie).unwrap_or_default()).into());
                }
                ("arg", parameter) => {
                    let mut pairs = self.query.unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
                    pairs.find(|(key, _)| key.eq_ignore_ascii_case(parameter)).unwrap_or_default().1
                }
                _ => return None,
            },
        };
        Some(text.to_owned())
    }
}

/// Joins the lines of a header. A condition must see all that the backend will, and HTTP/2 clients send each cookie on its own.
fn joined<'a>(name: &str, lines: impl IntoIterator<Item = &'a http::HeaderValue>) -> Vec<u8> {
    let values = Vec::from_iter(lines.into_iter().map(http::HeaderValue::as_bytes));
    values.join(if name.eq_ignore_ascii_case("cookie") { &b"; "[..] } else { b", " })
}

/// Returns the variables of a template that [`Request::expand`] does not know.
pub(crate) fn unknown_variables(template: &str) -> impl Iterator<Item = &str> {
    let any = IpAddr::from([0; 4]);
    let headers = &HeaderMap::new();
    let (method, authority, host, path, raw_path) = Default::default();
    let request = Request {
        port: 0,
        local: any,
        https: false,
        client: any,
        method,
        authority,
        host,
        path,
        raw_path,
        query: None,
        headers,
    };
    let mut names = Vec::from_iter(parts(template).map(|(_, name)| name));
    names.retain(|name| !name.is_empty() && name.parse::<u8>().is_err() && request.variable(name).is_none());
    names.into_iter()
}

/// Splits a template into pieces of text, each with the name of the variable that follows it, if any.
pub(crate) fn parts(template: &str) -> impl Iterator<Item = (&str, &str)> {
    let mut rest = Some(template);
    std::iter::from_fn(move || {
        let text = rest.take()?;
        let Some((literal, after)) = text.split_once('$') else { return Some((text, "")) };
        let (name, after) = after.strip_prefix('{').and_then(|inner| inner.split_once('}')).unwrap_or_else(|| {
            let is_group = after.starts_with(|c: char| c.is_ascii_digit());
            let end = after.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(after.len());
            after.split_at(if is_group { 1 } else { end })
        });
        rest = Some(after);
        Some((literal, name))
    })
}

fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            escaped.push(byte.into());
        } else {
            path::push_encoded(&mut escaped, byte);
        }
    }
    escaped
}
