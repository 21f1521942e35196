//! The calls that make up a build.
//!
//! `Control/Solve` lasts for the whole build, and `Control/Status` streams its progress. If the first names no frontend, the
//! client drives the build: it calls `LLBBridge/Solve`, and then `Return` with the result to export.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use coracle_builder::Outcome;
use coracle_grpc::Status;
use coracle_image::Digest;
use coracle_tasks::locked;
use futures::StreamExt as _;
use prost::Message as _;
use tokio::sync::{mpsc, watch};

use crate::build::Build;
use crate::messages::Attributes;
use crate::messages::control::{SolveRequest, SolveResponse, StatusResponse};
use crate::messages::gateway::{self, Definition, Input, Op, OpMetadata, Ref, ReturnRequest, Solved, SourceOp};
use crate::server::{Caller, Reply, on_thread, reply};
use crate::{ARRIVAL_TIME_MAX, Export, Request};

/// How many builds and results a connection keeps. Those that have ended make room, the oldest first.
pub(crate) const BUILDS_MAX: usize = 512;
const HANDLE_PREFIX: &str = "coracle://";

/// The builds of one connection.
#[derive(Default)]
pub(crate) struct Builds {
    jobs: watch::Sender<Vec<Arc<Job>>>,
    /// By their handles. They outlive their builds, because bake may pass one to a target that starts later.
    results: Mutex<VecDeque<(String, Outcome)>>,
}

struct Job {
    request: SolveRequest,
    build: Build,
    updates: Mutex<Option<mpsc::Receiver<StatusResponse>>>,
    returned: mpsc::Sender<ReturnRequest>,
}

pub(crate) async fn solve(caller: Caller, request: SolveRequest) -> Reply<SolveResponse> {
    let (build, updates) = Build::new(caller.host.clone(), &request.session).map_err(invalid)?;
    let _end = build.end_on_drop();
    let (returned, mut returns) = mpsc::channel(1);
    let job = Arc::new(Job { request, build, updates: Mutex::new(Some(updates)), returned });
    caller.builds.add(job.clone())?;

    let request = &job.request;
    check(request)?;
    let exports = Export::all_of(request).map_err(invalid)?;
    let outcome = if request.frontend.is_empty() {
        match returns.recv().await.unwrap_or_default() {
            ReturnRequest { error: Some(error), .. } => {
                return Err(Status::new(error.code.max(1).into(), error.message));
            }
            ReturnRequest { result: Some(Solved { reference: Some(Ref { id, .. }) }), .. } if !id.is_empty() => {
                caller.builds.result(&id)?
            }
            // That is how buildx asks for the capabilities.
            _ => return reply(SolveResponse::default()),
        }
    } else {
        execute(&caller, job.clone(), &request.frontend, &request.attributes, &request.inputs).await?
    };

    reply(SolveResponse { exported: on_thread(move || job.build.export(&outcome, &exports)).await? })
}

pub(crate) async fn status(caller: Caller, id: String) -> Reply<StatusResponse> {
    let job = caller.builds.find(&id).await?;
    let mut updates = locked(&job.updates).take().ok_or_else(|| Status::already_exists("the progress has a reader"))?;
    Ok(futures::stream::poll_fn(move |ctx| updates.poll_recv(ctx)).map(Ok).boxed())
}

pub(crate) async fn solve_for_client(caller: Caller, request: gateway::SolveRequest) -> Reply<gateway::SolveResponse> {
    let job = caller.builds.find(&caller.build_id).await?;
    check(&job.request)?;
    if request.frontend.is_empty() {
        return Err(raw_llb());
    } else if !request.source_policies.is_empty() {
        return Err(policies());
    }

    let outcome = execute(&caller, job, &request.frontend, &request.attributes, &request.inputs).await?;
    let id = caller.builds.keep(outcome);
    let reference = Ref { definition: Some(definition_of(&id)), id };
    reply(gateway::SolveResponse { result: Some(Solved { reference: Some(reference) }) })
}

/// A result that exists is complete.
pub(crate) async fn evaluate(caller: Caller, id: String) -> Reply<()> {
    caller.builds.result(&id).and_then(|_| reply(()))
}

pub(crate) async fn take_result(caller: Caller, request: ReturnRequest) -> Reply<()> {
    // If the build has ended, its own call has said why.
    caller.builds.find(&caller.build_id).await?.returned.try_send(request).ok();
    reply(())
}

