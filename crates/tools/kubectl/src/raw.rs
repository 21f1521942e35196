//! `--raw`: one request to a path, whose response is printed as it arrives.

use std::io::Write as _;

use anyhow::{Result, anyhow, bail, ensure};
use http::{Method, Request, header};
use http_body_util::BodyExt as _;

use crate::manifest;
use crate::selection::Selection;
use crate::session::Session;

/// The body is the file of `selection`. `has_others` says whether the verb got flags or arguments that cannot apply.
pub async fn request(
    session: &Session,
    method: Method,
    uri: &str,
    selection: &Selection,
    has_others: bool,
) -> Result<()> {
    let files = &selection.files;
    ensure!(
        !has_others
            && !selection.is_bulk()
            && !selection.all_namespaces
            && !files.recursive
            && files.kustomize.is_none(),
        "--raw may not be specified with other flags that filter the server request or alter the output"
    );
    ensure!(uri.starts_with('/'), "--raw must be a valid URL path");
    let body = match files.filename.as_slice() {
        [] => String::new(),
        [path] => manifest::read_file(path)?,
        _ => bail!("--raw can only use a single local file or stdin"),
    };

    let request = Request::builder().method(method).uri(uri).header(header::ACCEPT, "application/json, */*");
    let mut response = session.client.send(request.body(body.into())?).await?.into_body();
    while let Some(frame) = response.frame().await {
        std::io::stdout().write_all(&frame.map_err(|error| anyhow!(error))?.into_data().unwrap_or_default())?;
        std::io::stdout().flush()?;
    }
    Ok(())
}
