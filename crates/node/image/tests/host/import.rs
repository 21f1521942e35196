//! Images that are made from files. Unpacking them needs root, which owns those files.

use std::collections::BTreeSet;

use coracle_image::{Config, ImageStore, NewContent, NewFile, ProcessConfig};

fn file(path: &str, content: &str) -> NewFile {
    NewFile { path: path.into(), mode: 0o755, content: NewContent::Bytes(content.into()) }
}

#[test]
fn claims_protect_only_their_layers() {
    let dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(Config { dir: dir.path().into(), ..Config::default() }).unwrap();
    let import = |name: &str| {
        let record = store.import_single_layer(name, &[file("app", name)], ProcessConfig::default()).unwrap();
        store.remove(name).unwrap();
        record.layers
    };
    let claimed = import("claimed:1");
    let old = import("old:1");
    let claim = store.claim(&claimed);
    assert!(store.collect(BTreeSet::new).unwrap() > 0);
    assert!(store.has_layer(&claimed[0]) && !store.has_layer(&old[0]));
    // Simulates a container that is created from the layers too late to be reported as using them.
    let in_use = || {
        drop(claim);
        BTreeSet::new()
    };
    store.collect(in_use).unwrap();
    assert!(store.has_layer(&claimed[0]));
    store.collect(BTreeSet::new).unwrap();
    assert!(!store.has_layer(&claimed[0]));
    assert_eq!(std::fs::read_dir(dir.path().join("tmp")).unwrap().count(), 0);
}

#[test]
fn imports_finds_and_removes_images() {
    let dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(Config { dir: dir.path().into(), ..Config::default() }).unwrap();
    let config = ProcessConfig { cmd: vec!["/app".into()], ..ProcessConfig::default() };
    let files =
        [file("app", "text"), NewFile { path: "l".into(), mode: 0o777, content: NewContent::Link("app".into()) }];
    let record = store.import_single_layer("demo:1", &files, config.clone()).unwrap();
    let again = store.import_single_layer("demo:2", &files, config).unwrap();
    assert_eq!(record.id, again.id);
    let layers = store.layer_dirs(&record.layers);
    // A walk after the import would count this file.
    let size = coracle_host::fs::disk_usage(&layers[0]).0;
    std::fs::write(layers[0].join("later"), [1; 10_000]).unwrap();
    assert_eq!(store.layer_sizes(&record), [size]);
    let usage = store.usage();
    assert!(usage.0 > 0 && usage.1 > 3, "{usage:?}");
    assert_eq!(store.usage(), usage);
    assert_eq!(std::fs::read_to_string(layers[0].join("l")).unwrap(), "text");
    drop(store);

    let store = ImageStore::open(Config { dir: dir.path().into(), ..Config::default() }).unwrap();
    assert_eq!(store.image_config(&record.id).unwrap().config.cmd, ["/app"]);
    for name in ["demo:1", "docker.io/library/demo:2", record.id.as_str(), record.id.hex()] {
        assert!(store.find(name).is_some(), "{name}");
    }
    store.remove("demo:1").unwrap();
    assert!(store.find("demo:1").is_none() && store.find("demo:2").is_some());
    store.remove("demo:2").unwrap();
    assert_eq!(store.list(), vec![]);
    assert!(store.collect(|| record.layers.iter().cloned().collect()).unwrap() > 0);
    assert!(layers[0].exists());
    store.collect(BTreeSet::new).unwrap();
    assert!(!layers[0].exists());
    store.remove("demo:2").unwrap();
}
