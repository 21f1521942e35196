//! Round trips of volumes, and streams that try to leave their root.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use super::*;

pub fn packed(root: &Path) -> io::Result<Vec<u8>> {
    let mut stream = Vec::new();
    pack(root, &mut stream).map(|()| stream)
}

fn numbers(mut state: u64) -> impl FnMut(u64) -> u64 {
    move |limit| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % limit
    }
}

pub fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let mut below = numbers(seed);
    (0..bytes).map(|_| below(256) as u8).collect()
}

fn new_dir(parent: &Path, name: &str) -> io::Result<PathBuf> {
    fs::create_dir_all(parent.join(name)).map(|()| parent.join(name))
}

#[test]
fn links_holes_modes_and_attributes_survive_and_nothing_outside_is_read() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let from = new_dir(dir.path(), "from")?;
    let to = new_dir(dir.path(), "to")?;
    fs::write(dir.path().join("outside"), "not of this volume")?;
    let file = new_dir(&from, "a/b")?.join(OsStr::from_bytes(b"\xff\n"));
    fs::write(&file, "content")?;
    let has_xattrs = xattr::set(&file, "user.note", b"kept").is_ok();
    fs::set_permissions(&file, Permissions::from_mode(0o4750))?;
    fs::hard_link(&file, from.join("second"))?;
    symlink(dir.path().join("outside"), from.join("to-file"))?;
    symlink("..", from.join("to-parent"))?;
    fs::hard_link(from.join("to-file"), from.join("z"))?;
    rustix::fs::mknodat(rustix::fs::CWD, from.join("fifo"), rustix::fs::FileType::Fifo, rustix::fs::Mode::RUSR, 0)?;
    let sparse = File::create(from.join("sparse"))?;
    sparse.write_all_at(&vec![1; 3 * BUFFER_BYTES / 2], 1 << 30)?;
    sparse.set_len(4 << 30)?;

    let stream = packed(&from)?;
    assert!(stream.len() < 4 << 20 && !stream.windows(11).any(|part| part == b"this volume"));
    assert_eq!(unpack(&mut &stream[..], &to)?, Default::default());
    assert!(packed(&to)? == stream, "the copy differs");
    let second = to.join("second").metadata()?;
    let sparse = to.join("sparse").metadata()?;
    assert_eq!((second.nlink(), second.mode() & 0o7777, sparse.len()), (2, 0o4750, 4 << 30));
    assert_eq!(second.modified()?, file.metadata()?.modified()?);
    assert!(sparse.blocks() < 8192);
    assert_eq!(xattr::get(to.join("second"), "user.note").ok().flatten(), has_xattrs.then(|| b"kept".to_vec()));
    assert_eq!(fs::read_link(to.join("z"))?, dir.path().join("outside"));
    assert!(packed(&from.join("to-parent")).is_err(), "a symlink in place of the volume");
    Ok(())
}

#[test]
fn paths_may_be_longer_than_the_kernel_takes_but_not_of_any_depth() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let from = new_dir(dir.path(), "from")?;
    let to = new_dir(dir.path(), "to")?;
    let mut deepest = File::open(&from)?;
    for _ in 1..DEPTH_MAX {
        deepest = File::open(new_dir(&path_of(&deepest), "a-name-of-some-length")?)?;
    }
    let stream = packed(&from)?;
    unpack(&mut &stream[..], &to)?;
    assert!(packed(&to)? == stream);
    new_dir(&path_of(&deepest), "one more")?;
    assert!(packed(&from).expect_err("too deep").to_string().contains("nested more than"));
    Ok(())
}

