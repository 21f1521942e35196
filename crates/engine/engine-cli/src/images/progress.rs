//! Shows the progress of pulls and pushes: a bar for each layer on a terminal, plain lines elsewhere.

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, Write as _};
use std::sync::{Mutex, PoisonError};

use coracle_image::{Digest, Progress, Transfer};
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};

use super::short_id;

/// Docker's words for a layer that exists, is in transfer, and is done.
pub(super) const PULL: [&str; 3] = ["Already exists", "Downloading", "Pull complete"];
pub(super) const PUSH: [&str; 3] = ["Layer already exists", "Pushing", "Pushed"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Output {
    Stdout,
    Stderr,
    Quiet,
}

impl Output {
    pub fn line(self, text: &str) {
        // A closed pipe must not end a transfer.
        let _ = match self {
            Self::Stdout => writeln!(std::io::stdout(), "{text}"),
            Self::Stderr => writeln!(std::io::stderr(), "{text}"),
            Self::Quiet => Ok(()),
        };
    }

    pub fn progress(self, [exists, in_transfer, done]: [&'static str; 3]) -> Progress {
        let status = move |state: Transfer| match state {
            Transfer::Exists => exists,
            Transfer::Bytes { .. } => in_transfer,
            Transfer::Extracting => "Extracting",
            Transfer::Done => done,
        };
        let has_cursor = std::env::var_os("TERM").is_some_and(|name| name != "dumb");
        match self {
            Self::Stdout if has_cursor && std::io::stdout().is_terminal() => bars(ProgressDrawTarget::stdout(), status),
            Self::Stderr if has_cursor && std::io::stderr().is_terminal() => bars(ProgressDrawTarget::stderr(), status),
            _ => Progress::new(move |layer, state| {
                if matches!(state, Transfer::Exists | Transfer::Done) {
                    self.line(&format!("{}: {}", short_id(layer), status(state)));
                }
            }),
        }
    }
}

fn bars(target: ProgressDrawTarget, status: impl Fn(Transfer) -> &'static str + Send + Sync + 'static) -> Progress {
    let style = |template| ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    let with_bar = style("{prefix}: {msg} [{bar:30}] {decimal_bytes}/{decimal_total_bytes}").progress_chars("=> ");
    let plain = style("{prefix}: {msg}");
    let display = MultiProgress::with_draw_target(target);
    let bars = Mutex::new(BTreeMap::<Digest, ProgressBar>::new());
    Progress::new(move |layer, state| {
        let mut bars = bars.lock().unwrap_or_else(PoisonError::into_inner);
        let bar = bars.entry(layer.clone()).or_insert_with(|| {
            let bar = ProgressBar::hidden().with_prefix(short_id(layer).to_owned());
            display.add(bar.with_finish(ProgressFinish::Abandon))
        });
        if let Transfer::Bytes { done, total } = state {
            bar.set_style(with_bar.clone());
            bar.set_length(total);
            bar.set_position(done);
        } else {
            bar.set_style(plain.clone());
        }
        bar.set_message(status(state));
    })
}
