//! Tests of the store as a whole. Locks belong to open files, so two stores on one directory act as two processes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use coracle_image::*;

fn open(dir: &Path) -> ImageStore {
    ImageStore::open(Config { dir: dir.join("store"), ..Config::default() }).unwrap()
}

fn import(store: &ImageStore, name: &str, paths: &[&str]) -> ImageRecord {
    let file = |path: &&str| NewFile { path: (*path).into(), mode: 0o644, content: NewContent::Bytes(name.into()) };
    store.import_single_layer(name, &paths.iter().map(file).collect::<Vec<_>>(), ProcessConfig::default()).unwrap()
}

/// Runs a script in an overlay of `layers` and returns its output. The changes stay in `dir/upper`.
fn in_overlay(dir: &Path, layers: &[PathBuf], script: &str) -> String {
    let lower: Vec<_> = layers.iter().rev().map(|layer| layer.to_str().unwrap()).collect();
    let options = format!("lowerdir={},upperdir=upper,workdir=work,redirect_dir=off,metacopy=off", lower.join(":"));
    let script = format!("mkdir upper work root; mount -t overlay -o {options} overlay root; cd root; {script}");
    std::fs::create_dir(dir).unwrap();
    let output = Command::new("unshare").args(["-m", "sh", "-ec", &script]).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn concurrent_writers_lose_no_image() {
    let dir = tempfile::tempdir().unwrap();
    let observer = open(dir.path());
    std::thread::scope(|scope| {
        for writer in 0..4 {
            let store = open(dir.path());
            scope.spawn(move || {
                for image in 0..3 {
                    import(&store, &format!("app-{writer}:{image}"), &["file"]);
                    store.collect(BTreeSet::new).unwrap();
                }
            });
        }
    });
    assert_eq!(observer.list().len(), 12);
    assert!(observer.list().iter().all(|image| observer.has_layer(&image.layers[0])));
}

#[test]
fn a_pinned_image_is_disposable_once_it_has_neither_a_name_nor_a_container() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let images = ["named", "leased", "dangling"].map(|name| import(&store, name, &["a"]));
    images.iter().for_each(|image| store.pin(image.id.as_str()).unwrap());
    store.add_lease("container", &images[1]).unwrap();
    images[1..].iter().for_each(|image| store.untag(&image.id).unwrap());

    store.remove_disposable(&images.iter().map(|image| image.id.to_string()).collect()).unwrap();
    assert_eq!(images.map(|image| store.find(image.id.as_str()).is_some()), [true, true, false]);
}

#[test]
fn leases_claims_and_temporary_files_hold_across_stores() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let leased = import(&store, "leased", &["a"]);
    let claimed = import(&store, "claimed", &["b"]);
    store.add_lease("container", &leased).unwrap();
    assert!(store.find("leased").unwrap().pinned);
    let draft = store.draft(Some(&claimed)).unwrap();
    let temporary = store.temporary("work");
    temporary.create_dir().unwrap();

    let other = open(dir.path());
    ["leased", "claimed"].iter().for_each(|name| other.remove(name).unwrap());
    assert_eq!(other.collect(BTreeSet::new).unwrap(), 0);
    assert!(temporary.path().exists());
    assert_eq!(other.leased_image("container").unwrap().id, leased.id);
    assert!(matches!(store.add_lease("late", &leased), Err(Error::NotFound(_))));
    assert!(store.add_lease("../index.json", &leased).is_err());

    drop(draft);
    store.remove_lease("container").unwrap();
    other.collect(BTreeSet::new).unwrap();
    for name in ["layers", "blobs/sha256"] {
        assert_eq!(std::fs::read_dir(store.dir().join(name)).unwrap().count(), 0, "{name}");
    }
}

