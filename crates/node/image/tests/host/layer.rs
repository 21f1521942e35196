//! Unpacking a layer, with its owners, whiteouts and attributes.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use coracle_image::internals::{Hasher, Unpacked, unpack};
use coracle_image::{Digest, Result};
use tar::EntryType;
use tempfile::TempDir;

/// Builds an archive from paths, types and link targets or contents.
fn archive(entries: &[(&str, EntryType, &[u8])]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for &(path, kind, mut content) in entries {
        let mut header = tar::Header::new_gnu();
        if kind.is_symlink() || kind.is_hard_link() {
            header.set_link_name_literal(std::mem::take(&mut content)).unwrap();
        }
        header.set_entry_type(kind);
        header.set_size(content.len() as u64);
        header.set_mode(0o4755);
        header.set_uid(7);
        header.set_gid(8);
        header.set_mtime(1_000_000);
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.set_cksum();
        builder.append(&header, content).unwrap();
    }
    builder.into_inner().unwrap()
}

fn unpack_on(archive: &[u8], lower: &[&TempDir]) -> Result<(TempDir, Unpacked)> {
    let dir = tempfile::tempdir().unwrap();
    let lower: Vec<_> = lower.iter().map(|dir| dir.path().to_owned()).collect();
    unpack(archive, dir.path(), &lower, Hasher::default()).map(|unpacked| (dir, unpacked))
}

#[test]
fn unpacks_files_links_and_whiteouts() {
    let (base, _) = unpack_on(&archive(&[("etc/gone", EntryType::Regular, b"")]), &[]).unwrap();
    let tar = archive(&[
        ("./", EntryType::Directory, b""),
        ("bin/", EntryType::Directory, b""),
        ("bin/sh", EntryType::Regular, b"shell"),
        ("bin/ash", EntryType::Link, b"bin/sh"),
        ("lib", EntryType::Symlink, b"usr/lib"),
        ("etc/.wh.gone", EntryType::Regular, b""),
        ("var/.wh..wh..opq", EntryType::Regular, b""),
        ("bin/sh", EntryType::Regular, b"again"),
    ]);
    let (dir, unpacked) = unpack_on(&tar, &[&base]).unwrap();
    assert_eq!(unpacked.diff_id, Digest::of(&tar));
    let file = dir.path().join("bin/sh");
    let metadata = file.metadata().unwrap();
    assert_eq!((metadata.uid(), metadata.gid(), metadata.mode() & 0o7777), (7, 8, 0o4755));
    assert_eq!(metadata.mtime(), 1_000_000);
    assert_eq!(std::fs::read(file).unwrap(), b"again");
    assert_eq!(std::fs::read(dir.path().join("bin/ash")).unwrap(), b"shell");
    assert_eq!(std::fs::read_link(dir.path().join("lib")).unwrap(), Path::new("usr/lib"));
    let gone = dir.path().join("etc/gone").metadata().unwrap();
    assert!(gone.file_type().is_char_device() && gone.rdev() == 0);
    let opaque = xattr::get(dir.path().join("var"), "trusted.overlay.opaque").unwrap();
    assert_eq!(opaque.as_deref(), Some(b"y".as_slice()));
}

#[test]
fn implicit_directories_inherit_from_lower_layers() {
    let (base, _) = unpack_on(&archive(&[("tmp/", EntryType::Directory, b"")]), &[]).unwrap();
    let tar = archive(&[("tmp/a/b/file", EntryType::Regular, b""), ("tmp/a/", EntryType::Directory, b"")]);
    let (dir, _) = unpack_on(&tar, &[&base]).unwrap();
    let metadata = ["tmp", "tmp/a/b"].map(|path| dir.path().join(path).metadata().unwrap());
    assert_eq!(metadata.map(|metadata| (metadata.gid(), metadata.mode() & 0o7777)), [(8, 0o4755), (0, 0o755)]);
}