#[test]
fn a_file_may_have_as_many_names_as_the_file_system_allows() -> io::Result<()> {
    // Above the limits of ext4 and Btrfs.
    const NAMES: usize = 66_000;
    let dir = tempfile::tempdir()?;
    let from = new_dir(dir.path(), "from")?;
    let to = new_dir(dir.path(), "to")?;
    fs::write(from.join("0"), "content")?;
    let count = 1 + (1..NAMES).map_while(|n| fs::hard_link(from.join("0"), from.join(n.to_string())).ok()).count();
    unpack(&mut &packed(&from)?[..], &to)?;
    assert_eq!((to.read_dir()?.count(), to.join("0").metadata()?.nlink()), (count, count as u64));
    Ok(())
}

#[test]
fn no_stream_writes_outside_of_its_root() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let outside = new_dir(dir.path(), "outside")?;
    let own = outside.metadata()?;
    let before = packed(&outside)?;
    let entry = |name: &str, kind: Kind, shared: u64| {
        let name = name.as_bytes().to_vec();
        let mut bytes = Vec::new();
        let entry = Entry { name, kind, shared, mode: 0o777, uid: own.uid(), gid: own.gid(), ..Entry::default() };
        entry.put(&mut bytes).expect("in memory");
        bytes
    };
    let file = |name: &str| [entry(name, Kind::File(0), 0), vec![0; 4]].concat();
    let link = entry("link", Kind::Symlink(outside.as_os_str().as_bytes().to_vec()), 0);
    let beyond = [&1_u32.to_le_bytes()[..], b"x", &u64::MAX.to_le_bytes()].concat();
    for (index, entries) in [
        vec![file("../outside/x")],
        vec![file(&outside.join("x").to_string_lossy())],
        vec![entry("..", Kind::Directory, 0), file("x"), vec![END]],
        vec![link.clone(), file("link/x")],
        vec![link.clone(), entry("link", Kind::Directory, 0), file("x"), vec![END]],
        vec![link.clone(), file("link")],
        vec![entry("hard", Kind::HardLink, 1)],
        vec![entry("device", Kind::Device, 1), entry("hard", Kind::HardLink, 1)],
        vec![entry("large", Kind::File(1), 0), beyond],
        vec![entry("large", Kind::File(u64::MAX), 0)],
        vec![entry("deep", Kind::Directory, 0); DEPTH_MAX],
    ]
    .into_iter()
    .enumerate()
    {
        let stream = [entry("", Kind::Directory, 0), entries.concat(), vec![END; 2 * DEPTH_MAX]].concat();
        assert_eq!(scan(&mut &stream[..]).expect_err("rejected").kind(), io::ErrorKind::InvalidData, "{index}");
        unpack(&mut &stream[..], &new_dir(dir.path(), &index.to_string())?).expect_err("rejected");
        let mut draft = Draft::new(new_dir(dir.path(), &format!("draft-{index}"))?);
        unpack_pass(&mut [DRAFT].as_slice().chain(&stream[..]), &mut draft).expect_err("rejected");
    }
    let valid = [entry("", Kind::Directory, 0), entry("disk", Kind::Device, 0), link, vec![END]].concat();
    unpack(&mut &valid[..], &new_dir(dir.path(), "valid")?)?;
    assert_eq!((scan(&mut &valid[..])?.devices, dir.path().join("valid").read_dir()?.count()), (1, 1));
    assert!(packed(&outside)? == before, "the symlink's target has changed");
    Ok(())
}

fn next_pass(source: &mut Source, pass: Pass, progress: Progress<'_>) -> io::Result<Vec<u8>> {
    let mut stream = Vec::new();
    match pass {
        Pass::Early => source.early_pass(&mut stream, progress)?,
        Pass::Last => source.last_pass(&mut stream, progress)?,
    }
    Ok(stream)
}

/// Changes a file as a pod might. It fails if the file that it picks is missing or in the way.
fn change(root: &Path, below: &mut dyn FnMut(u64) -> u64) -> io::Result<()> {
    use rustix::fs::FallocateFlags;
    let [one, other] = [below(4), below(4)].map(|index| root.join(["a", "b", "c", ".copies"][index as usize]));
    let open = || File::options().write(true).create(true).truncate(false).open(&one);
    let offset = below(400_000);
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    match below(9) {
        0 => fs::remove_file(&one),
        1 => fs::rename(&one, other),
        2 => fs::hard_link(&one, other),
        3 => open()?.set_len(offset),
        4 => Ok(rustix::fs::fallocate(open()?, hole, offset, 1 + below(200_000))?),
        _ => open()?.write_all_at(&noise(offset, 101).repeat(below(1000) as usize), offset),
    }
}

