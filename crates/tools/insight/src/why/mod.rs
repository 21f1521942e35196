//! `why`: follows an object to the cause of its trouble.
//!
//! Each object is examined alone, by pure code that reads a [`facts::View`] and names the objects that it depends on.
//! What the view lacks is recorded, `fetch` reads it, and the examination runs again. `chains` then joins the faults
//! into chains that end at a cause.

mod access;
mod acme;
mod arguments;
mod backend_tls;
mod built_in;
mod calls;
mod capabilities;
mod certificate;
mod chains;
mod cni;
mod container;
mod environment;
mod exam;
mod facts;
mod failing;
mod fetch;
mod fields;
mod gateway;
mod generic;
mod graph;
mod helpers;
mod image;
mod ingress;
mod job;
mod last_words;
mod listening;
mod mounts;
mod operator;
mod peers;
mod pending;
mod pod;
mod policy;
mod probes;
mod references;
mod report;
mod restart;
mod scaling;
mod secrets;
mod service;
mod shared;
mod similar;
mod stale;
mod storage;
mod survey;
mod trial;
mod units;
mod workload;

use anyhow::{Result, anyhow};
use coracle_client::Client;
use coracle_kubectl::{Discovery, Resource, kubectl_error};

use self::facts::View;
pub use self::failing::{Failing, FailingWork, failing_work};
pub(crate) use self::fetch::Inquiry;
pub use self::graph::{Graph, Link, Node, State};
pub use self::report::{Finding, Report, Subject, Verdict};
pub use self::restart::failing_until;
pub use self::survey::{Problem, Survey};
pub use self::trial::{Trial, try_new_pod};

/// Explains the state of an object, as far as the client may read the cluster. Fails if the object cannot be read.
pub async fn explain(
    client: &Client,
    discovery: &Discovery,
    resource: &Resource,
    namespace: &str,
    name: &str,
) -> Result<Report> {
    Inquiry { client, discovery, enters_pods: true }.explain(resource, namespace, name).await
}

/// Lists all that is wrong in a namespace, or else in the cluster, by root cause.
pub async fn survey(client: &Client, discovery: &Discovery, namespace: Option<&str>) -> Result<Survey> {
    Inquiry { client, discovery, enters_pods: true }.survey(namespace).await
}

/// Returns the application that an object is part of, from its entry points to its pods and volumes.
pub async fn graph(
    client: &Client,
    discovery: &Discovery,
    resource: &Resource,
    namespace: &str,
    name: &str,
) -> Result<Graph> {
    let subject = Subject::new(resource, namespace, name);
    let inquiry = Inquiry { client, discovery, enters_pods: true };
    Ok(Graph::of(&inquiry.gather(&|view: &View<'_>| graph::application(view, &subject)).await))
}

impl Inquiry<'_> {
    pub(crate) async fn explain(&self, resource: &Resource, namespace: &str, name: &str) -> Result<Report> {
        let subject = Subject::new(resource, namespace, name);
        let failure = match resource.api(self.client, namespace).get(name).await {
            Err(error) if !error.is_not_found() => return Err(kubectl_error(error)),
            result => result.err(),
        };
        let report = Report::of(&self.gather(&|view: &View<'_>| graph::with_entry_points(view, &subject)).await);
        let Some(error) = failure else { return Ok(report) };
        let hints: String = report.chain.iter().flat_map(|it| &it.details).map(|hint| format!("\n{hint}")).collect();
        Err(anyhow!("{}{hints}", kubectl_error(error)))
    }

    pub(crate) async fn survey(&self, namespace: Option<&str>) -> Result<Survey> {
        if let Some(name) = namespace {
            let found = self.discovery.find("namespaces")?.api(self.client, "").get(name).await;
            // A user may lack the right to read their own namespace.
            if let Some(error) = found.err().filter(|error| error.status().is_none_or(|status| status.code != 403)) {
                return Err(kubectl_error(error));
            }
        }

        let mut survey =
            Survey::of(&self.gather(&|view: &View<'_>| survey::members(view, namespace.unwrap_or_default())).await);
        if namespace.is_none() {
            survey.add_control_plane(&coracle_problems::ask_control_plane(self.client).await);
        }
        Ok(survey)
    }
}
