//! Unusual layers give the same file tree as under containerd.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use coracle_image::{Digest, ImageStore};

use crate::compat::containerd::{Containerd, describe};
use crate::compat::image::{Image, Tar, owned};
use crate::compat::{open_store, shell};

/// `cap_dac_override,cap_fowner=ep`. Its mask is the byte of a newline.
const CAPABILITY: &[u8] = b"\x01\0\0\x02\n\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0";

fn tar() -> Tar {
    Tar::default()
}

fn base() -> Vec<u8> {
    let base = tar().dir("tmp/", 0o1777, 0).pax(&[("SCHILY.xattr.user.note", b"home")]).dir("home/", 0o2750, 9);
    let base = base.dir("usr/", 0o755, 0).dir("usr/bin/", 0o751, 3).file("usr/bin/sh", "shell");
    base.symlink("bin", "usr/bin").dir("etc/", 0o755, 0).file("etc/a", "a").file("etc/sub/b", "b").end()
}

fn metadata_layer() -> Vec<u8> {
    let device = |header: &mut tar::Header| {
        header.set_device_major(1).unwrap();
        header.set_device_minor(3).unwrap();
    };
    tar()
        .entry(b'g', "pax_global_header", b"13 comment=x\n", |_| {})
        .pax(&[("SCHILY.xattr.security.capability", CAPABILITY), ("SCHILY.xattr.user.lines", b"a\nb=c\n")])
        .entry(b'0', "setuid", b"x", owned(0o6755, 5))
        .pax(&[("SCHILY.xattr.trusted.x", b"1"), ("SCHILY.xattr.com.apple.provenance", b"1")])
        .file("foreign-attributes", "")
        .pax(&[("SCHILY.xattr.user.x", b"1"), ("SCHILY.xattr.security.note", b"1")])
        .symlink("symlink", "nowhere")
        .pax(&[("uid", b"3000000"), ("gid", b"3000001"), ("mtime", b"1234.567891234"), ("size", b"2")])
        .entry(b'0', "pax-numbers", b"ab", |header| header.set_size(0))
        .pax(&[("mtime", b"-5.5")])
        .file("before-1970", "")
        .entry(b'3', "char", b"", device)
        .entry(b'4', "block", b"", device)
        .entry(b'6', "fifo", b"", owned(0o2640, 4))
        .file("target", "t")
        .entry(b'1', "link", b"", |header| {
            header.set_link_name_literal("./target").unwrap();
            header.set_size(1);
            owned(0o4711, 6)(header);
        })
        .entry(b'5', "sized-directory", b"", |header| header.set_size(4096))
        .entry(0, "old-directory/", b"", |_| {})
        .entry(0, "old-directory/file", b"old", |_| {})
        .end()
}

fn names_layer() -> Vec<u8> {
    let long = format!("{0}/{0}", "n".repeat(200));
    tar()
        .dir("./", 0o700, 7)
        .file("/absolute", "1")
        .file("./dot//twice", "2")
        .file("dot/../parent", "3")
        .file("../above", "4")
        .file(b"latin-\xe9", "5")
        .entry(b'L', "././@LongLink", format!("{long}\0").as_bytes(), |_| {})
        .file("truncated", "6")
        .entry(b'K', "././@LongLink", long.as_bytes(), |_| {})
        .link("long-link", "truncated")
        .pax(&[("path", "pax/n\u{e9}w\nline".as_bytes())])
        .file("ignored", "7")
        .entry(b'0', "name", b"8", |header| header.as_ustar_mut().unwrap().prefix[..6].copy_from_slice(b"prefix"))
        .symlink("through", "/created/later")
        .file("through/file", "9")
        .file("twice", "first")
        .file("twice", "second")
        .file("was-directory/file", "")
        .file("was-directory", "file")
        .file("was-file", "")
        .dir("was-file", 0o700, 1)
        .entry(b'5', "was-file", b"", |header| header.set_mtime(77))
        .file(".wh.nothing", "")
        .end()
}

/// Returns a layer that GNU tar writes for a file with many holes.
fn sparse_layer(dir: &Path, options: &str) -> Vec<u8> {
    let script = "for n in $(seq 30); do echo $n | dd of=sparse bs=64k seek=$n conv=notrunc status=none; done";
    shell(dir, &format!("{script}; truncate -s 3M sparse; touch -d @1000 sparse; tar --sparse {options} -c sparse"))
}

