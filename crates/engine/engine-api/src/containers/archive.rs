//! Copies files out of and into containers, as tar archives.

use std::io::{self, BufReader, Read};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use coracle_engine::{Container, PathStat};
use coracle_json::json;

use crate::error::{Error, Result};
use crate::helper::Job;
use crate::http::{Request, Response, TAR};
use crate::{Service, format_time};

pub(crate) fn stat(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let (_, path, stat) = find(service, request, name)?;
    Ok(describe(&path, &stat))
}

pub(crate) fn download(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let (container, path, stat) = find(service, request, name)?;
    request.output.begin_with(describe(&path, &stat).with_header("content-type", TAR));
    Job::Pack(path).run(service, &container, &mut io::empty(), &mut request.output)?;
    Ok(Response::default())
}

pub(crate) fn upload(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let (container, path, stat) = find(service, request, name)?;
    if !stat.leads_to_dir {
        return Err(Error::invalid("extraction point is not a directory"));
    }
    let job = Job::Unpack { path, to_user: request.query.flag("copyUIDGID") };
    job.run(service, &container, &mut decompress(&mut request.body)?, &mut io::sink())?;
    Ok(Response::empty(200))
}

pub(crate) fn export(service: &Service, request: &mut Request, name: &str) -> Result<Response> {
    let container = service.container(name)?;
    request.output.begin(TAR);
    Job::Export.run(service, &container, &mut io::empty(), &mut request.output)?;
    Ok(Response::default())
}

fn decompress<'a>(mut body: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut magic = Vec::new();
    (&mut body).take(10).read_to_end(&mut magic)?;
    let whole = BufReader::new(io::Cursor::new(magic.clone()).chain(body));
    Ok(match magic.as_slice() {
        [0x1f, 0x8b, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(whole)),
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Box::new(lzma_rust2::XzReader::new(whole, true)),
        [b'B', b'Z', b'h', _, b'1', b'A', b'Y', b'&', b'S', b'Y'] => {
            Box::new(bzip2::bufread::MultiBzDecoder::new(whole))
        }
        _ => Box::new(whole),
    })
}

fn find(service: &Service, request: &Request, name: &str) -> Result<(Container, String, PathStat)> {
    let container = service.container(name)?;
    let path = request.query.optional("path").ok_or_else(|| Error::invalid("bad parameter: path cannot be empty"))?;
    let stat: Option<PathStat> = coracle_json::from_slice(&Job::Stat(path.to_owned()).output(service, &container)?)?;
    let stat = stat.ok_or_else(|| Error::not_found(format!("Could not find the file {path} in container {name}")))?;
    Ok((container, path.to_owned(), stat))
}

fn describe(path: &str, stat: &PathStat) -> Response {
    let stat = json!({
        "name": path.split('/').rfind(|part| !part.is_empty()).unwrap_or("/"),
        "size": stat.size,
        "mode": go_mode(stat.mode),
        "mtime": format_time(stat.modified_at),
        "linkTarget": stat.link_target,
    });
    Response::empty(200).with_header("x-docker-container-path-stat", &BASE64_STANDARD.encode(stat.to_string()))
}

/// Converts the mode of `stat`. Source: Go's `io/fs.FileMode`.
fn go_mode(mode: u32) -> u32 {
    use rustix::fs::FileType;
    let kind = match FileType::from_raw_mode(mode) {
        FileType::Directory => 1 << 31,
        FileType::Symlink => 1 << 27,
        FileType::BlockDevice => 1 << 26,
        FileType::CharacterDevice => (1 << 26) | (1 << 21),
        FileType::Fifo => 1 << 25,
        FileType::Socket => 1 << 24,
        FileType::RegularFile | FileType::Unknown => 0,
    };
    let special = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)].into_iter();
    special.filter(|(bit, _)| mode & bit != 0).fold(kind | (mode & 0o777), |mode, (_, bit)| mode | bit)
}

#[cfg(test)]
mod tests {
    #[test]
    fn converts_modes_to_those_of_go() {
        assert_eq!([0o100_644, 0o041_777, 0o120_777].map(super::go_mode), [0o644, 0x8010_01ff, 0x0800_01ff]);
    }
}