#[test]
fn whatever_changes_during_early_passes_the_copy_is_as_at_the_last() -> io::Result<()> {
    let describe = |root: &Path| {
        let file = |entry: io::Result<fs::DirEntry>| {
            let entry = entry?;
            let metadata = entry.metadata()?;
            Ok((entry.file_name(), (metadata.nlink(), metadata.modified()?, fs::read(entry.path())?)))
        };
        root.read_dir()?.map(file).collect::<io::Result<std::collections::BTreeMap<_, _>>>()
    };

    for seed in 0..200 {
        // An early pass syncs a real disk, which is slow while other tests write.
        let dir = if seed < 2 { tempfile::tempdir()? } else { tempfile::tempdir_in("/dev/shm")? };
        let from = new_dir(dir.path(), "from")?;
        let to = new_dir(dir.path(), "to")?;
        let below = std::cell::RefCell::new(numbers(seed));
        let change_some = |count| (0..count).for_each(|_| drop(change(&from, &mut *below.borrow_mut())));

        let mut source = Source::open(&from, dir.path())?;
        let mut scan = Scan::default();
        for pass in [Pass::Early, Pass::Early, Pass::Last] {
            change_some(6);
            let stream = next_pass(&mut source, pass, &|| {
                change_some(if pass == Pass::Early { seed % 2 } else { 0 });
                Ok(())
            })?;
            scan.add(&mut &stream[..])?;
            unpack(&mut &stream[..], &to)?;
        }
        assert!(describe(&from)? == describe(&to)?, "seed {seed}");
        assert_eq!(scan.usage().map(|usage| usage.passes), Some(3));
    }
    Ok(())
}

#[test]
fn the_last_pass_has_only_the_changed_block_of_a_file_that_was_moved_and_kept_its_time() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let from = new_dir(dir.path(), "from")?;
    let to = new_dir(dir.path(), "to")?;
    fs::write(from.join("table"), noise(1, 4099).repeat(2000))?;
    let mut source = Source::open(&from, dir.path())?;
    let early = next_pass(&mut source, Pass::Early, &|| Ok(()))?;

    let file = File::options().write(true).open(from.join("table"))?;
    let modified = file.metadata()?.modified()?;
    file.write_all_at(b"a new row", 5_000_000)?;
    file.set_modified(modified)?;
    fs::rename(from.join("table"), new_dir(&from, "below")?.join("moved"))?;

    let last = next_pass(&mut source, Pass::Last, &|| Ok(()))?;
    assert!(last.len() < early.len() / 100, "{} bytes", last.len());
    assert!(next_pass(&mut source, Pass::Last, &|| Ok(()))? == last, "it can be repeated");
    scan(&mut &last[..]).expect_err("its copy is missing");

    let mut scan = Scan::default();
    for pass in [&early, &last] {
        scan.add(&mut &pass[..])?;
        unpack(&mut &pass[..], &to)?;
    }
    assert!(packed(&to)? == packed(&from)?, "the copy differs");
    assert_eq!(scan.usage().map(|usage| usage.bytes), Some(4099 * 2000));
    scan.add(&mut &early[..]).expect_err("after the last");
    Ok(())
}

