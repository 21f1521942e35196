//! Pulls from Debian's docker-registry, populated by skopeo, and loads the output of other tools.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use coracle_image::{
    Config, Credentials, ImageStore, NewContent, NewFile, ProcessConfig, Progress, Proxies, PullOptions, Reference,
};
use coracle_testkit::{free_port, wait_for};

const UNREACHABLE: &str = "127.0.0.1:1";
const WAIT_MAX: Duration = Duration::from_secs(30);
/// User `me`, password `secret`.
const HTPASSWD: &str = "me:$2y$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a\n";

struct Registry {
    child: Child,
    address: String,
}

impl Registry {
    fn start(dir: &Path, password_file: Option<&Path>) -> Self {
        let address = format!("127.0.0.1:{}", free_port().unwrap());
        let mut text = format!(
            "version: 0.1\nlog: {{level: error}}\nstorage: {{filesystem: {{rootdirectory: {}}}}}\nhttp: {{addr: '{address}'}}\n",
            dir.join("registry").display()
        );
        if let Some(file) = password_file {
            text += &format!("auth: {{htpasswd: {{realm: test, path: {}}}}}\n", file.display());
        }
        let config = dir.join("registry.yml");
        std::fs::write(&config, text).unwrap();
        let mut command = Command::new("docker-registry");
        command.arg("serve").arg(&config).stdout(Stdio::null()).stderr(Stdio::null());
        let registry = Self { child: command.spawn().unwrap(), address };
        wait_for("the registry", WAIT_MAX, || std::net::TcpStream::connect(&registry.address));
        registry
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

fn skopeo(arguments: &[&str]) {
    let output = Command::new("skopeo").args(["--insecure-policy"]).args(arguments).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

fn store(dir: &Path, name: &str) -> ImageStore {
    ImageStore::open(Config { dir: dir.join(name), ..Config::default() }).unwrap()
}

/// An OCI layout of one image with two layers, made by umoci.
fn layout(dir: &Path) -> PathBuf {
    let layout = dir.join("layout");
    let bundle = dir.join("bundle");
    let image = format!("{}:latest", layout.display());
    let umoci = |arguments: &[&str]| {
        let output = Command::new("umoci").args(arguments).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    };
    umoci(&["init", "--layout", layout.to_str().unwrap()]);
    umoci(&["new", "--image", &image]);
    umoci(&["unpack", "--image", &image, bundle.to_str().unwrap()]);
    std::fs::create_dir(bundle.join("rootfs/etc")).unwrap();
    std::fs::write(bundle.join("rootfs/etc/old"), "old").unwrap();
    std::fs::write(bundle.join("rootfs/big"), random(3 << 20)).unwrap();
    umoci(&["repack", "--refresh-bundle", "--image", &image, bundle.to_str().unwrap()]);
    std::fs::remove_file(bundle.join("rootfs/etc/old")).unwrap();
    std::fs::write(bundle.join("rootfs/etc/new"), "new").unwrap();
    umoci(&["repack", "--refresh-bundle", "--image", &image, bundle.to_str().unwrap()]);
    umoci(&["config", "--image", &image, "--config.cmd", "/app", "--config.user", "33"]);
    layout
}

fn random(bytes: usize) -> Vec<u8> {
    use std::io::Read;
    let mut content = vec![0; bytes];
    std::fs::File::open("/dev/urandom").unwrap().read_exact(&mut content).unwrap();
    content
}

fn check_content(store: &ImageStore, name: &str) {
    let record = store.find(name).unwrap();
    assert_eq!(record.layers.len(), 2);
    assert_eq!(record.user, "33");
    let layers = store.layer_dirs(&record.layers);
    assert_eq!(std::fs::read_to_string(layers[1].join("etc/new")).unwrap(), "new");
    assert!(layers[0].join("etc/old").is_file());
    let tree = coracle_host::mount::overlay(&layers, None).unwrap();
    let read = |path: &str| coracle_host::fs::read_in_root(&tree, Path::new(path), 10).unwrap();
    assert_eq!((read("/etc/old"), read("/etc/new")), (None, Some(b"new".to_vec())));
    assert_eq!(store.image_config(&record.id).unwrap().config.cmd, ["/app"]);
}

#[tokio::test]
async fn pulls_by_tag_and_by_digest() {
    let dir = tempfile::tempdir().unwrap();
    let layout = layout(dir.path());
    let registry = Registry::start(dir.path(), None);
    let name = format!("{}/team/app:v1", registry.address);
    skopeo(&[
        "copy",
        "--dest-tls-verify=false",
        &format!("oci:{}:latest", layout.display()),
        &format!("docker://{name}"),
    ]);
    let store = store(dir.path(), "store");
    let anonymous = Credentials::default();
    let record = store.pull(&name, &anonymous).await.unwrap();
    check_content(&store, &name);
    assert_eq!(store.pull(&name, &anonymous).await.unwrap(), record);
    let digest = record.digests.first().unwrap().clone();
    store.remove(&name).unwrap();
    store.collect(Default::default).unwrap();
    assert!(store.list().is_empty());
    store.pull(&digest, &anonymous).await.unwrap();
    check_content(&store, &digest);
    let (repository, digest) = digest.split_once('@').unwrap();
    let both = format!("{repository}:v2@{digest}");
    let record = store.pull(&both, &anonymous).await.unwrap();
    assert!(record.tags.is_empty() && store.find(&both).is_some());

    let missing = format!("{}/team/nope:v1", registry.address);
    let error = store.pull(&missing, &anonymous).await.unwrap_err().to_string();
    assert_eq!(
        error,
        format!(
            "failed to pull and unpack image \"{missing}\": failed to resolve reference \"{missing}\": {missing}: not found"
        )
    );
    let address = registry.address.clone();
    drop(registry);
    let error = store.pull(&name, &anonymous).await.unwrap_err().to_string();
    assert!(
        error.contains(&format!("dial tcp {address}: connect: connection refused; to use a mirror, add")),
        "{error}"
    );
}

#[tokio::test]
async fn uses_passwords_and_mirrors() {
    let dir = tempfile::tempdir().unwrap();
    let layout = layout(dir.path());
    let passwords = dir.path().join("htpasswd");
    std::fs::write(&passwords, HTPASSWD).unwrap();
    let registry = Registry::start(dir.path(), Some(&passwords));
    let name = format!("{}/library/app:v1", registry.address);
    let source = format!("oci:{}:latest", layout.display());
    skopeo(&["copy", "--dest-tls-verify=false", "--dest-creds", "me:secret", &source, &format!("docker://{name}")]);
    let mirrors = BTreeMap::from([(UNREACHABLE.to_owned(), vec![format!("http://{}", registry.address)])]);
    let mut config = Config { dir: dir.path().join("store"), mirrors, ..Config::default() };
    let docker_config = dir.path().join("config.json");
    config.node_credentials.paths.push(docker_config.clone());
    let store = ImageStore::open(config).unwrap();
    let error = store.pull(&name, &Credentials::default()).await.unwrap_err().to_string();
    assert!(error.contains("pull access denied") && error.contains("unauthorized"), "{error}");
    let me = Credentials { username: "me".into(), password: "secret".into(), ..Credentials::default() };
    store.pull(&name, &me).await.unwrap();
    // The mirror gets the credentials that name it, and not those of the registry.
    let mirrored = format!("{UNREACHABLE}/library/app:v1");
    let error = store.pull(&mirrored, &me).await.unwrap_err().to_string();
    assert!(error.contains(&format!("mirror {}: pull access denied", registry.address)), "{error}");
    let auths = format!(r#"{{"auths": {{"{}": {{"auth": "bWU6c2VjcmV0"}}}}}}"#, registry.address);
    std::fs::write(docker_config, auths).unwrap();
    store.pull(&mirrored, &Credentials::default()).await.unwrap();
    check_content(&store, &mirrored);
    let wrong = Credentials { password: "wrong".into(), ..me };
    assert!(store.pull(&name, &wrong).await.is_err());
}

#[tokio::test]
async fn resumes_interrupted_downloads() {
    let dir = tempfile::tempdir().unwrap();
    let layout = layout(dir.path());
    let registry = Registry::start(dir.path(), None);
    let name = format!("{}/app:v1", registry.address);
    skopeo(&[
        "copy",
        "--dest-tls-verify=false",
        &format!("oci:{}:latest", layout.display()),
        &format!("docker://{name}"),
    ]);
    let store = store(dir.path(), "store");
    // Simulate partial downloads left by an earlier process: half of a layer, and a complete one with a corrupt end.
    let blobs = std::fs::read_dir(layout.join("blobs/sha256")).unwrap().map(|entry| entry.unwrap().path());
    let big = blobs.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    let content = std::fs::read(&big).unwrap();
    let partial = dir.path().join("store/tmp").join(format!("{}.partial", big.file_name().unwrap().to_str().unwrap()));
    std::fs::write(&partial, &content[..content.len() / 2]).unwrap();
    store.pull(&name, &Credentials::default()).await.unwrap();
    check_content(&store, &name);
    assert!(!partial.exists());
    store.remove(&name).unwrap();
    store.collect(Default::default).unwrap();
    std::fs::write(&partial, vec![0; content.len() / 2]).unwrap();
    store.pull(&name, &Credentials::default()).await.unwrap();
    check_content(&store, &name);
}

#[test]
fn loads_layouts_and_archives() {
    let dir = tempfile::tempdir().unwrap();
    let layout = layout(dir.path());
    let source = format!("oci:{}:latest", layout.display());
    let archive = dir.path().join("saved.tar");
    skopeo(&["copy", &source, &format!("docker-archive:{}:example.test/app:v2", archive.display())]);
    let oci = dir.path().join("oci.tar");
    skopeo(&["copy", &source, &format!("oci-archive:{}:example.test/app:v3", oci.display())]);
    let by_archive = store(dir.path(), "a");
    let by_oci = store(dir.path(), "b");
    by_archive.load(&archive, None).unwrap();
    check_content(&by_archive, "example.test/app:v2");
    by_oci.load(&oci, None).unwrap();
    check_content(&by_oci, "example.test/app:v3");
    let by_dir = store(dir.path(), "c");
    let loaded = by_dir.load(&layout, None).unwrap();
    check_content(&by_dir, loaded[0].id.as_str());
    check_content(&by_dir, "docker.io/library/layout:latest");
    by_dir.load(&archive, Some("mine.test/app")).unwrap();
    check_content(&by_dir, "mine.test/app:v2");
    std::fs::write(dir.path().join("junk.tar"), b"not an archive").unwrap();
    assert!(by_dir.load(&dir.path().join("junk.tar"), None).is_err());
}

#[test]
fn removes_the_leftovers_of_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let store_dir = dir.path().join("store");
    let files = [NewFile { path: "x".into(), mode: 0o644, content: NewContent::Bytes(b"x".to_vec()) }];
    let record = store(dir.path(), "store").import_single_layer("a", &files, ProcessConfig::default()).unwrap();
    std::fs::create_dir(store_dir.join("tmp/layer-1-1")).unwrap();
    std::fs::create_dir(store_dir.join("layers").join("0".repeat(64))).unwrap();
    let store = store(dir.path(), "store");
    assert_eq!(store.list(), vec![record]);
    assert!(!store_dir.join("tmp/layer-1-1").exists());
    store.collect(Default::default).unwrap();
    assert_eq!(std::fs::read_dir(store_dir.join("layers")).unwrap().count(), 1);
    std::fs::write(store_dir.join("index.json"), r#"{"version": 99, "images": {}}"#).unwrap();
    let error = ImageStore::open(Config { dir: store_dir.clone(), ..Config::default() }).err().unwrap().to_string();
    assert!(error.contains("index.json is of version 99"), "{error}");
}

#[tokio::test]
async fn reports_a_full_disk_and_leaves_no_files() {
    let dir = tempfile::tempdir().unwrap();
    let layout = layout(dir.path());
    let registry = Registry::start(dir.path(), None);
    let name = format!("{}/app:v1", registry.address);
    skopeo(&[
        "copy",
        "--dest-tls-verify=false",
        &format!("oci:{}:latest", layout.display()),
        &format!("docker://{name}"),
    ]);
    let small = dir.path().join("small");
    std::fs::create_dir(&small).unwrap();
    coracle_host::mount::tmpfs(&small, 2 << 20, 0o755).unwrap();
    let store = store(&small, "store");
    let files = |bytes| [NewFile { path: "x".into(), mode: 0o644, content: NewContent::Bytes(random(bytes)) }];
    let errors = [
        store.pull(&name, &Credentials::default()).await.unwrap_err().to_string(),
        store.load(&layout, None).unwrap_err().to_string(),
        store.import_single_layer("big", &files(3 << 20), ProcessConfig::default()).unwrap_err().to_string(),
    ];
    for error in errors {
        assert!(error.ends_with("no space left on device"), "{error}");
    }
    let left = std::fs::read_dir(small.join("store/tmp")).unwrap().flatten().map(|entry| entry.path());
    assert_eq!(left.collect::<Vec<_>>(), Vec::<PathBuf>::new());
    store.collect(Default::default).unwrap();
    store.import_single_layer("small", &files(1 << 10), ProcessConfig::default()).unwrap();
    assert_eq!(store.list().len(), 1);
    drop(store);
    coracle_host::mount::umount(&small).unwrap();
}

/// umoci's archives end right after the last file's data, without padding or trailer.
#[test]
fn loads_archives_without_a_trailer() {
    let dir = tempfile::tempdir().unwrap();
    let layout = dir.path().join("layout");
    let image = format!("{}:one", layout.display());
    let file = dir.path().join("file");
    std::fs::write(&file, "hello").unwrap();
    for arguments in [
        &["init", "--layout", layout.to_str().unwrap()][..],
        &["new", "--image", &image],
        &["insert", "--image", &image, file.to_str().unwrap(), "/etc/file"],
    ] {
        let output = Command::new("umoci").args(arguments).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    let store = store(dir.path(), "store");
    let loaded = store.load(&layout, None).unwrap();
    let layer_dir = &store.layer_dirs(&loaded[0].layers)[0];
    assert_eq!(std::fs::read_to_string(layer_dir.join("etc/file")).unwrap(), "hello");
}

#[test]
fn rejects_files_that_are_not_archives() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(dir.path(), "store");
    let check = |name: &str, content: &[u8], end: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, content).unwrap();
        let error = store.load(&path, None).unwrap_err().to_string();
        assert_eq!(error, format!("load {}: {end}", path.display()));
    };
    check("text", &[b'x'; 2000], "neither an OCI layout nor an archive of `docker save`");
    check("empty", b"", "neither an OCI layout nor an archive of `docker save`");
    check("gzip", &[0x1f, 0x8b, 8, 0, 1, 2, 3, 4, 5, 6, 7], "neither an OCI layout nor an archive of `docker save`");
    let left = std::fs::read_dir(dir.path().join("store/tmp")).unwrap().count();
    assert_eq!(left, 0);
}

/// Starts a proxy that forwards every request to one registry. Returns its address.
fn proxy(registry: &str) -> String {
    use std::io::{BufRead, BufReader, Write};
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let registry = registry.to_owned();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let registry = registry.clone();
            std::thread::spawn(move || {
                let mut from_client = BufReader::new(client.try_clone().unwrap());
                let mut first = String::new();
                from_client.read_line(&mut first).unwrap();
                // Requests to a proxy use absolute URLs.
                let (method, path) = first.split_once(" http://far.test:81/").unwrap();
                let mut server = std::net::TcpStream::connect(&registry).unwrap();
                server.write_all(format!("{method} /{path}").as_bytes()).unwrap();
                let mut from_server = server.try_clone().unwrap();
                let mut to_client = client;
                std::thread::spawn(move || {
                    std::io::copy(&mut from_server, &mut to_client).ok();
                    to_client.shutdown(std::net::Shutdown::Both).ok();
                });
                std::io::copy(&mut from_client, &mut server).ok();
            });
        }
    });
    address
}

