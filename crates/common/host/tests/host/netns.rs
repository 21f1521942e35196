//! Named network namespaces.

use coracle_host::netns::{create_at, remove_at, run_in};

#[test]
fn creates_and_removes_named_namespaces() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("ns");
    create_at(&path).unwrap();
    let links = run_in(&path, || std::fs::read_to_string("/proc/thread-self/net/dev").unwrap()).unwrap();
    assert_eq!(links.lines().count(), 3, "{links}");
    remove_at(&path).unwrap();
    remove_at(&path).unwrap();
    assert!(!path.exists());
}
