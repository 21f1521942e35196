//! The publisher of the API server's ClusterTrustBundle, and the cleaner of PodCertificateRequests.

use coracle_api_meta::{Gate, ObjectKey};
use coracle_driver::{Planned, Queue, Request, enqueue_changes, enqueue_mapped};
use coracle_plan_controllers::{pod_certificates, trust_bundle};
use coracle_plan_core::Plan;
use k8s_openapi::api::certificates::v1::{ClusterTrustBundle, PodCertificateRequest};

use crate::{Context, Controller};

pub fn start(context: &Context) {
    context.start_when(Controller::TrustBundlePublisher, Gate::ClusterTrustBundle, start_publisher);
    context.start_when(Controller::PodCertificateCleaner, Gate::PodCertificateRequest, start_cleaner);
}

async fn start_publisher(mut context: Context) {
    if context.ca.borrow().roots_pem.is_empty() {
        return;
    }
    let bundles =
        context.add_informer::<ClusterTrustBundle>(&format!("spec.signerName={}", trust_bundle::SIGNER)).await;

    // One plan covers all bundles of the signer.
    let queue = Queue::new();
    enqueue_mapped(&context.tasks, &context.stop, &bundles, &queue, |_| vec![ObjectKey::default()]);
    context.on_ca_change({
        let queue = queue.clone();
        move || queue.add(ObjectKey::default())
    });
    queue.add(ObjectKey::default());

    let ca = context.ca.clone();
    let plan = move |_: &Request<ObjectKey>| trust_bundle::plan(&bundles.list(), &ca.borrow().roots_pem);
    let name = "kube-apiserver-serving-clustertrustbundle-publisher";
    context.spawn(Planned::new(name, context.executor(name), plan), &queue, 1);
}

async fn start_cleaner(mut context: Context) {
    let requests = context.add_informer::<PodCertificateRequest>("").await;
    let queue = Queue::new();
    enqueue_changes(&context.tasks, &context.stop, &requests, &queue);

    let plan = move |request: &Request<ObjectKey>| match requests.get_key(&request.key) {
        Some(found) => pod_certificates::plan(&found, request.now),
        None => Plan::nothing(),
    };
    let name = "podcertificaterequestcleaner";
    context.spawn(Planned::new(name, context.executor(name), plan), &queue, 1);
}
