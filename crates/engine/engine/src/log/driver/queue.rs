//! The records that wait for a log driver's receiver.

use std::collections::VecDeque;
use std::io::BufRead as _;

use crate::log::record::TIME_BYTES;

/// What precedes the text in a record.
const HEADER_BYTES: usize = TIME_BYTES + " stdout F ".len();
/// An empty queue keeps this much of its memory.
const IDLE_BYTES_MAX: usize = 16 << 10;

#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    /// Includes the newlines, so that it limits empty lines too.
    pub text_bytes_max: u64,
    pub lines_max: u64,
    /// Whether a full queue drops new lines. Otherwise it blocks the container.
    pub drops: bool,
}

impl Limits {
    pub const BLOCKING: Self = Self { text_bytes_max: 64 << 10, lines_max: 256, drops: false };
}

/// Holds records in the CRI's format.
#[derive(Default)]
pub(super) struct Queue {
    bytes: VecDeque<u8>,
    lines: usize,
}

impl Queue {
    /// Returns `false` if the record does not fit. Any record fits into an empty queue.
    pub fn push(&mut self, record: &[u8], limits: Limits) -> bool {
        let lines = self.lines + 1;
        let text_bytes = (self.bytes.len() + record.len()).saturating_sub(lines * HEADER_BYTES);
        if self.lines > 0 && (text_bytes as u64 > limits.text_bytes_max || lines as u64 > limits.lines_max) {
            return false;
        }

        self.bytes.extend(record);
        self.lines = lines;
        true
    }

    /// Replaces `record` by the oldest one. Returns `false` if there is none.
    pub fn pop(&mut self, record: &mut Vec<u8>) -> bool {
        record.clear();
        if self.lines == 0 {
            self.bytes.shrink_to(IDLE_BYTES_MAX);
            return false;
        }

        self.lines -= 1;
        self.bytes.read_until(b'\n', record).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_oldest_lines_within_both_limits() {
        let record = |text: &str| format!("2026-01-02T03:04:05.000000006Z stdout F {text}\n").into_bytes();
        for (text, lines_max, expected) in [("", 99, 10), ("abc", 99, 2), ("longer than the limit", 99, 1), ("", 3, 3)]
        {
            let limits = Limits { text_bytes_max: 10, lines_max, drops: true };
            let mut queue = Queue::default();
            assert_eq!((0..50).map(|_| usize::from(queue.push(&record(text), limits))).sum::<usize>(), expected);

            let mut oldest = Vec::new();
            assert!(queue.pop(&mut oldest) && queue.push(&oldest, limits));
            assert_eq!(oldest, record(text));
        }
    }
}
