//! The standard `process_*` families.

use coracle_client::metrics::Text;

use super::{gauge, write_family};

pub(super) fn write_start_time(out: &mut Text) {
    let start = coracle_monitor::process::start_time_seconds().map(|seconds| ("", seconds));
    write_family(out, gauge("process_start_time_seconds", "Start time of the process since the epoch."), start);
}

pub(super) fn write_all(out: &mut Text) {
    out.append(&coracle_monitor::metrics::encode_global());
    coracle_problems::write_metric(out, coracle_problems::Part::Node);
}
