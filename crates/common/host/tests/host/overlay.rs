//! Overlays through both mount interfaces.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use coracle_host::Result;
use coracle_host::fs::read_in_root;
use coracle_host::mount::{
    OverlayUpper, create_detached_legacy, is_mountpoint, mount_legacy, overlay, overlay_at, umount,
};

/// Creates layers that each write the file `top` and a file named by their index.
fn create_layers(dir: &Path, count: usize) -> Vec<PathBuf> {
    let create = |index: usize| {
        let layer = dir.join(format!("{index:064}"));
        std::fs::create_dir_all(&layer).unwrap();
        std::fs::write(layer.join("top"), index.to_string()).unwrap();
        std::fs::write(layer.join(index.to_string()), "").unwrap();
        layer
    };
    (0..count).map(create).collect()
}

fn read_top(tree: &OwnedFd) -> String {
    String::from_utf8(read_in_root(tree, Path::new("top"), 100).unwrap().unwrap()).unwrap()
}

#[test]
fn mounts_127_layers_with_either_interface_and_any_path() {
    type Mount = fn(&[PathBuf], Option<OverlayUpper<'_>>, &Path) -> Result<()>;
    let odd = r#"a,b:c\d "e"=f"#;
    for mount in [overlay_at as Mount, mount_legacy] {
        for name in [odd.to_owned(), odd.repeat(18)] {
            let dir = tempfile::tempdir().unwrap();
            let root = dir.path().join(name);
            let layers = create_layers(&root, 127);
            let [upper, work, target] = ["upper", "work", "target"].map(|name| root.join(name));
            [&upper, &work, &target].iter().for_each(|path| std::fs::create_dir(path).unwrap());
            mount(&layers, Some(OverlayUpper { upper: &upper, work: &work, options: &[] }), &target).unwrap();
            let top = std::fs::read_to_string(target.join("top"));
            let entries = std::fs::read_dir(&target).map(Iterator::count);
            let written = std::fs::write(target.join("0"), "new");
            umount(&target).unwrap();
            written.unwrap();
            assert_eq!((top.unwrap().as_str(), entries.unwrap()), ("126", 128));
            assert_eq!(std::fs::read_to_string(upper.join("0")).unwrap(), "new");
        }
    }
}

#[test]
fn detached_legacy_overlay_leaves_no_mount_behind() {
    let dir = tempfile::tempdir().unwrap();
    let layers = create_layers(dir.path(), 127);
    let tree = create_detached_legacy(&layers, None).unwrap();
    assert_eq!(read_top(&tree), "126");
    assert!(read_in_root(&tree, Path::new("0"), 1).unwrap().is_some());
    assert!(!is_mountpoint(&layers[126]).unwrap());
}

#[test]
fn highest_occurrence_of_a_repeated_layer_wins() {
    let dir = tempfile::tempdir().unwrap();
    let layers = create_layers(dir.path(), 2);
    let top = |order: &[usize]| {
        let stack = order.iter().map(|index| layers[*index].clone()).collect::<Vec<_>>();
        read_top(&overlay(&stack, None).unwrap())
    };
    assert_eq!([top(&[0, 1, 0]), top(&[0, 1, 0, 1]), top(&[1, 1])], ["0", "1", "1"]);
}

#[test]
fn rejects_more_layers_than_mount_data_holds() {
    let dir = tempfile::tempdir().unwrap();
    let layers = create_layers(dir.path(), 300);
    assert_eq!(create_detached_legacy(&layers, None).unwrap_err().errno(), libc::E2BIG);
}
