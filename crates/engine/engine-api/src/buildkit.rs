//! The endpoints that lead to BuildKit's protocol: `/grpc`, `/session` and `/build?version=2`.

use std::fs::File;
use std::io::Cursor;
use std::os::fd::AsFd as _;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use coracle_builder::{Cancel, Context, Options, Settings};
use coracle_buildkit::{Export, Host, Location};
use coracle_image::Reference;
use coracle_json::json;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::net::UnixStream;
use tokio::runtime::Handle;

use crate::error::{Error, Result};
use crate::http::{Hijacked, Query, Request, Response, decode};
use crate::{Service, images};

pub(crate) fn grpc(service: &Service, request: &mut Request, _: &str) -> Result<Response> {
    let host = host(service)?;
    let connection = request.upgrade_to_h2c()?;
    Handle::current().block_on(coracle_buildkit::serve(host, stream(&connection)?));
    Ok(Response::default())
}

pub(crate) fn session(service: &Service, request: &mut Request, _: &str) -> Result<Response> {
    let connection = request.upgrade_to_h2c()?;
    let id = request.header("x-docker-expose-session-uuid");
    let shared_key = request.header("x-docker-expose-session-sharedkey");
    let opened = Handle::current().block_on(service.sessions.open(id, shared_key, stream(&connection)?));
    let _registration = opened.map_err(Error::invalid)?;

    connection.client.wait(None, None).map(|_| Response::default())
}

/// Builds with the options of the classic endpoint, and BuildKit's session and progress.
pub(crate) fn build(
    service: &Service,
    request: &mut Request,
    options: Options,
    settings: Settings,
) -> Result<Response> {
    let host = host(service)?;
    let exports = exports(&request.query, &options.tags)?;
    let context = match request.query.optional("remote") {
        Some("client-session") => Location::Client,
        Some(url) => Location::Url(url.to_owned()),
        None => {
            let upload = images::spool(&host.images.store, request)?;
            Location::Unpacked(Context::from_archive(&host.images.store, &File::open(upload.path())?)?)
        }
    };
    let Request { query, output, client, .. } = &*request;
    let filename = query.optional("dockerfile").filter(|name| !["Dockerfile", "."].contains(name)).map(str::to_owned);
    let build = coracle_buildkit::Request::new(options, settings, context, filename);

    output.begin_messages();
    let report = |status: &[u8]| {
        if !query.flag("q") {
            // A client that is gone cancels the build.
            output.message(&json!({"id": "moby.buildkit.trace", "aux": BASE64_STANDARD.encode(status)})).ok();
        }
    };
    let cancel = Cancel::new()?;
    let run = || {
        let built = coracle_buildkit::build_and_export(host, query.text("session"), build, &exports, &cancel, &report);
        built.map_err(|error| Error::internal(format!("{error:#}")))
    };

    match client.cancel_if_gone(|| cancel.cancel(), run)? {
        Some(id) if query.flag("q") => output.message(&json!({"stream": format!("{id}\n")}))?,
        Some(id) => output.message(&json!({"id": "moby.image.id", "aux": {"ID": id}}))?,
        None => {}
    }
    Ok(Response::default())
}

fn exports(query: &Query, tags: &[Reference]) -> Result<Vec<Export>> {
    let mut outputs = query.json("outputs")?.as_array().cloned().unwrap_or_default();
    if outputs.is_empty() {
        outputs.push(json!({"Type": "image"}));
    }

    let wanted = outputs.iter().filter(|output| output["Type"] != "cacheonly");
    wanted
        .map(|it| {
            Export::parse(it["Type"].as_str().unwrap_or_default(), &decode(&it["Attrs"])?, tags).map_err(Error::invalid)
        })
        .collect()
}

fn host(service: &Service) -> Result<Host> {
    Ok(Host { engine: service.engine.clone(), images: images::open(service)?, sessions: service.sessions.clone() })
}

fn stream(connection: &Hijacked) -> Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<>> {
    let (reader, writer) = UnixStream::from_std(connection.client.as_fd().try_clone_to_owned()?.into())?.into_split();
    Ok(tokio::io::join(Cursor::new(connection.early_input.clone()).chain(reader), writer))
}
