//! Bind mounts, tmpfs and unmounting.

use coracle_host::mount::{
    BindOptions, OverlayUpper, attach_at, bind, is_mountpoint, overlay, tmpfs, umount, umount_below,
};

#[test]
fn mounts_and_unmounts_binds_and_tmpfs() {
    let dir = tempfile::tempdir().unwrap();
    let (source, target) = (dir.path().join("source"), dir.path().join("target"));
    std::fs::create_dir(&source).unwrap();
    std::fs::create_dir(&target).unwrap();
    tmpfs(&source, 1 << 20, 0o755).unwrap();
    std::fs::write(source.join("file"), "text").unwrap();
    bind(&source, &target, BindOptions { readonly: true, ..BindOptions::default() }).unwrap();
    assert_eq!(std::fs::read_to_string(target.join("file")).unwrap(), "text");
    assert!(std::fs::write(target.join("other"), "text").is_err());
    assert!(is_mountpoint(&target).unwrap());
    assert_eq!(umount_below(dir.path()).unwrap(), vec![]);
    assert!(!is_mountpoint(&target).unwrap());
    umount(&target).unwrap();
    assert!(!is_mountpoint(&target.join("missing")).unwrap());
}

#[test]
fn umount_below_keeps_the_directory_itself_mounted() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, link) = (dir.path().join("disk"), dir.path().join("link"));
    let inner = disk.join("inner");
    std::fs::create_dir(&disk).unwrap();
    std::os::unix::fs::symlink(&disk, &link).unwrap();
    tmpfs(&disk, 1 << 20, 0o755).unwrap();
    std::fs::create_dir(&inner).unwrap();
    tmpfs(&inner, 1 << 20, 0o755).unwrap();
    assert_eq!(umount_below(&link).unwrap(), vec![]);
    let mounted = [&disk, &inner].map(|path| is_mountpoint(path).unwrap());
    assert_eq!(umount_below(dir.path()).unwrap(), vec![]);
    assert_eq!(mounted, [true, false]);
}

#[test]
fn overlays_show_the_highest_layer() {
    let dir = tempfile::tempdir().unwrap();
    let subdir = |name: &str| {
        let path = dir.path().join(r"odd\na:me, this").join(name);
        std::fs::create_dir_all(&path).unwrap();
        path
    };
    let (low, high, target) = (subdir("low"), subdir("high"), subdir("target"));
    std::fs::write(low.join("a"), "low").unwrap();
    std::fs::write(low.join("b"), "low").unwrap();
    std::fs::write(high.join("a"), "high").unwrap();
    let upper = OverlayUpper { upper: &subdir("upper"), work: &subdir("work"), options: &[] };
    let tree = overlay(&[low.clone(), high], Some(upper)).unwrap();
    attach_at(&tree, &target).unwrap();
    drop(tree);
    assert_eq!(std::fs::read_to_string(target.join("a")).unwrap(), "high");
    assert_eq!(std::fs::read_to_string(target.join("b")).unwrap(), "low");
    std::fs::write(target.join("b"), "new").unwrap();
    assert_eq!(std::fs::read_to_string(low.join("b")).unwrap(), "low");
    umount(&target).unwrap();
    assert!(overlay(&[low], None).is_ok());
}
