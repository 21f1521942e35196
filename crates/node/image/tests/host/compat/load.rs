//! The forms of layouts and archives that `image load` accepts, and stores of earlier releases.

use coracle_image::Digest;
use coracle_json::json;

use crate::compat::image::{INDEX_TYPE, Image, MANIFEST_TYPE, Tar};
use crate::compat::{open_store, shell, write};

const NAME: &str = "example.test/app:1";

#[test]
fn loads_compressed_archives_and_names_unsupported_ones() {
    let dir = tempfile::tempdir().unwrap();
    Image::simple().write_layout(&dir.path().join("layout"), NAME);
    let plain = shell(dir.path(), "tar -C layout -czf app.gz .; tar -C layout -cJf app.xz .; tar -C layout -c .");
    write(&dir.path().join("app.zst"), zstd::encode_all(plain.as_slice(), 1).unwrap());
    write(&dir.path().join("app.cut"), &plain[..1500]);
    let load =
        |file: &str| open_store(dir.path()).load(&dir.path().join(file), None).map_err(|error| error.to_string());
    for file in ["app.gz", "app.zst"] {
        assert!(load(file).unwrap()[0].tags.contains(NAME));
    }
    assert!(load("app.xz").unwrap_err().ends_with("xz compression is not supported: use gzip or zstd"));
    assert!(load("app.cut").is_err());
}

#[test]
fn skips_attestations_and_platforms_that_were_not_exported() {
    let dir = tempfile::tempdir().unwrap();
    let native = coracle_host::info::architecture();
    let absent = |architecture: &str| {
        json!({"mediaType": MANIFEST_TYPE, "digest": Digest::of(b"absent"),
            "platform": {"os": "linux", "architecture": architecture}})
    };
    let image = Image::simple();
    let index = json!({"manifests": [absent("unknown"), absent(native), image.root.clone()]});
    let image = image.with_root(INDEX_TYPE, &index);
    image.write_layout(dir.path(), NAME);
    let attestation = json!({"digest": Digest::of(b"absent"), "annotations": {"io.containerd.manifest.subject": "x"}});
    write(&dir.path().join("index.json"), json!({"manifests": [attestation, absent("s390x"), image.root]}).to_string());
    assert_eq!(open_store(dir.path()).load(dir.path(), Some(NAME)).unwrap().len(), 1);
}

/// Release 0.1 named every layer directory by its diff ID.
#[test]
fn keeps_the_layers_of_an_image_stored_by_diff_id() {
    let dir = tempfile::tempdir().unwrap();
    let layers = ["a", "b"].map(|name| Tar::default().file(name, name).end());
    Image::new(&layers).write_layout(&dir.path().join("layout"), NAME);
    let store = open_store(dir.path());
    let record = store.load(&dir.path().join("layout"), None).unwrap().remove(0);
    let diff_ids = layers.map(|layer| Digest::of(&layer));
    std::fs::rename(&store.layer_dirs(&record.layers)[1], &store.layer_dirs(&diff_ids)[1]).unwrap();
    let index = std::fs::read_to_string(store.dir().join("index.json")).unwrap();
    write(&store.dir().join("index.json"), index.replace(record.layers[1].as_str(), diff_ids[1].as_str()));

    let store = open_store(dir.path());
    store.collect(Default::default).unwrap();
    assert!(store.layer_dirs(&store.find(NAME).unwrap().layers)[1].join("b").exists());
    assert_eq!(store.load(&dir.path().join("layout"), None).unwrap()[0].layers, diff_ids);
}
