//! `build`.

mod export;
mod notes;
mod report;
mod values;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, ValueEnum};
use coracle_builder::{BUILDX_ADVICE, Builder, Cancel, Context, Format, NamedContext, Outcome, Settings, Source};
use coracle_engine::{Engine, HostAddress, NetworkMode, Ulimit};
use coracle_format::parse_size;
use coracle_image::{ImageRecord, Platform, Reference};
use coracle_json::json;
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};

use self::export::Export;
use self::report::Report;
use self::values::{cache_image, is_inline, no_attestation, pairs, parse_host, read_secret, ssh_agent};
use super::progress::Output;
use super::short_id;
use super::store::{RegistryOptions, Store};
use super::transfer::{Login, push_tag};
use crate::flags::limits::LimitFlags;

/// How long an interrupted build may take to clean up. What is left then, the engine and the next command remove.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
#[group(id = "build")]
pub struct Options {
    #[command(flatten)]
    registries: RegistryOptions,
    /// Name for the image. May be repeated.
    #[arg(long, short, value_name = "NAME[:TAG]")]
    tag: Vec<String>,
    /// The Dockerfile, or `-` for standard input [default: PATH/Dockerfile].
    #[arg(long, short)]
    file: Option<PathBuf>,
    /// Stage to build [default: the last].
    #[arg(long, value_name = "STAGE")]
    target: Option<String>,
    /// Value of an ARG; without a value, that of the environment variable. May be repeated.
    #[arg(long, value_name = "NAME[=VALUE]")]
    build_arg: Vec<String>,
    /// Label for the image. May be repeated.
    #[arg(long, value_name = "KEY[=VALUE]")]
    label: Vec<String>,
    /// Secret for `RUN --mount=type=secret`: `id=ID,src=FILE` or `id=ID,env=VARIABLE`. May be repeated.
    #[arg(long)]
    secret: Vec<String>,
    /// SSH agent for `RUN --mount=type=ssh` and Git sources [default socket: $SSH_AUTH_SOCK]. May be repeated.
    #[arg(long, value_name = "default|ID[=SOCKET]")]
    ssh: Vec<String>,
    /// Further context, which replaces a stage or an image of that name: a directory, the URL of a Git repository or
    /// a tar archive, or docker-image://IMAGE. May be repeated.
    #[arg(long, value_name = "NAME=VALUE")]
    build_context: Vec<String>,
    /// What RUN instructions may ask for. May be repeated.
    #[arg(long, value_name = "RIGHT", value_delimiter = ',', value_parser = ["network.host", "security.insecure"])]
    allow: Vec<String>,
    /// Where the result goes: a directory, `-` for a tar archive on standard output, or
    /// `type=local|tar|oci|docker|image|registry|cacheonly[,dest=PATH][,name=NAME][,push=true]`. May be repeated.
    #[arg(long, short, value_parser = Export::parse)]
    output: Vec<Export>,
    /// Pushes the image under each of its names.
    #[arg(long)]
    push: bool,
    /// Stages whose instructions are executed even if their results are in the cache.
    #[arg(long, value_name = "STAGES", value_delimiter = ',')]
    no_cache_filter: Vec<String>,
    /// Executes every instruction, even if its result is in the cache.
    #[arg(long)]
    no_cache: bool,
    /// Takes base images from their registries even if local images have their names.
    #[arg(long)]
    pull: bool,
    /// Network of RUN instructions.
    #[arg(long, value_enum, default_value_t)]
    network: NetworkFlag,
    /// Entry for /etc/hosts in RUN instructions. The IP `host-gateway` stands for the host. May be repeated.
    #[arg(long, value_name = "HOST:IP", value_parser = parse_host)]
    add_host: Vec<(String, HostAddress)>,
    /// Platform of the image, such as linux/arm64. RUN on another machine's platform needs an emulator in binfmt_misc.
    #[arg(long)]
    platform: Option<String>,
    /// File to write the image ID to.
    #[arg(long, value_name = "FILE")]
    iidfile: Option<PathBuf>,
    /// File to write the image's digests and names to, as JSON.
    #[arg(long, value_name = "FILE")]
    metadata_file: Option<PathBuf>,
    /// Size of /dev/shm in RUN instructions.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    shm_size: Option<u64>,
    /// Resource limit of the processes of RUN instructions, such as nofile=1024:4096. May be repeated.
    #[arg(long, value_name = "NAME=SOFT[:HARD]", value_parser = crate::flags::values::ulimit)]
    ulimit: Vec<Ulimit>,
    #[command(flatten)]
    limits: LimitFlags,
    /// Prints only the image ID, and the output of a RUN instruction that fails.
    #[arg(long, short)]
    quiet: bool,
    /// `quiet` is --quiet; otherwise steps are printed as plain lines.
    #[arg(long, value_parser = ["auto", "plain", "tty", "quiet"])]
    progress: Option<String>,
    /// Accepted for compatibility: a build leaves no containers.
    #[arg(long, visible_alias = "force-rm", overrides_with = "rm")]
    rm: bool,
    /// Image whose inline cache is used: `IMAGE` or `type=registry,ref=IMAGE`. May be repeated.
    #[arg(long, value_name = "SOURCE")]
    cache_from: Vec<String>,
    /// `type=inline` lists the steps in the image, for --cache-from on another machine.
    #[arg(long, value_name = "DESTINATION")]
    cache_to: Vec<String>,
    /// Accepted if false: images get no attestations.
    #[arg(long, visible_alias = "sbom", value_name = "BOOL", value_parser = no_attestation)]
    provenance: Vec<String>,
    /// Adds the image to the node's store even if --output asks only for its files.
    #[arg(long)]
    load: bool,
    /// The build context: a directory, the URL of a Git repository, a tar archive or a Dockerfile, or `-` for one of
    /// the last two on standard input.
    #[arg(id = "path", value_name = "PATH")]
    context: PathBuf,
}