/// Returns a name, the snapshotter to compare with, and the layers.
///
/// containerd's overlayfs snapshotter rejects or misapplies some valid layers. Those are compared with its native one.
fn cases(dir: &Path) -> Vec<(&'static str, &'static str, Vec<Vec<u8>>)> {
    let over_base = |layer: Tar| vec![base(), layer.end()];
    let empty = tar().end();
    let one = tar().file("word", "one").end();
    let two = tar().file("word", "two").end();
    let sparse = |version: &str| vec![sparse_layer(dir, &format!("--format=pax --sparse-version={version}"))];
    let whiteouts =
        tar().file("etc/.wh.a", "").file("usr/bin/new", "").file("usr/.wh..wh..opq", "").file(".wh.tmp", "");
    vec![
        ("metadata", "overlayfs", vec![base(), metadata_layer()]),
        ("names", "overlayfs", vec![names_layer()]),
        ("implicit-parents", "overlayfs", over_base(tar().file("tmp/a/b", "").file("home/c", ""))),
        ("lower-symlink", "overlayfs", over_base(tar().file("bin/tool", ""))),
        ("whiteouts", "overlayfs", over_base(whiteouts)),
        ("type-changes", "overlayfs", over_base(tar().file("etc", "").dir("bin", 0o700, 2).symlink("tmp", "etc"))),
        ("repeated", "overlayfs", vec![empty.clone(), one.clone(), two, empty, one]),
        ("no-trailer", "overlayfs", vec![tar().file("a", "abc").0[..515].to_vec(), tar().file("b", "").0]),
        ("trailing-data", "overlayfs", vec![[tar().file("c", "").end(), vec![1; 700]].concat()]),
        ("sparse-0-0", "overlayfs", sparse("0.0")),
        ("sparse-0-1", "overlayfs", sparse("0.1")),
        ("sparse-1-0", "overlayfs", sparse("1.0")),
        ("link-to-lower", "native", over_base(tar().link("copy", "etc/a").link("shell", "bin/sh"))),
        ("recreated", "native", over_base(tar().file(".wh.etc", "").dir("etc", 0o700, 0).file("etc/new", ""))),
        ("opaque-root", "native", over_base(tar().dir("etc", 0o700, 0).file(".wh..wh..opq", "").file("new", ""))),
        (
            "useless-whiteouts",
            "native",
            over_base(tar().dir("new", 0o755, 0).file("new/.wh.a", "").file("etc/.wh.z", "")),
        ),
    ]
}

/// Loads an image from a layout in `dir/name` and returns its layer directories and the chain ID of the top layer.
fn load(store: &ImageStore, dir: &Path, name: &str, layers: &[Vec<u8>]) -> (Vec<PathBuf>, Digest) {
    Image::new(layers).write_layout(&dir.join(name), &format!("example.test/{name}:1"));
    let record = store.load(&dir.join(name), None).unwrap_or_else(|error| panic!("{name}: {error}")).remove(0);
    (store.layer_dirs(&record.layers), record.layers.last().unwrap().clone())
}

#[test]
fn unpacks_the_same_tree_as_containerd() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(dir.path());
    let containerd = Containerd::start();
    let mut differences = Vec::new();
    for (name, snapshotter, layers) in cases(dir.path()) {
        let (layer_dirs, chain_id) = load(&store, dir.path(), name, &layers);
        let expected = describe(&containerd.unpack(&dir.path().join(name), snapshotter, &chain_id));
        let mut actual = describe(&layer_dirs);
        assert!(!expected.is_empty(), "{name}");
        for (path, (text, mtime)) in expected {
            // containerd leaves the time of unpacking on implicit directories.
            let found = actual.remove(&path).map(|(text, actual_mtime)| (text, mtime.and(actual_mtime)));
            if found != Some((text.clone(), mtime)) {
                differences.push(format!("{name}: {path:?} is {found:?}, not {text} {mtime:?}"));
            }
        }
        differences.extend(actual.keys().map(|path| format!("{name}: {path:?} should not exist")));
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn a_layer_inherits_from_each_base_separately() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(dir.path());
    let top = tar().file("data/file", "").end();
    for (name, mode) in [("private", 0o700), ("shared", 0o1777)] {
        let (layers, _) = load(&store, dir.path(), name, &[tar().dir("data", mode, 5).end(), top.clone()]);
        assert_eq!(layers[1].join("data").metadata().unwrap().mode() & 0o7777, mode);
    }
}

#[test]
fn sparse_files_keep_their_holes() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(dir.path());
    for format in ["gnu", "pax"] {
        let (layers, _) = load(&store, dir.path(), format, &[sparse_layer(dir.path(), &format!("--format={format}"))]);
        let file = layers[0].join("sparse");
        assert!(std::fs::read(&file).unwrap() == std::fs::read(dir.path().join("sparse")).unwrap(), "{format}");
        assert!(file.metadata().unwrap().blocks() * 512 < 1 << 20, "{format}");
    }
}

#[test]
fn a_hard_link_keeps_the_capabilities_of_its_target() {
    let dir = tempfile::tempdir().unwrap();
    let layer =
        tar().pax(&[("SCHILY.xattr.security.capability", CAPABILITY)]).file("a", "").link("b", "a").link("a", "a");
    let (layers, _) = load(&open_store(dir.path()), dir.path(), "app", &[layer.end()]);
    assert_eq!(xattr::get(layers[0].join("a"), "security.capability").unwrap().as_deref(), Some(CAPABILITY));
}

#[test]
fn an_image_without_files_has_a_mountable_root() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(dir.path());
    for (name, layers) in [("none", vec![]), ("zero-bytes", vec![vec![], vec![]])] {
        let (layer_dirs, _) = load(&store, dir.path(), name, &layers);
        store.collect(Default::default).unwrap();
        assert!(describe(&layer_dirs).is_empty());
    }
}
