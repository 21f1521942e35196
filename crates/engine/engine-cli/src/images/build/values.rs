//! The values of the flags of `build`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileTypeExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use coracle_builder::BUILDX_ADVICE;
use coracle_engine::HostAddress;

/// Source: BuildKit's limit.
const SECRET_BYTES_MAX: u64 = 500 << 10;

/// Parses `KEY=VALUE` flags. `default` returns the value of a bare key.
pub(super) fn pairs(flags: &[String], default: impl Fn(&str) -> Option<String>) -> BTreeMap<String, String> {
    let pair = |flag: &String| match flag.split_once('=') {
        Some((key, value)) => Some((key.to_owned(), value.to_owned())),
        None => Some((flag.clone(), default(flag)?)),
    };
    flags.iter().filter_map(pair).collect()
}

/// Returns the ID and the content of a `--secret`. Without a source, the ID names a variable or else a file.
pub(super) fn read_secret(text: &str) -> Result<(String, Vec<u8>)> {
    let mut id = None;
    let mut source = None;
    let mut is_variable = None;
    for option in text.split(',') {
        match option.split_once('=').unwrap_or((option, "")) {
            ("id", value) => id = Some(value),
            ("src" | "source", value) => source = Some(value),
            ("env", value) => (source, is_variable) = (Some(value), Some(true)),
            ("type", kind @ ("file" | "env")) => is_variable = Some(kind == "env"),
            _ => bail!("unknown option {option:?}: use id, src, env or type"),
        }
    }
    let id = id.filter(|id| !id.is_empty()).context("it has no id")?;
    let is_variable = is_variable.unwrap_or_else(|| source.is_none() && std::env::var_os(id).is_some());
    let source = source.unwrap_or(id);
    let content = if is_variable {
        std::env::var_os(source).with_context(|| format!("{source} is not set"))?.into_encoded_bytes()
    } else {
        read_limited(File::open(source).with_context(|| format!("open {source}"))?, SECRET_BYTES_MAX)?
    };
    Ok((id.to_owned(), content))
}

/// Returns the image of a `--cache-from`, or `None` for another type of cache.
pub(super) fn cache_image(text: &str) -> Option<&str> {
    let is_registry = text.split(',').any(|option| option == "type=registry");
    if text.contains('=') {
        text.split(',').find_map(|it| it.strip_prefix("ref=")).filter(|_| is_registry)
    } else {
        Some(text)
    }
}

/// Returns whether a `--cache-to` asks for the inline cache.
pub(super) fn is_inline(text: &str) -> bool {
    text.split(',').any(|option| option == "type=inline")
}

pub(super) fn no_attestation(text: &str) -> Result<String> {
    ensure!(text == "false", "attestations are not supported: {BUILDX_ADVICE}");
    Ok(text.to_owned())
}

pub(super) fn parse_host(text: &str) -> Result<(String, HostAddress), &'static str> {
    let is_name =
        |name: &str| !name.is_empty() && name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_.".contains(&it));
    let (name, address) = text.split_once(['=', ':']).filter(|(name, _)| is_name(name)).ok_or("expected HOST:IP")?;
    Ok((name.to_owned(), address.parse().map_err(|_| "invalid IP address")?))
}

/// Returns the ID and the socket of an `--ssh`.
pub(super) fn ssh_agent(text: &str) -> Result<(String, PathBuf)> {
    let (id, socket) = match text.split_once('=') {
        Some((id, socket)) => (id, socket.into()),
        None => {
            let unset = "SSH_AUTH_SOCK is not set, as after sudo: name the socket, as in default=$SSH_AUTH_SOCK";
            (text, std::env::var_os("SSH_AUTH_SOCK").context(unset)?)
        }
    };
    let socket = std::path::absolute(socket)?;
    let metadata = socket.metadata().with_context(|| format!("open {}", socket.display()))?;
    ensure!(metadata.file_type().is_socket(), "it is not the socket of an agent: add the key to one with ssh-add");
    Ok((id.to_owned(), socket))
}

fn read_limited(stream: impl Read, bytes_max: u64) -> Result<Vec<u8>> {
    let mut content = Vec::new();
    stream.take(bytes_max + 1).read_to_end(&mut content)?;
    ensure!(content.len() as u64 <= bytes_max, "it is larger than {bytes_max} bytes");
    Ok(content)
}
