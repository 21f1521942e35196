//! Decides when other nodes have delayed a pull for long enough.

use std::time::Duration;

/// The time that is left to wait. Bytes that arrive earn time back, up to what there was at first.
#[derive(Debug, Clone, Copy)]
pub(super) struct Patience {
    left: Duration,
    left_max: Duration,
    bytes_per_second_min: u64,
}

impl Patience {
    /// For a node that sends bytes that it has.
    pub const SENDING: Self = Self::new(Duration::from_secs(15), 1 << 20);
    /// For nodes that wait for the bytes themselves. Their registry may be slow, and more downloads would not help it.
    pub const WAITING: Self = Self::new(Duration::from_secs(90), 128 << 10);

    const fn new(left: Duration, bytes_per_second_min: u64) -> Self {
        Self { left, left_max: left, bytes_per_second_min }
    }

    /// Records that `bytes` took `time`. Returns whether to go on.
    pub fn spend(&mut self, time: Duration, bytes: usize) -> bool {
        let earned = Duration::from_micros(bytes as u64 * 1_000_000 / self.bytes_per_second_min);
        self.left = (self.left + earned).saturating_sub(time).min(self.left_max);
        !self.left.is_zero()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_node_is_given_up_whatever_it_sent_before() {
        let given_up_after = |bytes_per_second| {
            let mut patience = Patience::SENDING;
            patience.spend(Duration::ZERO, 1 << 30);
            (1..1000).find(|_| !patience.spend(Duration::from_secs(1), bytes_per_second))
        };
        assert_eq!([0, 1 << 19, 1 << 20].map(given_up_after), [Some(15), Some(30), None]);
    }
}
