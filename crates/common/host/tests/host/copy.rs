//! Copies that keep what only root may set.

use std::os::unix::fs::{FileTypeExt, MetadataExt};

use coracle_host::fs::{copy_tree, open_dir};
use rustix::fs::{CWD, FileType, Mode, XattrFlags};

#[test]
fn preserves_times_attributes_hard_links_and_fifos() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    let file = from.path().join("file");
    std::fs::File::create(&file).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    rustix::fs::setxattr(&file, "trusted.note", b"kept", XattrFlags::empty()).unwrap();
    std::fs::hard_link(&file, from.path().join("link")).unwrap();
    rustix::fs::mknodat(CWD, from.path().join("fifo"), FileType::Fifo, Mode::RUSR, 0).unwrap();
    copy_tree(open_dir(from.path()).unwrap(), to.path()).unwrap();
    let copy = to.path().join("link").metadata().unwrap();
    assert_eq!((copy.mtime(), copy.nlink()), (0, 2));
    let mut value = [0_u8; 4];
    rustix::fs::getxattr(to.path().join("file"), "trusted.note", value.as_mut_slice()).unwrap();
    assert_eq!(&value, b"kept");
    assert!(to.path().join("fifo").metadata().unwrap().file_type().is_fifo());
}
