//! `debug`: an ephemeral container, a copy of a pod, or a pod on a node.

mod profile;

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::{DeleteParams, Patch};
use coracle_json::json;

use self::profile::Profile;
use crate::fields::{items_mut, merge, named, pairs, remove, set_some, variables, without_empty};
use crate::manifest::Files;
use crate::selection::Selection;
use crate::session::Session;
use crate::stream::StreamFlags;
use crate::target::{Target, patched};
use crate::write::WriteFlags;
use crate::{attach, pod};

#[derive(Debug, Args)]
pub struct Options {
    /// `POD` or `node/NAME`.
    pod: Vec<String>,
    /// Command of the container.
    #[arg(last = true)]
    command: Vec<String>,
    /// Manifest that names the pod or node.
    #[arg(long, short, value_name = "FILE")]
    filename: Vec<std::path::PathBuf>,
    /// Image of the container.
    #[arg(long)]
    image: Option<String>,
    /// Image pull policy.
    #[arg(long, value_name = "POLICY", value_parser = ["Always", "IfNotPresent", "Never"])]
    image_pull_policy: Option<String>,
    /// Name of the container. In a copy, an existing one is changed.
    #[arg(long, short)]
    container: Option<String>,
    /// Passes the command as arguments to the image's own.
    #[arg(long)]
    arguments_only: bool,
    /// Environment variables.
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',')]
    env: Vec<String>,
    /// The container whose processes an ephemeral container sees.
    #[arg(long, value_name = "CONTAINER", conflicts_with = "copy_to")]
    target: Option<String>,
    /// The container's privileges.
    #[arg(long, default_value = "general")]
    profile: Profile,
    /// File with further fields of the container.
    #[arg(long, value_name = "FILE")]
    custom: Option<std::path::PathBuf>,
    /// Attaches to the container [default: with --stdin].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    attach: Option<bool>,
    #[command(flatten)]
    stream: StreamFlags,
    #[command(flatten)]
    copy: CopyFlags,
}

#[derive(Debug, Args)]
struct CopyFlags {
    /// Makes a copy of the pod with this name.
    #[arg(long, value_name = "NAME")]
    copy_to: Option<String>,
    /// Deletes the original.
    #[arg(long, requires = "copy_to")]
    replace: bool,
    /// Runs the copy on the original's node.
    #[arg(long, requires = "copy_to")]
    same_node: bool,
    /// Changes images of the copy; `*` is every container.
    #[arg(long, value_name = "CONTAINER=IMAGE", value_delimiter = ',', requires = "copy_to")]
    set_image: Vec<String>,
    /// Whether the containers of the copy see each other's processes [default: true].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    share_processes: Option<bool>,
    /// Keeps the labels in the copy.
    #[arg(long)]
    keep_labels: bool,
    /// Keeps the annotations in the copy.
    #[arg(long)]
    keep_annotations: bool,
    /// Keeps the liveness probes in the copy.
    #[arg(long)]
    keep_liveness: bool,
    /// Keeps the readiness probes in the copy.
    #[arg(long)]
    keep_readiness: bool,
    /// Keeps the startup probes in the copy.
    #[arg(long)]
    keep_startup: bool,
    /// With `=false`, the copy has no init containers.
    #[arg(long, default_value_t = true)]
    keep_init_containers: bool,
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    let attaches = options.attach.unwrap_or(options.stream.stdin);
    options.validate(attaches)?;
    if let Some(name) = &options.target {
        options.say(&format!("Targeting container {name:?}. If you don't see processes from this container it may be because the container runtime doesn't support this feature."));
    }

