//! Tests of lookup and of volumes, on an engine whose containers are only records.

use std::collections::BTreeMap;

use super::*;
use crate::names::HostNames;
use crate::{Config, Mount, MountSource};

pub(crate) fn engine() -> (tempfile::TempDir, Engine) {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = Engine { names: HostNames::of(dir.path()), data_dir: dir.path().to_owned() };
    engine.lock().expect("the engine's directories");
    (dir, engine)
}

/// Returns the bytes that `work` reads on this thread.
pub(crate) fn bytes_read_by(work: impl FnOnce()) -> u64 {
    let count = || {
        let counters = std::fs::read_to_string("/proc/thread-self/io").expect("the counters");
        counters.split_whitespace().nth(1).and_then(|rchar| rchar.parse::<u64>().ok()).expect("a number")
    };
    let before = count();
    work();
    count() - before
}

fn mounting(volumes: &[&str]) -> Config {
    let mount = |name: &&str| Mount {
        source: MountSource::Volume { name: (*name).to_owned(), populate: false },
        target: Path::new("/").join(name),
        read_only: false,
        propagation: crate::Propagation::Private,
        options: crate::MountOptions::default(),
    };
    Config { mounts: volumes.iter().map(mount).collect(), ..Config::default() }
}

fn add(engine: &Engine, id: &str, name: &str, config: Config) {
    create_private_dir(&engine.container_dir(id)).expect("a directory");
    std::os::unix::fs::symlink(id, engine.name_link(name)).expect("a link");
    let config = Config { name: name.to_owned(), ..config };
    engine.save_record(&Record { id: id.to_owned(), config, ..Record::default() }).expect("a record");
}

#[test]
fn an_id_comes_before_a_name_and_a_name_before_a_prefix() {
    let (_dir, engine) = engine();
    for (id, name) in [("aa11", "web"), ("aa22", "bb"), ("bb33", "aa11")] {
        add(&engine, id, name, Config::default());
    }
    for (reference, expected) in [
        ("aa11", "aa11"),
        ("bb", "aa22"),
        ("/web", "aa11"),
        ("bb3", "bb33"),
        ("aa", "several container IDs start with aa: use a longer prefix"),
        ("cc", "No such container: cc"),
        ("", "No such container: "),
        ("../names", "No such container: ../names"),
    ] {
        let found = engine.container(reference).map_or_else(|error| error.to_string(), |found| found.record.id);
        assert_eq!(found, expected, "{reference}");
    }
}

#[test]
fn an_interrupted_removal_frees_the_name() {
    let (_dir, engine) = engine();
    add(&engine, "aa11", "web", Config::default());
    std::fs::remove_file(engine.container_dir("aa11").join(CONFIG_FILE)).expect("a record");
    assert_eq!(engine.id_named("web"), None);
    assert_eq!(engine.container("aa1").expect_err("it is gone").to_string(), "No such container: aa1");
}

#[test]
fn a_lost_status_counts_as_a_run_whose_monitor_died() {
    let (_dir, engine) = engine();
    add(&engine, "aa11", "web", Config::default());
    assert!(!is_abandoned(&engine.read("aa11").expect("never started")));
    std::fs::write(engine.container_dir("aa11").join(STATUS_FILE), "").expect("an empty file");
    let container = engine.read("aa11").expect("still readable");
    assert!(is_abandoned(&container));
    let _monitor = unix::listen(&container.dir.join(MONITOR_SOCKET)).expect("a socket");
    assert!(!is_abandoned(&container));
}

#[test]
fn only_unused_anonymous_volumes_go_with_a_container() {
    let (_dir, engine) = engine();
    let create = |name| engine.create_volume(name, BTreeMap::new()).expect("a volume").name;
    let named = create("data");
    let shared = create("");
    let own = create("");
    add(&engine, "aa11", "other", mounting(&[&shared]));
    let by_name = create("");
    let mut config = mounting(&[&named, &shared, &by_name, &own]);
    config.own_volumes = Some(vec![shared.clone(), own.clone()]);
    engine.remove_anonymous_volumes(&Record { config, ..Record::default() }).expect("a removal");
    assert_eq!(
        [&named, &shared, &by_name, &own].map(|name| engine.volume_path(name).exists()),
        [true, true, true, false]
    );
    let error = engine.remove_volume(&shared).expect_err("it is mounted").to_string();
    assert!(error.ends_with("volume is in use - [aa11]"), "{error}");
}

#[test]
fn a_container_of_release_553b1240_is_on_the_default_network() {
    let (_dir, engine) = engine();
    let dir = engine.container_dir("aa11");
    create_private_dir(&dir).expect("a directory");
    std::fs::write(dir.join(CONFIG_FILE), include_str!("553b1240/config.json")).expect("a record");
    std::fs::write(dir.join(STATUS_FILE), include_str!("553b1240/status.json")).expect("a status");
    let Container { mut record, status, .. } = engine.read("aa11").expect("a container");
    assert_eq!(record.config.network_names(), ["bridge"]);
    assert_eq!(record.config.volume_names().collect::<Vec<_>>(), ["data"]);
    assert_eq!(status.attachments[0].addresses[0].ip.to_string(), "172.28.80.2");
    // A container that has left all its networks is not taken for an old one.
    record.config.networks.clear();
    assert!(record.migrate().config.networks.is_empty());
}