#[test]
fn compressed_layers_have_the_digest_of_the_plain_one() {
    let tar = archive(&[("file", EntryType::Regular, b"text")]);
    let gzip = |bytes: &[u8]| {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
        io::Write::write_all(&mut encoder, bytes).unwrap();
        encoder.finish().unwrap()
    };
    let zstd = |bytes: &[u8]| zstd::encode_all(bytes, 1).unwrap();
    let skippable = vec![0x5e, 0x2a, 0x4d, 0x18, 2, 0, 0, 0, 1, 2];
    let (head, tail) = tar.split_at(514);
    for bytes in [
        gzip(&tar),
        [gzip(head), gzip(tail)].concat(),
        zstd(&tar),
        [skippable.clone(), zstd(head), skippable.clone(), zstd(tail), skippable].concat(),
    ] {
        let (dir, unpacked) = unpack_on(&bytes, &[]).unwrap();
        assert_eq!(unpacked.diff_id, Digest::of(&tar));
        assert_eq!(std::fs::read(dir.path().join("file")).unwrap(), b"text");
    }
}

#[test]
fn rejects_oversized_extension_headers() {
    let large = vec![b'x'; 5 << 20];
    for kind in [EntryType::GNULongName, EntryType::GNULongLink, EntryType::XHeader] {
        let tar = archive(&[("file", EntryType::Regular, &large), ("long", kind, &large)]);
        let dir = tempfile::tempdir().unwrap();
        let error = unpack(tar.as_slice(), dir.path(), &[], Hasher::default()).err().unwrap().to_string();
        assert_eq!(error, "unreadable archive: an extended header is too long");
        assert_eq!(dir.path().join("file").metadata().unwrap().len(), 5 << 20);
    }
}

#[test]
fn reports_what_cannot_be_unpacked() {
    let error = |tar: &[u8]| unpack_on(tar, &[]).err().unwrap().to_string();
    let file = archive(&[("file", EntryType::Regular, b"text")]);
    assert_eq!(error(&file[..514]), "unpack /file: the archive is truncated");
    assert!(error(&archive(&[("a", EntryType::new(b'Z'), b"")])).ends_with("unsupported entry type 'Z'"));
    assert!(error(&archive(&[("a", EntryType::Link, b"b")])).ends_with("the hard link, /b, is not a file"));
    assert!(error(&archive(&[("a/.wh...", EntryType::Regular, b"")])).ends_with("invalid whiteout name"));
    let looping = archive(&[("a", EntryType::Symlink, b"a"), ("a/b", EntryType::Regular, b"")]);
    assert!(error(&looping).contains("too many symbolic links"));
    let trusted =
        archive(&[("x", EntryType::XHeader, b"28 SCHILY.xattr.trusted.a=b\n"), ("a", EntryType::Regular, b"")]);
    assert_eq!(unpack_on(&trusted, &[]).unwrap().1.skipped_xattrs, ["trusted.a".to_owned()].into());
}

#[test]
fn paths_cannot_leave_the_layer() {
    let outside = tempfile::tempdir().unwrap();
    let victim = outside.path().join("victim");
    std::fs::write(&victim, "unchanged").unwrap();
    let before = victim.metadata().unwrap();
    let outside_path = outside.path().as_os_str().as_bytes();
    let victim_path = victim.as_os_str().as_bytes();
    let tar = archive(&[
        ("out", EntryType::Symlink, outside_path),
        ("up", EntryType::Symlink, b"../../../../../.."),
        ("up/one", EntryType::Regular, b""),
        ("../two", EntryType::Regular, b""),
        ("out/three", EntryType::Regular, b""),
        ("out/.wh.victim", EntryType::Regular, b""),
        ("symlink", EntryType::Symlink, victim_path),
        ("link", EntryType::Link, b"symlink"),
        ("symlink", EntryType::Regular, b"changed"),
    ]);
    let (dir, _) = unpack_on(&tar, &[]).unwrap();
    assert!(dir.path().join("one").exists() && dir.path().join("two").exists());
    assert!(dir.path().join(outside.path().strip_prefix("/").unwrap()).join("three").exists());
    for target in [victim_path, b"out/victim"] {
        assert!(unpack_on(&archive(&[("stolen", EntryType::Link, target)]), &[&dir]).is_err());
    }
    let after = victim.metadata().unwrap();
    assert_eq!((after.mode(), after.uid(), after.nlink(), after.len()), (before.mode(), before.uid(), 1, 9));
    assert_eq!(std::fs::read_dir(outside.path()).unwrap().count(), 1);
}
