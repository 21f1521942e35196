//! The built-in spec of AMD's GPUs. It has only device nodes, because images bring all of ROCm.

use std::path::PathBuf;

use crate::spec::{DeviceNode, Edits, Spec};
use crate::{AMD, Host, Source, file_name};

pub(crate) const CONTROL_NODE: &str = "/dev/kfd";
/// Has a directory for each CPU and each GPU.
const TOPOLOGY_DIR: &str = "/sys/class/kfd/kfd/topology/nodes";

pub(crate) fn built_in(host: &Host) -> Option<Source> {
    if !host.path(CONTROL_NODE).exists() {
        return None;
    }
    let mut found = Vec::new();
    for dir in host.list(TOPOLOGY_DIR) {
        let properties = host.text(dir.join("properties"));
        let number = |name: &str| {
            let value = properties.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            value.and_then(|value| value.trim().parse::<u32>().ok()).unwrap_or(0)
        };
        // Inside a container, the topology also lists the GPUs that the container was not given.
        let minor = number("drm_render_minor");
        if minor > 0 && host.path(format!("/dev/dri/renderD{minor}")).exists() {
            found.push((minor, pci_address(number("domain"), number("location_id"))));
        }
    }
    found.sort();

    let gpus = found.iter().map(|(minor, address)| {
        // The partitions of a GPU have one address.
        let is_unique = found.iter().filter(|(_, other)| other == address).count() == 1;
        (is_unique.then(|| address.clone()), nodes(host, *minor))
    });
    let edits = Edits { device_nodes: DeviceNode::for_any_user(&[CONTROL_NODE.into()]), ..Edits::default() };
    let spec = Spec::of_gpus(AMD.kind, &Vec::from_iter(gpus), edits);
    (!found.is_empty()).then_some(Source { spec, file: None, problem: None })
}

/// AMD's device plugin names a GPU by this address.
fn pci_address(domain: u32, location: u32) -> String {
    format!("{domain:04x}:{:02x}:{:02x}.{}", location >> 8, (location >> 3) & 0x1f, location & 7)
}

/// Returns a GPU's render node and its card node.
fn nodes(host: &Host, render_minor: u32) -> Vec<PathBuf> {
    let siblings = host.list(format!("/sys/class/drm/renderD{render_minor}/device/drm"));
    let cards = siblings.iter().map(|path| file_name(path)).filter(|name| name.starts_with("card"));
    let names = [format!("renderD{render_minor}")].into_iter().chain(cards.map(str::to_owned));
    names.map(|name| PathBuf::from("/dev/dri").join(name)).filter(|path| host.path(path).exists()).collect()
}
