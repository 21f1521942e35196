//! Reads multi-document YAML or JSON manifests from files, directories, URLs, kustomize and standard input.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::Args;
use coracle_api_meta::{Gvk, Value, object::ObjectExt as _, yaml};
use coracle_http_client::Proxies;

use super::connection::{Connection, is_path_segment};
use super::discovery::{Discovery, Resource};

/// Maximum size of a manifest.
const MANIFEST_BYTES_MAX: u64 = 64 << 20;
const STDIN_TWICE: &str = "error: standard input cannot be used for multiple arguments";

/// A second reader would find it empty.
static IS_STDIN_READ: AtomicBool = AtomicBool::new(false);

/// One document.
#[derive(Debug)]
pub struct Document {
    /// The document's content.
    pub object: Value,
    /// The source of the document, for messages.
    pub origin: String,
}

/// The flags that name manifests.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct Files {
    /// Manifest file, directory or URL, or `-` for standard input.
    #[arg(long, short, value_name = "FILE")]
    pub filename: Vec<PathBuf>,
    /// Reads directories recursively.
    #[arg(long, short = 'R')]
    pub recursive: bool,
    /// Takes the manifests of this directory or URL from `kustomize`, or else from a stock kubectl.
    #[arg(long, short, value_name = "DIR")]
    pub kustomize: Option<String>,
}

impl Files {
    pub fn is_empty(&self) -> bool {
        self.filename.is_empty() && self.kustomize.is_none()
    }

    pub fn require(&self) -> Result<()> {
        ensure!(!self.is_empty(), "error: must specify one of -f and -k");
        Ok(())
    }

    /// Returns whether the flags name one file, and no directory.
    pub fn is_single(&self) -> bool {
        matches!(self.filename.as_slice(), [path] if !path.is_dir())
    }

    /// Fails if a path does not exist. A document that cannot be read ends its own file only.
    pub async fn read(&self) -> Result<Vec<Result<Document>>> {
        if let Some(dir) = &self.kustomize {
            ensure!(self.filename.is_empty() && !self.recursive, "error: the -k flag can't be used with -f or -R");
            return Ok(parse_each(&crate::kustomize::build(std::slice::from_ref(dir))?, dir));
        }

        let sources =
            self.filename.iter().map(|name| sources(name, self.recursive)).collect::<Result<Vec<_>>>()?.concat();
        let stdin_readers = sources.iter().filter(|source| *source == Path::new("-")).count();
        ensure!(stdin_readers + usize::from(is_stdin_read()) < 2, STDIN_TWICE);

        let mut documents = Vec::new();
        for source in sources {
            match fetch(&source).await {
                Ok((text, origin)) => documents.extend(parse_each(&text, &origin)),
                Err(error) => documents.push(Err(error)),
            }
        }
        Ok(documents)
    }
}

/// Reads all documents of all sources, in order. Lists are flattened.
pub async fn read(sources: &[PathBuf], recursive: bool) -> Result<Vec<Document>> {
    let documents = Files { filename: sources.to_vec(), recursive, kustomize: None }.read().await?;
    ensure!(!documents.is_empty(), "error: no objects passed");
    documents.into_iter().collect()
}

/// Reads a file of text, or standard input for `-`.
pub(crate) fn read_file(path: &Path) -> Result<String> {
    let is_stdin = path == Path::new("-");
    ensure!(!is_stdin || !IS_STDIN_READ.swap(true, Ordering::Relaxed), STDIN_TWICE);

    let text = match is_stdin {
        true => read_text(std::io::stdin().lock()),
        false => std::fs::File::open(path).map_err(Into::into).and_then(read_text),
    };
    text.with_context(|| format!("read {}", path.display()))
}

/// Returns whether an argument has used up standard input.
pub(crate) fn is_stdin_read() -> bool {
    IS_STDIN_READ.load(Ordering::Relaxed)
}

fn is_url(text: &str) -> bool {
    text.starts_with("http://") || text.starts_with("https://")
}

