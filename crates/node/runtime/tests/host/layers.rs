//! Images of many, repeated, one or no layers, as root file systems and as volumes.

use std::path::Path;
use std::process::Command;

use coracle_cri::{IdMapping, Mount, UserNamespace};
use coracle_image::Digest;
use coracle_json::json;

use crate::support;
use crate::support::{Fixture, Pod};

/// Writes the layer `<name>.tar` with the given files.
fn write_layer(dir: &Path, name: &str, files: &[(&str, &[u8])]) -> String {
    let root = tempfile::tempdir().unwrap();
    for (path, content) in files {
        let path = root.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, content).unwrap();
        std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    }
    let archive = format!("{name}.tar");
    let mut tar = Command::new("tar");
    tar.arg("-C").arg(root.path()).arg("-cf").arg(dir.join(&archive)).args(files.iter().map(|(path, _)| path));
    assert!(tar.status().unwrap().success());
    archive
}

/// Loads an image of the layers in `dir` from a `docker save` archive.
fn load_image(fixture: &Fixture, dir: &Path, name: &str, layers: &[String]) {
    let diff_id = |layer: &String| Digest::of(&std::fs::read(dir.join(layer)).unwrap()).to_string();
    let diff_ids = layers.iter().map(diff_id).collect::<Vec<_>>();
    let config = json!({"architecture": coracle_host::info::architecture(), "os": "linux",
        "config": {"Volumes": {"/data": {}}}, "rootfs": {"type": "layers", "diff_ids": diff_ids}});
    std::fs::write(dir.join("config.json"), config.to_string()).unwrap();
    let manifest = json!([{"Config": "config.json", "RepoTags": [name], "Layers": layers}]);
    std::fs::write(dir.join("manifest.json"), manifest.to_string()).unwrap();
    let archive = tempfile::NamedTempFile::new().unwrap();
    let mut tar = Command::new("tar");
    tar.arg("-C").arg(dir).arg("-cf").arg(archive.path()).args(["config.json", "manifest.json"]);
    assert!(tar.args(layers.iter().collect::<std::collections::BTreeSet<_>>()).status().unwrap().success());
    fixture.runtime.images().load(archive.path(), None).unwrap();
}

async fn pod_with_user_namespace(fixture: &Fixture) -> Pod {
    let mut config = fixture.pod_config("userns");
    let mapping = vec![IdMapping { host_id: 200_000, container_id: 0, length: 65536 }];
    config.linux.security_context.namespaces.user = Some(UserNamespace { uids: mapping.clone(), gids: mapping });
    fixture.pod_of(config).await
}

fn image_mount(image: &str, path: &str) -> Mount {
    Mount { container_path: path.into(), image: Some(image.into()), readonly: true, ..Mount::default() }
}

async fn run_deep_image(fixture: Fixture) {
    let dir = tempfile::tempdir().unwrap();
    let busybox = std::fs::read("/bin/busybox").unwrap();
    let base: [(&str, &[u8]); 3] =
        [("bin/sh", &busybox), ("etc/passwd", b"web:x:33:33::/:/bin/sh\n"), ("data/seed", b"seed\n")];
    let mut layers = vec![write_layer(dir.path(), "base", &base)];
    for index in 1..127 {
        let own = format!("all/{index}");
        let text = format!("{index}\n");
        layers.push(write_layer(dir.path(), &index.to_string(), &[("top", text.as_bytes()), (&own, b"")]));
    }
    layers.push(layers[5].clone());
    load_image(&fixture, dir.path(), "deep:1", &layers);
    let script = "cat /top /image/top /data/seed; set -- /all/* /image/all/* /sub/*; echo $#; \
                  stat -c %u /top /image/top; id -u";
    let mut config = fixture.config("main", script);
    config.image = "deep:1".into();
    config.linux.security_context.run_as_username = Some("web".into());
    config.mounts =
        vec![image_mount("deep:1", "/image"), Mount { image_sub_path: "all".into(), ..image_mount("deep:1", "/sub") }];
    for pod in [fixture.pod("plain").await, pod_with_user_namespace(&fixture).await] {
        assert_eq!(fixture.run_of(&pod, &config).await, (0, "5\n5\nseed\n378\n0\n0\n33".to_owned()));
    }
    fixture.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runs_127_layers_with_one_repeated() {
    run_deep_image(Fixture::new().await).await;
}

/// Paths of more than 255 bytes take the `mount(2)` path that kernels before 6.8 always take.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runs_127_layers_from_a_long_data_directory_with_separators() {
    run_deep_image(Fixture::with_dir_prefix(&r"a,b:c\ d".repeat(28)).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runs_images_of_one_or_no_layers() {
    let fixture = Fixture::new().await;
    let dir = tempfile::tempdir().unwrap();
    load_image(&fixture, dir.path(), "none:1", &[]);
    let layer = write_layer(dir.path(), "one", &[("file", b""), (".wh.removed", b"")]);
    load_image(&fixture, dir.path(), "one:1", &[layer.clone(), layer]);
    let mut config = fixture.config("main", "echo /one/* /none/*");
    config.image = "none:1".into();
    let tools = Mount { image_sub_path: "bin".into(), ..image_mount(support::IMAGE, "/bin") };
    config.mounts = vec![tools, image_mount("one:1", "/one"), image_mount("none:1", "/none")];
    for pod in [fixture.pod("plain").await, pod_with_user_namespace(&fixture).await] {
        assert_eq!(fixture.run_of(&pod, &config).await, (0, "/one/file /none/*".to_owned()));
    }
    fixture.end().await;
}
