//! Uses kube-rs as operators do: a controller with a finalizer, and pod streams. Run `cargo build` first.

#![allow(clippy::print_stdout, clippy::print_stderr)]
#![allow(clippy::disallowed_methods)]

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle_testkit::{Cluster, Options, busybox_files, coracle_binary, write_layout};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use k8s_openapi::serde_json::{from_value, json};
use kube::api::{
    ApiResource, AttachParams, DeleteParams, DynamicObject, EvictParams, ListParams, LogParams, Patch, PatchParams,
    PostParams,
};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::runtime::controller::{Action, Controller};
use kube::runtime::wait::{await_condition, conditions};
use kube::runtime::{finalizer, watcher};
use kube::{Api, Client, Config, Resource as _, ResourceExt as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const SOON: Duration = Duration::from_secs(180);
const IMAGE: &str = "images.test/busybox:1.0";
const DEFINITION: &str = "apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: notes.rust.example.com}
spec:
  group: rust.example.com
  scope: Namespaced
  names: {plural: notes, kind: Note}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          text: {type: string, maxLength: 10}
          status: {type: object, properties: {observedGeneration: {type: integer}}}
";

#[test]
fn operator_and_streams() {
    let binary = coracle_binary().into();
    let pod_cidr = "10.239.0.0/24".to_owned();
    let service_cidr = "10.111.0.0/16".to_owned();
    let cluster = Cluster::start(Options { binary, pod_cidr, service_cidr, ..Options::default() }).expect("a cluster");
    let layout = write_layout(&cluster.scratch().join("image"), IMAGE, &busybox_files().expect("busybox"));
    cluster.load_image(&layout.expect("layout")).expect("load");
    let kubectl = cluster.kubectl("default");
    kubectl.wait("serviceaccount/default", ".metadata.name", "default", SOON);
    kubectl.apply(DEFINITION);
    let _ = kubectl.ok(&["wait", "--for=condition=Established", "crd/notes.rust.example.com"]);
    let all = async {
        let file = Kubeconfig::read_from(&kubectl.kubeconfig)?;
        let mut config = Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await?;
        config.default_namespace.clone_from(&kubectl.namespace);
        config.proxy_url = None;
        let client = Client::try_from(config)?;
        tokio::time::timeout(SOON, operate(&client)).await.context("the operator")??;
        tokio::time::timeout(SOON, use_a_pod(&client, IMAGE)).await.context("the pod")?
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(all).expect("kube-rs");
    let _ = kubectl.ok(&["delete", "crd/notes.rust.example.com"]);
}

/// Maintains a ConfigMap with the text of each note.
struct Operator {
    kind: ApiResource,
    notes: Api<DynamicObject>,
    maps: Api<ConfigMap>,
}

impl Operator {
    async fn reconcile(note: Arc<DynamicObject>, this: Arc<Self>) -> Result<Action, finalizer::Error<kube::Error>> {
        finalizer(&this.notes, "rust.example.com/copy", note, async |event| {
            if let finalizer::Event::Apply(note) = event {
                this.copy(&note).await?;
            }
            Ok(Action::await_change())
        })
        .await
    }

    async fn copy(&self, note: &DynamicObject) -> kube::Result<()> {
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"text": note.data["text"]},
            "metadata": {"name": note.name_any(), "ownerReferences": [note.controller_owner_ref(&self.kind)]}});
        self.maps.patch(&note.name_any(), &PatchParams::apply("operator").force(), &Patch::Apply(map)).await?;
        let status = json!({"status": {"observedGeneration": note.metadata.generation}});
        self.notes.patch_status(&note.name_any(), &PatchParams::default(), &Patch::Merge(status)).await.map(drop)
    }
}

