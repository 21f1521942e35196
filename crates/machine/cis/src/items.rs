//! Judges the facts, one module for each part of the benchmark.

mod control_plane;
mod files;
mod node;
mod policies;

use crate::facts::{Api, Kubelet, Machine, Probed};
use crate::{Item, Verdict};

/// How many names a message lists.
const NAMES_MAX: usize = 5;

/// A verdict with its message.
type Outcome = (Verdict, String);
/// Outcomes by the number of their item.
type Outcomes = Vec<(&'static str, Outcome)>;

/// Without `api`, as on a worker, only the items about nodes are returned.
pub(crate) fn judge(machine: &Machine, kubelet: &Kubelet, api: Option<&Api>) -> Vec<Item> {
    let mut all = [files::node(&machine.files), node::kubelet(machine, kubelet)].concat();
    if let Some(path) = &machine.changed_kubelet_file {
        // These are read from the file as it is now.
        for (_, outcome) in all.iter_mut().filter(|(id, _)| ["4.2.13", "4.2.14"].contains(id)) {
            *outcome = review(format!("not checked: {} has changed since the start: restart the node", path.display()));
        }
    }
    if machine.kubelet_port.is_none() {
        all.iter_mut().for_each(|(_, outcome)| *outcome = absent("this machine runs no node"));
    }
    if let Some(api) = api {
        all.extend(
            [files::control_plane(&machine.files), control_plane::all(machine, api), policies::all(machine, api)]
                .concat(),
        );
    }
    all.sort_by_key(|(id, _)| id.split('.').map(|part| part.parse::<u8>().ok()).collect::<Vec<_>>());
    all.into_iter().map(|(id, (verdict, message))| Item { id, verdict, message }).collect()
}

fn pass(message: impl Into<String>) -> Outcome {
    (Verdict::Pass, message.into())
}

fn fail(message: impl Into<String>) -> Outcome {
    (Verdict::Fail, message.into())
}

fn review(message: impl Into<String>) -> Outcome {
    (Verdict::Review, message.into())
}

fn absent(message: impl Into<String>) -> Outcome {
    (Verdict::NotApplicable, message.into())
}

fn expect(is_met: bool, met: impl Into<String>, unmet: impl Into<String>) -> Outcome {
    if is_met { pass(met) } else { fail(unmet) }
}

fn probed<T>(result: &Probed<T>, judge: impl FnOnce(&T) -> Outcome) -> Outcome {
    result.as_ref().map_or_else(|error| (Verdict::Unknown, format!("not checked: {}", error.escape_debug())), judge)
}

/// Passes if nothing was found, and otherwise names what was.
fn none_of(found: Vec<String>, what: &str, otherwise: Verdict) -> Outcome {
    if found.is_empty() { pass(format!("no {what}")) } else { (otherwise, format!("{what}: {}", some_of(found))) }
}

/// Lists the first names. They may come from tenants, so control characters are escaped.
fn some_of(mut names: Vec<String>) -> String {
    names.sort();
    names.dedup();
    let shown: Vec<String> = names.iter().take(NAMES_MAX).map(|name| name.escape_debug().to_string()).collect();
    match names.len() - shown.len() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

/// Judges whether the process listens on `port` only on loopback.
fn loopback_only(machine: &Machine, port: u16, what: &str, remedy: &str) -> Outcome {
    match machine.listeners.iter().find(|socket| socket.port() == port) {
        Some(socket) => {
            expect(socket.ip().is_loopback(), format!("{what} on {socket}"), format!("{what} on {socket}: {remedy}"))
        }
        None if port == 0 => pass(format!("{what} on no port")),
        None => review(format!("{what} on another port than {port}, or on none: see the log")),
    }
}

#[cfg(test)]
mod outages;
#[cfg(test)]
mod tests;
