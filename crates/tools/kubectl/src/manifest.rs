//! Reads multi-document YAML or JSON manifests from files, directories, URLs and standard input.

use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use coracle_api_meta::selector::LabelSelector;
use coracle_api_meta::{Gvk, Value, object::ObjectExt as _, yaml};
use coracle_http_client::Proxies;
use coracle_order::Order as _;

use super::connection::Connection;
use super::discovery::{Discovery, Resource};

/// Maximum size of a manifest.
const MANIFEST_BYTES_MAX: u64 = 64 << 20;

/// One document.
#[derive(Debug)]
pub struct Document {
    /// The document's content.
    pub object: Value,
    /// The source of the document, for messages.
    pub origin: String,
}

/// Reads all documents of all sources, in order. Lists are flattened.
pub async fn read(sources: &[PathBuf], recursive: bool) -> Result<Vec<Document>> {
    if sources.is_empty() {
        bail!("error: must specify one of -f");
    }
    let mut documents = Vec::new();
    for source in sources {
        if source == Path::new("-") {
            let text = read_text(std::io::stdin().lock()).context("read standard input")?;
            documents.extend(parse(&text, "standard input")?);
            continue;
        }
        if let Some(url) = source.to_str().filter(|text| text.starts_with("http://") || text.starts_with("https://")) {
            let proxies = Proxies::from_environment(|name| std::env::var(name).ok());
            let fetched = coracle_http_client::fetch(url, proxies, MANIFEST_BYTES_MAX as usize).await;
            let (bytes, origin) = fetched.map_err(|error| anyhow::anyhow!("error: unable to read URL: {error}"))?;
            documents.extend(parse(&coracle_api_meta::text::decode(bytes)?, &origin)?);
            continue;
        }
        for file in files(source, recursive)? {
            let text = std::fs::File::open(&file).map_err(Into::into).and_then(read_text);
            let text = text.with_context(|| format!("read {}", file.display()))?;
            documents.extend(parse(&text, &file.display().to_string())?);
        }
    }
    if documents.is_empty() {
        bail!("error: no objects passed");
    }
    Ok(documents)
}

/// Like [`read`], but keeps only the documents whose own labels match `selector`. Source: `FilterByLabelSelector` of
/// cli-runtime.
pub(crate) async fn read_matching(sources: &[PathBuf], selector: &str) -> Result<Vec<Document>> {
    let selector = LabelSelector::parse(selector)
        .map_err(|error| anyhow::anyhow!("error: the provided selector {selector:?} is not valid: {error}"))?;

    let mut documents = read(sources, false).await?;
    documents.retain(|document| selector.matches(document.object.labels()));
    Ok(documents)
}

fn read_text(source: impl Read) -> Result<String> {
    let mut bytes = Vec::new();
    source.take(MANIFEST_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() as u64 <= MANIFEST_BYTES_MAX, "the manifest is larger than {} MiB", MANIFEST_BYTES_MAX >> 20);
    Ok(coracle_api_meta::text::decode(bytes)?)
}

fn files(source: &Path, recursive: bool) -> Result<Vec<PathBuf>> {
    if !source.exists() {
        bail!("error: the path {:?} does not exist", source.display().to_string());
    }
    if !source.is_dir() {
        return Ok(vec![source.to_owned()]);
    }
    let mut found = Vec::new();
    for entry in std::fs::read_dir(source).with_context(|| format!("read {}", source.display()))? {
        let path = entry?.path();
        if path.is_dir() {
            if recursive {
                found.extend(files(&path, true)?);
            }
        } else if path.extension().is_some_and(|kind| kind == "yaml" || kind == "yml" || kind == "json") {
            found.push(path);
        }
    }
    found.order();
    Ok(found)
}

/// Parses the documents of a manifest. `origin` names it in messages.
pub fn parse(text: &str, origin: &str) -> Result<Vec<Document>> {
    let values = yaml::all(text).map_err(|error| anyhow::anyhow!("error parsing {origin}: {error}"))?;
    let mut documents = Vec::new();
    for value in values.into_iter().filter(|value| !value.is_null()) {
        let is_list = value.kind().ends_with("List") && value.get("items").is_some();
        let objects = if is_list {
            value.get("items").and_then(Value::as_array).cloned().unwrap_or_default()
        } else {
            vec![value]
        };
        documents.extend(objects.into_iter().map(|object| Document { object, origin: origin.to_owned() }));
    }
    Ok(documents)
}

impl Document {
    /// Returns the object's name, or fails if it is empty. Only `create` may let the server generate a name.
    pub fn name(&self) -> Result<&str> {
        match self.object.name() {
            "" => bail!("error: resource name may not be empty"),
            name => Ok(name),
        }
    }

    /// Returns the object's resource and target namespace.
    pub fn resolve<'a>(&self, discovery: &'a Discovery, connection: &Connection) -> Result<(&'a Resource, String)> {
        let origin = &self.origin;
        let Some(gvk) = self.object.gvk() else {
            bail!("error: error validating {origin:?}: error validating data: apiVersion or kind not set");
        };
        let Gvk { kind, .. } = &gvk;
        let resource = discovery.find_kind(&gvk).ok_or_else(|| {
            anyhow::anyhow!(
                "error: resource mapping not found for name: {:?} namespace: {:?} from {origin:?}: no matches for kind {kind:?} in version {:?}\nensure CRDs are installed first",
                self.object.name(),
                self.object.namespace(),
                gvk.api_version()
            )
        })?;
        let (value, requested) = (self.object.namespace(), &connection.namespace);
        if resource.namespaced && connection.explicit_namespace && !value.is_empty() && value != requested {
            bail!(
                "error: the namespace from the provided object {value:?} does not match the namespace {requested:?}. You must pass '--namespace={value}' to perform this operation."
            );
        }
        Ok((resource, if value.is_empty() { requested.clone() } else { value.to_owned() }))
    }
}
