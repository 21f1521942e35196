//! Tests on hosts that are directories, with stand-in drivers.

use expect_test::expect;

use super::*;

const VERSION: &str = "580.126.09";

struct StandIn {
    dir: tempfile::TempDir,
    host: Host,
}

impl StandIn {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { host: Host::below(dir.path()), dir }
    }

    /// The GPU that comes first on the bus has the higher minor number, and the other is not initialized.
    fn with_nvidia(libraries: &str) -> Self {
        let this = Self::new();
        this.write(
            "/proc/driver/nvidia/version",
            &format!("NVRM version: NVIDIA UNIX Open Kernel Module for x86_64  {VERSION}  Release\nGCC version 12.2.0"),
        );
        for (address, uuid, minor) in [("0000:01:00.0", "GPU-a", 1), ("0000:41:00.0", "GPU-????", 0)] {
            let information =
                format!("Model: \t X\nGPU UUID: \t {uuid}\nDevice Minor: \t {minor}\nGPU Excluded:\t No\n");
            this.write(&format!("/proc/driver/nvidia/gpus/{address}/information"), &information);
        }
        for path in ["/dev/nvidia0", "/dev/nvidia1", "/dev/nvidiactl", "/dev/nvidia-uvm", "/usr/bin/nvidia-smi"] {
            this.write(path, "");
        }
        for name in ["libcuda", "libnvidia-ml"] {
            this.write(&format!("{libraries}/{name}.so.{VERSION}"), "\x7fELF\x02");
            let link = this.host.path(format!("{libraries}/{name}.so.1"));
            std::os::unix::fs::symlink(format!("{name}.so.{VERSION}"), link).unwrap();
        }
        this
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.host.path(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }

    fn remove(&self, path: &str) {
        std::fs::remove_file(self.host.path(path)).unwrap();
    }

    /// Describes what a container gets, or why it gets nothing.
    fn resolve(&self, names: &[&str]) -> String {
        let all = match self.host.resolve(names) {
            Ok(all) => all,
            Err(problem) => return problem.to_string(),
        };
        let mut words = Vec::new();
        for edits in all {
            words.extend(edits.env);
            words.extend(edits.device_nodes.iter().map(|node| node.path.display().to_string()));
            words.extend(edits.mounts.iter().map(|mount| mount.container_path.display().to_string()));
            words
                .extend(edits.libraries.iter().map(|it| format!("{}({})", it.host_path.display(), it.links.join(","))));
        }
        words.join(" ").replace(self.dir.path().to_str().unwrap(), "")
    }

    fn gpus(&self) -> String {
        let describe = |gpus: Gpus| {
            let names = gpus.devices.iter().map(|gpu| format!("{}={}{:?}", gpu.id, gpu.name, gpu.aliases));
            let problem = gpus.problem.map(|problem| format!(": {problem}")).unwrap_or_default();
            format!("{} {}{problem}", gpus.vendor.kind, Vec::from_iter(names).join(" "))
        };
        Vec::from_iter(self.host.gpus().into_iter().map(describe)).join("\n")
    }
}

fn spec(value: &str) -> String {
    format!(
        "cdiVersion: 0.6.0\nkind: x.io/gpu\ncontainerEdits: {{env: [ALL={value}]}}\ndevices:\n- {{name: 0, containerEdits: {{env: [A={value}]}}}}\n- {{name: b, containerEdits: {{env: [B={value}]}}}}\n"
    )
}

#[test]
fn resolves_names_by_directory_priority() {
    let host = StandIn::new();
    host.write("/etc/cdi/static.yaml", &spec("static"));
    host.write("/var/run/cdi/dynamic.yaml", &spec("dynamic"));
    host.write("/var/run/cdi/broken.json", "{");
    assert_eq!(host.resolve(&["x.io/gpu=0", "x.io/gpu=0", "x.io/gpu=b"]), "ALL=dynamic A=dynamic B=dynamic");
    let error = host.resolve(&["x.io/gpu=9"]);
    assert!(error.starts_with("unresolvable CDI devices x.io/gpu=9; ") && error.contains("broken.json"), "{error}");
    assert_eq!([false, true].map(|includes_unreadable| host.host.invalid_specs(includes_unreadable).len()), [0, 1]);
    assert_eq!(host.gpus(), "", "the GPUs of other vendors need their own plugins");

    host.write("/var/run/cdi/again.yaml", &spec("again"));
    assert_eq!(host.resolve(&["x.io/gpu=b"]), "CDI device x.io/gpu=b is defined twice");
}