#[tokio::test]
async fn pulls_through_mirrors_and_proxies() {
    let dir = tempfile::tempdir().unwrap();
    let layout = layout(dir.path());
    let registry = Registry::start(dir.path(), None);
    let target = format!("docker://{}/library/app:v1", registry.address);
    skopeo(&["copy", "--dest-tls-verify=false", &format!("oci:{}:latest", layout.display()), &target]);
    let open = |name: &str, config: Config| ImageStore::open(Config { dir: dir.path().join(name), ..config }).unwrap();

    let mirrors = vec!["http://127.0.0.1:1".to_owned(), format!("http://{}/", registry.address)];
    // The dead proxy keeps a failing test from contacting Docker Hub.
    let proxies = Proxies { https: UNREACHABLE.to_owned(), ..Proxies::default() };
    let mirrors = [("docker.io".to_owned(), mirrors)].into();
    let mirrored = open("mirrored", Config { mirrors, proxies, ..Config::default() });
    let record = mirrored.pull("app:v1", &Credentials::default()).await.unwrap();
    assert!(record.tags.contains("docker.io/library/app:v1"));

    let proxies = Proxies { http: format!("http://{}", proxy(&registry.address)), ..Proxies::default() };
    let insecure_registries = vec!["far.test:81".to_owned()];
    let proxied = open("far", Config { proxies, insecure_registries, ..Config::default() });
    let record = proxied.pull("far.test:81/library/app:v1", &Credentials::default()).await.unwrap();
    assert!(record.tags.contains("far.test:81/library/app:v1"));
}

