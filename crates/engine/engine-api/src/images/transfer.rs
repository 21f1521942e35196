//! Moves images: from and to registries, and as archives.

use std::fs::File;
use std::io::BufWriter;

use coracle_engine::images::{LocalImages, familiar, has_tag};
use coracle_image::{History, PullOptions};
use coracle_json::json;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use super::credentials::{self, Login};
use super::{apply_changes, new_name, open, progress, record, spool, with_tag};
use crate::Service;
use crate::error::{Error, Result};
use crate::http::{Client, Request, Response, TAR, decode};

const SAVE_BUFFER_BYTES: usize = 64 << 10;

pub(crate) fn create(service: &Service, request: &mut Request, _: &str) -> Result<Response> {
    match (request.query.optional("fromImage"), request.query.text("fromSrc")) {
        (Some(name), _) => pull(service, request, name)?,
        (None, "-") => import(service, request)?,
        (None, "") => return Err(Error::invalid("the parameter fromImage or fromSrc is required")),
        (None, _) => return Err(Error::unsupported("importing from a URL")),
    }
    Ok(Response::default())
}

fn pull(service: &Service, request: &Request, name: &str) -> Result<()> {
    let platform = super::platform::of_linux(&request.query)?;
    let platform = request.query.optional("platform").map(|_| &platform);
    let reference = with_tag(name, &request.query)?;
    let images = open(service)?;
    let output = &request.output;
    let credentials = credentials::from_header(request.header("x-registry-auth"));
    let progress = progress::layers(output.clone(), progress::PULL, Some(progress::pulling(&reference)));
    let full_name = reference.to_string();
    let options = PullOptions { keep: true, progress };
    let pulled =
        match while_connected(&request.client, images.store.pull_for(platform, &full_name, &credentials, &options))? {
            // After a network failure, the next attempt continues with the layers of this one.
            Err(error @ coracle_image::Error::Registry(_)) => Err(error.into()),
            // A registry does not tell a missing repository from a private one. Clients look for these words.
            Err(coracle_image::Error::Denied(reason) | coracle_image::Error::NotFound(reason)) => {
                let advice = "repository does not exist or may require 'docker login'";
                Err(Error::not_found(format!("pull access denied for {}, {advice}: {reason}", reference.familiar())))
            }
            result => collect_on_error(&images, result.map_err(Error::from)),
        }?;
    if !output.has_begun() {
        output.message(&progress::pulling(&reference))?;
    }
    record(service, "pull", &reference.familiar(), &reference.familiar());
    if !has_tag(name) && request.query.optional("tag").is_none() {
        output.message(&json!({"status": "Pulled only the tag latest: Coracle does not list a repository's tags"}))?;
    }
    progress::pulled(&reference, &pulled).iter().try_for_each(|message| output.message(message))
}

fn import(service: &Service, request: &mut Request) -> Result<()> {
    let name = new_name(&request.query)?;
    let images = open(service)?;
    let mut config = super::platform::for_import(&request.query)?;
    apply_changes(&mut config, &request.query)?;
    let comment = request.query.optional("message").unwrap_or("Imported from -").to_owned();
    let upload = spool(&images.store, request)?;
    let history = History { comment, ..History::default() };
    let image = service.engine.import(&File::open(upload.path())?, config, history, name.as_slice());
    let image = collect_on_error(&images, image.map_err(Error::from))?;
    request.output.message(&json!({"status": image.id}))
}

pub(crate) fn push(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let reference = with_tag(name, &request.query)?;
    let images = open(service)?;
    let output = &request.output;
    if reference.digest.is_some() {
        // Docker rejects a digest in the parameter at once, and one in the name in the stream.
        if request.query.optional("tag").is_none() {
            output.begin_messages();
        }
        return Err(Error::invalid("cannot push a digest reference"));
    }

    let is_all = !has_tag(name) && request.query.optional("tag").is_none();
    let mut tags = images.tags_of(name)?;
    tags.retain(|(_, tag)| is_all || *tag == reference);
    if tags.is_empty() {
        return Err(Error::not_found(format!(
            "An image does not exist locally with the tag: {}",
            reference.familiar()
        )));
    }
    let credentials = credentials::from_header(request.header("x-registry-auth"));
    output.message(&json!({"status": format!("The push refers to repository [{}]", reference.name())}))?;
    for (_, tag) in tags {
        let name = tag.to_string();
        let progress = progress::layers(output.clone(), progress::PUSH, None);
        let pushed = while_connected(&request.client, images.store.push(&name, &credentials, &progress))??;
        record(service, "push", &tag.familiar(), &tag.familiar());
        let tag = tag.target();
        let digest = pushed.digest;
        let size = pushed.size;
        output.message(&json!({"status": format!("{tag}: digest: {digest} size: {size}")}))?;
        output.message(&json!({"progressDetail": {}, "aux": {"Tag": tag, "Digest": digest, "Size": size}}))?;
    }
    Ok(Response::default())
}

