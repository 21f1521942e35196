//! The forms of layouts and archives that `image load` accepts, and stores of earlier releases.

use std::path::Path;

use coracle_image::{Digest, ImageStore, Reference, find_bad_images};
use coracle_json::json;

use crate::compat::image::{INDEX_TYPE, Image, MANIFEST_TYPE, Tar, gzip};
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

fn store_with_image(dir: &Path) -> ImageStore {
    Image::simple().write_layout(&dir.join("layout"), NAME);
    let store = open_store(dir);
    store.load(&dir.join("layout"), None).unwrap();
    store
}

#[test]
fn a_saved_image_with_a_changed_configuration_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_with_image(dir.path());
    let image = store.find(NAME).unwrap();
    let mut archive = Vec::new();
    store.save(&[(image.clone(), vec![Reference::parse(NAME).unwrap()])], &mut archive).unwrap();

    // The configuration stays valid, and only it has this key.
    let key = br#""diff_ids""#;
    let at = archive.windows(key.len()).position(|bytes| bytes == key).unwrap();
    archive[at + 1] = b'D';

    let error = open_store(&dir.path().join("other")).load_stream(archive.as_slice(), None).unwrap_err().to_string();
    assert!(error.contains(&format!("blob {} does not match its digest", image.id)), "{error}");
    assert_eq!(find_bad_images(&mut archive.as_slice()).unwrap().len(), 1);
}

#[test]
fn a_layer_whose_compressed_bytes_have_changed_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let layer = Tar::default().file("file", "content").end();
    let blob = gzip(&layer);
    let digest = Digest::of(&blob);
    let mut image = Image::with_archives(&[layer], std::slice::from_ref(&blob));
    image.write_layout(&dir.path().join("layout"), NAME);
    let store = open_store(dir.path());
    let record = store.load(&dir.path().join("layout"), None).unwrap().remove(0);
    let mut saved = Vec::new();
    store.save(&[(record, vec![Reference::parse(NAME).unwrap()])], &mut saved).unwrap();

    // This byte is part of gzip's time stamp, so the files stay the same.
    let at = saved.windows(blob.len()).position(|bytes| bytes == blob).unwrap();
    saved[at + 4] ^= 1;
    image.blobs.get_mut(digest.as_str()).unwrap()[4] ^= 1;
    image.write_layout(&dir.path().join("layout"), NAME);

    let other = open_store(&dir.path().join("other"));
    for result in [other.load(&dir.path().join("layout"), None), other.load_stream(saved.as_slice(), None)] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(&format!("blob {digest} does not match its digest")), "{error}");
    }
    assert_eq!(find_bad_images(&mut saved.as_slice()).unwrap().len(), 1);
}

#[test]
fn a_layer_that_was_damaged_in_the_store_fails_the_save() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_with_image(dir.path());
    let images = [(store.find(NAME).unwrap(), Vec::new())];
    let layer = Tar::default().file("file", "content").end();
    let digest = Digest::of(&layer);
    write(&store.dir().join("blobs/sha256").join(digest.hex()), vec![1; layer.len()]);

    let error = store.save(&images, std::io::sink()).unwrap_err().to_string();
    assert!(error.contains(&format!("the stored blob {digest} is damaged")), "{error}");

    let mut archive = Vec::new();
    store.save_unchecked(&images, &mut archive).unwrap();
    assert_eq!(find_bad_images(&mut archive.as_slice()).unwrap().len(), 1);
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