async fn execute(
    caller: &Caller,
    job: Arc<Job>,
    frontend: &str,
    attributes: &Attributes,
    inputs: &BTreeMap<String, Definition>,
) -> Result<Outcome, Status> {
    let mut request = Request::parse(frontend, attributes, &job.request.entitlements).map_err(invalid)?;
    for (name, definition) in inputs {
        let handle = handle_in(definition).ok_or_else(raw_llb)?;
        request.inputs.insert(name.clone(), caller.builds.result(&handle)?.draft);
    }

    job.request.cache.iter().for_each(|cache| request.set_cache(cache));
    on_thread(move || job.build.execute(request)).await
}

impl Builds {
    fn add(&self, job: Arc<Job>) -> Result<(), Status> {
        let is_added = self.jobs.send_if_modified(|jobs| {
            if jobs.len() == BUILDS_MAX {
                let Some(ended) = jobs.iter().position(|job| job.returned.is_closed()) else { return false };
                jobs.remove(ended);
            }
            jobs.push(job);
            true
        });
        is_added
            .then_some(())
            .ok_or_else(|| Status::resource_exhausted(format!("more than {BUILDS_MAX} builds at once")))
    }

    async fn find(&self, id: &str) -> Result<Arc<Job>, Status> {
        let find = |jobs: &Vec<Arc<Job>>| jobs.iter().rfind(|job| job.request.id == id).cloned();
        let mut jobs = self.jobs.subscribe();
        let arrived = tokio::time::timeout(ARRIVAL_TIME_MAX, jobs.wait_for(|jobs| find(jobs).is_some())).await;
        arrived
            .ok()
            .and_then(|jobs| find(&*jobs.ok()?))
            .ok_or_else(|| Status::not_found(format!("no such build: {id}")))
    }

    /// Returns the result's handle.
    fn keep(&self, outcome: Outcome) -> String {
        let handle = format!("{HANDLE_PREFIX}{}", uuid::Uuid::new_v4());
        let mut results = locked(&self.results);
        results.push_front((handle.clone(), outcome));
        results.truncate(BUILDS_MAX);
        handle
    }

    fn result(&self, handle: &str) -> Result<Outcome, Status> {
        let found = locked(&self.results).iter().find(|(own, _)| own == handle).map(|(_, outcome)| outcome.clone());
        found.ok_or_else(|| Status::not_found(format!("no such result: {handle}")))
    }
}

fn check(request: &SolveRequest) -> Result<(), Status> {
    if request.definition.is_some() {
        Err(raw_llb())
    } else if !request.source_policy.is_empty() || !request.source_policy_session.is_empty() || request.proxies_network
    {
        Err(policies())
    } else {
        Ok(())
    }
}

/// Returns LLB that has a result as its only source. Clients pass it on without looking at the source.
fn definition_of(handle: &str) -> Definition {
    let source = Op { inputs: Vec::new(), source: Some(SourceOp { identifier: handle.to_owned() }) }.encode_to_vec();
    let digest = Digest::of(&source).to_string();
    let end = Op { inputs: vec![Input { digest: digest.clone() }], source: None }.encode_to_vec();

    // Empty metadata would not be sent, and clients need an entry.
    let description = [("llb.customname".to_owned(), handle.to_owned())].into();
    Definition { ops: vec![source, end], metadata: [(digest, OpMetadata { description })].into() }
}

/// Reverses [`definition_of`]. Returns `None` for any other LLB.
fn handle_in(definition: &Definition) -> Option<String> {
    let [source, _] = definition.ops.as_slice() else { return None };
    Some(Op::decode(source.as_slice()).ok()?.source?.identifier).filter(|handle| handle.starts_with(HANDLE_PREFIX))
}

fn raw_llb() -> Status {
    Status::unknown(
        "raw LLB is not supported by Coracle, which builds only Dockerfiles: download a remote Dockerfile or bake file first",
    )
}

fn policies() -> Status {
    Status::unknown("source policies are not supported by Coracle")
}

fn invalid(error: anyhow::Error) -> Status {
    Status::unknown(format!("{error:#}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_llb_is_not_taken_for_a_build_that_the_client_drives() {
        assert!(check(&SolveRequest::default()).is_ok());
        assert!(check(&SolveRequest { definition: Some(Definition::default()), ..SolveRequest::default() }).is_err());
    }

    #[test]
    fn only_an_unchanged_result_is_an_input() {
        let mut definition = definition_of("coracle://a");
        assert_eq!(handle_in(&definition).as_deref(), Some("coracle://a"));

        definition.ops.insert(1, Vec::new());
        assert_eq!(handle_in(&definition), None);
        assert_eq!(handle_in(&definition_of("git://example.com/a")), None);
    }
}