#[derive(Debug, Clone, Copy, Default, ValueEnum)]
enum NetworkFlag {
    #[default]
    #[value(alias = "bridge")]
    Default,
    Host,
    None,
}

pub(super) async fn run(options: Options) -> Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    // A build must clean up even when its output is closed.
    let _handler = signal(SignalKind::pipe())?;
    let cancel = Cancel::new()?;
    let guard = cancel.on_drop();
    let mut work = std::pin::pin!(coracle_tasks::spawn_blocking(move || build(options, &cancel)));
    let kind = tokio::select! {
        result = &mut work => return result?,
        _ = interrupt.recv() => SignalKind::interrupt(),
        _ = terminate.recv() => SignalKind::terminate(),
    };
    drop(guard);
    tokio::time::timeout(CANCEL_TIMEOUT, work).await.ok();
    complain!("coracle: build canceled");
    std::process::exit(128 + kind.as_raw_value());
}

fn build(mut options: Options, cancel: &Cancel) -> Result<()> {
    options.quiet |= options.progress.as_deref() == Some("quiet");
    let exports = options.exports()?;
    let mut inputs = options.inputs()?;
    for value in options.cache_from.iter().filter(|value| cache_image(value).is_none()) {
        warn(&format!("--cache-from {value} has no effect: {BUILDX_ADVICE}"));
    }
    for value in options.cache_to.iter().filter(|value| !is_inline(value)) {
        warn(&format!("--cache-to {value} has no effect: {BUILDX_ADVICE}"));
    }
    let store = options.registries.open()?;
    let (context, source) = read_context(&options, &store, &inputs, cancel)?;
    let _named = add_named_contexts(&options.build_context, &store, &mut inputs, cancel)?;
    let engine = Engine::open(store.data_dir.root())?;
    let report = Report::new(options.progress_output());
    let settings = Settings { resources: std::mem::take(&mut options.limits).into_resources(), ..options.settings() };
    let builder = Builder { engine: &engine, images: &store.images, settings, sink: &report, cancel: cancel.clone() };
    let outcome = builder.execute(&context, &source, inputs)?;
    let outcome = outcome.in_format(format_of(&exports), &warn)?;
    store.collect_on_error(deliver(&options, &store, outcome, &exports, cancel))
}

