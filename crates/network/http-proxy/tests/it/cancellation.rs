//! Streams of HTTP/2 that end early. The tests write frames themselves, so that many arrive at once.

use coracle_plan_routes::{Backend, Route};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::fixture::*;

const PREFACE: &str = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const CANCEL: &[u8] = &[0, 0, 0, 8];
/// `POST http://a.test/` and the status 200, in HPACK.
const POST: &[u8] = b"\x83\x86\x84\x01\x06a.test";
const OK: &[u8] = b"\x88";

#[tokio::test]
async fn a_burst_of_cancelled_calls_leaves_the_other_streams_open() -> Result {
    let fixture = Fixture::new().await?;
    let mut frames = frame(HEADERS, END_HEADERS, 1, POST);
    for stream in (3..).step_by(2).take(500) {
        frames.extend(frame(HEADERS, END_HEADERS, stream, POST));
        frames.extend(frame(RST_STREAM, 0, stream, CANCEL));
    }
    frames.extend(frame(DATA, END_STREAM, 1, b"still open"));

    let mut client = connect(&fixture).await?;
    client.write_all(&frames).await?;
    read_until(&mut client, "still open").await?;
    Ok(())
}

#[tokio::test]
async fn late_responses_to_cancelled_calls_leave_the_connection_to_the_backend_open() -> Result {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let mut fixture = Fixture::new().await?;
    fixture.endpoints("web", &[listener.local_addr()?]);
    fixture.route("a.test", Route { backends: vec![Backend { http2: true, ..backend("web") }], ..to("web") });

    let mut client = connect(&fixture).await?;
    client.write_all(&frame(HEADERS, END_HEADERS | END_STREAM, 1, POST)).await?;
    let (mut server, _) = listener.accept().await?;
    server.write_all(&frame(SETTINGS, 0, 0, b"")).await?;
    read_until(&mut server, PREFACE).await?;
    skip_to(&mut server, HEADERS).await?;

    let mut late = Vec::new();
    for stream in (3..).step_by(2).take(500) {
        client.write_all(&frame(HEADERS, END_HEADERS | END_STREAM, stream, POST)).await?;
        skip_to(&mut server, HEADERS).await?;
        client.write_all(&frame(RST_STREAM, 0, stream, CANCEL)).await?;
        skip_to(&mut server, RST_STREAM).await?;
        late.extend(frame(HEADERS, END_HEADERS, stream, OK));
        late.extend(frame(DATA, 0, stream, &[0; 300]).repeat(3));
    }

    late.extend(frame(HEADERS, END_HEADERS, 1, OK));
    late.extend(frame(DATA, END_STREAM, 1, b"still open"));
    server.write_all(&late).await?;
    assert_eq!(skip_to(&mut client, DATA).await?, b"still open");
    Ok(())
}

async fn connect(fixture: &Fixture) -> Result<TcpStream> {
    let mut client = TcpStream::connect(fixture.http).await?;
    client.set_nodelay(true)?;
    client.write_all(&[PREFACE.as_bytes(), &frame(SETTINGS, 0, 0, b"")].concat()).await?;
    Ok(client)
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Returns the payload of the next frame of a kind.
async fn skip_to(stream: &mut TcpStream, kind: u8) -> Result<Vec<u8>> {
    loop {
        let mut head = [0; 9];
        tokio::time::timeout(TIMEOUT, stream.read_exact(&mut head)).await??;
        let mut payload = vec![0; u16::from_be_bytes([head[1], head[2]]).into()];
        stream.read_exact(&mut payload).await?;
        if head[3] == kind {
            return Ok(payload);
        }
    }
}
