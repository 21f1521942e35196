//! Runs a build: connects the Dockerfile builder to the container engine, registries, Git and a sink for its progress.
//!
//! Nothing here prints. All calls block, and need a thread that has entered a multi-threaded tokio runtime, such as one
//! of `spawn_blocking`.

mod backend;
mod cancel;
mod context;
mod error;
mod git;
mod sink;
mod ssh;

use std::collections::BTreeSet;
use std::sync::Arc;

pub use cancel::{Cancel, CancelOnDrop};
pub use context::{Context, Source};
pub use coracle_dockerfile::{Format, NamedContext, Options, Outcome};
use coracle_engine::{Endpoint, Engine, HostAddress, NetworkMode, Resources};
use coracle_image::{Credentials, Digest, ImageRecord, ImageStore};
pub use error::{Error, Result};
pub use sink::{Event, Sink, TextSink};

/// The remedy for what only BuildKit itself can do.
pub const BUILDX_ADVICE: &str = "for that, run BuildKit on this engine with `docker buildx create --use`";

/// How the images and containers of a build are obtained and run.
#[derive(Clone)]
pub struct Settings {
    /// Takes base images from their registries, and never from a local tag or an earlier build.
    pub pull: bool,
    /// The network of `RUN` instructions that choose none.
    pub network: NetworkMode,
    /// The networks of [`NetworkMode::Bridge`]; none for the default one.
    pub networks: Vec<Endpoint>,
    /// Names and addresses to add to `/etc/hosts`.
    pub extra_hosts: Vec<(String, HostAddress)>,
    /// Returns the credentials to try for an image. It is called outside of the runtime, and may block.
    pub credentials: Arc<dyn Fn(&str) -> Vec<Credentials> + Send + Sync>,
    /// The limits of each `RUN`.
    pub resources: Resources,
    /// The size of `/dev/shm` in bytes; `None` for the default.
    pub shm_size: Option<u64>,
    /// The resource limits of each command's process.
    pub ulimits: Vec<coracle_engine::Ulimit>,
    /// Permits `RUN --network=host`, as a `network` of the host does too.
    pub allows_host_network: bool,
    /// Permits `RUN --security=insecure`.
    pub allows_insecure: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            pull: false,
            network: NetworkMode::default(),
            networks: Vec::new(),
            extra_hosts: Vec::new(),
            credentials: Arc::new(|_| Vec::new()),
            resources: Resources::default(),
            shm_size: None,
            ulimits: Vec::new(),
            allows_host_network: false,
            allows_insecure: false,
        }
    }
}

/// One build.
pub struct Builder<'a> {
    /// Runs the `RUN` instructions.
    pub engine: &'a Engine,
    /// The store of the engine's data directory, opened with the registry settings to use.
    pub images: &'a ImageStore,
    /// How images are pulled and commands are run.
    pub settings: Settings,
    /// Receives the progress.
    pub sink: &'a dyn Sink,
    /// Stops the build. A stage that fails triggers it too, to stop the others.
    pub cancel: Cancel,
}

/// A finished build.
#[derive(Debug, Clone)]
pub struct Built {
    /// The image as it is in the store.
    pub image: ImageRecord,
}

impl Builder<'_> {
    /// Builds an image and gives it `options.tags`. A build that fails or is canceled leaves only cache entries.
    pub fn build(&self, context: &Context, source: &Source, options: Options) -> Result<Built> {
        let tags = options.tags.clone();
        Ok(Built { image: self.execute(context, source, options)?.finish(&tags)? })
    }

    /// Like [`Self::build`], without adding an image to the store.
    pub fn execute(&self, context: &Context, source: &Source, options: Options) -> Result<Outcome> {
        let options =
            Options { context: context.path().map(Into::into), ignore_file: source.ignore_file.clone(), ..options };
        let backend = backend::EngineBackend::new(self, &options);
        let result = coracle_dockerfile::build(self.images, &source.dockerfile, &options, &backend);
        if (result.is_err() || backend.has_left_garbage())
            && let Err(error) = self.images.try_collect(|| self.layers_of_pods())
        {
            self.sink.event(Event::Warning(&format!("failed to remove unused layers: {error}")));
        }
        if let Err(error) = self.images.limit_cache(|| self.layers_of_pods()) {
            self.sink.event(Event::Warning(&format!("failed to trim the build cache: {error}")));
        }
        Ok(result?)
    }

    fn layers_of_pods(&self) -> coracle_image::Result<BTreeSet<Digest>> {
        let containers = coracle_runtime::pod_containers(&self.images.dir().with_file_name("runtime"))?;
        Ok(containers.into_iter().flat_map(|container| container.layers).collect())
    }
}

/// Tries the credentials in turn while the registry rejects them. Without any, the attempt is anonymous.
pub async fn try_each<'a, T, F>(
    candidates: &'a [Credentials],
    attempt: impl Fn(&'a Credentials) -> F,
) -> coracle_image::Result<T>
where
    F: Future<Output = coracle_image::Result<T>>,
{
    static ANONYMOUS: std::sync::LazyLock<Credentials> = std::sync::LazyLock::new(Credentials::default);
    let mut candidates = candidates.iter();
    let mut result = attempt(candidates.next().unwrap_or(&ANONYMOUS)).await;
    while let (Err(coracle_image::Error::Denied(_)), Some(credentials)) = (&result, candidates.next()) {
        result = attempt(credentials).await;
    }
    result
}
