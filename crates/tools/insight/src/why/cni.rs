//! Finds the installer of a CNI plugin on a node that runs none.

use coracle_api_meta::ObjectExt as _;
use coracle_well_known::names::RUNS_CNI_PLUGINS;

use super::exam::{Exam, Fault};

/// Returns a fault if the examined pod mounts the CNI configurations of such a node.
pub fn skipped_plugin(exam: &Exam<'_>) -> Option<Fault> {
    let spec = &exam.object["spec"];
    let mut paths = spec["volumes"].items().iter().map(|volume| volume.str_at(&["hostPath", "path"]));
    let path = paths.find(|path| path.contains("cni/net.d"))?;

    let node = exam.view.find("nodes", "", spec.str_at(&["nodeName"]))?;
    (node.str_at(&["metadata", "annotations", RUNS_CNI_PLUGINS]) == "false").then(|| {
        Fault::new(format!("mounts {path}, but node {} runs no CNI plugins", node.name()))
            .remedy("if the pod installs a plugin, start that node with --cni-chain")
    })
}
