//! Tests of the plain stream.

use anyhow::Result;

use super::{MARK, SECTION};
use crate::archive::{self, Gaps, Section};
use crate::wire;

/// Returns a stream with one pass of a volume for each body, which is written in pieces of `step` bytes.
fn write(bodies: &[&[u8]], step: usize) -> Result<Vec<u8>> {
    let mut stream = Vec::new();
    let mut out = archive::Writer::plain(&mut stream)?;
    let section = Section::Volume { name: "data".to_owned() };
    for body in bodies {
        let _ = out.try_add(&section, &mut |out| body.chunks(step).try_for_each(|piece| out.write_all(piece)))?;
    }
    out.finish(Gaps::default())?;
    Ok(stream)
}

/// Returns the bodies that were not withdrawn.
fn read(stream: &[u8]) -> Result<Vec<u8>> {
    let mut bodies = Vec::new();
    archive::read(Box::new(stream), None, &mut |_, body| {
        let start = bodies.len();
        match body.read_to_end(&mut bodies) {
            Err(error) if wire::is_failure(&error) => bodies.truncate(start),
            result => _ = result?,
        }
        Ok(())
    })?;
    Ok(bodies)
}

/// Each file is in extents of four bytes, `stride` bytes apart.
fn early_pass(files: &[&str], stride: u64) -> Result<Vec<u8>> {
    let mut pass = vec![0x80];
    for (number, file) in (1_u64..).zip(files) {
        pass.extend([number, 1000].map(u64::to_le_bytes).concat());
        for (index, extent) in (0..).zip(file.as_bytes().chunks(4)) {
            wire::put_bytes(&mut pass, extent)?;
            pass.extend(u64::to_le_bytes(index * stride));
        }
        wire::put_bytes(&mut pass, &[])?;
    }
    Ok([pass, vec![0; 8]].concat())
}

#[test]
fn data_that_looks_like_a_mark_comes_back_however_it_is_split() -> Result<()> {
    let body = [MARK, MARK, &[SECTION], &MARK[..3], MARK, &MARK[1..], &MARK[..7]].concat();
    let whole = write(&[&body], body.len())?;
    assert_eq!(read(&whole)?, body);
    for step in 1..body.len() {
        assert_eq!(write(&[&body], step)?, whole, "{step}");
    }

    for before_the_buffers_end in 0..64 {
        let body = [&vec![1; wire::BUFFER_BYTES - before_the_buffers_end], MARK].concat();
        assert!(read(&write(&[&body], body.len())?)? == body, "{before_the_buffers_end}");
    }
    Ok(())
}

#[test]
fn a_pass_keeps_its_holes_and_an_invalid_one_costs_only_itself() -> Result<()> {
    let pass = early_pass(&["with some holes", "", "more"], 10)?;
    assert_eq!(read(&write(&[&pass, &[0x80; 30], &pass], 3)?)?, pass.repeat(2));
    Ok(())
}

#[test]
fn a_new_file_or_an_insertion_changes_no_later_byte() -> Result<()> {
    let rest = |files: &[&str]| {
        let stream = write(&[&early_pass(files, 4)?], 5)?;
        let find = |text: &str| memchr::memmem::find(&stream, text.as_bytes()).expect("it is in one piece");
        anyhow::Ok(stream[find("the first file")..find("the last file")].to_vec())
    };
    assert_eq!(
        rest(&["the first file", "another", "the last file"])?,
        rest(&["new", "in the first file", "another", "the last file"])?
    );
    Ok(())
}

#[test]
fn every_cut_changed_byte_and_missing_section_is_noticed() -> Result<()> {
    let stream = write(&[&early_pass(&["with holes"], 10)?, &[0x80; 30], b"last"], 100)?;
    for at in 0..stream.len() {
        assert_eq!(read(&stream[..at]).expect_err("cut").to_string(), "it is truncated", "{at}");
        let mut changed = stream.clone();
        changed[at] ^= 1;
        assert!(read(&changed).is_err(), "{at}");
    }

    let starts = Vec::from_iter(memchr::memmem::find_iter(&stream, &[MARK, &[SECTION]].concat()));
    assert!(read(&[&stream[..starts[0]], &stream[starts[1]..]].concat()).is_err());
    assert!(read(&stream.repeat(2)).is_err());
    Ok(())
}
