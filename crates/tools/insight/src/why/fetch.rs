//! Reads what the examinations ask for, until they ask for nothing more.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_api_meta::{ObjectExt as _, Value};
use coracle_api_types::Object as _;
use coracle_client::{Client, DynamicApi, Error, ListParams};
use coracle_kubectl::Discovery;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use super::exam::{Examination, Gap, examine};
use super::facts::{Answer, Facts, View, Want};
use super::last_words::{BYTES_READ, LINES_READ, last_words};
use super::{Subject, pending};
use crate::listener::speaks_tls;
use crate::{Listener, find_listener, snapshot};

const ROUNDS_MAX: usize = 60;
const PARALLEL_MAX: usize = 8;
const LISTENER_CHECKS_MAX: usize = 256;
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const LOG_TIMEOUT: Duration = Duration::from_secs(15);
const IMAGE_TIMEOUT: Duration = Duration::from_secs(5);
const METADATA: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";

/// A cluster to ask.
pub(crate) struct Inquiry<'a> {
    pub client: &'a Client,
    pub discovery: &'a Discovery,
    /// Whether to look for listeners in pods, which runs a command there or connects to them.
    pub enters_pods: bool,
}

/// The objects to start from.
#[derive(Default)]
pub(super) struct Roots {
    pub subjects: Vec<Subject>,
    /// Why there may be more.
    pub gaps: Vec<Gap>,
}

/// The examinations of the roots and of all that they depend on.
#[derive(Default)]
pub(super) struct Examined {
    pub roots: Roots,
    pub all: HashMap<Subject, Examination>,
}

