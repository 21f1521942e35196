//! Resolving, retries, authentication and mirrors, against mock registries.

use std::collections::BTreeSet;
use std::path::Path;

use coracle_image::{Credentials, Digest, ImageRecord, ImageStore};
use coracle_json::json;
use sha2::{Digest as _, Sha512};

use crate::compat::image::{Image, MANIFEST_TYPE, Tar};
use crate::compat::mock::{Mock, Request, Response};
use crate::compat::{open_store, write};

const BASIC: &str = "Basic bWU6c2VjcmV0";

fn me() -> Credentials {
    Credentials::basic("me", "secret")
}

async fn pull_in(dir: &Path, name: &str, credentials: &Credentials) -> Result<ImageRecord, String> {
    open_store(dir).pull(name, credentials).await.map_err(|error| error.to_string())
}

async fn pull(registry: &Mock, credentials: &Credentials) -> Result<ImageRecord, String> {
    pull_in(tempfile::tempdir().unwrap().path(), &registry.image_name(), credentials).await
}

fn challenge(realm: &str) -> Response {
    Response::new(401, "").header("www-authenticate", format!("Bearer realm=\"http://{realm}/token\",service=\"test\""))
}

/// Starts a registry that accepts only the token `good`, which it expects from `realm`.
fn registry_with_realm(realm: &Mock) -> Mock {
    let image = Image::simple();
    let realm = realm.address.clone();
    Mock::start(move |request| match request.header("authorization") {
        Some("Bearer good") => Response::from_image(&image, request),
        _ => challenge(&realm),
    })
}

fn redirect(to: &str, request: &Request) -> Response {
    Response::new(307, "").header("location", format!("http://{to}{}", request.target))
}

fn assert_got_no_secret(server: &Mock) {
    let requests = format!("{:?}", server.take_requests());
    assert!(requests != "[]" && !requests.contains(BASIC) && !requests.contains("secret"), "{requests}");
}

#[tokio::test]
async fn pulls_an_unchanged_image_with_one_head_request() {
    let dir = tempfile::tempdir().unwrap();
    let registry = Mock::serving(Image::simple());
    let record = pull_in(dir.path(), &registry.image_name(), &me()).await.unwrap();
    assert_eq!(registry.take_requests()[0].method, "HEAD");
    let other_tag = registry.image_name().replace(":v1", ":v2");
    for name in [&registry.image_name(), record.digests.first().unwrap(), &other_tag] {
        assert_eq!(pull_in(dir.path(), name, &me()).await.unwrap().id, record.id);
        assert_eq!(registry.take_requests().iter().map(|request| &request.method).collect::<Vec<_>>(), ["HEAD"]);
    }
    assert!(open_store(dir.path()).find(&other_tag).is_some());
}

