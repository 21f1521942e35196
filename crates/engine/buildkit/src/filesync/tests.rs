//! Transfers from a client in memory, which can send what no stock client would.

use std::cell::Cell;
use std::collections::VecDeque;
use std::fs;
use std::path::Path;

use anyhow::Context as _;
use coracle_image::Kind;

use super::*;
use crate::messages::session::Stat;

/// A file with its content. For `None`, the client vanishes when it is asked.
type Entry = (Stat, Option<&'static str>);

struct Client<'a> {
    entries: &'a [Entry],
    unsent: VecDeque<Packet>,
}

impl Peer for Client<'_> {
    fn send(&mut self, Packet { id, .. }: Packet) -> Result<()> {
        let chunks = self.entries[id as usize].1.into_iter().flat_map(|content| [content, ""]);
        self.unsent.extend(chunks.map(|chunk| Packet { kind: DATA, id, data: chunk.into(), stat: None }));
        Ok(())
    }

    fn receive(&mut self) -> Result<Packet> {
        self.unsent.pop_front().context("the client is gone")
    }

    fn finish(&mut self) -> Result<()> {
        Ok(())
    }
}

fn entry(kind: Kind, path: &str, link: &str) -> Entry {
    (Stat { path: path.into(), link: link.into(), mode: Stat::mode_of(kind, 0o755), ..Stat::default() }, None)
}

fn file(path: &str, content: &'static str, modified_nanos: i64) -> Entry {
    (Stat { size: content.len() as i64, modified_nanos, ..entry(Kind::File, path, "").0 }, Some(content))
}

/// The client has the files `after` once it has sent those `before`. Returns the bytes that were sent.
fn transfer(dir: &Path, before: &[Entry], after: &[Entry]) -> Result<usize> {
    let next = Cell::new(before);
    let open = || {
        let entries = next.replace(after);
        let stats = entries.iter().map(|(stat, _)| Some(stat.clone())).chain([None]);
        Ok(Client { entries, unsent: stats.map(|stat| Packet { stat, ..Packet::default() }).collect() })
    };
    let mut sent = 0;
    receive(&open, &dir.join("copy"), &mut |bytes| sent += bytes)?;
    Ok(sent)
}

#[test]
fn only_changes_are_sent() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let link = || entry(Kind::HardLink, "b", "a");
    for (mut entries, bytes, content) in [
        (vec![file("a", "one", 1), link(), file("c", "kept", 1)], 7, "one"),
        (vec![file("a", "two", 2), link(), file("c", "kept", 1)], 3, "two"),
        (vec![file("a", "two", 2), link()], 0, "two"),
        (vec![file("b", "old", 0)], 3, "old"),
        (vec![file("b", "new", 0)], 3, "new"),
    ] {
        entries.extend((0..mirror::SMALL_CONTEXT_ENTRIES_MAX).map(|at| file(&format!("empty-{at}"), "", 1)));
        assert_eq!(transfer(dir.path(), &entries, &entries)?, bytes);
        assert_eq!(fs::read_to_string(dir.path().join("copy/files/b"))?, content);
        assert_eq!(fs::read_dir(dir.path().join("copy/files"))?.count(), entries.len());
    }
    Ok(())
}

#[test]
fn nothing_outside_the_copy_is_touched() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let outside = dir.path().join("outside");
    fs::write(&outside, "mine")?;
    let link = || entry(Kind::Symlink, "a", "../..");
    let directory = || entry(Kind::Directory, "a", "");
    for (entries, is_valid) in [
        (vec![file("../../new", "x", 1)], false),
        (vec![file(&dir.path().join("new").to_string_lossy(), "x", 1)], false),
        (vec![link(), file("a/new", "x", 1)], false),
        (vec![link(), directory(), file("a/new", "x", 1)], false),
        (vec![entry(Kind::HardLink, "a", "../../outside")], false),
        (vec![link(), entry(Kind::HardLink, "b", "a/outside")], false),
        // A symlink of one build is a directory in the next, and the reverse.
        (vec![link()], true),
        (vec![directory(), file("a/outside", "x", 1)], true),
        (vec![link()], true),
    ] {
        assert_eq!(transfer(dir.path(), &entries, &entries).is_ok(), is_valid, "{entries:?}");
        assert_eq!(fs::read_to_string(&outside)?, "mine");
        assert_eq!(fs::read_dir(dir.path())?.count(), 1 + usize::from(is_valid));
    }
    Ok(())
}

#[test]
fn a_file_that_did_not_arrive_as_listed_is_not_kept() -> Result<()> {
    let good = [file("a", "good", 1)];
    for (content, expected) in
        [(Some("longer"), "changed while"), (Some("cut"), "changed while"), (Some(""), "unreadable"), (None, "gone")]
    {
        let dir = tempfile::tempdir()?;
        let error = transfer(dir.path(), &[(good[0].0.clone(), content)], &good);
        assert!(error.is_err_and(|error| error.to_string().contains(expected)), "{content:?}");

        transfer(dir.path(), &good, &good)?;
        assert_eq!(fs::read_to_string(dir.path().join("copy/files/a"))?, "good");
    }
    Ok(())
}

#[test]
fn a_file_that_changes_serves_one_build_only() -> Result<()> {
    let mut listed = vec![file("a", "good", 1)];
    listed.extend((0..mirror::SMALL_CONTEXT_ENTRIES_MAX).map(|at| file(&format!("empty-{at}"), "", 1)));
    for content in ["good, and more", "cut", "torn"] {
        let dir = tempfile::tempdir()?;
        let mut sent = listed.clone();
        sent[0].1 = Some(content);
        transfer(dir.path(), &sent, &[file("a", content, 2)])?;
        assert_eq!(fs::read_to_string(dir.path().join("copy/files/a"))?, content);

        transfer(dir.path(), &listed, &listed)?;
        assert_eq!(fs::read_to_string(dir.path().join("copy/files/a"))?, "good");
    }
    Ok(())
}