#[test]
fn nvidias_driver_is_enough() {
    let host = StandIn::with_nvidia("/usr/lib64");
    host.write(&format!("/usr/lib/libnvidia-32.so.{VERSION}"), "\x7fELF\x01");
    host.write("/usr/lib64/libnvidia-old.so.550.1", "\x7fELF\x02");
    host.write(&format!("/lib/firmware/nvidia/{VERSION}/gsp_ga10x.bin"), "");
    assert_eq!(host.gpus(), r#"nvidia.com/gpu nvidia1=0["GPU-a"] nvidia0=1[]"#);
    expect!["NVIDIA_VISIBLE_DEVICES=void /dev/nvidiactl /dev/nvidia-uvm /usr/bin/nvidia-smi /lib/firmware/nvidia/580.126.09/gsp_ga10x.bin /usr/lib64/libcuda.so.580.126.09(libcuda.so,libcuda.so.1) /usr/lib64/libnvidia-ml.so.580.126.09(libnvidia-ml.so.1) /dev/nvidia1"]
        .assert_eq(&host.resolve(&["nvidia.com/gpu=0"]));
    assert!(host.resolve(&["nvidia.com/gpu=all"]).ends_with(") /dev/nvidia1 /dev/nvidia0"));

    host.remove("/dev/nvidia1");
    assert_eq!(host.gpus(), "nvidia.com/gpu nvidia0=0[]", "as in a container that has one of the GPUs");
}

#[test]
fn the_loaders_cache_leads_to_libraries_elsewhere() {
    let host = StandIn::with_nvidia("/opt/driver");
    assert!(host.gpus().contains("libcuda.so.580.126.09 is missing"), "{}", host.gpus());
    host.write("/etc/ld.so.cache", "glibc-ld.so.cache1.1\0/lib/libc.so.6\0/opt/driver/libcuda.so.1\0");
    assert!(host.resolve(&["nvidia.com/gpu=0"]).contains("/opt/driver/libcuda.so.580.126.09("));
}

#[test]
fn what_is_missing_is_named() {
    let host = StandIn::new();
    assert_eq!(host.gpus(), "");
    host.write("/sys/bus/pci/devices/0000:01:00.1/vendor", "0x10de\n");
    host.write("/sys/bus/pci/devices/0000:01:00.1/class", "0x040300\n");
    assert_eq!(host.gpus(), "", "a sound card is no GPU");
    host.write("/sys/bus/pci/devices/0000:01:00.1/class", "0x030200\n");
    assert!(host.gpus().contains("has an NVIDIA GPU, but no driver"));
    assert!(host.resolve(&["nvidia.com/gpu=0"]).contains("has an NVIDIA GPU, but no driver"));

    let host = StandIn::with_nvidia("/usr/lib64");
    let before = host.host.fingerprint();
    assert_eq!(host.host.fingerprint(), before);
    host.remove("/dev/nvidia-uvm");
    assert_ne!(host.host.fingerprint(), before);
    assert!(host.resolve(&["nvidia.com/gpu=0"]).starts_with("/dev/nvidia-uvm is missing"));

    host.remove(&format!("/usr/lib64/libcuda.so.{VERSION}"));
    host.write("/usr/lib64/libcuda.so.590.48", "");
    assert!(host.gpus().ends_with("the kernel module is 580.126.09 and the libraries are 590.48, so reboot"));
}

#[test]
fn a_vendors_spec_wins_even_if_it_cannot_be_used() {
    let host = StandIn::with_nvidia("/usr/lib64");
    let write = |library: &str| {
        let device = |name: &str, node: &str| {
            format!("- {{name: '{name}', containerEdits: {{deviceNodes: [{{path: {node}}}]}}}}\n")
        };
        let devices = [
            device("GPU-b", "/dev/nvidia0"),
            device("1", "/dev/nvidia0"),
            device("1:0", "/dev/nvidia0"),
            device("all", "/dev/nvidia0"),
        ];
        let edits = format!("containerEdits: {{mounts: [{{hostPath: {library}, containerPath: /cuda}}]}}");
        host.write("/etc/cdi/nvidia.yaml", &format!("kind: nvidia.com/gpu\n{edits}\ndevices:\n{}", devices.concat()));
    };
    write(&format!("/usr/lib64/libcuda.so.{VERSION}"));
    assert_eq!(host.gpus(), r#"nvidia.com/gpu nvidia0=1["GPU-b"]"#);
    assert_eq!(host.resolve(&["nvidia.com/gpu=1"]), "/cuda /dev/nvidia0");

    write("/usr/lib64/libcuda.so.550.1");
    let stale =
        "the CDI spec /etc/cdi/nvidia.yaml cannot be used: it names /usr/lib64/libcuda.so.550.1, which does not exist";
    assert!(host.gpus().contains(stale) && host.resolve(&["nvidia.com/gpu=1"]).starts_with(stale));

    host.write("/etc/cdi/nvidia.yaml", "kind: nvidia.com/gpu\nunknown: 1\n");
    assert!(host.gpus().starts_with("nvidia.com/gpu : the CDI spec /etc/cdi/nvidia.yaml cannot be used: unknown key"));
    assert!(host.resolve(&["nvidia.com/gpu=0"]).starts_with("unresolvable"));
}

#[test]
fn a_drivers_files_are_taken_from_its_own_node() {
    let stand_in = StandIn::new();
    let mount = |path: &str| format!("{{hostPath: {path}, containerPath: /a, options: [bind]}}");
    let mounts = ["/var/lib/kubelet/plugins/a/info", "/var/lib/kubelet-other"].map(mount).join(", ");
    let edits = format!("{{mounts: [{mounts}], deviceNodes: [{{path: /var/lib/kubelet/plugins/a/fifo}}]}}");
    stand_in.write("/etc/cdi/a.yaml", &format!("kind: a.test/card\ndevices: [{{name: a, containerEdits: {edits}}}]"));
    for path in ["/node-2/plugins/a/info", "/node-2/plugins/a/fifo", "/var/lib/kubelet-other"] {
        stand_in.write(path, "");
    }

    let host = stand_in.host.clone().with_kubelet_root(Some(Path::new("/node-2")));
    let all = host.resolve(&["a.test/card=a"]).unwrap();

    let expected = ["/node-2/plugins/a/info", "/var/lib/kubelet-other", "/node-2/plugins/a/fifo"];
    assert_eq!(Vec::from_iter(all.iter().flat_map(Edits::host_files)), expected.map(Path::new));
    assert!(stand_in.resolve(&["a.test/card=a"]).contains("/var/lib/kubelet/plugins/a/info, which does not exist"));
}

#[test]
fn amds_driver_is_enough() {
    let host = StandIn::new();
    for (node, minor, location) in [(0, 0, 0), (1, 129, 0xc300), (2, 130, 0x0400)] {
        let properties = format!("location_id {location}\ndomain 0\ndrm_render_minor {minor}\n");
        host.write(&format!("/sys/class/kfd/kfd/topology/nodes/{node}/properties"), &properties);
    }
    for path in ["/dev/kfd", "/dev/dri/renderD129", "/dev/dri/card2", "/sys/class/drm/renderD129/device/drm/card2"] {
        host.write(path, "");
    }
    assert_eq!(host.gpus(), r#"amd.com/gpu renderD129=0["0000:c3:00.0"]"#);
    assert_eq!(host.resolve(&["amd.com/gpu=0"]), "/dev/kfd /dev/dri/renderD129 /dev/dri/card2");
}

#[test]
fn the_variable_of_nvidias_runtime_names_devices() {
    assert_eq!(visible_devices("0, GPU-a,a.io/b=c"), ["nvidia.com/gpu=0", "nvidia.com/gpu=GPU-a", "a.io/b=c"]);
    assert!(["", "void", "none"].iter().all(|value| visible_devices(value).is_empty()));
}
