//! A budget of bytes that is passed as a value.

use crate::Fault;

/// The bytes that some work may produce. Once a charge has failed, all later ones fail too.
#[derive(Debug, Clone)]
pub struct Allowance {
    bytes_max: usize,
    used: usize,
}

impl Allowance {
    /// Allows `bytes_max` in all.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, used: 0 }
    }

    /// Charges for bytes that are about to be produced, to the thread's meter too. Fails beyond the limit.
    pub fn take(&mut self, bytes: usize) -> Result<(), Fault> {
        self.used = self.used.saturating_add(bytes);
        if self.used > self.bytes_max {
            return Err(Fault::Bytes(self.bytes_max as u64));
        }
        crate::produce(bytes);
        Ok(())
    }
}