async fn operate(client: &Client) -> Result<()> {
    let group = kube::discovery::group(client, "rust.example.com").await?;
    let (kind, _) = group.recommended_kind("Note").context("notes in discovery")?;
    let notes = Api::<DynamicObject>::default_namespaced_with(client.clone(), &kind);
    let maps = Api::<ConfigMap>::default_namespaced(client.clone());
    let write = async |text: &str| {
        let note = DynamicObject::new("one", &kind).data(json!({"text": text}));
        notes.patch("one", &PatchParams::apply("user"), &Patch::Apply(note)).await
    };
    let copied = async |text: &str| {
        let has_it =
            |map: Option<&ConfigMap>| map.and_then(|map| map.data.as_ref()).is_some_and(|data| data["text"] == text);
        await_condition(maps.clone(), "one", has_it).await
    };

    // Existing objects are delivered by a streaming list and by a paginated list.
    write("first").await?;
    let operator = Arc::new(Operator { kind: kind.clone(), notes: notes.clone(), maps: maps.clone() });
    let again = |_, error: &finalizer::Error<kube::Error>, _| {
        println!("the operator tries again: {error}");
        Action::requeue(Duration::from_secs(1))
    };
    let controller = Controller::new_with(notes.clone(), watcher::Config::default().streaming_lists(), kind.clone())
        .owns(maps.clone(), watcher::Config::default().page_size(1))
        .run(Operator::reconcile, again, operator);
    let controller = tokio::spawn(controller.for_each(async |_| ()));
    copied("first").await?;
    write("second").await?;
    let observed =
        |note: Option<&DynamicObject>| note.is_some_and(|note| note.data["status"]["observedGeneration"] == 2);
    await_condition(notes.clone(), "one", observed).await?;
    maps.delete("one", &DeleteParams::default()).await?;
    let map = copied("second").await?.and_then(|map| map.uid()).context("a new config map")?;

    let rejected = write("far too long a text").await;
    assert!(matches!(&rejected, Err(kube::Error::Api(status)) if status.code == 422), "{rejected:?}");
    let listed = notes.list_metadata(&ListParams::default()).await?;
    assert_eq!(listed.items[0].finalizers(), ["rust.example.com/copy"]);

    assert!(notes.delete("one", &DeleteParams::default()).await?.is_left(), "its finalizer keeps it at first");
    await_condition(maps, "one", conditions::is_deleted(&map)).await?;
    assert!(notes.get_opt("one").await?.is_none());
    controller.abort();
    Ok(())
}

async fn use_a_pod(client: &Client, image: &str) -> Result<()> {
    let pods = Api::<Pod>::default_namespaced(client.clone());
    let pod = json!({"metadata": {"name": "box"}, "spec": {"terminationGracePeriodSeconds": 0, "containers": [{
        "name": "main", "image": image, "readinessProbe": {"tcpSocket": {"port": 80}, "periodSeconds": 1},
        "command": ["sh", "-c", "echo hello; echo a page > /tmp/index.html; exec httpd -f -h /tmp"],
    }]}});
    let uid = pods.create(&PostParams::default(), &from_value(pod)?).await?.uid().context("a uid")?;
    let ready = |pod: Option<&Pod>| json!(pod)["status"]["containerStatuses"][0]["ready"] == true;
    await_condition(pods.clone(), "box", ready).await?;

    let mut command = pods.exec("box", ["sh", "-c", "cat; exit 3"], &AttachParams::default().stdin(true)).await?;
    let mut input = command.stdin().context("input")?;
    input.write_all(b"typed").await?;
    input.shutdown().await?;
    let mut output = String::new();
    command.stdout().context("output")?.read_to_string(&mut output).await?;
    assert_eq!(output, "typed");
    let status = command.take_status().context("a status")?.await;
    assert_eq!(json!(status)["details"]["causes"], json!([{"reason": "ExitCode", "message": "3"}]));

    let mut forwarder = pods.portforward("box", &[80]).await?;
    let mut connection = forwarder.take_stream(80).context("a connection")?;
    connection.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
    let mut page = String::new();
    connection.read_to_string(&mut page).await?;
    assert!(page.ends_with("a page\n"), "{page}");

    assert_eq!(pods.logs("box", &LogParams::default()).await?, "hello\n");
    pods.evict("box", &EvictParams::default()).await?;
    await_condition(pods, "box", conditions::is_deleted(&uid)).await?;
    Ok(())
}
