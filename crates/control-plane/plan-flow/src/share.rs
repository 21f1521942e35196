//! Divides the server's seats among priority levels in proportion to their demand.

/// The target and bounds of one level.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Allocation {
    /// The number of seats that the level asks for.
    pub target: f64,
    pub low: f64,
    pub high: f64,
}

/// Smaller targets are raised to this.
const TARGET_MIN: f64 = 0.001;
/// Iterations of the binary search.
const STEPS: usize = 64;

fn seats_at(allocation: &Allocation, proportion: f64) -> f64 {
    (allocation.target.max(TARGET_MIN) * proportion).clamp(allocation.low, allocation.high)
}

/// Divides `total` seats so that each level gets the same proportion of its target, within its bounds. If the bounds
/// are infeasible, each gets its nearest bound. Returns the seats and the proportion.
pub(crate) fn divide(total: f64, allocations: &[Allocation]) -> (Vec<f64>, f64) {
    let sum = |proportion: f64| allocations.iter().map(|allocation| seats_at(allocation, proportion)).sum::<f64>();
    let (mut low, mut high) = (0.0, 1.0);
    while sum(high) < total && high < 1e12 {
        high *= 2.0;
    }
    for _ in 0..STEPS {
        let middle = f64::midpoint(low, high);
        if sum(middle) < total { low = middle } else { high = middle }
    }
    (allocations.iter().map(|allocation| seats_at(allocation, high)).collect(), high)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(total: f64, allocations: &[(f64, f64, f64)], expected: &[u32]) {
        let allocations: Vec<Allocation> =
            allocations.iter().map(|&(target, low, high)| Allocation { target, low, high }).collect();
        let (seats, _) = divide(total, &allocations);
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
        let seats: Vec<u32> = seats.iter().map(|seats| seats.round() as u32).collect();
        assert_eq!(seats, expected);
    }

    #[test]
    fn divides_proportionally_within_bounds() {
        check(100.0, &[(10.0, 0.0, 1000.0), (40.0, 0.0, 1000.0)], &[20, 80]);
        check(100.0, &[(10.0, 0.0, 15.0), (40.0, 0.0, 1000.0)], &[15, 85]);
        check(100.0, &[(0.0, 30.0, 100.0), (500.0, 0.0, 1000.0)], &[30, 70]);
        check(10.0, &[(0.0, 30.0, 100.0), (500.0, 20.0, 1000.0)], &[30, 20]);
        check(100.0, &[(0.0, 0.0, 100.0), (0.0, 0.0, 100.0)], &[50, 50]);
    }
}
