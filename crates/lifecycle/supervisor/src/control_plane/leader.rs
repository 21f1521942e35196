//! Runs the scheduler or the controllers while this process is their leader.

use coracle_client::Client;
use coracle_driver::LeaderElection;
use tokio::task::{JoinError, JoinHandle};
use tokio_util::sync::CancellationToken;

/// Calls `start` at the beginning of each term, with a token that is cancelled at its end. After losing the Lease, the
/// process becomes a candidate again. Without an election there is one term, until `stop`.
pub(crate) async fn run(
    election: Option<LeaderElection>,
    client: Client,
    stop: CancellationToken,
    start: impl Fn(CancellationToken) -> JoinHandle<()>,
) -> Result<(), JoinError> {
    let Some(election) = election else { return start(stop).await };
    while let Some(leadership) = election.acquire(&client, &stop).await {
        let result = start(leadership.token().clone()).await;
        leadership.release().await;
        result?;
    }
    Ok(())
}
