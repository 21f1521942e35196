//! Uploads and downloads against a store on loopback that responds from a script, as hosted stores do.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::sync::Arc;

use coracle_tasks::locked;

use super::*;
use crate::location::{Draft as _, Unverified};

const CONTENT: &str = "0123456789";
const BEGUN: &str = "<InitiateMultipartUploadResult><UploadId>u</UploadId></InitiateMultipartUploadResult>";

fn response(status: u16, body: &str) -> String {
    format!("HTTP/1.1 {status} -\r\nETag: \"1\"\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

fn ok(body: &str) -> String {
    response(200, body)
}

fn error(status: u16, code: &str) -> String {
    response(status, &format!("<Error><Code>{code}</Code></Error>"))
}

/// The connection closes after half of the content.
fn broken() -> String {
    ok(CONTENT).replace("56789", "")
}

/// Returns the result of `work`, and the requests that it has sent.
fn with_store<T>(script: Vec<String>, work: impl FnOnce(Arc<Bucket>) -> T) -> Result<(T, Vec<String>)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let endpoint = Some(format!("http://{}", listener.local_addr()?));
    let requests = Arc::new(Mutex::new(Vec::new()));
    let log = requests.clone();
    coracle_tasks::spawn_request_thread("store", move || {
        for (response, stream) in script.into_iter().chain([error(403, "Unexpected")]).zip(listener.incoming()) {
            let mut stream = BufReader::new(stream?);
            let mut request = String::new();
            while !request.ends_with("\r\n\r\n") && stream.read_line(&mut request)? > 0 {}
            let length = request.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            (&mut stream).take(length.unwrap_or(0)).read_to_string(&mut request)?;
            locked(&log).push(request);
            stream.get_mut().write_all(response.as_bytes())?;
        }
        io::Result::Ok(())
    })?;

    let runtime = tokio::runtime::Runtime::new()?;
    let _context = runtime.enter();
    let keys = |name: &str| name.contains("ACCESS_KEY").then(|| "test".to_owned());
    let result = work(Arc::new(Bucket::new("bucket", &S3Options { endpoint, ..S3Options::default() }, &keys)?));
    Ok((result, locked(&requests).clone()))
}

fn upload(bucket: Arc<Bucket>, part_bytes: usize) -> Result<u64> {
    let mut upload = Box::new(Upload::new(bucket, "b".to_owned()));
    upload.part_bytes = part_bytes;
    CONTENT.as_bytes().chunks(3).try_for_each(|piece| upload.write_all(piece))?;
    upload.finish(&mut |input, _| {
        ensure!(io::read_to_string(input)? == CONTENT, "it is damaged");
        Ok(())
    })
}

#[test]
fn parts_are_equal_have_checksums_and_survive_a_late_error_and_a_lost_response() -> Result<()> {
    let listed = ok("<ListBucketResult><Contents><Key>b</Key><Size>10</Size></Contents></ListBucketResult>");
    let mut script = vec![ok(BEGUN), ok(""), ok(""), ok("")];
    script.extend([error(200, "InternalError"), String::new(), error(404, "NoSuchUpload"), listed, ok(CONTENT)]);
    let (bytes, requests) = with_store(script, |bucket| upload(bucket, 4))?;
    assert_eq!(bytes?, 10);

    let parts: Vec<_> = requests[1..4].iter().filter_map(|request| request.lines().last()).collect();
    assert_eq!(parts, ["0123", "4567", "89"]);
    assert!(requests[1].contains("content-md5: 62L2uTBttXXC1ZaxJ5YnpA=="), "{}", requests[1]);
    Ok(())
}

#[test]
fn a_busy_store_is_awaited_and_a_broken_download_continues() -> Result<()> {
    let rest = response(206, "56789").replace("ETag", "Content-Range: bytes 5-9/10\r\nETag");
    for (busy, resumed) in [(4, rest), (0, ok(CONTENT))] {
        let mut script = vec![error(503, "SlowDown"); busy];
        script.extend([ok(""), broken(), resumed]);
        let (bytes, requests) = with_store(script, |bucket| upload(bucket, 100))?;
        assert_eq!(bytes?, 10);
        assert!(requests[busy + 2].contains("range: bytes=5-"));
    }
    Ok(())
}

#[test]
fn only_an_upload_that_is_proven_corrupt_is_deleted() -> Result<()> {
    let denied = || error(403, "AccessDenied");
    for (reads, expected) in [
        (vec![denied()], "unverified"),
        (vec![broken(), denied()], "unverified"),
        (vec![broken(), ok(CONTENT).replace("\"1\"", "\"2\"")], "unverified"),
        (vec![ok("wrong"), denied()], "unverified"),
        (vec![ok("wrong"), ok(CONTENT)], "verified"),
        (vec![ok("wrong"), ok("wrong"), ok("")], "deleted"),
    ] {
        let (result, requests) = with_store([vec![ok("")], reads].concat(), |bucket| upload(bucket, 100))?;
        assert_eq!(requests.iter().any(|request| request.starts_with("DELETE")), expected == "deleted");
        assert_eq!(result.is_ok(), expected == "verified");
        assert_eq!(result.is_err_and(|error| error.is::<Unverified>()), expected == "unverified");
    }
    Ok(())
}

#[test]
fn a_list_comes_in_any_namespace_in_pages_and_from_the_region_that_the_store_names() -> Result<()> {
    let script = vec![
        response(400, "<Error><Code>AuthorizationQueryParametersError</Code><Region>far-1</Region></Error>"),
        ok("<?xml version='1.0'?><ListBucketResult xmlns='urn:other'><NextContinuationToken>a&amp;b\
            </NextContinuationToken><Contents><Size>7</Size><Key>d/a&#43;b</Key></Contents></ListBucketResult>"),
        ok("<s:ListBucketResult xmlns:s='urn:s'><s:Contents><s:Key>d/c</s:Key></s:Contents></s:ListBucketResult>"),
    ];
    let (files, requests) = with_store(script, |bucket| bucket.list("d/", ""))?;
    assert_eq!(files?, [("a+b".to_owned(), 7), ("c".to_owned(), 0)]);
    assert!(requests[2].contains("%2Ffar-1%2F") && requests[2].contains("continuation-token=a%26b"));
    Ok(())
}
