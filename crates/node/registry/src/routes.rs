//! Answers the requests of pulls and pushes.

use std::collections::BTreeSet;
use std::fs::File;
use std::time::Duration;

use coracle_client::{Body, BoxError, full_body};
use coracle_image::{Digest, Reference, Temporary};
use coracle_json::{Value, json};
use coracle_tasks::blocking;
use futures::StreamExt as _;
use http::header::{CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, LINK, LOCATION, RANGE};
use http::request::Parts;
use http::response::Builder;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use tokio::io::AsyncWriteExt as _;

use crate::content::{Content, DOCUMENT_BYTES_MAX, INDEX_TYPE, Key, chunks, media_type};
use crate::protocol::{Refusal, Result, Target, parse};

const BLOB_BYTES_MAX: u64 = 32 << 30;
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
const DIGEST_HEADER: &str = "docker-content-digest";

pub(crate) async fn handle(content: &Content, request: Request<Incoming>) -> Result<Response<Body>> {
    let (head, body) = request.into_parts();
    if head.uri.path().trim_end_matches('/') == "/v2" {
        return empty(response(StatusCode::OK));
    }
    if head.method == "GET" && head.uri.path() == "/v2/_catalog" {
        return send_page(&head, json!({}), "repositories", blocking(|| content.repositories()));
    }
    let (repository, target) = parse(head.uri.path()).ok_or_else(|| Refusal::unknown("NAME_UNKNOWN"))?;
    let name = content.reference(repository, if let Target::Manifest(target) = target { target } else { "latest" })?;

    match (head.method.as_str(), target) {
        ("GET" | "HEAD", Target::Blob(digest)) => {
            blocking(|| send(content, &parse_digest(digest)?, "application/octet-stream"))
        }
        ("GET" | "HEAD", Target::Manifest(_)) => blocking(|| send_manifest(content, &name)),
        ("GET", Target::Tags) => {
            send_page(&head, json!({"name": repository}), "tags", blocking(|| content.tags(repository)))
        }
        ("GET", Target::Referrers(digest)) => blocking(|| send_referrers(content, &head, repository, digest)),
        ("PUT", Target::Manifest(_)) => {
            let file = content.images.temporary("push");
            append(&file, body, DOCUMENT_BYTES_MAX).await?;
            let digest = blocking(|| finish(content, file, name.digest.as_ref()))?;
            let document = blocking(|| content.document(&digest))?;
            content.import(&name, &digest).await?;

            // Without this header, clients keep their own list of referrers under a tag.
            let mut response = created(repository, "manifests", &digest)?;
            if let Some(subject) = document["subject"]["digest"].as_str().and_then(|text| text.parse().ok()) {
                response.headers_mut().insert("oci-subject", subject);
            }
            Ok(response)
        }
        ("DELETE", Target::Manifest(_)) if blocking(|| remove_artifact(content, &name))? => {
            empty(response(StatusCode::ACCEPTED))
        }
        ("POST", Target::Upload("")) => {
            let id = uuid::Uuid::new_v4().to_string();
            content.stage(Key::Upload(id.clone()), content.images.temporary("push"))?;
            upload(content, repository, &id, &head, body).await
        }
        ("GET" | "PATCH" | "PUT" | "DELETE", Target::Upload(id)) => upload(content, repository, id, &head, body).await,
        _ => Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, "UNSUPPORTED", "to delete an image, use `coracle rmi`")),
    }
}

/// Takes the upload for the time of the request, so that one which fails is gone.
async fn upload(content: &Content, repository: &str, id: &str, head: &Parts, body: Incoming) -> Result<Response<Body>> {
    let key = Key::Upload(id.to_owned());
    let file = content.take(&key).ok_or_else(|| Refusal::unknown("BLOB_UPLOAD_UNKNOWN"))?;
    let mut size = file.path().metadata().map_or(0, |metadata| metadata.len());
    let start = head.headers.get(CONTENT_RANGE).and_then(|range| range.to_str().ok()?.split('-').next()?.parse().ok());

    let status = match head.method.as_str() {
        "DELETE" => return empty(response(StatusCode::NO_CONTENT)),
        "GET" => StatusCode::NO_CONTENT,
        _ if start.is_some_and(|start: u64| start != size) => StatusCode::RANGE_NOT_SATISFIABLE,
        _ => {
            size = append(&file, body, BLOB_BYTES_MAX).await?;
            let digest = parameter(head, "digest");
            if digest.is_some() || head.method == "PUT" {
                let expected = parse_digest(&digest.unwrap_or_default())?;
                return created(repository, "blobs", &blocking(|| finish(content, file, Some(&expected)))?);
            }
            StatusCode::ACCEPTED
        }
    };
    content.stage(key, file)?;

    let response = response(status).header(LOCATION, format!("/v2/{repository}/blobs/uploads/{id}"));
    empty(response.header(RANGE, format!("0-{}", size.saturating_sub(1))).header("docker-upload-uuid", id))
}