    let writer = WriteFlags::default().writer("kubectl")?;
    let selection = Selection::of(&Files { filename: options.filename.clone(), ..Files::default() }, "");
    for object in pod::objects(session, &options.pod, &selection).await? {
        let (pod, name) = match (object.kind(), &options.copy.copy_to) {
            ("Node", None) => options.on_node(object.name())?,
            ("Pod", Some(name)) => options.copied(&object, name)?,
            ("Pod", None) => options.with_ephemeral(&object)?,
            (kind, _) => bail!("\"{}, Kind={kind}\" not supported by debug", object.api_version()),
        };
        let pod = options.customized(pod, &name)?;
        if profile::has_unusable_privileges(&pod, &name) {
            eprintln!(
                "Warning: Non-root user is configured for the entire target Pod, and some capabilities granted by debug profile may not work. Please consider using \"--custom\" with a custom profile that specifies \"securityContext.runAsUser: 0\"."
            );
        }

        let stored = if pod.uid().is_empty() {
            writer.create_generated(session, pod).await?
        } else {
            let pods = session.discovery().await?.find("pods")?;
            let mut target =
                Target { subresource: "ephemeralcontainers".to_owned(), ..Target::new(session, pods, object.clone()) };
            writer.change(&mut target, pod).await?;
            target
        };
        if options.copy.replace {
            stored.api.delete(object.name(), &DeleteParams::uid(object.uid()).grace(0)).await?;
        }
        if attaches {
            options.wait_for_start(session, &stored.object, &name).await?;
            attach::join(session, &stored.object, &name, options.stream, Duration::MAX).await?;
        }
    }
    Ok(())
}

impl Options {
    fn validate(&self, attaches: bool) -> Result<()> {
        let has_container = self.image.is_some() || self.container.is_some();
        ensure!(
            !attaches || has_container,
            "you must specify --container or create a new container using --image in order to attach."
        );
        ensure!(
            self.image.is_some() || self.copy.copy_to.is_some(),
            "you must specify --image when not using --copy-to."
        );
        ensure!(
            self.image.is_some() || self.copy.set_image.len() + self.command.len() > 0,
            "you must specify --image, --set-image or command arguments."
        );
        ensure!(
            self.command.is_empty() || has_container,
            "you must specify an existing container or a new image when specifying args."
        );
        ensure!(self.pod.len() + self.filename.len() > 0, "NAME or filename is required for debug");
        ensure!(self.stream.stdin || !self.stream.tty, "-i/--stdin is required for containers with -t/--tty=true");
        Ok(())
    }

    /// The wait has no limit, so it says what keeps the container from starting.
    async fn wait_for_start(&self, session: &Session, pod: &Value, container: &str) -> Result<()> {
        let mut last = String::new();
        let mut has_started = |status: &Value| {
            let message = status.str_at(&["state", "waiting", "message"]);
            if !self.stream.quiet && !message.is_empty() && message != last {
                eprintln!("Warning: container {container}: {}", crate::output::escape_control(message));
                message.clone_into(&mut last);
            }
            attach::has_started(status)
        };
        attach::wait_for_status(session, pod, container, Duration::MAX, &mut has_started).await.map(drop)
    }

    fn say(&self, text: &str) {
        if !self.stream.quiet {
            println!("{text}");
        }
    }

    fn container_name(&self) -> String {
        self.container.clone().unwrap_or_else(|| {
            let name = format!("debugger-{}", random_suffix());
            self.say(&format!("Defaulting debug container name to {name}."));
            name
        })
    }

    /// Returns `container` with what the flags say.
    fn configured(&self, mut container: Value, is_on_node: bool) -> Result<Value> {
        if !self.command.is_empty() {
            remove(&mut container, "args");
            container[if self.arguments_only { "args" } else { "command" }] = json!(&self.command);
        }
        merge(
            &mut container,
            &without_empty(
                json!({"image": &self.image, "imagePullPolicy": &self.image_pull_policy, "env": variables(&self.env)?}),
            ),
        );
        merge(
            &mut container,
            &json!({"stdin": self.stream.stdin.then_some(true), "tty": self.stream.tty.then_some(true)}),
        );
        self.profile.secure(&mut container, is_on_node);
        Ok(container)
    }

