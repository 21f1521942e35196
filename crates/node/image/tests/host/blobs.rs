//! Copies between stores through a [`BlobSource`].

use std::io::Read as _;
use std::path::Path;
use std::sync::Mutex;

use coracle_image::*;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};

const CUT_BYTES: usize = 1000;

/// Serves one image, and breaks the connection after each [`CUT_BYTES`].
struct Source {
    store: ImageStore,
    image: ImageRecord,
    /// A blob that it does not have, and replaces with zeros.
    lacks: Option<Digest>,
    offsets: Mutex<Vec<u64>>,
}

impl BlobSource for Source {
    fn open<'a>(&'a self, digest: &'a Digest, offset: u64) -> BoxFuture<'a, Result<Chunks>> {
        let mut content = Vec::new();
        self.store.open_blob_of(&self.image, digest).unwrap().read_to_end(&mut content).unwrap();
        if self.lacks.as_ref() == Some(digest) {
            content.fill(0);
        }
        self.offsets.lock().unwrap().push(offset);
        let mut rest = content.split_off(offset as usize);
        let broken = (rest.len() > CUT_BYTES).then(|| Err(Error::Registry("broken".into())));
        rest.truncate(CUT_BYTES);
        let chunks = futures::stream::iter([Ok(bytes::Bytes::from(rest))].into_iter().chain(broken)).boxed();
        std::future::ready(Ok(chunks)).boxed()
    }
}

fn open(dir: &Path, name: &str) -> ImageStore {
    ImageStore::open(Config { dir: dir.join(name), ..Config::default() }).unwrap()
}

#[tokio::test]
async fn a_copy_resumes_and_an_untrusted_source_must_have_every_blob() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), "source");
    let target = open(dir.path(), "target");
    let file = NewFile { path: "file".into(), mode: 0o644, content: NewContent::Bytes(b"content".into()) };
    let image = store.import_single_layer("app:1", &[file], ProcessConfig::default()).unwrap();
    let layer = store.image_config(&image.id).unwrap().rootfs.diff_ids.remove(0);
    let other = store.import_single_layer("other:1", &[], ProcessConfig::default()).unwrap();
    assert!(matches!(store.open_blob_of(&other, &layer), Err(Error::NotFound(_))));

    let mut source = Source { store, image: image.clone(), lacks: None, offsets: Mutex::default() };
    let names = [Reference::parse("app:1").unwrap()];
    let options = PullOptions::default();
    let wanted = Wanted { manifest: &image.manifest, names: &names, downloads_all: false };
    let copy = target.copy_from(&source, wanted, &options).await.unwrap();
    assert_eq!((&copy.id, target.find("app:1").as_ref()), (&image.id, Some(&copy)));
    assert_eq!(std::fs::read(target.layer_dirs(&copy.layers)[0].join("file")).unwrap(), b"content");
    assert_eq!(*source.offsets.lock().unwrap(), [0, 0, 0, 1000, 2000]);

    source.lacks = Some(layer);
    assert!(target.copy_from(&source, wanted, &options).await.is_ok());
    let proven = target.copy_from(&source, Wanted { downloads_all: true, ..wanted }, &options).await;
    assert!(matches!(proven, Err(Error::Corrupt(_))), "{proven:?}");
}
