//! Derives events from the differences between lists. Source: the kubelet's generic PLEG.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_cri::{ContainerState, Result, RuntimeEvent, SandboxState};

use super::RemoteRuntime;
use crate::convert::state::{decode_container_state, decode_sandbox_state};

const RELIST_INTERVAL: Duration = Duration::from_secs(1);
/// Changes within this time lead to one relist.
const DEBOUNCE: Duration = Duration::from_millis(50);
/// Delay before the runtime's event stream is opened again.
const SUBSCRIBE_DELAY: Duration = Duration::from_secs(30);

/// The states in the runtime at one time, by ID.
#[derive(Default)]
struct Listing {
    /// With the pod's UID.
    sandboxes: BTreeMap<String, (SandboxState, String)>,
    /// With the sandbox's ID.
    containers: BTreeMap<String, (ContainerState, String)>,
}

impl RemoteRuntime {
    /// Lists the runtime every second, and whenever it reports a change, and sends the differences as events. After a
    /// failure it sends [`RuntimeEvent::Lagged`] once the runtime is back.
    #[coracle_tasks::boxed]
    pub async fn relist(&self) {
        tokio::join!(self.compare_lists(), self.follow_event_stream());
    }

    async fn compare_lists(&self) {
        let mut last = Listing::default();
        let mut is_down = false;
        loop {
            match self.listing().await {
                Ok(latest) => {
                    let resumed = std::mem::take(&mut is_down).then_some(RuntimeEvent::Lagged);
                    if resumed.is_some() {
                        tracing::info!("the container runtime is back");
                    }
                    for event in differences(&last, &latest).into_iter().chain(resumed) {
                        // Fails only if there are no subscribers.
                        self.events.send(event).ok();
                    }
                    last = latest;
                }
                Err(error) if !std::mem::replace(&mut is_down, true) => {
                    tracing::warn!(%error, "failed to list the containers of the runtime; retrying");
                }
                Err(_) => {}
            }
            tokio::time::sleep(DEBOUNCE).await;
            tokio::time::timeout(RELIST_INTERVAL, self.changed.notified()).await.ok();
        }
    }

    /// The stream only shortens the delay: not every runtime has it, and it may lose events.
    async fn follow_event_stream(&self) {
        loop {
            if let Ok(connection) = self.runtime.connect().await {
                let request = Box::pin(futures::stream::iter([()]));
                let events = connection.streaming::<(), ()>("/runtime.v1.RuntimeService/GetContainerEvents", request);
                let followed = async {
                    let mut events = events.await?;
                    while events.message().await?.is_some() {
                        self.changed.notify_one();
                    }
                    Ok::<_, coracle_grpc::Status>(())
                };
                // containerd logs an error for each attempt.
                if followed.await.is_err_and(|status| status.code() == coracle_grpc::Code::Unimplemented) {
                    return;
                }
            }
            tokio::time::sleep(SUBSCRIBE_DELAY).await;
        }
    }

    async fn listing(&self) -> Result<Listing> {
        // Containers come first, so that the sandbox of each is known.
        let containers = self.container_items().await?.into_iter();
        let containers = containers.map(|item| (item.id, (decode_container_state(item.state), item.pod_sandbox_id)));
        let sandboxes = self.sandbox_items().await?.into_iter();
        let sandboxes =
            sandboxes.map(|item| (item.id, (decode_sandbox_state(item.state), item.metadata.unwrap_or_default().uid)));
        Ok(Listing { containers: containers.collect(), sandboxes: sandboxes.collect() })
    }
}

/// Returns the ID and owner of each entry that differs, and its new state unless it is gone.
fn changes<S: Copy + PartialEq>(
    old: &BTreeMap<String, (S, String)>,
    new: &BTreeMap<String, (S, String)>,
) -> Vec<(String, String, Option<S>)> {
    let changed = new.iter().filter(|(id, entry)| old.get(*id) != Some(entry));
    let changed = changed.map(|(id, (state, owner))| (id.clone(), owner.clone(), Some(*state)));
    let gone = old.iter().filter(|(id, _)| !new.contains_key(*id));
    changed.chain(gone.map(|(id, (_, owner))| (id.clone(), owner.clone(), None))).collect()
}

fn differences(old: &Listing, new: &Listing) -> Vec<RuntimeEvent> {
    let sandboxes =
        changes(&old.sandboxes, &new.sandboxes).into_iter().map(|(sandbox_id, pod_uid, state)| match state {
            Some(SandboxState::Ready) => RuntimeEvent::SandboxStarted { sandbox_id, pod_uid },
            _ => RuntimeEvent::SandboxStopped { sandbox_id, pod_uid },
        });
    let containers =
        changes(&old.containers, &new.containers).into_iter().filter_map(|(container_id, sandbox_id, state)| {
            let pod_uid = new.sandboxes.get(&sandbox_id).or(old.sandboxes.get(&sandbox_id))?.1.clone();
            Some(match state {
                // A container that was only created is reported too: its creation may have timed out.
                Some(ContainerState::Created | ContainerState::Running) => {
                    RuntimeEvent::ContainerStarted { container_id, sandbox_id, pod_uid }
                }
                Some(_) => RuntimeEvent::ContainerExited { container_id, sandbox_id, pod_uid },
                None => RuntimeEvent::ContainerRemoved { container_id, sandbox_id, pod_uid },
            })
        });
    sandboxes.chain(containers).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_each_change_once() {
        let listing = |state| Listing {
            sandboxes: [("s".to_owned(), (SandboxState::Ready, "u".to_owned()))].into(),
            containers: [("c".to_owned(), (state, "s".to_owned()))].into(),
        };
        let none = Listing::default();
        let running = listing(ContainerState::Running);
        let exited = listing(ContainerState::Exited);
        let names = |old, new| {
            let events = differences(old, new).into_iter().map(|event| format!("{event:?}"));
            let events: Vec<String> = events.inspect(|event| assert!(event.contains(r#"pod_uid: "u""#))).collect();
            events.iter().filter_map(|event| event.split(' ').next()).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(names(&none, &running), "SandboxStarted ContainerStarted");
        assert_eq!(names(&running, &running), "");
        assert_eq!(names(&running, &exited), "ContainerExited");
        assert_eq!(names(&exited, &none), "SandboxStopped ContainerRemoved");
    }
}