/// A pull from an unreachable registry fails quickly, reports the cause and leaves no files.
#[tokio::test]
async fn reports_an_unreachable_registry() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(dir.path(), "store");
    let error = store.pull("127.0.0.1:1/app:v1", &Credentials::default()).await.unwrap_err().to_string();
    assert!(error.contains("dial tcp 127.0.0.1:1: connect: connection refused"), "{error}");
    assert_eq!(std::fs::read_dir(dir.path().join("store/tmp")).unwrap().count(), 0);
}

#[tokio::test]
async fn digests_survive_pull_push_save_and_load() {
    let dir = tempfile::tempdir().unwrap();
    let source = format!("oci:{}:latest", layout(dir.path()).display());
    let registry = Registry::start(dir.path(), None);
    let anonymous = Credentials::default();
    for format in ["oci", "v2s2"] {
        let [name, copy] = ["from", "to"].map(|name| format!("{}/{format}/{name}:v1", registry.address));
        skopeo(&["copy", "--dest-tls-verify=false", "--format", format, &source, &format!("docker://{name}")]);
        let first = store(dir.path(), &format!("{format}-1"));
        let second = store(dir.path(), &format!("{format}-2"));
        let pulled = first.pull_with(&name, &anonymous, &PullOptions::default()).await.unwrap();
        let mut archive = Vec::new();
        first.save(&[(pulled.image, vec![Reference::parse(&copy).unwrap()])], &mut archive).unwrap();
        second.load_stream(archive.as_slice(), None).unwrap();
        second.collect(Default::default).unwrap();
        assert_eq!(second.push(&copy, &anonymous, &Progress::default()).await.unwrap().digest, pulled.digest);
        let third = store(dir.path(), &format!("{format}-3"));
        assert_eq!(third.pull_with(&copy, &anonymous, &PullOptions::default()).await.unwrap().digest, pulled.digest);
        check_content(&third, &copy);
    }
}