/// Describes an image in its registry.
pub(crate) fn describe(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let reference = coracle_image::Reference::parse(name)?;
    let credentials = credentials::from_header(request.header("x-registry-auth"));
    let store = open(service)?.store;
    let (digest, content, config) = while_connected(&request.client, store.describe_remote(&reference, &credentials))??;

    let document: coracle_json::Value = coracle_json::from_slice(&content)?;
    let (kind, platforms) = match config {
        Some(config) => ("manifest", vec![json!({"architecture": config.architecture, "os": config.os})]),
        None => {
            ("index", document["manifests"].as_array().into_iter().flatten().map(|it| it["platform"].clone()).collect())
        }
    };
    let media_type = document["mediaType"]
        .as_str()
        .map_or_else(|| format!("application/vnd.oci.image.{kind}.v1+json"), str::to_owned);
    let descriptor = json!({"mediaType": media_type, "digest": digest, "size": content.len()});
    Ok(Response::json(200, &json!({"Descriptor": descriptor, "Platforms": platforms})))
}

pub(crate) fn save(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let names = if name.is_empty() { request.query.all("names") } else { vec![name.to_owned()] };
    if names.is_empty() {
        return Err(Error::invalid("the parameter names is required"));
    }
    let images = open(service)?;
    let selected = images.to_save(&names)?;
    let mut archive = BufWriter::with_capacity(SAVE_BUFFER_BYTES, Archive(&mut request.output));
    images.store.save(&selected, &mut archive)?;
    std::io::Write::flush(&mut archive)?;
    Ok(Response::default())
}

pub(crate) fn load(service: &Service, request: &mut Request, _: &str) -> Result<Response> {
    let images = open(service)?;
    let loaded = collect_on_error(&images, images.store.load_stream(&mut request.body, None).map_err(Error::from));
    // Docker reports a bad archive in the stream.
    request.output.begin_messages();
    for image in loaded? {
        images.store.pin(image.id.as_str())?;
        record(service, "load", image.id.as_str(), image.id.as_str());
        let names = image.tags.iter().map(|tag| format!("Loaded image: {}\n", familiar(tag)));
        for line in names.chain(image.tags.is_empty().then(|| format!("Loaded image ID: {}\n", image.id))) {
            request.output.message(&json!({"stream": line}))?;
        }
    }
    Ok(Response::default())
}

pub(crate) fn login(service: &Service, request: &mut Request, _: &str) -> Result<Response> {
    let login = decode::<Login>(&request.json()?)?;
    let config = super::config(service)?;
    let registry = login.registry();
    let credentials = login.into_credentials();
    while_connected(&request.client, config.login(&registry, &credentials))??;
    Ok(Response::json(200, &json!({"Status": "Login Succeeded", "IdentityToken": ""})))
}

/// Begins the response with the first byte, so that an image which cannot be saved gets a status code.
struct Archive<'a>(&'a mut crate::http::Output);

impl std::io::Write for Archive<'_> {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.begin(TAR);
        self.0.write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Runs `work`, and drops it if the client disconnects.
fn while_connected<T>(client: &Client, work: impl Future<Output = T>) -> Result<T> {
    let gone = Notify::new();
    let work = async {
        tokio::select! {
            result = work => Ok(result),
            () = gone.notified() => Err(Error::disconnected()),
        }
    };
    client.cancel_if_gone(|| gone.notify_one(), || Handle::current().block_on(work))
}

fn collect_on_error<T>(images: &LocalImages, result: Result<T>) -> Result<T> {
    // The first error is the one to report.
    result.inspect_err(|_| drop(images.collect()))
}