/// Returns the new size of the file.
async fn append(file: &Temporary, mut body: Incoming, bytes_max: u64) -> Result<u64> {
    let mut file = tokio::fs::File::options().append(true).create(true).open(file.path()).await?;
    let mut size = file.metadata().await?.len();
    let broken = || Refusal::invalid("BLOB_UPLOAD_INVALID", "the upload has broken off");
    while let Some(frame) = tokio::time::timeout(STALL_TIMEOUT, body.frame()).await.map_err(|_| broken())? {
        let Ok(data) = frame.map_err(|_| broken())?.into_data() else { continue };
        size += data.len() as u64;
        if size > bytes_max {
            let message = format!("the upload is larger than {} MiB", bytes_max >> 20);
            return Err(Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, "SIZE_INVALID", message));
        }
        file.write_all(&data).await?;
    }
    file.flush().await?;
    Ok(size)
}

/// Verifies a file, and stages it under its digest.
fn finish(content: &Content, file: Temporary, expected: Option<&Digest>) -> Result<Digest> {
    let digest = Digest::of_stream(File::open(file.path())?)?;
    if expected.is_some_and(|expected| *expected != digest) {
        return Err(Refusal::invalid("DIGEST_INVALID", format!("the content has the digest {digest}")));
    }
    content.stage(Key::Blob(digest.clone()), file)?;
    Ok(digest)
}

fn send_manifest(content: &Content, name: &Reference) -> Result<Response<Body>> {
    let unknown = || Refusal::unknown("MANIFEST_UNKNOWN");
    let digest = content.resolve(name).ok_or_else(unknown)?;
    let document = content.document(&digest).map_err(|_| unknown())?;
    send(content, &digest, media_type(&document))
}

/// Returns `false` unless `name` is an artifact. An image's index goes only with the image.
fn remove_artifact(content: &Content, name: &Reference) -> Result<bool> {
    Ok(content.images.find(&name.to_string()).is_none() && content.artifacts.remove(name)?)
}

/// Sends `body`, with the part of `names` that the parameters `last` and `n` select in `field`.
fn send_page(head: &Parts, mut body: Value, field: &str, names: BTreeSet<String>) -> Result<Response<Body>> {
    let count = parameter(head, "n").map_or(Ok(usize::MAX), |text| text.parse());
    let count = count.map_err(|error| Refusal::invalid("PAGINATION_NUMBER_INVALID", error))?;
    let last = parameter(head, "last").unwrap_or_default();
    let mut names = names.into_iter().filter(|name| *name > last);
    let page: Vec<_> = names.by_ref().take(count).collect();

    let mut response = response(StatusCode::OK).header(CONTENT_TYPE, "application/json");
    if let (Some(last), Some(_)) = (page.last(), names.next()) {
        response = response.header(LINK, format!("<{}?n={count}&last={last}>; rel=\"next\"", head.uri.path()));
    }
    body[field] = json!(page);
    response.body(full_body(body.to_string())).map_err(Refusal::internal)
}

fn send_referrers(content: &Content, head: &Parts, repository: &str, digest: &str) -> Result<Response<Body>> {
    let mut referrers = content.referrers(repository, &parse_digest(digest)?);
    let mut response = response(StatusCode::OK).header(CONTENT_TYPE, INDEX_TYPE);
    if let Some(wanted) = parameter(head, "artifactType").filter(|name| !name.is_empty()) {
        // Not every client escapes the `+` of a media type.
        let wanted = wanted.replace(' ', "+");
        referrers.retain(|referrer| referrer["artifactType"] == wanted.as_str());
        response = response.header("oci-filters-applied", "artifactType");
    }

    let index = json!({"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": referrers});
    response.body(full_body(index.to_string())).map_err(Refusal::internal)
}

fn parameter(head: &Parts, name: &str) -> Option<String> {
    let mut query = form_urlencoded::parse(head.uri.query()?.as_bytes());
    query.find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
}

fn send(content: &Content, digest: &Digest, media_type: &str) -> Result<Response<Body>> {
    let file = content.blob(digest).ok_or_else(|| Refusal::unknown("BLOB_UNKNOWN"))?;
    let response = response(StatusCode::OK)
        .header(CONTENT_TYPE, media_type)
        .header(CONTENT_LENGTH, file.metadata()?.len())
        .header(DIGEST_HEADER, digest.as_str());

    let frames = chunks(file).map(|chunk| chunk.map(Frame::data).map_err(BoxError::from));
    response.body(StreamBody::new(frames).boxed_unsync()).map_err(Refusal::internal)
}

fn parse_digest(text: &str) -> Result<Digest> {
    Digest::parse(text).map_err(|error| Refusal::invalid("DIGEST_INVALID", error))
}

fn created(repository: &str, kind: &str, digest: &Digest) -> Result<Response<Body>> {
    let location = format!("/v2/{repository}/{kind}/{digest}");
    empty(response(StatusCode::CREATED).header(LOCATION, location).header(DIGEST_HEADER, digest.as_str()))
}

fn response(status: StatusCode) -> Builder {
    Response::builder().status(status).header("docker-distribution-api-version", "registry/2.0")
}

fn empty(response: Builder) -> Result<Response<Body>> {
    response.body(full_body("")).map_err(Refusal::internal)
}