    fn with_ephemeral(&self, pod: &Value) -> Result<(Value, String)> {
        let name = self.container_name();
        ensure!(
            pod::containers(pod).all(|it| it["name"] != *name),
            "the pod {} has a container {name} already",
            pod.name()
        );
        let container =
            self.configured(without_empty(json!({"name": &name, "targetContainerName": &self.target})), false)?;

        let mut changed = pod.clone();
        changed["spec"]["ephemeralContainers"] =
            [pod["spec"]["ephemeralContainers"].items(), &[container]].concat().into();
        Ok((changed, name))
    }

    fn on_node(&self, node: &str) -> Result<(Value, String)> {
        let name = self.container.clone().unwrap_or_else(|| "debugger".to_owned());
        let mut pod = named("v1", "Pod", &format!("node-debugger-{node}-{}", random_suffix()));
        self.say(&format!("Creating debugging pod {} with container {name} on node {node}.", pod.name()));

        pod.set_meta("labels", json!({"app.kubernetes.io/managed-by": "kubectl-debug"}));
        let container = self.configured(json!({"name": &name}), true)?;
        pod["spec"] = json!({"containers": [container], "nodeName": node, "restartPolicy": "Never", "tolerations": [{"operator": "Exists"}]});
        self.profile.expose_node(&mut pod["spec"]);
        Ok((pod, name))
    }

    fn copied(&self, original: &Value, pod_name: &str) -> Result<(Value, String)> {
        let mut pod = named("v1", "Pod", pod_name);
        pod.set_meta("namespace", original.namespace());
        for field in ["labels", "annotations"] {
            set_some(&mut pod["metadata"], field, original["metadata"][field].clone());
        }
        pod["spec"] = original["spec"].clone();
        let spec = &mut pod["spec"];
        merge(
            spec,
            &json!({"ephemeralContainers": null, "nodeName": original["spec"].get("nodeName").filter(|_| self.copy.same_node)}),
        );
        if let Some(shares) = self.copy.share_processes {
            spec["shareProcessNamespace"] = shares.into();
        }
        let images = pairs("--set-image", &self.copy.set_image)?;
        for container in items_mut(spec, "containers") {
            let image = json!(images.get(container.str_at(&["name"])).or(images.get("*")));
            set_some(container, "image", image);
        }

        let existing = self.container.as_ref().and_then(|name| list_of(&pod, name));
        if existing.is_none() && self.image.is_none() {
            ensure!(!self.copy.set_image.is_empty(), "you must specify image when creating new container");
            return Ok((pod, String::new()));
        }
        let name = self.container_name();
        if existing.is_none() {
            pod["spec"]["containers"] = [pod["spec"]["containers"].items(), &[json!({"name": &name})]].concat().into();
        }
        for container in
            items_mut(&mut pod["spec"], existing.unwrap_or("containers")).iter_mut().filter(|it| it["name"] == *name)
        {
            *container = self.configured(container.take(), false)?;
        }
        self.profile.strip(&mut pod, &self.copy);
        Ok((pod, name))
    }

    fn customized(&self, pod: Value, name: &str) -> Result<Value> {
        let Some((path, list)) = self.custom.as_ref().zip(list_of(&pod, name)) else { return Ok(pod) };
        let fields = coracle_api_meta::yaml::all(&crate::manifest::read_file(path)?)?.pop().filter(Value::is_object);
        let mut fields =
            fields.with_context(|| format!("{} does not contain a valid container spec", path.display()))?;
        ensure!(
            ["name", "command", "image", "lifecycle", "volumeDevices"].iter().all(|field| fields[*field].is_null()),
            "name, command, image, lifecycle and volume devices are not modifiable via custom profile"
        );
        fields["name"] = name.into();
        patched(&pod, &Patch::Strategic(json!({"spec": {list: [fields]}})))
    }
}

/// Returns the field of the spec that holds a container.
fn list_of(pod: &Value, name: &str) -> Option<&'static str> {
    pod::CONTAINER_LISTS.into_iter().find(|list| pod["spec"][*list].items().iter().any(|it| it["name"] == name))
}

/// Source: the alphabet of `apimachinery/pkg/util/rand`.
fn random_suffix() -> String {
    const LETTERS: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    (0..5).map(|_| char::from(LETTERS[rand::random_range(..LETTERS.len())])).collect()
}