#[tokio::test]
async fn a_push_compresses_plain_layers() {
    use coracle_image::{NewContent, NewFile};

    let dir = tempfile::tempdir().unwrap();
    let registry = Registry::start(dir.path(), None);
    let name = format!("{}/plain:v1", registry.address);
    let anonymous = Credentials::default();
    let first = store(dir.path(), "first");
    let file = NewFile { path: "zeros".into(), mode: 0o644, content: NewContent::Bytes(vec![0; 1 << 20]) };
    let image = first.import_single_layer(&name, &[file], Default::default()).unwrap();

    let pushed = first.push(&name, &anonymous, &Progress::default()).await.unwrap();
    assert_eq!(first.push(&name, &anonymous, &Progress::default()).await.unwrap(), pushed);

    let pulled = store(dir.path(), "second").pull(&name, &anonymous).await.unwrap();
    assert_eq!([pulled.id, pulled.manifest], [image.id, pushed.digest]);
    assert!(pulled.size < image.size / 10, "{}", pulled.size);
}

#[tokio::test]
async fn an_image_without_archives_must_be_pulled_again_before_a_push() {
    let dir = tempfile::tempdir().unwrap();
    let source = format!("oci:{}:latest", layout(dir.path()).display());
    let registry = Registry::start(dir.path(), None);
    let [name, copy] = ["from", "to"].map(|name| format!("{}/{name}:v1", registry.address));
    skopeo(&["copy", "--dest-tls-verify=false", &source, &format!("docker://{name}")]);
    let store = store(dir.path(), "store");
    let anonymous = Credentials::default();
    let silent = Progress::default();
    let record = store.pull(&name, &anonymous).await.unwrap();
    // Data format 1 kept only these two blobs.
    for blob in std::fs::read_dir(store.dir().join("blobs/sha256")).unwrap().flatten() {
        if ![record.id.hex(), record.manifest.hex()].contains(&blob.file_name().to_str().unwrap()) {
            std::fs::remove_file(blob.path()).unwrap();
        }
    }
    check_content(&store, &name);
    store.tag(&name, &copy).unwrap();
    let error = store.push(&copy, &anonymous, &silent).await.unwrap_err().to_string();
    assert!(error.ends_with("again with `coracle pull` or `coracle load`"), "{error}");
    let pulled =
        store.pull_with(&name, &anonymous, &PullOptions { keep: true, progress: silent.clone() }).await.unwrap();
    assert!(pulled.image.pinned && !record.pinned);
    assert_eq!(store.push(&copy, &anonymous, &silent).await.unwrap().digest, record.manifest);
}

