//! One suite for `coracle_files::disk` and the volumes above it, on each kind of file system.

use std::fs::{self, File};
use std::io::{ErrorKind, Result};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use coracle_files::disk::{Pool, Usage, exchange, has_reliable_ctime, rename_new};
use coracle_volumes::{Freezer, Group, Placement, Remote, Server, Sink as _, Transport, Unmet, VolumeId, Volumes};

#[test]
fn on_ext4() -> Result<()> {
    Disk::format("mkfs.ext4 -q -I 256")?.check(&Unmet::default())
}

#[test]
fn on_ext4_with_small_inodes() -> Result<()> {
    Disk::format("mkfs.ext4 -q -I 128")?.check(&Unmet { rounds_times: true, ..Unmet::default() })
}

#[test]
fn on_xfs() -> Result<()> {
    Disk::format("mkfs.xfs -q")?.check(&Unmet::default())
}

#[test]
fn on_btrfs() -> Result<()> {
    let disk = Disk::format("mkfs.btrfs -q")?;
    disk.sh("btrfs subvolume create disk/volumes")?;
    disk.check(&Unmet::default())
}

#[test]
fn on_fuse() -> Result<()> {
    let disk = Disk::mount("mkdir below; bindfs --xattr-none $PWD/below disk")?;
    assert_eq!(Pool::of(&disk.path(""))?, Pool::of(disk.0.path())?);
    assert!(!has_reliable_ctime(&File::open(disk.path(""))?)?);
    disk.check(&Unmet { xattrs: vec![r#""trusted.note""#.to_owned()], ..Unmet::default() })
}

#[test]
fn a_disk_that_ignores_owners_is_found_out() -> Result<()> {
    let disk = Disk::mount("mkdir below; bindfs --chown-ignore below disk")?;
    let needs = node(disk.0.path()).outline(&data())?.needs.expect("of this release");
    assert_eq!(node(&disk.path("")).try_disk(&data(), &needs)?.essentials, ["owners and modes"]);
    Ok(())
}

#[test]
fn a_file_that_cannot_be_deleted_holds_up_nothing() -> Result<()> {
    let disk = Disk::format("mkfs.ext4 -q")?;
    disk.sh("cp -a volumes disk/; chattr +i disk/volumes/data/rows")?;

    node(&disk.path("")).remove(&data())?;
    disk.check_volumes(&Unmet::default())?;

    disk.sh("chattr -i disk/volumes/.removed-*/rows")?;
    disk.wait_until_empty()
}

/// A directory with a volume, and with a file system at `disk`.
struct Disk(tempfile::TempDir);

impl Disk {
    fn format(mkfs: &str) -> Result<Self> {
        let disk = Self::mount(&format!("truncate -s 320M image; {mkfs} image; mount -o loop image disk"))?;
        assert_ne!(Pool::of(&disk.path(""))?, Pool::of(disk.0.path())?);
        assert!(has_reliable_ctime(&File::open(disk.path(""))?)?);
        Ok(disk)
    }

    fn mount(script: &str) -> Result<Self> {
        let disk = Self(tempfile::tempdir()?);
        disk.sh("mkdir -p disk volumes/data; cd volumes/data; seq 200000 >rows; chown 7:8 rows; ln rows hard; ln -s rows soft")?;
        xattr::set(disk.0.path().join("volumes/data/rows"), "trusted.note", b"kept")?;
        disk.sh(script).map(|()| disk)
    }

    fn sh(&self, script: &str) -> Result<()> {
        let output = Command::new("sh").args(["-euc", script]).current_dir(self.0.path()).output()?;
        if output.status.success() { Ok(()) } else { Err(std::io::Error::other(format!("{script}: {output:?}"))) }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join("disk").join(name)
    }

    fn check(&self, unmet: &Unmet) -> Result<()> {
        self.check_renames()?;
        self.check_volumes(unmet)?;

        let usage = Usage::of(&self.path(""))?;
        assert!(usage.available > 0 && usage.free_for_root() >= Some(usage.available), "{usage:?}");
        assert!(coracle_host::fs::same_file_system(&self.path(""), &self.path("volumes")));
        self.wait_until_empty()
    }

    fn check_renames(&self) -> Result<()> {
        self.sh("cd disk; mkdir a b empty; printf a >a/name; printf b >b/name")?;
        for (from, to) in [("a", "b"), ("a", "empty"), ("a/name", "b/name")] {
            assert_eq!(rename_new(&self.path(from), &self.path(to)).expect_err(to).kind(), ErrorKind::AlreadyExists);
        }

        exchange(&self.path("a"), &self.path("b"))?;
        rename_new(&self.path("a"), &self.path("c"))?;
        rename_new(&self.path("b/name"), &self.path("d"))?;
        assert_eq!([fs::read(self.path("c/name"))?, fs::read(self.path("d"))?], [b"b", b"a"]);
        self.sh("cd disk; rmdir b; test ! -e a")
    }

    /// The trial must foretell what a copy loses.
    fn check_volumes(&self, unmet: &Unmet) -> Result<()> {
        let outside = node(self.0.path());
        let inside = node(&self.path(""));
        let original = outside.outline(&data())?;
        assert_eq!(inside.try_disk(&data(), &original.needs.expect("of this release"))?, *unmet);

        assert_eq!(copy(&outside, &inside)?, unmet.xattrs);
        let copied = inside.outline(&data())?;
        assert_eq!(copied.digest != original.digest, unmet.rounds_times);
        assert_eq!(copied.rounded_digest, original.rounded_digest);

        outside.remove(&data())?;
        copy(&inside, &outside)?;
        inside.remove(&data())?;
        self.sh("seq 200000 | cmp - volumes/data/soft; test ! -e disk/volumes/data")
    }

    fn wait_until_empty(&self) -> Result<()> {
        self.sh("timeout 120 sh -c 'while ls -A disk/volumes | grep -q .; do sleep 0.05; done'")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = self.sh("umount -l disk");
    }
}

fn data() -> VolumeId {
    VolumeId::Claim("data".to_owned())
}

/// Returns the attributes that were skipped.
fn copy(from: &Remote, to: &Remote) -> Result<Vec<String>> {
    let mut upload = Box::new(to.upload(&data())?);
    from.download(&Group::new(vec![data()], Vec::new()))?.read(&mut |_, pass| upload.add(pass))?;
    Ok(upload.commit(&Placement::default())?.skipped_xattrs)
}

fn node(data_dir: &Path) -> Remote {
    Remote::new(Arc::new(Node(Server::new(Volumes::in_data_dir(data_dir)))))
}

struct Node(Server);

impl Transport for Node {
    fn call(&self, request: &coracle_volumes::Message) -> Result<Vec<u8>> {
        Ok(self.0.respond(request.to_vec(), Box::new(NoPods))?.to_vec())
    }
}

struct NoPods;

impl Freezer for NoPods {
    fn while_frozen(&self, _: &Group, work: &mut dyn FnMut() -> Result<()>) -> Result<Option<String>> {
        work().map(|()| None)
    }

    fn is_unused(&self, _: &Group) -> Result<bool> {
        Ok(true)
    }
}
