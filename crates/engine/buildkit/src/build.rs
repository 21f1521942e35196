//! Executes a request: gets its Dockerfile and contexts, and runs the builder.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use coracle_builder::{Builder, Cancel, Context, NamedContext, Options, Outcome};
use coracle_engine::Engine;
use coracle_engine::images::LocalImages;
use prost::Message as _;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::client::Inputs;
use crate::messages::control::StatusResponse;
use crate::progress::Progress;
use crate::session::Session;
use crate::{Export, Location, Request, Sessions};

/// Begins the URL of an archive that the client reads from its standard input.
const UPLOAD_URL: &str = "http://buildkit-session";

/// What builds run on.
#[derive(Clone)]
pub struct Host {
    /// Runs the `RUN` instructions.
    pub engine: Engine,
    /// Has the base images, the cache and the results.
    pub images: LocalImages,
    /// Those of all clients.
    pub sessions: Sessions,
}

/// One build. Its methods block.
#[derive(Clone)]
pub(crate) struct Build {
    pub host: Host,
    /// Empty if the client has no session.
    pub session_id: String,
    pub progress: Progress,
    pub cancel: Cancel,
    pub runtime: Handle,
}

/// Cancels a build and ends its progress.
pub(crate) struct EndOnDrop(Build);

/// Runs a build for Docker's build endpoint, and returns the ID of its image if it exports one. `report` gets the progress
/// as encoded `StatusResponse` messages. Blocks, on a thread that has entered the runtime.
pub fn build_and_export(
    host: Host,
    session_id: &str,
    request: Request,
    exports: &[Export],
    cancel: &Cancel,
    report: &(dyn Fn(&[u8]) + Sync),
) -> Result<Option<String>> {
    let (mut build, mut updates) = Build::new(host, session_id)?;
    build.cancel = cancel.clone();
    std::thread::scope(|scope| {
        let _end = build.end_on_drop();
        scope.spawn(move || std::iter::from_fn(|| updates.blocking_recv()).for_each(|it| report(&it.encode_to_vec())));
        Ok(build.export(&build.execute(request)?, exports)?.remove(crate::export::IMAGE_ID))
    })
}

impl Build {
    pub fn new(host: Host, session_id: &str) -> Result<(Self, mpsc::Receiver<StatusResponse>)> {
        let (progress, updates) = Progress::new();
        let session_id = session_id.to_owned();
        Ok((Self { host, session_id, progress, cancel: Cancel::new()?, runtime: Handle::current() }, updates))
    }

    pub fn end_on_drop(&self) -> EndOnDrop {
        EndOnDrop(self.clone())
    }

    /// Runs a future until it ends or the build is canceled.
    pub fn wait<T>(&self, future: impl Future<Output = T>) -> Result<T> {
        Ok(self.cancel.block_on(&self.runtime, future)?)
    }

    pub fn session(&self) -> Result<Session<'_>> {
        Session::find(self, &self.session_id)
    }

    pub fn execute(&self, mut request: Request) -> Result<Outcome> {
        request.warnings.iter().for_each(|warning| self.progress.warn(warning));
        let inputs = Arc::new(Inputs::new(self.clone(), &request));
        if !self.session_id.is_empty() {
            request.options.client = Some(inputs.clone());
            let given = request.settings.credentials.clone();
            let build = self.clone();
            request.settings.credentials = Arc::new(move |image| [build.credentials(image), given(image)].concat());
        }

        let context = match std::mem::take(&mut request.context) {
            Location::Unpacked(context) => context,
            Location::Url(url) => self.download(&url, &request.options)?,
            Location::Client => {
                request.options.client_context = Some("context".to_owned());
                request.dockerfile_dir.get_or_insert_with(|| "dockerfile".to_owned());
                Context::empty()
            }
        };
        let filename = request.filename.as_deref();
        let source = match &request.dockerfile_dir {
            Some(dir) => Context::received(&inputs.dockerfile(dir, filename)?)?.dockerfile(filename.map(Path::new))?,
            None => context.dockerfile(filename.map(Path::new))?,
        };
        let _downloads = self.add_named_contexts(&mut request)?;

        let builder = Builder {
            engine: &self.host.engine,
            images: &self.host.images.store,
            settings: request.settings,
            sink: &self.progress,
            cancel: self.cancel.clone(),
        };
        Ok(builder.execute(&context, &source, request.options)?)
    }

    /// Returns the client's credentials for an image. A public image needs none, so a failure is only a warning.
    pub fn credentials(&self, image: &str) -> Vec<coracle_image::Credentials> {
        let found = self.session().and_then(|session| session.credentials(image));
        let found = found.inspect_err(|error| self.progress.warn(&format!("no credentials for {image}: {error:#}")));
        found.into_iter().flatten().collect()
    }

    fn download(&self, url: &str, options: &Options) -> Result<Context> {
        let store = &self.host.images.store;
        // The URL may have a password, so it is not shown.
        self.progress.step("[internal] load remote build context", |_| {
            let Some(path) = url.strip_prefix(UPLOAD_URL).filter(|path| path.starts_with('/')) else {
                ensure!(Context::is_remote(url), "the context is not the URL of a Git repository or an archive");
                return Ok(Context::remote_with(store, url, options, &self.cancel)?);
            };
            let archive = store.temporary("upload");
            self.session()?.pull_upload(path, &mut archive.create_file()?)?;
            Ok(Context::from_archive(store, &std::fs::File::open(archive.path())?)?)
        })
    }

    /// Returns what must exist during the build.
    fn add_named_contexts(&self, request: &mut Request) -> Result<Vec<Context>> {
        let mut downloads = Vec::new();
        for (name, value) in &request.named_contexts {
            let context = match value.split_once(':').unwrap_or_default() {
                ("local", dir) => NamedContext::Client(dir.to_owned()),
                ("docker-image", image) => NamedContext::Image(image.trim_start_matches('/').to_owned()),
                ("input", input) => {
                    let draft =
                        request.inputs.get(input).with_context(|| format!("the context {name} has no input"))?;
                    NamedContext::Built(Box::new(draft.clone()))
                }
                ("oci-layout", _) => bail!("the context {name}: load the layout, and name it as docker-image://NAME"),
                _ => {
                    let download =
                        self.download(value, &request.options).with_context(|| format!("the context {name}"))?;
                    let dir =
                        download.path().with_context(|| format!("the context {name} is not a tar archive"))?.to_owned();
                    downloads.push(download);
                    NamedContext::Dir(dir)
                }
            };
            request.options.named_contexts.insert(name.clone(), context);
        }
        Ok(downloads)
    }
}

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        self.0.cancel.cancel();
        self.0.progress.end();
    }
}
