//! Layers that are unpacked while they arrive: damage at each stage, interruptions, and several connections.

use std::io::Write as _;
use std::net::TcpStream;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use coracle_image::{Credentials, Digest, ImageRecord, ImageStore, Result};
use coracle_testkit::{wait_for, wait_for_async};
use futures::FutureExt as _;

use crate::compat::image::{Image, Tar, gzip};
use crate::compat::mock::{Mock, Request};
use crate::compat::open_store;

const TIMEOUT: Duration = Duration::from_secs(60);
const MIB: usize = 1 << 20;

/// Returns bytes that do not compress, and are the same in each run.
fn noise(length: usize) -> Vec<u8> {
    let mut state = 1_u64;
    let mut bytes = Vec::with_capacity(length + 8);
    while bytes.len() < length {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes.truncate(length);
    bytes
}

fn layer_with(content: &[u8]) -> Vec<u8> {
    Tar::default().file("first", "1").entry(b'0', "large", content, |_| {}).file("last", "2").end()
}

/// Serves an image of one layer, whose manifest lists `archive`.
fn registry(layer: &[u8], archive: &[u8], send: impl Fn(&Request, &TcpStream) + Send + Sync + 'static) -> Mock {
    Mock::streaming(
        Image::with_archives(&[layer.to_vec()], &[archive.to_vec()]),
        vec![Digest::of(archive).to_string()],
        send,
    )
}

/// Sends the head of the response to a request for a blob of `size` bytes, and returns the range that must follow.
fn send_head(request: &Request, mut stream: &TcpStream, size: usize) -> Range<usize> {
    let mut status = "200 OK".to_owned();
    let mut range = 0..size;
    if let Some((first, last)) = request.header("range").and_then(|text| text.strip_prefix("bytes=")?.split_once('-')) {
        range = first.parse().unwrap()..last.parse().map_or(size, |last: usize| last + 1);
        status = format!("206 Partial\r\ncontent-range: bytes {first}-{}/{size}", range.end - 1);
    }
    let length = range.len();
    // Like most registries, it does not announce ranges.
    write!(stream, "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n").ok();
    range
}

/// Sends `blob`, and holds back all from the position `pause` on until the returned sender is dropped.
fn paused(blob: Vec<u8>, pause: usize) -> (mpsc::Sender<()>, impl Fn(&Request, &TcpStream) + Send + Sync) {
    let (hold, release) = mpsc::channel();
    let release = Mutex::new(release);
    let send = move |request: &Request, mut stream: &TcpStream| {
        let range = send_head(request, stream, blob.len());
        let pause = pause.clamp(range.start, range.end);
        stream.write_all(&blob[range.start..pause]).ok();
        release.lock().unwrap().recv().ok();
        stream.write_all(&blob[pause..range.end]).ok();
    };
    (hold, send)
}

async fn pull(store: &ImageStore, registry: &Mock) -> Result<ImageRecord> {
    store.pull(&registry.image_name(), &Credentials::default()).await
}

fn entries(store: &ImageStore, dir: &str) -> Vec<PathBuf> {
    store.dir().join(dir).read_dir().unwrap().map(|entry| entry.unwrap().path()).collect()
}

/// Waits until the layer that is being unpacked has a file of this name.
async fn wait_until_unpacked(store: &ImageStore, name: &str) {
    let find = async || entries(store, "tmp").iter().any(|dir| dir.join(name).exists());
    wait_for_async(&format!("the file {name}"), TIMEOUT, find).await;
}

fn assert_has(store: &ImageStore, image: &ImageRecord, content: &[u8]) {
    let dir = &store.layer_dirs(&image.layers)[0];
    assert!(std::fs::read(dir.join("large")).unwrap() == content && dir.join("last").exists());
    assert_eq!(entries(store, "tmp"), Vec::<PathBuf>::new());
}

fn assert_is_empty(store: &ImageStore, case: &str) {
    let left = ["tmp", "layers", "blobs/sha256"].map(|dir| entries(store, dir)).concat();
    assert!(left.is_empty() && store.list().is_empty(), "{case} has left {left:?}");
}

#[tokio::test]
async fn a_layer_is_unpacked_while_it_arrives_and_is_not_in_the_store_before_its_last_byte() {
    let content = noise(2 * MIB);
    let layer = layer_with(&content);
    // Whole buffers of padding let the unpacker see every entry while the end is held back.
    let layer = [layer, noise(MIB)].concat();
    for archive in [gzip(&layer), zstd::encode_all(layer.as_slice(), 1).unwrap(), layer.clone()] {
        let (_dir, store) = roomy_store();
        let (hold, send) = paused(archive.clone(), archive.len() - 1);
        let registry = registry(&layer, &archive, send);
        let watch = async {
            wait_until_unpacked(&store, "last").await;
            assert!(entries(&store, "layers").is_empty() && entries(&store, "blobs/sha256").is_empty());
            drop(hold);
        };
        assert_has(&store, &tokio::join!(pull(&store, &registry), watch).0.unwrap(), &content);
    }
}

#[tokio::test]
async fn damage_at_any_stage_fails_the_pull_and_leaves_nothing() {
    let layer = layer_with(&noise(MIB / 2));
    let changed = |bytes: &[u8], at: usize| [&bytes[..at], &[!bytes[at]], &bytes[at + 1..]].concat();
    let compressors: [fn(&[u8]) -> Vec<u8>; 3] = [gzip, |tar| zstd::encode_all(tar, 1).unwrap(), <[u8]>::to_vec];

    for (format, compress) in ["gzip", "zstd", "plain"].into_iter().zip(compressors) {
        let archive = compress(&layer);
        // What the manifest lists, what the registry sends, and a part of the message.
        let mut cases = vec![("a longer download", archive.clone(), [archive.as_slice(), b"x"].concat(), "is larger")];
        for at in [0, 5, archive.len() / 2, archive.len() - 1] {
            cases.push(("a changed download", archive.clone(), changed(&archive, at), "does not match its digest"));
        }
        let broken = [
            ("a changed archive", changed(&archive, archive.len() / 2)),
            ("a truncated archive", archive[..archive.len() / 2].to_vec()),
            ("an archive without its last byte", archive[..archive.len() - 1].to_vec()),
            ("a changed tar header", compress(&changed(&layer, 1024))),
            ("a changed file", compress(&changed(&layer, 4096))),
            ("a tar archive that ends in a header", compress(&layer[..1100])),
            ("a tar archive that ends in a file", compress(&layer[..4096])),
            ("a tar archive that ends between files", compress(&layer[..1024])),
        ];
        cases.extend(broken.map(|(case, listed)| (case, listed.clone(), listed, "failed to extract layer")));

        for (case, listed, sent, expected) in cases {
            let (_dir, store) = roomy_store();
            let registry = registry(&layer, &listed, paused(sent, 0).1);
            let error = pull(&store, &registry).await.expect_err(case).to_string();
            assert!(error.contains(expected), "{format}, {case}: {error}");
            assert_is_empty(&store, case);
        }
    }
}

#[tokio::test]
async fn a_pull_that_is_cancelled_or_cut_off_keeps_only_its_download_and_resumes() {
    let content = noise(2 * MIB);
    let layer = layer_with(&content);
    let archive = gzip(&layer);
    let (_dir, store) = roomy_store();
    let only_the_download = || {
        let left = entries(&store, "tmp");
        (left.len() == 1 && left[0].extension().is_some()).then(|| left[0].metadata().unwrap().len())
    };

    let (_hold, send) = paused(archive.clone(), MIB);
    let stalling = registry(&layer, &archive, send);
    tokio::select! {
        result = pull(&store, &stalling) => panic!("{result:?}"),
        freed = wait_until_unpacked(&store, "first").map(|()| store.remove_partial_downloads()) => {
            assert_eq!(freed, Ok(0), "a running pull keeps its download");
        }
    }
    let resumed_at = wait_for("the unpacker to end", TIMEOUT, only_the_download);

    let blob = archive.clone();
    let cutting = registry(&layer, &archive, move |request, mut stream| {
        if request.header("range") == Some(&format!("bytes={resumed_at}-")) {
            let start = send_head(request, stream, blob.len()).start;
            stream.write_all(&blob[start..MIB + 100]).ok();
        } else {
            stream.write_all(b"HTTP/1.1 503 Unavailable\r\nretry-after: 0\r\nconnection: close\r\n\r\n").ok();
        }
    });
    pull(&store, &cutting).await.unwrap_err();
    assert_eq!(only_the_download(), Some(MIB as u64 + 100));

    let whole = registry(&layer, &archive, paused(archive.clone(), 0).1);
    assert_has(&store, &pull(&store, &whole).await.unwrap(), &content);
    assert_eq!(whole.take_requests()[0].header("range"), Some(format!("bytes={}-", MIB + 100).as_str()));
}

#[tokio::test]
async fn a_layer_starts_again_if_the_range_of_an_interrupted_download_is_refused() {
    let content = noise(MIB);
    let layer = layer_with(&content);
    for status in [400, 403, 416, 501] {
        let (_dir, store) = roomy_store();
        let blob = layer.clone();
        let has_cut = AtomicBool::new(false);
        let registry = registry(&layer, &layer, move |request, mut stream| {
            if request.header("range").is_some() {
                write!(stream, "HTTP/1.1 {status} No\r\nconnection: close\r\ncontent-length: 0\r\n\r\n").ok();
                return;
            }
            send_head(request, stream, blob.len());
            stream.write_all(if has_cut.swap(true, Ordering::Relaxed) { &blob } else { &blob[..1000] }).ok();
        });
        assert_has(&store, &pull(&store, &registry).await.unwrap(), &content);
    }
}

#[tokio::test]
async fn a_layer_that_a_mirror_sends_broken_comes_from_the_next_endpoint() {
    let content = noise(MIB);
    let layer = layer_with(&content);
    let damaged = [&layer[..MIB], &vec![1; layer.len() - MIB]].concat();
    let page = b"<html>Closed</html>".to_vec();
    let length = |bytes: usize| format!("content-length: {bytes}\r\n");
    // What the mirror announces and sends, and how often it is asked.
    for (case, header, body, requests) in [
        ("empty", length(layer.len()), Vec::new(), 1),
        ("a web page", length(page.len()), page.clone(), 1),
        ("a web page without a length", String::new(), page, 2),
        ("damaged", length(layer.len()), damaged, 1),
        ("too long", String::new(), [layer.as_slice(), b"x"].concat(), 1),
    ] {
        let (dir, store) = roomy_store();
        let mirror = registry(&layer, &layer, move |_, mut stream| {
            write!(stream, "HTTP/1.1 200 OK\r\nconnection: close\r\n{header}\r\n").ok();
            stream.write_all(&body).ok();
        });
        let hosts = format!("[host.'http://{}']", mirror.address);
        crate::compat::write(&dir.0.path().join("certs.d/_default/hosts.toml"), hosts);

        let whole = registry(&layer, &layer, paused(layer.clone(), 0).1);
        assert_has(&store, &pull(&store, &whole).await.expect(case), &content);
        assert_eq!(mirror.take_requests().len(), requests, "{case}");

        store.remove(&whole.image_name()).unwrap();
        store.collect(Default::default).unwrap();
        let wrong = registry(&layer, &layer, paused(vec![1; layer.len()], 0).1);
        let error = pull(&store, &wrong).await.expect_err(case).to_string();
        // The last attempt is then the mirror's, and ends like any interrupted download.
        let is_cut = ["empty", "a web page without a length"].contains(&case);
        assert!(is_cut || error.contains(&format!("mirror {}: layer", mirror.address)), "{case}: {error}");
    }
}

#[tokio::test]
async fn small_layers_do_not_hold_back_large_ones() {
    let layers: Vec<_> = (0..27).map(|index| Tar::default().file(index.to_string(), "").end()).collect();
    let blobs: Vec<_> = layers.iter().map(|layer| (Digest::of(layer).to_string(), layer.clone())).collect();
    let names = blobs.iter().map(|(digest, _)| digest.clone()).collect();
    // Every ninth layer stands for a large one, and does not end before all three have begun.
    let large = std::sync::Barrier::new(3);
    let registry = Mock::streaming(Image::new(&layers), names, move |request, mut stream| {
        let index = blobs.iter().position(|(digest, _)| request.path().ends_with(digest)).unwrap();
        send_head(request, stream, blobs[index].1.len());
        if index % 9 == 0 {
            large.wait();
        }
        stream.write_all(&blobs[index].1).ok();
    });

    let (_dir, store) = roomy_store();
    tokio::time::timeout(TIMEOUT, pull(&store, &registry)).await.unwrap().unwrap();
}

#[tokio::test]
async fn nothing_remains_of_bytes_that_were_unpacked_before_a_download_started_again() {
    let content = noise(MIB);
    let layer = layer_with(&content);
    let wrong = Tar::default().file("wrong", "").entry(b'0', "large", &content, |_| {}).end();
    let (_dir, store) = roomy_store();
    let (hold, release) = mpsc::channel::<()>();
    let release = Mutex::new(release);
    let blob = layer.clone();
    // It ignores ranges.
    let registry = registry(&layer, &layer, move |request, mut stream| {
        write!(stream, "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", blob.len()).ok();
        stream.write_all(if request.header("range").is_some() { &blob } else { &wrong[..MIB] }).ok();
        release.lock().unwrap().recv().ok();
    });

    let watch = async {
        wait_until_unpacked(&store, "wrong").await;
        drop(hold);
    };
    let image = tokio::join!(pull(&store, &registry), watch).0.unwrap();
    assert_has(&store, &image, &content);
    assert!(!store.layer_dirs(&image.layers)[0].join("wrong").exists());
}

#[tokio::test]
async fn wrong_bytes_cannot_fill_the_disk() {
    let listed = noise(8 * MIB);
    let large_file = Tar::default().file("first", "").entry(b'0', "zeros", &vec![0; 64 * MIB], |_| {}).end();
    let many_files = (0..2000).fold(Tar::default().file("first", ""), |tar, index| tar.file(index.to_string(), ""));
    for bomb in [large_file, many_files.end()] {
        let (dir, store) = store_on_tmpfs("size=32m,nr_inodes=1000");
        let mut sent = zstd::encode_all(bomb.as_slice(), 1).unwrap();
        sent.resize(listed.len(), 0);
        let (hold, send) = paused(sent, MIB);
        let registry = registry(&listed, &listed, send);

        // The unpacker has all that it needs, so it stops only at its limit or at a full disk.
        let watch = async {
            wait_until_unpacked(&store, "first").await;
            let percent_free = || {
                let stat = rustix::fs::statvfs(dir.0.path()).unwrap();
                (100 * stat.f_bavail / stat.f_blocks).min(100 * stat.f_favail / stat.f_files)
            };
            wait_for_async("a disk that is half full", TIMEOUT, async || percent_free() <= 50).await;
            assert!(percent_free() > 25);
            drop(hold);
        };
        let error = tokio::join!(pull(&store, &registry), watch).0.unwrap_err().to_string();
        assert!(error.contains("does not match its digest"), "{error}");
        assert_is_empty(&store, "a bomb");
    }
}

#[tokio::test]
async fn a_layer_that_compresses_well_is_unpacked_once_it_is_verified() {
    let content = vec![0; 16 * MIB];
    let layer = layer_with(&content);
    let archive = [gzip(&layer), gzip(b"")].concat();
    let (_dir, store) = roomy_store();
    let (hold, send) = paused(archive.clone(), archive.len() - 1);
    let registry = registry(&layer, &archive, send);
    let watch = async {
        wait_until_unpacked(&store, "first").await;
        drop(hold);
    };
    assert_has(&store, &tokio::join!(pull(&store, &registry), watch).0.unwrap(), &content);
}

/// The first connection is slow until a second one has had its response, which is as the case says.
#[tokio::test]
async fn a_slow_download_tries_a_second_connection_and_goes_on_if_that_fails() {
    let content = noise(12 * MIB);
    let layer = layer_with(&content);
    for case in ["range", "429", "whole blob", "wrong bytes"] {
        let blob = layer.clone();
        let has_tried = Arc::new(AtomicBool::new(false));
        let ranges = Arc::new(AtomicUsize::new(0));
        let counter = ranges.clone();
        let registry = registry(&layer, &layer, move |request, mut stream| {
            if request.header("range").is_none() {
                send_head(request, stream, blob.len());
                for chunk in blob.chunks(4096) {
                    stream.write_all(chunk).ok();
                    if !has_tried.load(Ordering::Relaxed) {
                        std::thread::sleep(Duration::from_millis(10));
                    }
                }
                return;
            }

            counter.fetch_add(1, Ordering::Relaxed);
            let result = match case {
                "429" => stream.write_all(b"HTTP/1.1 429 Slow down\r\ncontent-length: 0\r\n\r\n"),
                "whole blob" => write!(stream, "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", blob.len()),
                "wrong bytes" => stream.write_all(&blob[..send_head(request, stream, blob.len()).len()]),
                _ => stream.write_all(&blob[send_head(request, stream, blob.len())]),
            };
            result.ok();
            has_tried.store(true, Ordering::Relaxed);
        });

        let (_dir, store) = roomy_store();
        assert_has(&store, &pull(&store, &registry).await.expect(case), &content);
        let ranges = ranges.load(Ordering::Relaxed);
        assert!(ranges == 1 || (ranges > 1 && ["range", "wrong bytes"].contains(&case)), "{case}: {ranges}");
    }
}

#[tokio::test]
async fn a_registry_that_limits_each_connection_and_the_number_of_requests_does_not_fail_a_pull() {
    let content = noise(24 * MIB);
    let layer = layer_with(&content);
    let blob = layer.clone();
    let requests = AtomicUsize::new(0);
    let registry = registry(&layer, &layer, move |request, mut stream| {
        if requests.fetch_add(1, Ordering::Relaxed) >= 4 {
            stream.write_all(b"HTTP/1.1 429 Slow down\r\nretry-after: 120\r\ncontent-length: 0\r\n\r\n").ok();
            return;
        }
        for chunk in blob[send_head(request, stream, blob.len())].chunks(64 << 10) {
            let Ok(()) = stream.write_all(chunk) else { return };
            std::thread::sleep(Duration::from_millis(10));
        }
    });

    let (_dir, store) = roomy_store();
    assert_has(&store, &pull(&store, &registry).await.unwrap(), &content);
}

/// The last layer waits for a free connection while the others are slow enough for a second connection.
#[tokio::test]
async fn further_connections_do_not_use_up_the_requests_that_other_layers_need() {
    let contents = [layer_with(&noise(9 * MIB)), layer_with(&noise(MIB))];
    let layer = |index: usize| [contents[usize::from(index > 2)].clone(), vec![0; 512 * index]].concat();
    let layers: Vec<_> = (1..=9).map(layer).collect();
    let blobs: Vec<_> = layers.iter().map(|layer| (Digest::of(layer).to_string(), layer.clone())).collect();
    let names = blobs.iter().map(|(digest, _)| digest.clone()).collect();
    let requests = AtomicUsize::new(0);
    let registry = Mock::streaming(Image::with_archives(&layers, &layers), names, move |request, mut stream| {
        if requests.fetch_add(1, Ordering::Relaxed) >= blobs.len() {
            stream.write_all(b"HTTP/1.1 429 Slow down\r\nretry-after: 120\r\ncontent-length: 0\r\n\r\n").ok();
            return;
        }
        let (_, blob) = blobs.iter().find(|(digest, _)| request.path().ends_with(digest)).unwrap();
        for (index, chunk) in blob[send_head(request, stream, blob.len())].chunks(4096).enumerate() {
            stream.write_all(chunk).ok();
            if index < 50 {
                std::thread::sleep(Duration::from_millis(10));
            }
        }
    });

    let (_dir, store) = roomy_store();
    assert_eq!(pull(&store, &registry).await.unwrap().layers.len(), 9);
}

#[tokio::test]
async fn an_archive_that_is_larger_than_the_free_space_is_not_requested() {
    let layer = layer_with(&noise(2 * MIB));
    let registry = registry(&layer, &layer, paused(layer.clone(), 0).1);
    let (_dir, store) = store_on_tmpfs("size=2m");

    let error = pull(&store, &registry).await.unwrap_err().to_string();
    assert!(error.contains(&format!("needs {} bytes", layer.len())) && error.contains("no space left"), "{error}");
    assert!(registry.take_requests().is_empty());
    assert_is_empty(&store, "a refused layer");
}

#[tokio::test]
async fn a_damaged_download_of_an_earlier_pull_starts_again_once() {
    let content = noise(MIB);
    let layer = layer_with(&content);
    let wrong = vec![1; layer.len()];
    for (length, sent) in [(MIB / 2, &layer), (layer.len(), &layer), (2 * MIB, &layer), (MIB / 2, &wrong)] {
        let (_dir, store) = roomy_store();
        let partial = store.dir().join(format!("tmp/{}.partial", Digest::of(&layer).hex()));
        std::fs::write(partial, vec![1; length]).unwrap();
        let registry = registry(&layer, &layer, paused(sent.clone(), 0).1);

        let result = pull(&store, &registry).await;
        if *sent == layer {
            assert_has(&store, &result.unwrap(), &content);
        } else {
            assert!(result.unwrap_err().to_string().contains("does not match its digest"));
            assert_is_empty(&store, "a wrong layer");
        }
        let requests = registry.take_requests();
        assert_eq!(requests.iter().filter(|request| request.header("range").is_none()).count(), 1);
    }
}

/// A file system of its own, whose free space no other program changes.
struct Tmpfs(tempfile::TempDir);

impl Drop for Tmpfs {
    fn drop(&mut self) {
        coracle_host::mount::umount_detach(self.0.path()).ok();
    }
}

fn store_on_tmpfs(options: &str) -> (Tmpfs, ImageStore) {
    let dir = tempfile::tempdir().unwrap();
    crate::compat::shell(dir.path(), &format!("mount -t tmpfs -o {options} tmpfs $PWD"));
    let store = open_store(dir.path());
    (Tmpfs(dir), store)
}

fn roomy_store() -> (Tmpfs, ImageStore) {
    store_on_tmpfs("size=256m")
}
