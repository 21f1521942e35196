//! Volumes that are mounted: block devices, memory, huge pages and local directories.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::process::Command;

use coracle_host::mount;
use coracle_kubelet::Result;
use coracle_kubelet::internals::{Medium, MountOptions, format_and_mount, mount_local, set_up_empty_dir};
use k8s_openapi::api::core::v1::LocalVolumeSource;

/// A loop device over a sparse file.
struct Disk {
    dir: tempfile::TempDir,
    device: PathBuf,
}

impl Disk {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("create a directory");
        let image = dir.path().join("image");
        File::create(&image).and_then(|file| file.set_len(32 << 20)).expect("create the image");
        let output = Command::new("losetup").args(["--find", "--show"]).arg(&image).output().expect("run losetup");
        assert!(output.status.success(), "{output:?}");
        Self { dir, device: String::from_utf8_lossy(&output.stdout).trim().into() }
    }

    fn mount(&self, name: &str, fs_type: Option<&str>, options: &str) -> Result<PathBuf> {
        let target = self.dir.path().join(name);
        std::fs::create_dir_all(&target).expect("create the mount point");
        format_and_mount(&self.device, &target, fs_type, &MountOptions::parse(&[options.to_owned()], false))?;
        Ok(target)
    }

    fn unmount_all(&self) {
        assert!(mount::umount_below(self.dir.path()).expect("read the mount table").is_empty());
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = mount::umount_below(self.dir.path());
        let _ = Command::new("losetup").arg("--detach").arg(&self.device).output();
    }
}

#[test]
fn formats_once_and_shares_the_device_between_readers_and_writers() {
    let disk = Disk::new();
    let error = disk.mount("a", None, "ro").expect_err("the disk is blank").to_string();
    assert!(error.contains("cannot mount unformatted disk"), "{error}");
    std::fs::write(disk.mount("a", None, "").expect("mount").join("file"), "kept").expect("write");
    let reader = disk.mount("b", None, "ro").expect("mount read-only beside a writer");
    assert!(std::fs::write(reader.join("other"), "").is_err());
    disk.unmount_all();
    let reader = disk.mount("b", None, "ro").expect("mount read-only");
    let writer = disk.mount("a", Some("ext4"), "noexec").expect("mount read-write beside a reader");
    std::fs::write(writer.join("other"), "").expect("write");
    assert!(std::fs::write(reader.join("other"), "").is_err());
    assert!(coracle_host::fs::remove_all(disk.dir.path()).is_err(), "removal must stop at a mount point");
    assert_eq!(std::fs::read_to_string(writer.join("file")).expect("read"), "kept");
}

#[test]
fn never_formats_a_device_that_has_content() {
    let disk = Disk::new();
    std::fs::write(disk.mount("a", None, "").expect("mount").join("file"), "kept").expect("write");
    disk.unmount_all();
    let error = disk.mount("a", Some("xfs"), "").expect_err("wrong type").to_string();
    assert!(error.contains("the device is formatted as ext4"), "{error}");
    assert!(disk.mount("a", None, "no-such-option").is_err());
    assert!(disk.mount("a", None, "").expect("mount").join("file").exists());

    let partitioned = Disk::new();
    let device = OpenOptions::new().write(true).open(&partitioned.device).expect("open the device");
    // An MBR with one Linux partition.
    device.write_all_at(&[0, 0, 0, 0, 0x83, 0, 0, 0, 0, 8, 0, 0, 0, 8, 0, 0], 446).expect("write");
    device.write_all_at(&[0x55, 0xaa], 510).expect("write");
    let error = partitioned.mount("a", None, "").expect_err("partitioned").to_string();
    assert!(error.contains("dos partition table"), "{error}");
}