fn warn(text: &str) {
    complain!("coracle: warning: {text}");
}

impl Options {
    fn progress_output(&self) -> Output {
        if self.quiet { Output::Quiet } else { Output::Stderr }
    }

    /// Returns the outputs, those of images with all their names, after checking that they can be written.
    fn exports(&self) -> Result<Vec<Export>> {
        let tags = self.tag.iter().map(|tag| Reference::parse_tag(tag)).collect::<Result<Vec<_>, _>>()?;
        let mut exports = self.output.clone();
        let wants_image = exports.is_empty() || self.load || self.push || !tags.is_empty() || self.iidfile.is_some();
        if wants_image && !exports.iter().any(|export| matches!(export, Export::Image { .. })) {
            exports.push(Export::Image { names: Vec::new(), pushes: false, file: None, format: Format::default() });
        }
        for export in &mut exports {
            if let Export::Image { names, pushes, .. } = export {
                names.extend(tags.iter().cloned());
                *pushes |= self.push;
                ensure!(!*pushes || !names.is_empty(), "a push needs a name: add --tag REGISTRY/NAME[:TAG]");
            }
            export.check()?;
        }
        ensure!(exports.iter().filter(|it| it.uses_stdout()).count() <= 1, "only one output can go to standard output");
        let format = format_of(&exports);
        ensure!(
            exports.iter().filter_map(Export::format).all(|it| it == format || it == Format::default()),
            "the outputs are one image, so they must agree on oci-mediatypes and rewrite-timestamp"
        );
        if let Some(path) = &self.iidfile {
            let is_id = |head: &[u8]| head.starts_with(b"sha256:") && head.trim_ascii().len() == 71;
            coracle_files::check_kind(path, "an image ID", is_id)
                .with_context(|| format!("--iidfile {}", path.display()))?;
        }
        if let Some(path) = &self.metadata_file {
            let is_metadata = |head: &[u8]| {
                let text = String::from_utf8_lossy(head);
                text.trim() == "{}" || text.contains("\"containerimage.") || text.contains("\"buildx.")
            };
            let checked = coracle_files::check_kind(path, "the metadata of a build", is_metadata);
            checked.with_context(|| format!("--metadata-file {}", path.display()))?;
        }
        Ok(exports)
    }

    fn inputs(&self) -> Result<coracle_builder::Options> {
        let has_several = self.platform.as_ref().is_some_and(|text| text.contains(','));
        ensure!(!has_several, "several platforms in one build are not supported: {BUILDX_ADVICE}");

        let secrets = self.secret.iter().map(|text| read_secret(text).with_context(|| format!("--secret {text}")));
        let agents = self.ssh.iter().map(|text| ssh_agent(text).with_context(|| format!("--ssh {text}")));
        let build_args = [&["SOURCE_DATE_EPOCH".to_owned()], self.build_arg.as_slice()].concat();
        let build_args = pairs(&build_args, |name| std::env::var(name).ok());
        Ok(coracle_builder::Options {
            target: self.target.clone(),
            platform: self.platform.as_deref().map(Platform::parse).transpose().context("--platform")?,
            build_args: super::docker_config::proxies().into_iter().chain(build_args).collect(),
            labels: pairs(&self.label, |_| Some(String::new())),
            secrets: secrets.collect::<Result<_>>()?,
            ssh_agents: agents.collect::<Result<_>>()?,
            cache_from: self
                .cache_from
                .iter()
                .filter_map(|it| cache_image(it))
                .flat_map(|it| it.split(','))
                .map(str::to_owned)
                .collect(),
            exports_cache: self.cache_to.iter().any(|value| is_inline(value)),
            no_cache: self.no_cache,
            no_cache_stages: self.no_cache_filter.clone(),
            ..Default::default()
        })
    }