#[tokio::test]
async fn retries_a_token_service_that_is_unreachable_at_first() {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let realm = socket.local_addr().unwrap().to_string();
    let image = Image::simple();
    let registry = Mock::start(move |request| match request.header("authorization") {
        Some("Bearer good") => Response::from_image(&image, request),
        _ => challenge(&realm),
    });

    // This timer shares a thread with those of the retries, so it fires before they are used up, however slow the machine is.
    let start_late = async {
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        let listener = socket.listen(8).unwrap().into_std().unwrap();
        listener.set_nonblocking(false).unwrap();
        Mock::on(listener, |_| Response::new(200, r#"{"token":"good"}"#))
    };
    let credentials = me();
    tokio::join!(pull(&registry, &credentials), start_late).0.unwrap();
}

#[tokio::test]
async fn falls_back_to_get_where_head_does_not_work() {
    let wrong_digest = || Response::new(200, "").header("docker-content-digest", Digest::of(b""));
    let responses: [fn() -> Response; 3] = [|| Response::new(405, ""), || Response::new(200, ""), wrong_digest];
    for head in responses {
        let image = Image::simple();
        let registry =
            Mock::start(
                move |request| if request.method == "HEAD" { head() } else { Response::from_image(&image, request) },
            );
        pull(&registry, &me()).await.unwrap();
    }
}

#[tokio::test]
async fn retries_every_request_after_a_transient_failure() {
    for status in [429, 503, 200] {
        let image = Image::simple();
        let mut seen = BTreeSet::new();
        let registry = Mock::start(move |request| match (seen.insert(request.target.clone()), status) {
            (false, _) => Response::from_image(&image, request),
            (true, 200) => Response { cut_after: Some(10), ..Response::from_image(&image, request) },
            (true, _) => Response::new(status, "").header("retry-after", 0),
        });
        pull(&registry, &me()).await.unwrap();
    }
}

#[tokio::test]
async fn gives_up_on_lasting_rate_limits() {
    for (retry_after, attempts) in [(0, 5), (3600, 1)] {
        let registry = Mock::start(move |_| Response::new(429, "").header("retry-after", retry_after));
        let error = pull(&registry, &me()).await.unwrap_err();
        assert!(error.ends_with(&format!("429 Too Many Requests (Retry-After: {retry_after})")), "{error}");
        assert_eq!(registry.take_requests().len(), attempts);
    }
}

#[tokio::test]
async fn a_mirror_that_limits_the_rate_is_asked_once_if_another_endpoint_responds() {
    let limit = || Response::new(429, "").header("retry-after", 60);
    let realm = Mock::start(move |_| limit());
    for mirror in [Mock::start(move |_| limit()), registry_with_realm(&realm)] {
        let dir = tempfile::tempdir().unwrap();
        write(&dir.path().join("certs.d/_default/hosts.toml"), format!("[host.'http://{}']", mirror.address));
        pull_in(dir.path(), &Mock::serving(Image::simple()).image_name(), &me()).await.unwrap();
        assert_eq!(mirror.take_requests().len(), 1);
    }
}

#[tokio::test]
async fn a_mirror_that_limits_the_rate_is_waited_for_if_the_registry_fails_or_lacks_the_image() {
    for status in [503, 404] {
        let image = Image::simple();
        let mut count = 0;
        let mirror = Mock::start(move |request| {
            count += 1;
            if count % 3 == 0 {
                Response::from_image(&image, request)
            } else {
                Response::new(429, "").header("retry-after", 0)
            }
        });
        let registry = Mock::start(move |_| Response::new(status, "").header("retry-after", 3600));
        let dir = tempfile::tempdir().unwrap();
        write(&dir.path().join("certs.d/_default/hosts.toml"), format!("[host.'http://{}']", mirror.address));
        pull_in(dir.path(), &registry.image_name(), &me()).await.unwrap();
        assert!(status == 404 || registry.take_requests().len() == 1);
    }
}

#[tokio::test]
async fn mirrors_and_redirect_targets_get_no_credentials() {
    let foreign_realm = Mock::start(|_| Response::new(200, r#"{"token": "good"}"#));
    let mirror_realm = Mock::start(|_| Response::new(401, ""));
    let storage = registry_with_realm(&foreign_realm);
    let token_mirror = registry_with_realm(&mirror_realm);
    let basic_mirror = Mock::start(|_| Response::new(401, "").header("www-authenticate", "Basic"));
    let storage_address = storage.address.clone();
    let registry = Mock::start(move |request| match (request.header("authorization"), request.header("x-key")) {
        (Some(BASIC), Some("secret")) => redirect(&storage_address, request),
        _ => Response::new(401, "").header("www-authenticate", "Basic realm=test"),
    });
    let dir = tempfile::tempdir().unwrap();
    let hosts = format!(
        "header.x-key = 'secret'\n[host.'http://{}']\n[host.'http://{}']",
        token_mirror.address, basic_mirror.address
    );
    write(&dir.path().join("certs.d").join(&registry.address).join("hosts.toml"), hosts);
    pull_in(dir.path(), &registry.image_name(), &me()).await.unwrap();
    for server in [&token_mirror, &mirror_realm, &basic_mirror, &storage, &foreign_realm] {
        assert_got_no_secret(server);
    }
}

#[tokio::test]
async fn a_mirror_that_fails_is_not_asked_for_the_rest_of_the_image() {
    for (status, is_passed_over) in [(500, true), (200, true), (404, false)] {
        let image = Image::simple();
        let mirror = Mock::start(move |request| match request.method.as_str() {
            "HEAD" => Response::from_image(&image, request),
            _ => Response::new(status, "{}"),
        });
        let dir = tempfile::tempdir().unwrap();
        write(&dir.path().join("certs.d/_default/hosts.toml"), format!("[host.'http://{}']", mirror.address));
        pull_in(dir.path(), &Mock::serving(Image::simple()).image_name(), &me()).await.unwrap();

        let was_asked = mirror.take_requests().iter().any(|request| request.target.contains("/blobs/"));
        assert_eq!(was_asked, !is_passed_over, "{status}");
    }
}

#[tokio::test]
async fn skips_a_mirror_that_answers_with_a_web_page() {
    let registry = Mock::serving(Image::simple());
    let mirror = Mock::start(|_| Response::new(200, "<html>Closed</html>"));
    let dir = tempfile::tempdir().unwrap();
    write(&dir.path().join("certs.d/_default/hosts.toml"), format!("[host.'http://{}']", mirror.address));
    pull_in(dir.path(), &registry.image_name(), &me()).await.unwrap();
    assert!(!mirror.take_requests().is_empty());
}

#[tokio::test]
async fn uses_a_mirror_only_within_its_capabilities() {
    let registry = Mock::serving(Image::simple());
    let mirror = Mock::serving(Image::simple());
    let dir = tempfile::tempdir().unwrap();
    let hosts = format!("[host.'http://{}/v2/cache']\ncapabilities = ['pull']\noverride_path = true", mirror.address);
    write(&dir.path().join("certs.d/_default/hosts.toml"), hosts);
    pull_in(dir.path(), &registry.image_name(), &me()).await.unwrap();
    let targets = |server: &Mock| server.take_requests().into_iter().map(|request| request.target).collect::<Vec<_>>();
    assert_eq!(targets(&registry), ["/v2/team/app/manifests/v1"]);
    let expected = format!(
        "/v2/cache/team/app/manifests/{}?ns={}",
        Image::simple().digest(),
        registry.address.replace(':', "%3A")
    );
    assert_eq!(targets(&mirror)[0], expected);
}

#[tokio::test]
async fn follows_redirects_of_the_token_service() {
    let other = Mock::start(|_| Response::new(200, r#"{"token": "good"}"#));
    let other_address = other.address.clone();
    let realm = Mock::start(move |request| match (request.path(), request.header("authorization")) {
        ("/token", _) => Response::new(302, "").header("location", "moved"),
        ("/moved", Some(BASIC)) => redirect(&other_address, request),
        _ => Response::new(403, ""),
    });
    pull(&registry_with_realm(&realm), &me()).await.unwrap();
    assert_got_no_secret(&other);
}

#[tokio::test]
async fn posts_passwords_and_identity_tokens_to_an_oauth2_service() {
    let identity = Credentials { identity_token: "r+t".into(), ..Credentials::default() };
    let grants = ["grant_type=password&username=me&password=secret", "grant_type=refresh_token&refresh_token=r%2Bt"];
    for (credentials, grant) in [me(), identity].iter().zip(grants) {
        let realm = Mock::start(move |request| match request.method.as_str() {
            "POST" if request.body.ends_with(grant) => Response::new(200, r#"{"token": "", "access_token": "good"}"#),
            _ => Response::new(405, ""),
        });
        pull(&registry_with_realm(&realm), credentials).await.unwrap();
    }
}

#[tokio::test]
async fn renews_a_token_that_expires_during_the_pull() {
    let image = Image::simple();
    let mut generation = 0;
    let registry = Mock::start(move |request| {
        if request.path() == "/token" {
            return Response::new(200, format!(r#"{{"token": "{generation}"}}"#));
        }
        if request.header("authorization") != Some(&format!("Bearer {generation}")) {
            return challenge(&request.server);
        }
        generation += 1;
        Response::from_image(&image, request)
    });
    pull(&registry, &Credentials::default()).await.unwrap();
}

#[tokio::test]
async fn pulls_repeated_layers_with_sha512_digests_concurrently() {
    let layers = ["a", "b", "a", "a", "c", "b"].map(|content| Tar::default().file("file", content).end());
    let sha512 = |content: &[u8]| {
        Sha512::digest(content).iter().fold("sha512:".to_owned(), |text, byte| format!("{text}{byte:02x}"))
    };
    let image = Image::with_digests(&layers, sha512);
    let dir = tempfile::tempdir().unwrap();
    let registry = Mock::serving(image.clone());
    let store = open_store(dir.path());
    let credentials = me();
    let by_tag = registry.image_name();
    let by_digest = format!("{}/other@{}", registry.address, image.digest());
    let (record, _) =
        tokio::try_join!(store.pull(&by_tag, &credentials), store.pull(&by_digest, &credentials)).unwrap();
    store.collect(Default::default).unwrap();
    let contents = store.layer_dirs(&record.layers).into_iter().map(|dir| std::fs::read_to_string(dir.join("file")));
    assert_eq!(contents.map(Result::unwrap).collect::<String>(), "abaacb");
    assert_eq!(record.layers.iter().collect::<BTreeSet<_>>().len(), 6);
}

#[tokio::test]
async fn downloads_a_foreign_layer_from_its_url() {
    let mut image = Image::simple();
    let storage = Mock::serving(Image::simple());
    let mut manifest: coracle_json::Value = coracle_json::from_slice(&image.blobs[image.digest()]).unwrap();
    let digest = manifest["layers"][0]["digest"].as_str().unwrap().to_owned();
    manifest["layers"][0]["urls"] = json!([format!("http://{}/{digest}", storage.address)]);
    image.blobs.remove(&digest);
    pull(&Mock::serving(image.with_root(MANIFEST_TYPE, &manifest)), &me()).await.unwrap();
    assert_got_no_secret(&storage);
}

#[tokio::test]
async fn reports_why_a_token_service_refuses() {
    let dir = tempfile::tempdir().unwrap();
    for body in [
        r#"{"errors":[{"code":"DENIED","message":"token expired"}]}"#,
        r#"{"details":"token expired"}"#,
        r#"{"error":"invalid_grant","error_description":"token expired"}"#,
        "token\nexpired\n",
    ] {
        let registry = Mock::start(move |request| match request.path() {
            "/token" => Response::new(403, body),
            _ => Response::new(401, "")
                .header("www-authenticate", format!("Bearer realm=\"http://{}/token\"", request.server)),
        });
        let error = open_store(dir.path()).pull(&registry.image_name(), &Credentials::default()).await.unwrap_err();
        assert!(error.to_string().ends_with(": token expired"), "{error}");
    }
}

#[tokio::test]
async fn a_pull_reuses_its_connections() {
    let dir = tempfile::tempdir().unwrap();
    let layers: Vec<_> = (0..32).map(|index| Tar::default().file(index.to_string(), "").end()).collect();
    let (registry, connections) = Mock::keeping_alive(Image::new(&layers));
    open_store(dir.path()).pull(&registry.image_name(), &Credentials::default()).await.unwrap();

    // Fewer than the layers. Each request may begin just before a connection returns to the pool.
    assert!(connections.load(std::sync::atomic::Ordering::Relaxed) < 32, "{connections:?}");
}

#[tokio::test]
async fn a_push_survives_a_registry_that_closes_each_reused_connection() {
    let registry = Mock::closing_on_reuse(|request| match request.method.as_str() {
        "HEAD" => Response::new(404, ""),
        "POST" => Response::new(202, "").header("location", "/upload"),
        _ => Response::new(201, ""),
    });
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(dir.path());
    let name = registry.image_name();
    store.import_single_layer(&name, &[], Default::default()).unwrap();

    let pushed = store.push(&name, &Credentials::default(), &coracle_image::Progress::default()).await;
    assert!(pushed.is_ok(), "{pushed:?}");
}

#[tokio::test]
async fn a_push_needs_its_capability_in_hosts_toml() {
    let registry = Mock::start(|request| Response::new(if request.method == "HEAD" { 200 } else { 201 }, ""));
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(dir.path());
    let name = registry.image_name();
    store.import_single_layer(&name, &[], Default::default()).unwrap();
    let push = async |capabilities: &str| {
        let hosts = format!("server = 'http://{}'\ncapabilities = [{capabilities}]", registry.address);
        write(&dir.path().join("certs.d").join(&registry.address).join("hosts.toml"), hosts);
        store.push(&name, &Credentials::default(), &coracle_image::Progress::default()).await
    };

    let error = push("'pull', 'resolve'").await.unwrap_err().to_string();
    assert!(error.contains("lack \"push\""), "{error}");
    push("'push'").await.unwrap();
}

#[tokio::test]
async fn a_push_goes_to_a_host_only_if_the_server_may_not_push() {
    let accept = |request: &Request| Response::new(if request.method == "HEAD" { 200 } else { 201 }, "");
    let [registry, mirror, reader, writer] = [(); 4].map(|()| Mock::start(accept));
    let dir = tempfile::tempdir().unwrap();
    let mut config = open_store(dir.path()).config().clone();
    config.mirrors.insert("*".into(), vec![format!("http://{}", mirror.address)]);
    let store = ImageStore::open(config).unwrap();
    let name = registry.image_name();
    store.import_single_layer(&name, &[], Default::default()).unwrap();

    for (of_server, expected) in [("pull", [false, false, false, true]), ("push", [true, false, false, false])] {
        let hosts = format!(
            "capabilities = ['{of_server}']\n[host.'http://{}']\ncapabilities = ['pull']\n[host.'http://{}']",
            reader.address, writer.address
        );
        write(&dir.path().join("certs.d").join(&registry.address).join("hosts.toml"), hosts);
        store.push(&name, &Credentials::default(), &coracle_image::Progress::default()).await.unwrap();
        assert_eq!([&registry, &mirror, &reader, &writer].map(|it| !it.take_requests().is_empty()), expected);
    }
}

#[tokio::test]
async fn a_mirror_that_could_not_be_reached_is_waited_for_briefly_until_it_responds() {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    let registry = Mock::serving(Image::simple());
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(dir.path());
    store.save_cluster_mirrors(&format!("*=http://{address}\n")).unwrap();
    let is_remembered_after = async |name: &str| {
        let is_pulled = store.pull(name, &Credentials::default()).await.is_ok();
        (is_pulled, store.dir().join("silent-mirrors").read_dir().unwrap().count() == 1)
    };
    let name = registry.image_name();
    assert_eq!(is_remembered_after(&name).await, (true, true));
    assert_eq!(is_remembered_after(&format!("{name}@{}", Digest::of(b""))).await, (false, false));
    assert_eq!(is_remembered_after(&name).await, (true, true));

    // A listener whose queue is full drops further SYNs. The usual wait for a connection is longer than this limit.
    let listener = socket.listen(0).unwrap().into_std().unwrap();
    let queued = std::net::TcpStream::connect(address).unwrap();
    let pulled = tokio::time::timeout(std::time::Duration::from_secs(29), is_remembered_after(&name)).await;
    assert_eq!(pulled, Ok((true, true)));

    listener.set_nonblocking(false).unwrap();
    drop((listener.accept().unwrap(), queued));
    let mirror = Mock::on(listener, |request| Response::from_image(&Image::simple(), request));
    assert_eq!(is_remembered_after(&name).await, (true, false));
    assert_eq!(mirror.take_requests().len(), 1);
}
