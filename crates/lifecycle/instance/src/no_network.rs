//! A pod network that does nothing.

use async_trait::async_trait;
use coracle_cri::{NotReady, PodNetwork, PodNetworkRequest, PodNetworkStatus};

/// The network of a runtime that starts no pods.
pub struct NoNetwork;

#[async_trait]
impl PodNetwork for NoNetwork {
    async fn ready(&self) -> std::result::Result<(), NotReady> {
        Err(NotReady("pods run on another runtime".to_owned()))
    }

    async fn setup(&self, _: &PodNetworkRequest) -> coracle_cri::Result<PodNetworkStatus> {
        Err(coracle_cri::Error::FailedPrecondition("pods run on another runtime".to_owned()))
    }

    async fn teardown(&self, _: &PodNetworkRequest) -> coracle_cri::Result<()> {
        Ok(())
    }

    async fn reconcile(&self, _: &[PodNetworkRequest]) -> coracle_cri::Result<()> {
        Ok(())
    }

    async fn set_pod_cidr(&self, _: &str) -> coracle_cri::Result<()> {
        Ok(())
    }
}
