//! Shows the progress of a build on standard error.

use std::collections::{BTreeMap, VecDeque};
use std::io::Write as _;
use std::sync::Mutex;

use coracle_builder::{Event, Sink, TextSink};
use coracle_image::Progress;
use coracle_tasks::locked;

use crate::images::progress::{Output, PULL};

/// How much of a command's output a quiet build keeps, for the case that it fails.
const TAIL_BYTES_MAX: usize = 64 << 10;

pub(super) struct Report {
    output: Output,
    text: TextSink,
    /// The end of the output of each running command, in a quiet build.
    tails: Mutex<BTreeMap<usize, VecDeque<u8>>>,
}

impl Report {
    pub fn new(output: Output) -> Self {
        Self { output, text: TextSink::new(write), tails: Mutex::default() }
    }
}

impl Sink for Report {
    fn event(&self, event: Event<'_>) {
        match event {
            _ if self.output != Output::Quiet => self.text.event(event),
            Event::Warning(_) => self.text.event(event),
            Event::Output { step, bytes, .. } => {
                let mut tails = locked(&self.tails);
                let tail = tails.entry(step).or_default();
                tail.extend(bytes);
                tail.drain(..tail.len().saturating_sub(TAIL_BYTES_MAX));
            }
            Event::Exited { step, code } => {
                let mut tail = locked(&self.tails).remove(&step).filter(|_| code != 0).unwrap_or_default();
                write(tail.make_contiguous());
            }
            _ => {}
        }
    }

    fn pull_progress(&self, _: &str) -> Progress {
        self.output.progress(PULL)
    }
}

/// A closed standard error must not end the build.
fn write(bytes: &[u8]) {
    std::io::stderr().write_all(bytes).ok();
}
