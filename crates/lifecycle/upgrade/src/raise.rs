//! Decides whether a cluster's nodes allow a higher Kubernetes version.

use coracle_api_meta::KubeVersion;

use crate::plan::{Node, State};
use crate::protocol::Phase;

/// Returns a line for each node that stands in the way.
pub(crate) fn obstacles(nodes: &[Node], version: KubeVersion) -> Vec<String> {
    let obstacle = |node: &Node| {
        let reason = match &node.state {
            State::Excluded => return None,
            State::Known(report) if report.phase != Phase::Running => "its upgrade is not complete".to_owned(),
            State::Known(report) if report.kubernetes_versions.contains(&version.to_string()) => return None,
            State::Known(_) => format!("its binary does not serve {version}: upgrade that first"),
            State::Unknown(error) => format!("it does not respond: {error}"),
        };
        Some(format!("node {}: {reason}", node.name))
    };
    nodes.iter().filter_map(obstacle).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::Report;

    #[test]
    fn every_node_must_serve_the_version_for_good() {
        let known = |phase, versions: &[&str]| {
            let kubernetes_versions = versions.iter().map(|&version| version.to_owned()).collect();
            State::Known(Box::new(Report { phase, kubernetes_versions, ..Report::default() }))
        };
        let blocks = |state, version: &str| {
            let node = Node { name: "a".to_owned(), is_control_plane: false, version: String::new(), state };
            !obstacles(&[node], version.parse().expect("a version")).is_empty()
        };
        assert!(!blocks(known(Phase::Running, &["1.36", "1.37"]), "1.37"));
        assert!(blocks(known(Phase::OnTrial, &["1.36", "1.37"]), "1.37"), "it may yet go back");
        assert!(blocks(known(Phase::Running, &["1.36"]), "1.37"));
        assert!(blocks(State::Unknown("timeout".to_owned()), "1.37") && !blocks(State::Excluded, "1.37"));
    }
}