#[test]
fn a_commit_reproduces_the_overlay() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let parent = import(&store, "base", &["etc/passwd", "gone", "old/a", "replaced/sub/a", "edited"]);
    let lower = store.layer_dirs(&parent.layers);
    let long = "n".repeat(150);
    let list = "find . -mindepth 1 ! -name hosts ! -path './run*' -printf '%p %y %m %U %l' \
        \\( -type f -printf ' %n %s' -o -true \\) -printf '\\n' | sort";
    let script = format!(
        "rm -r gone old replaced; mkdir -p replaced/sub run/secrets; echo x >>edited; touch etc/hosts run/secrets/key
         echo new >{long}; ln {long} z; ln -s ./{long} link; mkfifo pipe; chown 7:8 z; chmod 4711 z; {list}"
    );
    let expected = in_overlay(&dir.path().join("first"), &lower, &script);
    let upper = dir.path().join("first/upper");
    let exclude = ["/etc/hosts".into(), "/run/secrets/key".into()];
    xattr::set(upper.join("edited"), "user.binary", b"a\nb\0").unwrap();

    let changes = changes(&upper, &lower, &exclude).unwrap();
    let changes: Vec<_> = changes.iter().map(|change| format!("{} {}", change.kind, change.path.display())).collect();
    assert_eq!(
        changes.join(", ").replace(&long, "long"),
        "C /edited, D /gone, A /link, A /long, D /old, A /pipe, C /replaced, C /replaced/sub, D /replaced/sub/a, A /z"
    );
    let config = store.image_config(&parent.id).unwrap();
    let history = History::default();
    let commit = Commit { parent: &parent, upper: &upper, exclude: &exclude, config, history, names: &[] };
    let image = store.commit(commit).unwrap();
    let layers = store.layer_dirs(&image.layers);
    assert_eq!(in_overlay(&dir.path().join("second"), &layers, list), expected);
    assert_eq!(xattr::get(layers[1].join("edited"), "user.binary").unwrap().unwrap(), b"a\nb\0");
    assert!(image.pinned && !layers[1].join("etc").exists() && !layers[1].join("run").exists());
    assert_eq!(store.image_config(&image.id).unwrap().history.len(), 2);
}

#[test]
fn a_damaged_index_is_restored_from_its_copy_or_set_aside() {
    let dir = tempfile::tempdir().unwrap();
    let record = import(&open(dir.path()), "app:1", &["file"]);
    let file = |name: &str| dir.path().join("store").join(name);
    for damage in ["", "{\"version\"", "{\"version\": 1, \"images\": 7}"] {
        std::fs::write(file("index.json"), damage).unwrap();
        assert_eq!(open(dir.path()).list(), std::slice::from_ref(&record), "{damage}");
        assert_eq!(std::fs::read_to_string(file("index.damaged")).unwrap(), damage);
    }
    for name in ["index.json", "index.copy"] {
        std::fs::write(file(name), "\0").unwrap();
    }
    let store = open(dir.path());
    assert_eq!(store.list(), []);
    assert_eq!(import(&store, "app:1", &["file"]).id, open(dir.path()).list()[0].id);
}

#[test]
fn adding_an_image_again_repairs_its_configuration() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let id = import(&store, "app:1", &["file"]).id;
    std::fs::write(store.dir().join("blobs/sha256").join(id.hex()), "{").unwrap();
    assert!(matches!(store.image_config(&id), Err(Error::Corrupt(_))));
    import(&store, "app:1", &["file"]);
    store.image_config(&id).unwrap();
}

#[test]
fn images_can_be_removed_from_a_full_disk() {
    let dir = tempfile::tempdir().unwrap();
    let options = ["-t", "tmpfs", "-o", "size=1m,nr_inodes=100", "coracle-test"];
    assert!(Command::new("mount").args(options).arg(dir.path()).status().unwrap().success());
    let store = open(dir.path());
    let results = ["a:1", "b:1"].map(|name| (name, import(&store, name, &["file"]))).map(|(name, _)| {
        std::fs::write(dir.path().join(name), vec![1; 2 << 20]).unwrap_err();
        assert!((0..100).any(|number| std::fs::write(dir.path().join(format!("{name}{number}")), "").is_err()));
        store.remove(name).and_then(|()| store.collect(BTreeSet::new))
    });
    let left = store.list();
    coracle_host::mount::umount_detach(dir.path()).unwrap();
    assert!(results.iter().all(Result::is_ok) && left.is_empty(), "{results:?}");
}
