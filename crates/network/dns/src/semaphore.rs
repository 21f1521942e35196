//! A fair semaphore: no client holds more permits than remain for all others.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

#[derive(Clone)]
pub(crate) struct FairSemaphore(Arc<Mutex<State>>);

struct State {
    free: usize,
    taken: HashMap<IpAddr, usize>,
}

/// Released on drop.
pub(crate) struct Permit {
    semaphore: FairSemaphore,
    client: IpAddr,
}

impl FairSemaphore {
    pub(crate) fn new(count: usize) -> FairSemaphore {
        FairSemaphore(Arc::new(Mutex::new(State { free: count, taken: HashMap::new() })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns `None` when the client already has its share.
    pub(crate) fn take(&self, client: IpAddr) -> Option<Permit> {
        let client = client.to_canonical();
        let mut state = self.state();
        let held = state.taken.get(&client).copied().unwrap_or(0);
        if held >= state.free {
            return None;
        }
        state.free -= 1;
        state.taken.insert(client, held + 1);
        Some(Permit { semaphore: self.clone(), client })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.semaphore.state();
        state.free += 1;
        match state.taken.get_mut(&self.client) {
            Some(held) if *held > 1 => *held -= 1,
            _ => {
                state.taken.remove(&self.client);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_client_takes_every_permit() {
        let semaphore = FairSemaphore::new(12);
        let take = |last: u8| -> Vec<Permit> {
            std::iter::from_fn(|| semaphore.take(IpAddr::from([10, 244, 0, last]))).collect()
        };
        let first = take(1);
        assert_eq!(first.len(), 6);
        let second = take(2);
        assert_eq!((second.len(), take(3).len()), (3, 2));
        drop((first, second));
        assert_eq!(take(3).len(), 6);
        assert!(semaphore.state().taken.is_empty());
    }
}
