//! The log of a process that runs components, whose repeated warnings are also problems for `coracle status`.

use std::fmt::{Debug, Write as _};
use std::io::IsTerminal as _;

use anyhow::{Context as _, Result};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer};

/// Marks a debug event that stands for a warning. See [`coracle_tasks::warn_failing`].
const REPEATED: &str = "repeated";
/// Marks a warning about one object or client, which is no problem of the cluster. `coracle why` explains an object.
const OBJECT: &str = "object";

/// Logs to standard error what `filter` selects. The filter does not hide a problem.
pub fn init(filter: &str) -> Result<()> {
    let output = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        // Otherwise a log file on a full disk makes the task that logs panic.
        .log_internal_errors(false)
        .with_ansi(std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none())
        .with_filter(parse_filter(filter)?);
    let warnings = tracing_subscriber::filter::filter_fn(is_warning).with_max_level_hint(Level::DEBUG);

    tracing_subscriber::registry().with(output).with(Problems.with_filter(warnings)).init();
    Ok(())
}

fn parse_filter(filter: &str) -> Result<EnvFilter> {
    // tungstenite traces each message, and the input of `exec` may have a password.
    Ok(EnvFilter::try_new(filter).context("--log")?.add_directive("tungstenite=off".parse()?))
}

fn is_warning(metadata: &Metadata<'_>) -> bool {
    let is_severe = *metadata.level() <= Level::WARN || metadata.fields().field(REPEATED).is_some();
    let is_about_object = metadata.fields().field(OBJECT).is_some();
    is_severe && !is_about_object && metadata.is_event() && metadata.target().starts_with("coracle")
}

struct Problems;

impl<S: Subscriber> Layer<S> for Problems {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut text = Text::default();
        event.record(&mut text);
        coracle_problems::record_warning(&text.message, &text.fields);
    }
}

#[derive(Default)]
struct Text {
    message: String,
    fields: String,
}

impl Visit for Text {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        // A String takes every write.
        let _ = match field.name() {
            REPEATED => Ok(()),
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    struct Messages(Arc<Mutex<String>>);

    impl<S: Subscriber> Layer<S> for Messages {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            let mut text = Text::default();
            event.record(&mut text);
            coracle_tasks::locked(&self.0).push_str(&text.message);
        }
    }

    #[test]
    fn no_level_logs_websocket_messages() {
        let messages = Arc::<Mutex<String>>::default();
        let layer = Messages(messages.clone()).with_filter(parse_filter("trace").expect("valid"));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
            tracing::trace!(target: "tungstenite::protocol", "a password");
            tracing::trace!("a step");
        });
        assert_eq!(*coracle_tasks::locked(&messages), "a step");
    }

    #[test]
    fn only_the_field_object_leaves_a_warning_out() {
        let messages = Arc::<Mutex<String>>::default();
        let layer = Messages(messages.clone()).with_filter(tracing_subscriber::filter::filter_fn(is_warning));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
            tracing::warn!(image = "web", error = "no object=x", "a provider fails");
            tracing::warn!(object = "web", "a pod fails");
            tracing::warn!(object = tracing::field::Empty, "a helper's line");
        });
        assert_eq!(*coracle_tasks::locked(&messages), "a provider fails");
    }
}
