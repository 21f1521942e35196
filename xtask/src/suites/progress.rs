//! Counts the tests that have ended, from the growing log of a suite. Only the JUnit file decides the result.
//!
//! Source: `reporters/default_reporter.go` of Ginkgo 2.

/// Only the start of a line matters.
const LINE_BYTES_MAX: usize = 100;

/// The counts so far.
#[derive(Default)]
pub struct Progress {
    line: Vec<u8>,
    total: Option<usize>,
    passed: usize,
    failed: usize,
    skipped: usize,
}

impl Progress {
    /// Takes the next bytes of the log. Returns a line to show if they have changed a count.
    pub fn advance(&mut self, bytes: &[u8]) -> Option<String> {
        let mut has_changed = false;
        for &byte in bytes {
            if byte == b'\n' {
                let line = std::mem::take(&mut self.line);
                has_changed |= self.count(&String::from_utf8_lossy(&line));
            } else if self.line.len() < LINE_BYTES_MAX {
                self.line.push(byte);
            }
        }

        let Self { passed, failed, skipped, .. } = *self;
        let ended = passed + failed + skipped;
        let total = self.total?;
        has_changed.then(|| format!("{ended} of {total} tests: {passed} passed, {failed} failed, {skipped} skipped"))
    }

    fn count(&mut self, line: &str) -> bool {
        match Vec::from_iter(line.split(' '))[..] {
            ["Will", "run", total, "of", _, "specs"] => self.total = total.parse().ok(),
            ["•", _, "seconds]"] => self.passed += 1,
            ["•", _, _, "seconds]"] => self.failed += 1,
            ["S", "[SKIPPED]", _, "seconds]"] => self.skipped += 1,
            _ => return false,
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_tests_wherever_a_read_ends() {
        let log = "Will run 5 of 70 specs\n[BeforeSuite] PASSED [0.1 seconds]\nSSS\n• [1.0 seconds]\n  • [1.0 seconds]\n\
                   • [FAILED] [2.0 seconds]\n• [TIMEDOUT] [9.0 seconds]\nP [PENDING]\nS [SKIPPED] [0.1 seconds]\n";
        let mut progress = Progress::default();
        let shown = Vec::from_iter(log.bytes().filter_map(|byte| progress.advance(&[byte])));
        assert_eq!(shown[4..], ["4 of 5 tests: 1 passed, 2 failed, 1 skipped"]);
    }
}