/// Returns the text of a source, and its name for messages.
async fn fetch(source: &Path) -> Result<(String, String)> {
    let name = source.to_string_lossy();
    if !is_url(&name) {
        return Ok((read_file(source)?, if name == "-" { "STDIN".to_owned() } else { name.into_owned() }));
    }
    let proxies = Proxies::from_environment(|name| std::env::var(name).ok());
    let fetched = coracle_http_client::fetch(&name, proxies, MANIFEST_BYTES_MAX as usize).await;
    let (bytes, origin) = fetched.map_err(|error| anyhow!("error: unable to read URL: {error}"))?;
    Ok((decode(bytes)?, origin))
}

/// Expands a value of `-f`, which may be a list or a pattern.
fn sources(value: &Path, recursive: bool) -> Result<Vec<PathBuf>> {
    let text = value.to_string_lossy();
    if text == "-" || is_url(&text) {
        return Ok(vec![value.to_owned()]);
    }
    if value.exists() {
        let found = files(value, recursive)?;
        ensure!(!found.is_empty(), "error: error reading [{text}]: recognized file extensions are [.json .yaml .yml]");
        return Ok(found);
    }

    let parts: Vec<PathBuf> = match text.contains(',') {
        true => text.split(',').map(PathBuf::from).collect(),
        false => glob::glob(&text).into_iter().flatten().flatten().filter(|path| path.exists()).collect(),
    };
    ensure!(!parts.is_empty(), "error: the path {text:?} does not exist");
    Ok(parts.iter().map(|part| sources(part, recursive)).collect::<Result<Vec<_>>>()?.concat())
}

pub(crate) fn read_text(source: impl Read) -> Result<String> {
    let mut bytes = Vec::new();
    source.take(MANIFEST_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() as u64 <= MANIFEST_BYTES_MAX, "the manifest is larger than {} MiB", MANIFEST_BYTES_MAX >> 20);
    decode(bytes)
}

/// Comments may be in any encoding, such as GBK. Stock kubectl also takes such bytes in values, and stores U+FFFD for them.
fn decode(bytes: Vec<u8>) -> Result<String> {
    if let std::borrow::Cow::Owned(replaced) = String::from_utf8_lossy(&bytes) {
        let is_intact = |document: &Document| !document.object.to_string().contains(char::REPLACEMENT_CHARACTER);
        let documents = parse_each(&replaced, "");
        if !documents.is_empty() && documents.iter().all(|document| document.as_ref().is_ok_and(is_intact)) {
            return Ok(replaced);
        }
    }
    Ok(coracle_api_meta::text::decode(bytes)?)
}

