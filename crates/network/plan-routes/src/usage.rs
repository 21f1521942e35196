//! Counts the memory that the routes of one namespace keep in a proxy.

use std::sync::Arc;

use foldhash::HashMap;

#[derive(Clone, Default)]
pub(crate) struct Usage {
    /// Of what each object has for itself.
    pub own_bytes: usize,
    shared_bytes: usize,
    /// The number of uses and the bytes of what exists once for all objects: compiled expressions and watches.
    shared: HashMap<Arc<str>, (usize, usize)>,
}

impl Usage {
    pub fn bytes(&self) -> usize {
        self.own_bytes + self.shared_bytes
    }

    /// Adds a use of something shared, and returns the key that releases it. `None` if it is new and does not fit.
    pub fn share(&mut self, key: &str, bytes: usize, bytes_max: usize) -> Option<Arc<str>> {
        let key = match self.shared.get_key_value(key) {
            Some((key, _)) => key.clone(),
            None if self.bytes() + bytes > bytes_max => return None,
            None => {
                self.shared_bytes += bytes;
                key.into()
            }
        };
        self.shared.entry(key.clone()).or_insert((0, bytes)).0 += 1;
        Some(key)
    }

    pub fn release(&mut self, own_bytes: usize, shared: &[Arc<str>]) {
        self.own_bytes = self.own_bytes.saturating_sub(own_bytes);
        for key in shared {
            let Some((uses, bytes)) = self.shared.get_mut(key) else { continue };
            *uses -= 1;
            if *uses == 0 {
                self.shared_bytes -= *bytes;
                self.shared.remove(key);
            }
        }
    }
}
