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

#[test]
fn mount_options_apply_to_a_directory() {
    let dir = tempfile::tempdir().expect("create a directory");
    let data = dir.path().join("data");
    let target = dir.path().join("target");
    std::fs::create_dir(&data).expect("create a directory");
    let source = LocalVolumeSource { path: data.to_string_lossy().into_owned(), fs_type: None };
    let mount_with =
        |option: &str| mount_local(&source, target.clone(), &MountOptions::parse(&[option.to_owned()], false));
    assert_eq!(mount_with("ro").expect("mount"), data);
    assert_eq!(mount_with("noexec").expect("mount"), target);
    let mounts = mount::mounts().expect("read the mount table");
    mount::umount_detach(&target).expect("unmount");
    assert!(mounts.iter().any(|mount| mount.target == target && mount.options.contains("noexec")));
}