    fn settings(&self) -> Settings {
        let runtime = Handle::current();
        // Without flags, the lookup does not fail.
        let credentials = move |name: &str| runtime.block_on(Login::default().credentials(name)).unwrap_or_default();
        Settings {
            pull: self.pull,
            network: match self.network {
                NetworkFlag::Default => NetworkMode::Bridge,
                NetworkFlag::Host => NetworkMode::Host,
                NetworkFlag::None => NetworkMode::None,
            },
            extra_hosts: self.add_host.clone(),
            credentials: Arc::new(credentials),
            shm_size: self.shm_size,
            ulimits: self.ulimit.clone(),
            allows_host_network: self.allow.iter().any(|right| right == "network.host"),
            allows_insecure: self.allow.iter().any(|right| right == "security.insecure"),
            ..Settings::default()
        }
    }
}

fn format_of(exports: &[Export]) -> Format {
    exports.iter().filter_map(Export::format).find(|format| *format != Format::default()).unwrap_or_default()
}

fn read_context(
    options: &Options,
    store: &Store,
    inputs: &coracle_builder::Options,
    cancel: &Cancel,
) -> Result<(Context, Source)> {
    let stdin = Path::new("-");
    let path = options.context.as_path();
    let file = options.file.as_deref();
    let url = path.to_str().filter(|text| !path.exists() && Context::is_remote(text));
    let context = match url {
        Some(url) => Context::remote_with(&store.images, url, inputs, cancel)?,
        None if path == stdin => {
            ensure!(file != Some(stdin), "standard input cannot be both the build context and the Dockerfile");
            let spool = store.images.temporary("stdin");
            let mut content = spool.create_file()?;
            std::io::copy(&mut std::io::stdin(), &mut content).context("read standard input")?;
            Context::from_file(&store.images, &content)?
        }
        None => Context::dir(path)?,
    };
    let source = match file {
        Some(file) if file == stdin => Source::parse("Dockerfile", std::io::stdin())?,
        Some(file) if (url.is_none() && path != stdin) || file.is_absolute() => {
            Source::read(file, &file.strip_prefix(path).unwrap_or(file).display().to_string())?
        }
        _ => context.dockerfile(file)?,
    };
    Ok((context, source))
}

/// Resolves each `--build-context`. Returns what must exist during the build.
fn add_named_contexts(
    flags: &[String],
    store: &Store,
    inputs: &mut coracle_builder::Options,
    cancel: &Cancel,
) -> Result<Vec<Context>> {
    let mut contexts = Vec::new();
    for flag in flags {
        let (name, value) =
            flag.split_once('=').with_context(|| format!("--build-context {flag} is not NAME=VALUE"))?;
        if let Some(image) = value.strip_prefix("docker-image://") {
            inputs.named_contexts.insert(name.to_owned(), NamedContext::Image(image.to_owned()));
            continue;
        }
        let context = match value {
            _ if value.starts_with("oci-layout://") => {
                bail!("--build-context {name}: load the layout with `coracle load`, and name it as docker-image://NAME")
            }
            _ if Context::is_remote(value) => Context::remote_with(&store.images, value, inputs, cancel),
            _ => Context::dir(Path::new(value)),
        };
        let context = context.with_context(|| format!("--build-context {name}"))?;
        let dir = context.path().with_context(|| format!("--build-context {name}: the URL is not a tar archive"))?;
        inputs.named_contexts.insert(name.to_owned(), NamedContext::Dir(dir.to_owned()));
        contexts.push(context);
    }
    Ok(contexts)
}

