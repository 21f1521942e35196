//! The progress of a build, and its form as plain lines.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use coracle_image::{Progress, Pulled, Reference, Transfer};
use coracle_tasks::locked;

/// Something that has happened in a build.
#[derive(Debug, Clone, Copy)]
pub enum Event<'a> {
    /// An instruction starts.
    Started {
        /// Identifies this execution of it within the build.
        step: usize,
        /// The name of the instruction's stage; empty if the Dockerfile has only one.
        stage: &'a str,
        /// Its position in the stage, where `FROM` is 1.
        number: usize,
        /// The number of instructions in the stage.
        total: usize,
        /// The instruction, for display.
        text: &'a str,
    },
    /// An instruction's result was in the cache.
    Cached {
        /// As in [`Self::Started`].
        step: usize,
    },
    /// A command has written something, which need not be whole lines or UTF-8.
    Output {
        /// As in [`Self::Started`].
        step: usize,
        /// Whether it went to standard error.
        is_stderr: bool,
        /// What was written.
        bytes: &'a [u8],
    },
    /// A command has exited, unless the build was canceled.
    Exited {
        /// As in [`Self::Started`].
        step: usize,
        /// Its exit code.
        code: i32,
    },
    /// An instruction has ended.
    Finished {
        /// As in [`Self::Started`].
        step: usize,
        /// Why it failed, if it did.
        error: Option<&'a coracle_dockerfile::Error>,
    },
    /// A problem that does not stop the build.
    Warning(&'a str),
    /// The pull of an image starts.
    Pulling(&'a Reference),
    /// The pull of an image has succeeded.
    Pulled(&'a Reference, &'a Pulled),
    /// The pull of an image has failed. A warning or the build's error says why.
    PullFailed(&'a Reference),
}

/// Receives the progress of a build, from several threads. While a call blocks, its command waits.
pub trait Sink: Sync {
    /// Takes one event.
    fn event(&self, event: Event<'_>);
    /// Returns the receiver for the layers of the image `name`. It is called within the runtime, and must not block.
    fn pull_progress(&self, name: &str) -> Progress;
}

/// Renders events as lines. When parallel steps take turns, a line names the step that the next ones belong to.
#[derive(Clone)]
pub struct TextSink(Arc<Mutex<Text>>);

struct Text {
    write: Box<dyn Fn(&[u8]) + Send>,
    /// Such as `[build 2/5]`, by step.
    labels: BTreeMap<usize, String>,
    /// The step that wrote last.
    current: usize,
    is_mid_line: bool,
}

impl TextSink {
    /// `write` gets the text in order, one call at a time. For the layers of a pull it is called within the runtime.
    pub fn new(write: impl Fn(&[u8]) + Send + 'static) -> Self {
        let text = Text { write: Box::new(write), labels: BTreeMap::new(), current: 0, is_mid_line: false };
        Self(Arc::new(Mutex::new(text)))
    }
}

impl Sink for TextSink {
    fn event(&self, event: Event<'_>) {
        let mut out = locked(&self.0);
        match event {
            Event::Started { step, stage, number, total, text } => {
                let label = format!("[{stage}{}{number}/{total}]", if stage.is_empty() { "" } else { " " });
                out.line(&format!("{label} {text}"));
                out.labels.insert(step, label);
                out.current = step;
            }
            Event::Cached { step } => {
                out.switch_to(step);
                out.line("CACHED");
            }
            Event::Output { step, bytes, .. } => {
                out.switch_to(step);
                (out.write)(bytes);
                out.is_mid_line = bytes.last().map_or(out.is_mid_line, |last| *last != b'\n');
            }
            Event::Exited { .. } => out.end_line(),
            Event::Finished { .. } | Event::PullFailed(_) => {}
            Event::Warning(text) => out.line(&format!("coracle: warning: {text}")),
            Event::Pulling(name) => out.line(&format!("{}: Pulling from {}", name.target(), name.repository)),
            Event::Pulled(name, pulled) => {
                let status = if pulled.up_to_date { "Image is up to date" } else { "Downloaded newer image" };
                out.line(&format!("Digest: {}\nStatus: {status} for {}", pulled.digest, name.familiar()));
            }
        }
    }

    fn pull_progress(&self, _: &str) -> Progress {
        let out = self.0.clone();
        Progress::new(move |layer, state| match state {
            Transfer::Exists => locked(&out).line(&format!("{:.12}: Already exists", layer.hex())),
            Transfer::Done => locked(&out).line(&format!("{:.12}: Pull complete", layer.hex())),
            Transfer::Bytes { .. } | Transfer::Extracting => {}
        })
    }
}

impl Text {
    fn end_line(&mut self) {
        if std::mem::take(&mut self.is_mid_line) {
            (self.write)(b"\n");
        }
    }

    fn line(&mut self, text: &str) {
        self.end_line();
        (self.write)(format!("{text}\n").as_bytes());
    }

    fn switch_to(&mut self, step: usize) {
        if std::mem::replace(&mut self.current, step) != step {
            let label = self.labels.get(&step).cloned().unwrap_or_default();
            self.line(&format!("{label} ..."));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_step_whenever_another_one_writes() {
        let text = Arc::new(Mutex::new(Vec::new()));
        let written = text.clone();
        let sink = TextSink::new(move |bytes| locked(&written).extend_from_slice(bytes));
        let started = |step, stage| Event::Started { step, stage, number: 2, total: 3, text: "RUN x" };
        let output = |step, bytes| Event::Output { step, is_stderr: false, bytes };
        for event in [started(0, "a"), output(0, b"1"), started(1, "b"), output(0, b"2\n"), Event::Cached { step: 1 }] {
            sink.event(event);
        }
        assert_eq!(*locked(&text), b"[a 2/3] RUN x\n1\n[b 2/3] RUN x\n[a 2/3] ...\n2\n[b 2/3] ...\nCACHED\n");
    }
}