/// Changes a name, a type or metadata as a pod might. It fails if what it picks is missing or in the way.
fn rearrange(root: &Path, below: &mut dyn FnMut(u64) -> u64) -> io::Result<()> {
    let names = ["a", "b", "z", ".copies", "d", "e", "d/a", "d/e", "d/e/a", "e/a", "e/b"];
    let [one, other] = [below(11), below(11)].map(|index| root.join(names[index as usize]));
    match below(14) {
        0 => fs::remove_file(&one).or_else(|_| fs::remove_dir_all(&one)),
        1..=3 => fs::rename(&one, other),
        4 => fs::hard_link(&one, other),
        5 => symlink("missing/file", &one),
        6 => xattr::set(&one, "user.note", b"set"),
        7 => xattr::remove(&one, "user.note"),
        8 if one.is_file() => fs::set_permissions(&one, Permissions::from_mode([0o400, 0o4755][below(2) as usize])),
        _ => {
            fs::create_dir_all(one.with_file_name(""))?;
            // Often only the content differs.
            fs::write(&one, noise(below(100), below(3) as usize))?;
            File::open(&one)?.set_modified(std::time::UNIX_EPOCH)
        }
    }
}

fn send_draft(source: &mut Source, draft: &mut Draft, progress: Progress<'_>) -> io::Result<()> {
    let mut stream = Vec::new();
    source.draft(&mut stream, progress)?;
    scan(&mut &stream[..]).expect_err("a backup has no drafts");
    unpack_pass(&mut &stream[..], draft).map(drop)
}

#[test]
fn whatever_changes_during_drafts_the_copy_is_as_at_the_last_pass() -> io::Result<()> {
    for seed in 0..300 {
        let dir = tempfile::tempdir_in("/dev/shm")?;
        let from = new_dir(dir.path(), "from")?;
        let to = new_dir(dir.path(), "to")?;
        let below = std::cell::RefCell::new(numbers(seed));
        let change_some = |count| (0..count).for_each(|_| drop(rearrange(&from, &mut *below.borrow_mut())));

        let mut source = Source::open(&from, dir.path())?;
        let mut draft = Draft::new(to.clone());
        change_some(20);
        for _ in 0..2 {
            send_draft(&mut source, &mut draft, &|| {
                change_some(seed % 2);
                Ok(())
            })?;
            change_some(12);
        }

        unpack_pass(&mut &next_pass(&mut source, Pass::Last, &|| Ok(()))?[..], &mut draft)?;
        assert!(packed(&from)? == packed(&to)?, "seed {seed}");
    }
    Ok(())
}

#[test]
fn after_a_draft_the_last_pass_touches_only_the_files_that_have_changed() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let from = new_dir(dir.path(), "from")?;
    let to = new_dir(dir.path(), "to")?;
    for name in ["same", "content", "mode", "old-note", "new-note"] {
        fs::write(from.join(name), "rows")?;
    }
    let has_xattrs = xattr::set(from.join("old-note"), "user.note", b"old").is_ok();
    // Only an older ctime is trusted.
    let written = from.join("old-note").metadata()?.ctime();
    while coracle_host::info::now_nanos() / 1_000_000_000 <= written + 1 {
        std::thread::sleep(std::time::Duration::from_millis(50));
    }

    let mut source = Source::open(&from, dir.path())?;
    let mut draft = Draft::new(to.clone());
    send_draft(&mut source, &mut draft, &|| Ok(()))?;
    // Applying the metadata again would replace this time.
    File::open(to.join("same"))?.set_times(fs::FileTimes::new().set_accessed(std::time::UNIX_EPOCH))?;

    let modified = from.join("content").metadata()?.modified()?;
    fs::write(from.join("content"), "ROWS")?;
    File::open(from.join("content"))?.set_modified(modified)?;
    fs::set_permissions(from.join("mode"), Permissions::from_mode(0o751))?;
    assert_eq!(xattr::set(from.join("new-note"), "user.note", b"new").is_ok(), has_xattrs);

    unpack_pass(&mut &next_pass(&mut source, Pass::Last, &|| Ok(()))?[..], &mut draft)?;
    assert_eq!(to.join("same").metadata()?.atime(), 0);
    assert!(packed(&from)? == packed(&to)?, "the copy differs");
    Ok(())
}
