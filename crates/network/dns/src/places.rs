//! Places that clients share: nobody has more than are left for all others.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

#[derive(Clone)]
pub(crate) struct Places(Arc<Mutex<State>>);

struct State {
    free: usize,
    taken: HashMap<IpAddr, usize>,
}

/// Is given back when it is dropped.
pub(crate) struct Place {
    places: Places,
    client: IpAddr,
}

impl Places {
    pub(crate) fn new(count: usize) -> Places {
        Places(Arc::new(Mutex::new(State { free: count, taken: HashMap::new() })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `None` when the client has its share already.
    pub(crate) fn take(&self, client: IpAddr) -> Option<Place> {
        let client = client.to_canonical();
        let mut state = self.state();
        let own = state.taken.get(&client).copied().unwrap_or(0);
        if own >= state.free {
            return None;
        }
        state.free -= 1;
        state.taken.insert(client, own + 1);
        Some(Place { places: self.clone(), client })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut state = self.places.state();
        state.free += 1;
        match state.taken.get_mut(&self.client) {
            Some(own) if *own > 1 => *own -= 1,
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
    fn nobody_takes_all() {
        let places = Places::new(12);
        let take =
            |last: u8| -> Vec<Place> { std::iter::from_fn(|| places.take(IpAddr::from([10, 244, 0, last]))).collect() };
        let first = take(1);
        assert_eq!(first.len(), 6);
        let second = take(2);
        assert_eq!((second.len(), take(3).len()), (3, 2));
        drop((first, second));
        assert_eq!(take(3).len(), 6);
        assert!(places.state().taken.is_empty());
    }
}