type FindRoots<'a> = &'a (dyn Fn(&View<'_>) -> Roots + Sync);

impl Inquiry<'_> {
    pub(super) async fn gather(&self, roots: FindRoots<'_>) -> Examined {
        self.gather_if(roots, |_| true).await
    }

    /// Reads only objects. It asks no node, reads no log, and does not simulate the scheduler.
    pub(super) async fn gather_objects(&self, roots: FindRoots<'_>) -> Examined {
        self.gather_if(roots, |want| matches!(want, Want::List { .. } | Want::Object(_))).await
    }

    async fn gather_if(&self, roots: FindRoots<'_>, is_read: fn(&Want) -> bool) -> Examined {
        let mut facts = Facts { now: self.server_time().await, answers: HashMap::new() };
        let mut examined = Examined::default();
        let mut settled = HashSet::new();
        let mut checks = 0;
        for _ in 0..ROUNDS_MAX {
            let mut wants = examined.update(View::new(&facts, self.discovery), roots, &mut settled);
            wants.retain(is_read);
            // Examinations that lack objects may ask for more than they will need, so the costly steps wait.
            let step = |want: &Want| match want {
                Want::List { .. } => 0,
                Want::Object(_) | Want::Log { .. } | Want::Problems { .. } | Want::ImageId { .. } => 1,
                Want::Schedule(_) => 2,
                Want::Listener { .. } | Want::Tls { .. } => 3,
            };
            let Some(first) = wants.iter().map(step).min() else { break };
            let mut wants: Vec<Want> = wants.into_iter().filter(|want| step(want) == first).collect();
            if first == 3 {
                wants.truncate(LISTENER_CHECKS_MAX - checks);
                checks += wants.len();
            }
            let answers = match first {
                _ if wants.is_empty() => break,
                2 => self.schedule(&wants, &facts).await,
                _ => {
                    let reads: Vec<BoxFuture<'_, Answer>> =
                        wants.iter().map(|it| self.read(it, &facts).boxed()).collect();
                    futures::stream::iter(reads).buffered(PARALLEL_MAX).collect::<Vec<_>>().boxed().await
                }
            };
            facts.answers.extend(wants.into_iter().zip(answers));
        }
        examined
    }

    /// Ages are taken by the cluster's clock, because the caller's may differ from it.
    async fn server_time(&self) -> Timestamp {
        let request = http::Request::get("/version").body(Default::default());
        let response = match request {
            Ok(request) => self.client.send(request).await.ok(),
            Err(_) => None,
        };
        let date = response.as_ref().and_then(|response| response.headers().get(http::header::DATE)?.to_str().ok());
        date.and_then(|date| jiff::fmt::rfc2822::parse(date).ok()).map_or_else(Timestamp::now, |date| date.timestamp())
    }

    async fn read(&self, want: &Want, facts: &Facts) -> Answer {
        if let Want::Listener { pod, address, protocol } = want {
            return Answer::Listener(match self.pod(pod, facts).filter(|_| self.enters_pods) {
                Some(pod) => find_listener(self.client, pod, *address, protocol).await,
                None => Listener::Unknown("--read-only was given".to_owned()),
            });
        }
        if let Want::Tls { pod, port } = want {
            let Some(pod) = self.pod(pod, facts).filter(|_| self.enters_pods) else {
                return Answer::Failed("--read-only was given".to_owned());
            };
            let answer = speaks_tls(self.client, pod, *port).await;
            return answer.map_or_else(|error| Answer::Failed(format!("{error:#}")), Answer::Tls);
        }
        let limit = match want {
            Want::Log { .. } => LOG_TIMEOUT,
            Want::ImageId { .. } => IMAGE_TIMEOUT,
            _ => READ_TIMEOUT,
        };
        match tokio::time::timeout(limit, self.request(want)).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(error)) if error.is_not_found() && !matches!(want, Want::Log { .. }) => Answer::Objects(Vec::new()),
            Ok(Err(error)) => Answer::Failed(reason(&error)),
            Err(_) => Answer::Failed("no response".to_owned()),
        }
    }

    async fn request(&self, want: &Want) -> Result<Answer, Error> {
        let api = |resource: &str, namespace: &str| {
            let resource = self.discovery.find(resource).ok()?;
            Some(match namespace {
                "" => DynamicApi::all(self.client, &resource.gvr),
                _ => resource.api(self.client, namespace),
            })
        };
        let mut objects = match want {
            Want::Log { pod, container, previous } => {
                let path = format!("/api/v1/namespaces/{}/pods/{}/log", pod.namespace, pod.name);
                let query = format!("container={container}&previous={previous}&tailLines={LINES_READ}");
                let log = self.client.get(&format!("{path}?{query}&limitBytes={BYTES_READ}")).await?;
                return Ok(Answer::Text(last_words(&String::from_utf8_lossy(&log))));
            }
            Want::Problems { node } => {
                return Ok(Answer::Problems(coracle_problems::ask_node(self.client, node).await));
            }
            Want::ImageId { node, image } => {
                let image: String = form_urlencoded::byte_serialize(image.as_bytes()).collect();
                let offer = self.client.get(&format!("/api/v1/nodes/{node}/proxy/images/name?image={image}")).await?;
                return Ok(Answer::Text(coracle_json::from_slice::<Value>(&offer)?.str_at(&["id"]).to_owned()));
            }
            Want::Object(subject) => match api(&subject.resource, &subject.namespace) {
                Some(api) => vec![coracle_json::from_slice(&api.get(&subject.name).await?)?],
                None => Vec::new(),
            },
            Want::List { resource, namespace, only_metadata } => match api(resource, namespace) {
                Some(api) if *only_metadata => self.list_metadata(&api).await?,
                Some(api) => api.list(&ListParams::default()).await?,
                None => Vec::new(),
            },
            Want::Schedule(_) | Want::Listener { .. } | Want::Tls { .. } => Vec::new(),
        };
        if matches!(want, Want::List { .. }) {
            objects.iter_mut().for_each(|object: &mut Value| object.remove_meta("managedFields"));
        }
        objects.sort_by(|a, b| (a.namespace(), a.name()).cmp(&(b.namespace(), b.name())));
        Ok(Answer::Objects(objects))
    }

    /// Reads one page, which is enough for a hint.
    async fn list_metadata(&self, api: &DynamicApi) -> Result<Vec<Value>, Error> {
        let request = http::Request::get(format!("{}?limit=5000", api.path("", ""))).header("accept", METADATA);
        let request = request.body(Default::default()).map_err(|error| Error::Config(error.to_string()))?;
        Ok(coracle_json::from_slice::<Value>(&self.client.request(request).await?)?["items"].items().to_vec())
    }

    async fn schedule(&self, wants: &[Want], facts: &Facts) -> Vec<Answer> {
        let objects = match snapshot::load(self.client).await {
            Ok(objects) => objects,
            Err(error) => return wants.iter().map(|_| Answer::Failed(reason(&error))).collect(),
        };
        let simulation = snapshot::simulation(&objects);
        let explain = |want: &Want| {
            let Want::Schedule(subject) = want else { return None };
            let pod = self.pod(subject, facts)?;
            let explanation = simulation.explain(&Arc::new(Pod::from_value(pod).ok()?));
            let fault = Box::new(pending::describe(pod, &explanation, &objects));
            Some(Answer::Schedule(fault, pending::may_wait_for_volumes(&explanation)))
        };
        wants
            .iter()
            .map(|it| explain(it).unwrap_or_else(|| Answer::Failed("the pod is malformed".to_owned())))
            .collect()
    }

    fn pod<'a>(&'a self, subject: &Subject, facts: &'a Facts) -> Option<&'a Value> {
        View::new(facts, self.discovery).get(subject).ok().flatten()
    }
}

pub(super) fn reason(error: &Error) -> String {
    if error.status().is_some_and(|status| status.code == 403) { "no right".to_owned() } else { error.with_causes() }
}

impl Examined {
    /// Examines all that the roots lead to, apart from the `settled` objects, whose examinations lacked nothing.
    fn update(&mut self, view: View<'_>, roots: FindRoots<'_>, settled: &mut HashSet<Subject>) -> BTreeSet<Want> {
        self.roots = roots(&view);
        let mut queue = self.roots.subjects.clone();
        let mut earlier = std::mem::take(&mut self.all);
        while let Some(subject) = queue.pop() {
            if self.all.contains_key(&subject) {
                continue;
            }
            let misses = view.misses();
            let kept = earlier.remove(&subject).filter(|_| settled.contains(&subject));
            let examination = kept.unwrap_or_else(|| examine(&view, &subject));
            if view.misses() == misses {
                settled.insert(subject.clone());
            }
            queue.extend(examination.dependencies().cloned());
            self.all.insert(subject, examination);
        }
        view.into_wants()
    }
}
