//! The metric `coracle_problems`.

use coracle_monitor::text::Text;
use tokio::sync::Notify;

use crate::{Code, Part, Severity, current};

const NAME: &str = "coracle_problems";

static NODE_SCRAPED: Notify = Notify::const_new();
static CONTROL_PLANE_SCRAPED: Notify = Notify::const_new();

/// Writes the number of present problems by code and severity.
pub fn write_metric(out: &mut Text, part: Part) {
    scraped(part).notify_one();

    let problems = current(part);
    out.family(NAME, "gauge", "Present problems. `coracle status` shows their causes and remedies.");
    for code in Code::of(part) {
        for (severity, label) in [(Severity::Error, "error"), (Severity::Warning, "warning")] {
            let count = problems.iter().filter(|problem| problem.is(code) && problem.severity == severity).count();
            out.sample(NAME, &format!("code=\"{}\",severity=\"{label}\"", code.name()), count);
        }
    }
}

/// Waits until the metric is read. Probes then run for the next scrape, so that a probe which hangs delays no scrape,
/// and a cluster without monitoring runs none.
pub async fn next_scrape(part: Part) {
    scraped(part).notified().await;
}

fn scraped(part: Part) -> &'static Notify {
    match part {
        Part::Node => &NODE_SCRAPED,
        Part::ControlPlane => &CONTROL_PLANE_SCRAPED,
    }
}