fn files(source: &Path, recursive: bool) -> Result<Vec<PathBuf>> {
    if !source.is_dir() {
        return Ok(vec![source.to_owned()]);
    }
    let mut found = Vec::new();
    for entry in std::fs::read_dir(source).with_context(|| format!("read {}", source.display()))? {
        let path = entry?.path();
        if path.is_dir() {
            if recursive && !path.is_symlink() {
                found.extend(files(&path, true)?);
            }
        } else if path.extension().is_some_and(|kind| kind == "yaml" || kind == "yml" || kind == "json") {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

/// Parses the documents of a manifest. `origin` names it in messages.
pub fn parse(text: &str, origin: &str) -> Result<Vec<Document>> {
    parse_each(text, origin).into_iter().collect()
}

/// Returns the documents up to the first that is invalid, and then its error.
fn parse_each(text: &str, origin: &str) -> Vec<Result<Document>> {
    // JSON objects may follow each other without `---`, as `jq` prints them.
    let json_stream = || coracle_json::Deserializer::from_str(text).into_iter().collect::<Result<Vec<Value>, _>>();
    let (values, error) = match yaml::all(text).or_else(|error| json_stream().map_err(|_| error)) {
        Ok(values) => (values, None),
        Err(error) => (yaml::documents(text).map_while(|text| yaml::all(&text).ok()).flatten().collect(), Some(error)),
    };

    // Such a space is a part of the key that it seems to indent, and the API server would name only that key.
    if let Some(cause) = yaml::misplaced_no_break_space(text)
        && values.iter().any(has_no_break_space_in_key)
    {
        // `up --apply` and the dashboard get here too, and must not panic on a closed pipe.
        std::io::Write::write_all(&mut std::io::stderr(), format!("Warning: {origin}: {cause}\n").as_bytes()).ok();
    }

    let mut objects = Vec::new();
    values.into_iter().filter(|value| !value.is_null()).for_each(|value| flatten(value, &mut objects));
    let documents = objects.into_iter().map(|object| Ok(Document { object, origin: origin.to_owned() }));
    documents.chain(error.map(|error| Err(anyhow!("error parsing {origin}: {error}")))).collect()
}

fn has_no_break_space_in_key(value: &Value) -> bool {
    match value.as_object() {
        Some(fields) => fields.iter().any(|(key, value)| key.contains('\u{a0}') || has_no_break_space_in_key(value)),
        None => value.items().iter().any(has_no_break_space_in_key),
    }
}

fn flatten(value: Value, objects: &mut Vec<Value>) {
    let Some(kind) = value.kind().strip_suffix("List").filter(|_| value.get("items").is_some()) else {
        return objects.push(value);
    };
    for mut item in value["items"].items().iter().cloned() {
        if let Some(fields) = item.as_object_mut().filter(|_| !kind.is_empty()) {
            fields.entry("kind").or_insert_with(|| kind.into());
            fields.entry("apiVersion").or_insert_with(|| value.api_version().into());
        }
        flatten(item, objects);
    }
}

/// Returns whether the fields that all verbs read and write have the right types.
pub(crate) fn is_well_formed(object: &Value) -> bool {
    let metadata = &object["metadata"];
    object.is_object()
        && [metadata, &metadata["labels"], &metadata["annotations"]].iter().all(|it| it.is_object() || it.is_null())
        && [&metadata["name"], &metadata["namespace"]].iter().all(|it| it.is_string() || it.is_null())
        && is_path_segment(object.namespace())
}

impl Document {
    /// Returns the object's name, or fails if it is empty. Only `create` may let the server generate a name.
    pub fn name(&self) -> Result<&str> {
        match self.object.name() {
            "" => bail!("error: resource name may not be empty"),
            name => Ok(name),
        }
    }

    pub(crate) fn gvk(&self) -> Result<Gvk> {
        let Self { object, origin } = self;
        let missing = ["apiVersion", "kind"].into_iter().filter(|field| object.str_at(&[field]).is_empty());
        let missing = missing.map(|field| format!("{field} not set")).collect::<Vec<_>>().join(", ");
        ensure!(missing.is_empty(), "error: error validating {origin:?}: error validating data: {missing}");
        ensure!(
            is_well_formed(object),
            "error: unable to decode {origin:?}: the name, namespace, labels or annotations are malformed"
        );
        object.gvk().with_context(|| format!("error: unable to decode {origin:?}: the apiVersion is malformed"))
    }

    /// Returns the object's resource and target namespace.
    pub fn resolve<'a>(&self, discovery: &'a Discovery, connection: &Connection) -> Result<(&'a Resource, String)> {
        let origin = &self.origin;
        let gvk = self.gvk()?;
        let Gvk { kind, .. } = &gvk;
        let resource = discovery.find_kind(&gvk).ok_or_else(|| {
            anyhow::anyhow!(
                "error: resource mapping not found for name: {:?} namespace: {:?} from {origin:?}: no matches for kind {kind:?} in version {:?}\nensure CRDs are installed first",
                self.object.name(),
                self.object.namespace(),
                gvk.api_version()
            )
        })?;
        let value = self.object.namespace();
        let requested = &connection.namespace;
        if resource.namespaced && connection.explicit_namespace && !value.is_empty() && value != requested {
            bail!(
                "error: the namespace from the provided object {value:?} does not match the namespace {requested:?}. You must pass '--namespace={value}' to perform this operation."
            );
        }
        Ok((resource, if value.is_empty() { requested.clone() } else { value.to_owned() }))
    }
}
