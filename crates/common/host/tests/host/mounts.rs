//! Bind mounts, tmpfs and unmounting.

use coracle_host::mount::{
    BindOptions, OverlayUpper, attach_at, bind, is_mountpoint, make_shared, mounts, overlay, tmpfs, umount,
    umount_below, umount_self_bind, umount_tree,
};

#[test]
fn mounts_and_unmounts_binds_and_tmpfs() {
    let dir = tempfile::tempdir().unwrap();
    let source = dir.path().join("source");
    let target = dir.path().join("target");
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
    let disk = dir.path().join("disk");
    let link = dir.path().join("link");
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
fn unmounting_a_bind_leaves_what_the_host_mounted_at_or_below_its_source() {
    for (disk, only_target) in [("media/disk", false), ("media", false), ("media/disk", true), ("media", true)] {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        tmpfs(dir.path(), 1 << 20, 0o755).unwrap();
        make_shared(dir.path()).unwrap();
        for name in ["media/disk", "pods/target", "alias"] {
            std::fs::create_dir_all(path(name)).unwrap();
        }
        bind(&path("pods"), &path("alias"), BindOptions::default()).unwrap();
        bind(&path("media"), &path("pods/target"), BindOptions::default()).unwrap();
        tmpfs(&path(disk), 1 << 20, 0o755).unwrap();

        if only_target {
            umount_tree(&path("pods/target")).unwrap();
        } else {
            assert_eq!(umount_below(&path("pods")).unwrap(), vec![]);
        }

        let targets = mounts().unwrap().into_iter().map(|info| info.target);
        let left: Vec<_> = targets.filter(|target| target.starts_with(dir.path())).collect();
        umount_tree(dir.path()).unwrap();
        assert_eq!(left, ["", "alias", disk].map(path));
    }
}

#[test]
fn a_disk_is_neither_emptied_nor_taken_for_a_self_bind() {
    let dir = tempfile::tempdir().unwrap();
    make_shared(dir.path()).unwrap();
    umount_self_bind(dir.path()).unwrap();
    assert!(!is_mountpoint(dir.path()).unwrap());

    tmpfs(dir.path(), 1 << 20, 0o755).unwrap();
    std::fs::write(dir.path().join("rows"), "").unwrap();
    umount_self_bind(dir.path()).unwrap();
    assert!(coracle_host::fs::remove_all(dir.path()).is_err());
    assert!(dir.path().join("rows").exists());
    umount(dir.path()).unwrap();
}

#[test]
fn overlays_show_the_highest_layer() {
    let dir = tempfile::tempdir().unwrap();
    let subdir = |name: &str| {
        let path = dir.path().join(r"odd\na:me, this").join(name);
        std::fs::create_dir_all(&path).unwrap();
        path
    };
    let low = subdir("low");
    let high = subdir("high");
    let target = subdir("target");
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