#[test]
fn a_container_of_an_earlier_release_owns_no_volume_that_is_older() {
    let (_dir, engine) = engine();
    let volume = engine.create_volume("", BTreeMap::new()).expect("a volume");
    for (created_at, stays) in [(volume.created_at + 1, true), (volume.created_at - 1, false)] {
        let record = Record { created_at, config: mounting(&[&volume.name]), ..Record::default() };
        engine.remove_anonymous_volumes(&record).expect("a removal");
        assert_eq!(engine.volume_path(&volume.name).exists(), stays);
    }
}

#[test]
fn prune_spares_a_named_volume_with_copied_labels_and_those_of_a_damaged_container() {
    let (_dir, engine) = engine();
    let anonymous = engine.create_volume("", BTreeMap::new()).expect("a volume");
    engine.create_volume("clone", anonymous.labels).expect("a volume");
    add(&engine, "aa11", "db", mounting(&[&anonymous.name]));
    assert_eq!(engine.prune_volumes(&[]).expect("a prune").0, [""; 0]);

    std::fs::write(engine.container_dir("aa11").join(CONFIG_FILE), "{").expect("a damaged record");
    assert!(engine.prune_volumes(&[]).is_err() && engine.volume_path(&anonymous.name).exists());
}

#[test]
fn the_files_of_the_user_do_not_become_volumes() {
    let (_dir, engine) = engine();
    let volumes = engine.dir().join("volumes");
    create_private_dir(&volumes.join("photos/2020")).expect("a directory");
    std::fs::write(volumes.join("notes.txt"), "mine").expect("a file");

    for name in ["photos", "notes.txt"] {
        engine.create_volume(name, BTreeMap::new()).expect_err(name);
    }
    assert!(engine.volumes().expect("the volumes").is_empty());
}

#[test]
fn no_volume_is_created_below_a_missing_disk() {
    let (_dir, engine) = engine();
    std::fs::write(engine.dir().join("volumes-disk"), "volumes").expect("a record");

    let error = engine.create_volume("db", BTreeMap::new()).expect_err("no disk");

    assert!(error.to_string().contains("is not mounted"), "{error}");
    assert!(!engine.volume_path("db").exists());
}

#[test]
fn a_monitor_that_never_starts_leaves_no_container_of_run_rm() {
    let (_dir, engine) = engine();
    for (id, auto_remove) in [("aa11", true), ("bb22", false)] {
        add(&engine, id, &format!("name-{id}"), Config { auto_remove, ..Config::default() });
        let container = engine.container(id).expect("the container");

        // This test binary takes the monitor's arguments for filters, and exits.
        engine.start(&container, [false; 3], None).expect_err("there is no monitor");
        assert_eq!(engine.container(id).is_ok(), !auto_remove, "{id}");
    }
}

#[test]
fn pruning_volumes_reads_each_container_a_fixed_number_of_times() {
    let [few, many] = [4, 40].map(|count| {
        let (_dir, engine) = engine();
        for index in 0..count {
            let used = format!("used{index}");
            add(&engine, &format!("aa{index}"), &format!("web{index}"), mounting(&[&used]));
            for name in [used, format!("unused{index}")] {
                engine.create_volume(&name, BTreeMap::new()).expect("a volume");
            }
        }

        let all = [("all".to_owned(), "true".to_owned())];
        let bytes = bytes_read_by(|| assert_eq!(engine.prune_volumes(&all).expect("pruned").0.len(), count));
        assert!(engine.volumes().expect("volumes").iter().all(|volume| volume.name.starts_with("used")));
        bytes
    });
    assert!(many <= 12 * few, "{few} and {many} bytes");
}

#[test]
fn the_layers_of_a_container_are_found_without_the_list_of_images() {
    let (_dir, engine) = engine();
    add(&engine, "aa11", "web", Config::default());
    let container = engine.container("web").expect("a container");
    let store = engine.images().expect("a store");
    let digest = format!("sha256:{}", "0".repeat(64));
    let lease = coracle_json::json!({
        "id": &digest, "manifest": &digest, "size": 0, "layers": [&digest], "tags": [], "digests": [],
    });
    std::fs::write(store.dir().join("leases/aa11"), lease.to_string()).expect("a lease");
    let index = format!(r#"{{"version":1,"images":{{}}{}}}"#, " ".repeat(100_000));
    std::fs::write(store.dir().join("index.json"), index).expect("an index");

    let bytes = bytes_read_by(|| {
        assert_eq!(engine.layer_dirs(&container).expect("layers").len(), 1);
        engine.sizes(&container).expect("sizes");
    });
    assert!(bytes < 50_000, "{bytes} bytes");
}