#[tokio::test]
async fn a_push_needs_credentials_and_a_live_registry() {
    let dir = tempfile::tempdir().unwrap();
    let passwords = dir.path().join("htpasswd");
    std::fs::write(&passwords, HTPASSWD).unwrap();
    let registry = Registry::start(dir.path(), Some(&passwords));
    let store = store(dir.path(), "store");
    let name = format!("{}/app:v1", registry.address);
    let files = [NewFile { path: "x".into(), mode: 0o644, content: NewContent::Bytes(random(1 << 20)) }];
    store.import_single_layer(&name, &files, ProcessConfig::default()).unwrap();
    let valid = Credentials::basic("me", "secret");
    let invalid = Credentials::basic("me", "wrong");
    store.config().login(&registry.address, &valid).await.unwrap();
    assert!(
        store.config().login(&registry.address, &invalid).await.unwrap_err().to_string().ends_with("401 Unauthorized")
    );
    let error = store.push(&name, &invalid, &Progress::default()).await.unwrap_err().to_string();
    assert!(error.contains("push access denied"), "{error}");

    let running = std::sync::Mutex::new(Some(registry));
    let kill_registry = Progress::new(move |_, _| drop(running.lock().unwrap().take()));
    let error = store.push(&name, &valid, &kill_registry).await.unwrap_err().to_string();
    assert!(error.starts_with("failed to push image") && error.ends_with("connection refused"), "{error}");
    let registry = Registry::start(dir.path(), Some(&passwords));
    let moved = format!("{}/app:v1", registry.address);
    assert!(store.pull(&moved, &valid).await.unwrap_err().to_string().ends_with("not found"));
    store.tag(&name, &moved).unwrap();
    store.push(&moved, &valid, &Progress::default()).await.unwrap();
}