#[test]
fn mounts_each_medium_once_with_its_mode() {
    for (medium, fs_type, mode) in
        [(Medium::Memory(1 << 20), "tmpfs", 0o3777), (Medium::HugePages(2 << 20), "hugetlbfs", 0o2777)]
    {
        let dir = tempfile::tempdir().expect("create a directory");
        let path = dir.path().join("volume");
        set_up_empty_dir(&path, medium, Some(123)).expect("set up");
        set_up_empty_dir(&path, medium, Some(123)).expect("set up again");
        let metadata = path.metadata().expect("stat");
        let mounts = mount::mounts().expect("read the mount table");
        mount::umount_below(dir.path()).expect("unmount");
        let types: Vec<_> =
            mounts.into_iter().filter(|mount| mount.target == path).map(|mount| mount.fs_type).collect();
        assert_eq!((types, metadata.mode() & 0o7777, metadata.gid()), (vec![fs_type.to_owned()], mode, 123));
    }
}

/// The directory `disk/data` of a `local` PV, on a disk of its own, and the pod's mount of it.
struct Directory(tempfile::TempDir);

impl Directory {
    fn new() -> Self {
        let dir = Self(tempfile::tempdir().expect("create a directory"));
        dir.add_disk("disk");
        dir.write("disk/data", "rows");
        dir
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn add_disk(&self, name: &str) {
        std::fs::create_dir_all(self.path(name)).expect("create a directory");
        mount::tmpfs(&self.path(name), 0, 0o755).expect("mount");
    }

    fn write(&self, dir: &str, text: &str) {
        std::fs::create_dir_all(self.path(dir)).expect("create a directory");
        std::fs::write(self.path(dir).join("file"), text).expect("write");
    }

    fn read(&self, dir: &str) -> String {
        std::fs::read_to_string(self.path(dir).join("file")).expect("read")
    }

    fn mount(&self, option: &str, propagates: bool) -> Result<()> {
        let source = LocalVolumeSource { path: self.path("disk/data").to_string_lossy().into_owned(), fs_type: None };
        mount_local(&source, &self.path("pod"), &MountOptions::parse(&[option.to_owned()], false), propagates)
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = mount::umount_below(self.0.path());
    }
}

#[test]
fn mount_options_apply_to_a_directory() {
    let dir = Directory::new();
    dir.mount("noexec", false).expect("mount");
    let mounts = mount::mounts().expect("read the mount table");
    assert!(mounts.iter().any(|mount| mount.target == dir.path("pod") && mount.options.contains("noexec")));
}

#[test]
fn a_pod_keeps_a_directory_whose_disk_is_unmounted() {
    let dir = Directory::new();
    dir.mount("", false).expect("mount");
    mount::umount(&dir.path("disk")).expect("unmount");
    dir.write("disk/data", "below the mount point");
    dir.mount("", true).expect("mount again");
    assert_eq!(dir.read("pod"), "rows");
}

#[test]
fn a_deleted_directory_is_mounted_again_only_once_it_is_back() {
    let dir = Directory::new();
    dir.mount("", false).expect("mount");
    std::fs::remove_dir_all(dir.path("disk/data")).expect("remove");
    let error = dir.mount("", false).expect_err("the directory is gone").to_string();
    assert!(error.contains("does not exist") && !dir.path("disk/data").exists(), "{error}");

    dir.write("disk/data", "restored");
    dir.mount("", false).expect("mount again");
    assert_eq!(dir.read("pod"), "restored");
}

/// Release 0.8.0 has left such a mount for each running pod.
#[test]
fn a_plain_bind_mount_gains_submounts_and_propagation() {
    let dir = Directory::new();
    std::fs::create_dir(dir.path("pod")).expect("create a directory");
    mount::bind(&dir.path("disk/data"), &dir.path("pod"), mount::BindOptions::default()).expect("bind");
    mount::set_propagation(&dir.path("pod"), mount::Propagation::Private, false).expect("make it private");
    dir.add_disk("disk/data/inner");
    dir.write("disk/data/inner", "inner");
    dir.mount("", false).expect("mount");
    assert_eq!(dir.read("pod/inner"), "inner");

    mount::make_shared(&dir.path("disk")).expect("share");
    dir.mount("", true).expect("mount with propagation");
    dir.add_disk("disk/data/later");
    dir.write("disk/data/later", "later");
    assert_eq!(dir.read("pod/later"), "later");
}
