//! A manifest that names the layers of a private image gets them only if its repository has them.

use coracle_image::{Credentials, Digest, Error};

use crate::compat::image::{Image, Tar};
use crate::compat::mock::{Mock, Response};
use crate::compat::open_store;

/// Returns the methods of the requests for a blob since the last call.
fn requests_for(registry: &Mock, blob: &Digest) -> Vec<String> {
    let requests = registry.take_requests().into_iter().filter(|request| request.path().ends_with(blob.as_str()));
    requests.map(|request| request.method).collect()
}

#[tokio::test]
async fn a_private_layer_is_reused_only_for_a_repository_that_has_it() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(dir.path());
    let anonymous = Credentials::default();
    let me = Credentials::basic("me", "secret");
    let private = Tar::default().file("secret", "x").end();
    let link = Tar::default().link("copy", "secret").end();
    let image = Image::new(std::slice::from_ref(&private));
    let blob = Digest::of(&private);
    let served = image.clone();
    let hidden = blob.to_string();
    let registry = Mock::start(move |request| match request.path() {
        path if path.starts_with("/v2/tenant/") && path.ends_with(&hidden) => Response::new(404, ""),
        _ => Response::from_image(&served, request),
    });
    let name = |repository: &str| format!("{}/{repository}:1", registry.address);
    store.pull(&name("owner"), &me).await.unwrap();
    assert_eq!(requests_for(&registry, &blob), ["GET"]);
    store.pull(&name("sibling"), &me).await.unwrap();
    assert_eq!(requests_for(&registry, &blob), ["HEAD"]);
    assert!(matches!(store.pull(&name("tenant"), &me).await, Err(Error::NotFound(_))));

    // A tenant's own registry claims to have it: alone, below a link to its file, and on top of another layer.
    for layers in [vec![private.clone()], vec![private.clone(), link], vec![Tar::default().end(), private.clone()]] {
        let mut lying = Image::new(&layers);
        lying.blobs.get_mut(blob.as_str()).unwrap().fill(0);
        let result = store.pull(&Mock::serving(lying).image_name(), &anonymous).await;
        assert!(matches!(result, Err(Error::Corrupt(_))), "{result:?}");
    }
    assert_eq!(crate::compat::shell(store.dir(), "find . -name copy"), b"");

    // What a registry sends without credentials is public.
    for expected in [&["GET"][..], &[]] {
        let public = Mock::serving(image.clone());
        store.pull(&public.image_name(), &anonymous).await.unwrap();
        assert_eq!(requests_for(&public, &blob), expected);
    }
    let other = Image::simple();
    store.pull(&Mock::serving(other).image_name(), &me).await.unwrap();
    let origins = || std::fs::read_dir(store.dir().join("origins")).unwrap().count();
    store.collect(Default::default).unwrap();
    assert_eq!(origins(), 1);
    store.list().iter().for_each(|image| store.remove(image.id.as_str()).unwrap());
    store.collect(Default::default).unwrap();
    assert_eq!(origins(), 0);
}
