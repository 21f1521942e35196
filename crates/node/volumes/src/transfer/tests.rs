//! Transfers between two nodes in this process, over connections that lose and damage messages.

use std::fs;
use std::io::{ErrorKind, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::message::HEADER_BYTES_MAX;
use super::*;
use crate::removal::tests::wait_for_entries;
use crate::tree::tests::{noise, packed};
use crate::{Placement, Sink as _, Volumes, wire};

struct Node {
    volumes: Volumes,
    server: Server,
    calls: AtomicUsize,
    /// During how many freezes a pod starts.
    starts: usize,
    _dir: tempfile::TempDir,
}

impl Node {
    fn start(starts: usize) -> io::Result<(Volumes, Remote)> {
        let dir = tempfile::tempdir()?;
        let volumes = Volumes::in_data_dir(dir.path());
        let server = Server::new(volumes.clone());
        let node = Self { volumes: volumes.clone(), server, calls: AtomicUsize::new(0), starts, _dir: dir };
        Ok((volumes, Remote::new(Arc::new(node))))
    }
}

impl Transport for Node {
    fn call(&self, request: &Message) -> io::Result<Vec<u8>> {
        let pod = Box::new(Pod { log: self.volumes.path(&data())?.join("log"), starts: self.starts });
        let damaged = |mut message: Vec<u8>| {
            message.truncate(message.len() / 2);
            message
        };
        let respond = |request| self.server.respond(request, pod).map(|response| response.to_vec());
        match self.calls.fetch_add(1, Ordering::Relaxed) % 6 {
            0 => respond(request.to_vec()).and(Err(ErrorKind::ConnectionReset.into())),
            2 => respond(request.to_vec()).map(damaged),
            4 => respond(damaged(request.to_vec())),
            _ => respond(request.to_vec()),
        }
    }
}

/// Appends a byte to its log just before each freeze.
struct Pod {
    log: PathBuf,
    starts: usize,
}

impl Freezer for Pod {
    fn is_unused(&self, _: &Group) -> io::Result<bool> {
        Ok(!self.log.exists())
    }

    fn while_frozen(&self, _: &Group, work: &mut dyn FnMut() -> io::Result<()>) -> io::Result<Option<String>> {
        fs::File::options().append(true).create(true).open(&self.log)?.write_all(b"x")?;
        work()?;
        Ok((fs::read(&self.log)?.len() <= self.starts).then(|| "pod shop/db".to_owned()))
    }
}

fn data() -> VolumeId {
    VolumeId::Claim("data".to_owned())
}

#[test]
fn a_volume_reaches_another_node_whole_and_a_bad_one_does_not_stop_it() -> io::Result<()> {
    let (volumes, from) = Node::start(0)?;
    let (_, to) = Node::start(0)?;
    let original = volumes.path(&data())?;
    fs::create_dir_all(&original)?;
    fs::write(original.join("large"), noise(1, 64 << 10).repeat(120))?;

    let id = VolumeId::Container("copy".to_owned());
    let mut upload = Box::new(to.upload(&id)?);
    let mut failures = 0;
    let group = Group::new(vec![VolumeId::Claim("missing".to_owned()), data()], Vec::new());
    from.download(&group)?.read(&mut |index, pass| match index {
        0 => wire::skip(pass).map(|is_whole| failures += usize::from(!is_whole)),
        _ => upload.add(pass),
    })?;
    assert_eq!(failures, 1);
    assert!(to.inventory()?.volumes.is_empty());

    let received = upload.commit(&Placement { capacity: 0, record: Some("{}".to_owned()) })?;
    assert!(packed(&received.path)? == packed(&original)?, "the copy differs");
    assert_eq!(fs::read(received.path.join("log"))?, b"x");
    assert_eq!(to.upload(&id).err().map(|error| error.kind()), Some(ErrorKind::AlreadyExists));
    assert_eq!(to.inventory()?.volumes, [id]);
    Ok(())
}

#[test]
fn a_volume_whose_pod_keeps_starting_is_not_committed() -> io::Result<()> {
    let (volumes, from) = Node::start(usize::MAX)?;
    fs::create_dir_all(volumes.path(&data())?)?;

    let mut upload = Box::new(from.upload(&VolumeId::Claim("copy".to_owned()))?);
    let mut download = from.download(&Group::new(vec![data()], Vec::new()))?;
    let error = download.read(&mut |_, pass| upload.add(pass)).expect_err("never quiet");
    assert_eq!(error.to_string(), "pod shop/db started while the volume was copied");

    upload.commit(&Placement::default()).expect_err("no last pass");
    wait_for_entries(&volumes.claims_dir, 1)
}

#[test]
fn a_volume_is_handed_over_only_once_its_pod_is_gone() -> io::Result<()> {
    let (volumes, from) = Node::start(0)?;
    let (_, to) = Node::start(0)?;
    let original = volumes.path(&data())?;
    fs::create_dir_all(&original)?;
    fs::write(original.join("log"), "rows")?;

    let mut upload = Box::new(to.upload(&data())?);
    let mut handover = from.hand_over(&Group::new(vec![data()], Vec::new()))?;
    upload.add(&mut handover.early_pass()?)?;
    upload.sync()?;
    assert!(handover.last_pass()?.is_none());

    fs::rename(original.join("log"), original.join("closed"))?;
    upload.add(&mut handover.last_pass()?.expect("unused"))?;
    assert_eq!(fs::read(upload.commit(&Placement::default())?.path.join("closed"))?, b"rows");
    assert_eq!(from.outline(&data())?.digest, to.digests(&data())?.digest);

    fs::write(original.join("closed"), "late rows")?;
    assert_ne!(from.digests(&data())?.digest, to.digests(&data())?.digest);
    Ok(())
}

#[test]
fn a_removed_volume_cannot_arrive_afterwards() -> io::Result<()> {
    let (volumes, node) = Node::start(0)?;
    let mut upload = Box::new(node.upload(&data())?);
    upload.add(&mut packed(tempfile::tempdir()?.path())?.as_slice())?;

    node.remove(&data())?;

    upload.commit(&Placement::default()).expect_err("ended");
    wait_for_entries(&volumes.claims_dir, 0)
}

#[test]
fn a_download_keeps_its_volume_from_being_removed() -> io::Result<()> {
    let (volumes, node) = Node::start(0)?;
    fs::create_dir_all(volumes.path(&data())?)?;
    fs::write(volumes.path(&data())?.join("large"), vec![1; 8 * message::CHUNK_BYTES])?;

    let mut scan = crate::tree::Scan::default();
    let mut removal = None;
    node.download(&Group::new(vec![data()], Vec::new()))?.read(&mut |_, pass| {
        removal.get_or_insert_with(|| node.remove(&data()));
        scan.add(pass)
    })?;

    assert!(removal.is_some_and(|result| result.is_err()) && scan.usage().is_some());
    node.remove(&data())?;
    wait_for_entries(&volumes.claims_dir, 0)
}

/// Returns a participant whose early pass is in the new volume.
fn participate(volumes: &Volumes, node: &Remote) -> io::Result<(Participant, Box<crate::Incoming>)> {
    fs::create_dir_all(volumes.path(&data())?)?;
    let mut copy = Box::new(volumes.receive(&VolumeId::Claim("copy".to_owned()))?);
    let mut participant = node.participate(&Group::new(vec![data()], Vec::new()))?;
    participant.early_passes()?.read(&mut |_, pass| copy.add(pass))?;
    Ok((participant, copy))
}

#[test]
fn a_group_has_the_files_of_the_pause_or_else_is_frozen_again() -> io::Result<()> {
    for (starts, time_max, failure, log) in [
        (0, Duration::MAX, None, "x"),
        (0, Duration::ZERO, Some("the pause took longer than 0ns: see --pause-timeout"), "later x"),
        (1, Duration::MAX, Some("pod shop/db started or stopped during the pause"), "later x"),
    ] {
        let (volumes, node) = Node::start(starts)?;
        let (mut participant, mut copy) = participate(&volumes, &node)?;

        let paused = participant.freeze(Pause { time_max, groups_on_node: 1 }).and_then(|()| participant.release());
        assert_eq!(paused.err().map(|error| error.to_string()).as_deref(), failure);
        fs::write(volumes.path(&data())?.join("log"), "later ")?;

        participant.last_passes()?.read(&mut |_, pass| copy.add(pass))?;
        assert_eq!(fs::read_to_string(copy.commit(&Placement::default())?.path.join("log"))?, log);
    }
    Ok(())
}

#[test]
fn a_pause_ends_without_its_client() -> io::Result<()> {
    let (volumes, node) = Node::start(0)?;
    let (mut participant, _copy) = participate(&volumes, &node)?;
    let reason = match participant.freeze(Pause { time_max: Duration::from_millis(200), groups_on_node: 1 }) {
        // The node writes this after it has thawed the pod.
        Ok(()) => message::get_json::<coracle_json::Value>(&mut participant.0.channel, HEADER_BYTES_MAX)?.to_string(),
        // On a busy machine, the pass alone takes that long.
        Err(error) => error.to_string(),
    };
    assert!(reason.contains("the pause took longer than 200ms"), "{reason}");
    Ok(())
}

#[test]
fn a_node_confirms_a_freeze_only_when_it_has_the_last_pass() -> io::Result<()> {
    let (volumes, node) = Node::start(0)?;
    let (mut participant, _copy) = participate(&volumes, &node)?;
    fs::create_dir_all(volumes.path(&data())?.join("d/".repeat(410)))?;

    let error = participant.freeze(Pause { time_max: Duration::MAX, groups_on_node: 1 }).expect_err("too deep");
    assert!(error.to_string().contains("its directories"), "{error}");
    Ok(())
}

#[test]
fn a_download_ends_at_its_deadline() -> io::Result<()> {
    let (volumes, node) = Node::start(0)?;
    fs::create_dir_all(volumes.path(&data())?)?;

    let mut download = node.download(&Group::new(vec![data()], Vec::new()))?.until(Some(std::time::Instant::now()));
    assert_eq!(download.read(&mut |_, _| Ok(())).expect_err("late").kind(), ErrorKind::TimedOut);
    Ok(())
}