/// Writes, stores and pushes the result.
fn deliver(options: &Options, store: &Store, outcome: Outcome, exports: &[Export], cancel: &Cancel) -> Result<()> {
    exports.iter().try_for_each(|export| export.write_files(&outcome.draft.tree()))?;
    let images = exports.iter().filter_map(|export| match export {
        Export::Image { names, pushes, file, .. } => Some((names, *pushes, file)),
        _ => None,
    });
    let mut tags: Vec<Reference> = Vec::new();
    for name in images.clone().flat_map(|(names, ..)| names) {
        tags.extend(Some(name.clone()).filter(|name| !tags.contains(name)));
    }
    let image = images.clone().next().map(|_| outcome.finish(&tags)).transpose()?;
    write_metadata(options, image.as_ref(), &tags)?;
    let Some(image) = image else { return Ok(()) };
    let output = if exports.iter().any(Export::uses_stdout) { Output::Stderr } else { Output::Stdout };
    report(options, store, &image, &tags, output)?;
    for (names, pushes, file) in images {
        if let Some(file) = file {
            export::write_archive(file, |output| Ok(store.images.save(&[(image.clone(), names.clone())], output)?))?;
        }
        for name in names.iter().filter(|_| pushes) {
            let push = async {
                let credentials = Login::default().credentials(&name.to_string()).await?;
                options.progress_output().line(&format!("The push refers to repository [{}]", name.name()));
                push_tag(&store.images, name, &credentials, options.progress_output()).await
            };
            // A push that compresses layers has a manifest of its own.
            let manifest = cancel.block_on(&Handle::current(), push)??;
            if manifest != image.manifest {
                write_metadata(options, Some(&ImageRecord { manifest, ..image.clone() }), &tags)?;
            }
        }
    }
    Ok(())
}

fn write_metadata(options: &Options, image: Option<&ImageRecord>, tags: &[Reference]) -> Result<()> {
    let Some(path) = &options.metadata_file else { return Ok(()) };
    let names: Vec<_> = tags.iter().map(ToString::to_string).collect();
    let metadata = image.map_or(json!({}), |image| {
        json!({"containerimage.config.digest": image.id, "containerimage.digest": image.manifest, "image.name": names.join(",")})
    });
    std::fs::write(path, metadata.to_string()).with_context(|| format!("write {}", path.display()))
}

fn report(options: &Options, store: &Store, image: &ImageRecord, tags: &[Reference], output: Output) -> Result<()> {
    if let Some(path) = &options.iidfile {
        std::fs::write(path, image.id.as_str()).with_context(|| format!("write {}", path.display()))?;
    }
    if options.quiet {
        output.line(image.id.as_str());
        return Ok(());
    }
    output.line(&format!("Successfully built {}", short_id(&image.id)));
    tags.iter().for_each(|tag| output.line(&format!("Successfully tagged {}", tag.familiar())));
    let cluster = options.registries.location.data_dir(true)?;
    let is_for_pods = cluster.exists() && !options.push && options.output.is_empty();
    let worker = coracle_bootstrap::load_settings(&store.data_dir).ok().filter(|settings| settings.server.is_some());
    if let Some((tag, worker)) = tags.first().zip(worker).filter(|_| is_for_pods) {
        let command =
            format!("coracle image fetch --id {} {} {}", short_id(&image.id), worker.node_name, tag.familiar());
        complain!("Note: this node is a worker. For pods on other nodes, run `{command}` on a control plane.");
    }
    if let Some(tag) = tags.first().filter(|_| is_for_pods && tags.iter().all(|it| it.target() == "latest")) {
        complain!(
            "Note: pods always pull a :latest image from its registry. To run {} as built here, set \
             imagePullPolicy: IfNotPresent or use another tag.",
            tag.familiar()
        );
    }
    if !options.push && options.output.is_empty() && !tags.is_empty() {
        let stale = notes::stale_workloads(&cluster, &options.registries.location, image, tags);
        let other = notes::other_cluster(&store.data_dir).or_else(|| notes::other_owner(&store.data_dir, &cluster));
        let notes = other.into_iter().chain(Handle::current().block_on(stale));
        notes.for_each(|note| complain!("Note: {note}"));
    }
    Ok(())
}
