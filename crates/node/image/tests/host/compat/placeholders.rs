//! Images whose source has a placeholder for a layer that the store holds.

use std::path::Path;

use coracle_image::{Credentials, Digest, ImageRecord, ImageStore, Progress, PullOptions, Reference, find_bad_images};
use coracle_json::{Value, json};

use crate::compat::image::{Image, MANIFEST_TYPE, Tar};
use crate::compat::mock::Mock;
use crate::compat::{open_store, write};

const APP: &str = "127.0.0.1:1/app:1";

fn layers() -> [Vec<u8>; 2] {
    ["base", "top"].map(|name| Tar::default().file(name, name).end())
}

fn placeholders() -> [Vec<u8>; 4] {
    [Vec::new(), Tar::default().end(), zstd::encode_all(&b""[..], 1).unwrap(), vec![0; 64 << 10]]
}

/// Returns the image of both layers, whose manifest lists `placeholder` for the lower one.
fn app_with(placeholder: &[u8]) -> Image {
    let mut image = Image::new(&layers());
    let mut manifest: Value = coracle_json::from_slice(&image.blobs[image.digest()]).unwrap();
    let mut listed = manifest["layers"][0].clone();
    listed["digest"] = json!(Digest::of(placeholder));
    listed["size"] = json!(placeholder.len());
    manifest["layers"] = json!([listed, manifest["layers"][1]]);
    image.blobs.insert(Digest::of(placeholder).to_string(), placeholder.to_vec());
    image.with_root(MANIFEST_TYPE, &manifest)
}

fn load(store: &ImageStore, image: &Image, name: &str) -> ImageRecord {
    let dir = tempfile::tempdir().unwrap();
    image.write_layout(dir.path(), name);
    store.load(dir.path(), None).unwrap().remove(0)
}

fn store_with_base(dir: &Path) -> ImageStore {
    let store = open_store(dir);
    load(&store, &Image::new(&layers()[..1]), "example.test/base:1");
    store
}

/// Returns an archive as of `docker save`, with the files `base`, `top` and `blank` and with one image for each entry.
fn saved(images: &[(&str, &[&str])]) -> Vec<u8> {
    let [base, top] = layers();
    let mut tar = Tar::default().entry(b'0', "base", &base, |_| {}).entry(b'0', "top", &top, |_| {}).file("blank", "");
    let mut entries = Vec::new();
    for (index, (name, paths)) in images.iter().enumerate() {
        let diff_ids: Vec<_> = layers().iter().take(paths.len()).map(|layer| Digest::of(layer)).collect();
        tar = tar.file(index.to_string(), &json!({"rootfs": {"diff_ids": diff_ids}}).to_string());
        entries.push(json!({"Config": index.to_string(), "RepoTags": [name], "Layers": paths}));
    }
    tar.file("manifest.json", &json!(entries).to_string()).end()
}

fn assert_saved_whole(store: &ImageStore) {
    let mut archive = Vec::new();
    store.save(&[(store.find(APP).unwrap(), vec![Reference::parse(APP).unwrap()])], &mut archive).unwrap();
    assert_eq!(find_bad_images(&mut archive.as_slice()).unwrap(), []);

    let dir = tempfile::tempdir().unwrap();
    let other = open_store(dir.path());
    let image = other.load_stream(archive.as_slice(), None).unwrap().remove(0);
    assert!(other.layer_dirs(&image.layers)[0].join("base").exists());
}

#[test]
fn a_load_takes_the_stored_archive() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_with_base(dir.path());
    let check = |image: &ImageRecord| {
        assert!(store.can_save(image));
        assert_saved_whole(&store);
        store.remove(APP).unwrap();
    };

    for placeholder in placeholders() {
        check(&load(&store, &app_with(&placeholder), APP));
    }
    for path in ["blank", "", "missing", "top"] {
        check(&store.load_stream(saved(&[(APP, &[path, "top"])]).as_slice(), None).unwrap()[0]);
    }
}

#[test]
fn a_bad_image_is_found_and_stops_no_other() {
    let archive = saved(&[("bad:1", &["base", "blank"]), ("good:1", &["base"])]);
    let found = find_bad_images(&mut archive.as_slice()).unwrap();
    assert_eq!(Vec::from_iter(found.into_iter().map(|bad| bad.name)), ["bad:1"]);

    let dir = tempfile::tempdir().unwrap();
    let outcomes = open_store(dir.path()).load_each(&mut archive.as_slice()).unwrap();
    assert!(matches!(&outcomes[..], [Err(bad), Ok(_)] if bad.name == "bad:1"), "{outcomes:?}");

    let store = open_store(&dir.path().join("base-last"));
    store.load_stream(saved(&[(APP, &["blank", "top"]), ("base:1", &["base"])]).as_slice(), None).unwrap();
    assert_saved_whole(&store);
}

#[tokio::test]
async fn a_pull_rejects_a_placeholder() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_with_base(dir.path());
    let options = PullOptions { keep: true, ..PullOptions::default() };
    for placeholder in placeholders() {
        let name = Mock::serving(app_with(&placeholder)).image_name();
        // The second pull finds the blob in the store.
        for _ in 0..2 {
            let error = store.pull_with(&name, &Credentials::default(), &options).await.unwrap_err().to_string();
            assert!(error.contains("failed to verify layer"), "{error}");
        }
    }
}

#[tokio::test]
async fn a_placeholder_that_release_0_5_stored_is_named_until_it_can_be_repaired() {
    for placeholder in placeholders() {
        let dir = tempfile::tempdir().unwrap();
        let whole = load(&open_store(dir.path()), &Image::new(&layers()), APP);
        let stored = app_with(&placeholder);
        for (digest, content) in &stored.blobs {
            write(&dir.path().join("store/blobs").join(digest.replace(':', "/")), content);
        }
        let index = dir.path().join("store/index.json");
        write(&index, std::fs::read_to_string(&index).unwrap().replace(whole.manifest.as_str(), stored.digest()));

        let store = open_store(dir.path());
        let image = store.find(APP).unwrap();
        assert!(store.has_archives(&image) && !store.can_save(&image));
        let of_save = store.save(&[(image, Vec::new())], std::io::sink()).unwrap_err();
        let of_push = store.push(APP, &Credentials::default(), &Progress::default()).await.unwrap_err();
        for error in [of_save, of_push] {
            assert!(error.to_string().contains(&format!("image {APP} has a placeholder")), "{error}");
        }

        assert_saved_whole(&store_with_base(dir.path()));
        assert!(store.can_save(&store.find(APP).unwrap()));
    }
}
