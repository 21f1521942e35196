//! What clients and backends may send.

use std::time::Duration;

use coracle_http_proxy::Config;
use coracle_plan_routes::{Backend, Route, Timeouts};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::fixture::*;

#[tokio::test]
async fn replaces_forwarding_headers() -> Result {
    let headers = "X-Forwarded-For: forged\r\nX_Forwarded_Proto: forged\r\nForwarded: forged\r\nX-Real-IP: forged\r\n\
                   X-Scheme: forged\r\nX-Original-Forwarded-For: forged\r\n\
                   X-Forwarded-Prefix: forged\r\nConnection: x-forwarded-for, hop\r\nHop: forged\r\nUpgrade: h2c\r\n\r\n";
    let response = Fixture::new().await?.send("GET /x?y=1", "A.test:80", headers).await?;
    let parts = ["GET /x?y=1", r#"for": "127.0.0.1""#, r#"proto": "http""#, r#""host": "A.test:80""#, "!forged"];
    check(&response, 200, &parts);
    Ok(())
}

#[tokio::test]
async fn believes_only_trusted_proxies() -> Result {
    let mut fixture = Fixture::new().await?;
    fixture.route("a.test", Route { allow: vec!["192.0.2.7".parse()?], ..to("web") });
    let headers =
        "X-Forwarded-For: 192.0.2.99, 192.0.2.7\r\nX-Forwarded-For: 127.0.0.9\r\nX-Forwarded-Proto: https\r\n";
    check(&fixture.get("/", headers).await?, 403, &[]);
    fixture.model.settings.trusted_proxies = vec!["127.0.0.0/8".parse()?];
    fixture.apply();
    let parts = [r#"real-ip": "192.0.2.7""#, r#"192.0.2.7, 127.0.0.9, 127.0.0.1""#, r#"proto": "https""#];
    check(&fixture.get("/", headers).await?, 200, &parts);
    check(&fixture.get("/", "X-Forwarded-For: 192.0.2.7, 192.0.2.99\r\n").await?, 403, &[]);
    Ok(())
}

#[tokio::test]
async fn reads_the_proxy_protocol_of_listed_peers() -> Result {
    let mut fixture = Fixture::new().await?;
    let http = fixture.http;
    let get = request("GET /", "a.test", "\r\n");
    let after = async |header: &[u8]| exchange(http, &[header, get.as_bytes()].concat()).await;
    let line = b"PROXY TCP4 192.0.2.7 192.0.2.1 1000 80\r\n";
    check(&after(line).await?, 400, &[]);
    fixture.model.settings.proxy_protocol = vec!["127.0.0.1".parse()?];
    fixture.apply();
    let binary = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\xc0\0\x02\x07\xc0\0\x02\x01\x03\xe8\0\x50";
    for (header, client) in [(&line[..], "192.0.2.7"), (binary, "192.0.2.7"), (b"PROXY UNKNOWN\r\n", "127.0.0.1")] {
        check(&after(header).await?, 200, &[&format!(r#"for": "{client}""#)]);
    }
    for header in [&b""[..], b"PROXY TCP4 x\r\n", b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x01a", &b"PROXY ".repeat(30)] {
        assert_eq!(after(header).await?, "");
    }
    Ok(())
}

#[tokio::test]
async fn only_the_relay_of_a_published_port_names_a_client() -> Result {
    let fixture = Fixture::new().await?;
    let socket = std::net::TcpListener::bind("127.0.0.1:0")?;
    let address = socket.local_addr()?;
    let listener = coracle_http_proxy::PublishedListener { address, host_port: 8080, is_private: true, key: [7; 16] };
    let config = coracle_http_proxy::Config { published: [(fixture.http.port(), listener)].into(), ..config() };
    let proxy = coracle_http_proxy::Proxy::new(config, vec![socket])?;
    proxy.apply(coracle_plan_routes::Model::default().diff(&fixture.model));

    let rest = ["PROXY TCP4 192.0.2.7 192.0.2.1 1000 8080\r\n", &request("GET /", "a.test", "\r\n")].concat();
    let after = async |key: &[u8]| exchange(address, &[key, rest.as_bytes()].concat()).await;
    check(&after(&listener.key).await?, 200, &[r#"for": "192.0.2.7""#]);
    for key in [&[][..], &[8; 16]] {
        assert_eq!(after(key).await?, "");
    }
    Ok(())
}

#[tokio::test]
async fn rejects_bad_requests() -> Result {
    let mut fixture = Fixture::new().await?;
    fixture.route("a.test", Route { body_bytes_max: Some(4), ..to("web") });
    let oversized = format!("X: {}\r\n\r\n", "x".repeat(200_000));
    for (line, rest, status) in [
        ("GET /a/%2E./b", "\r\n", 400),
        ("GET /", "Host: b.test\r\n\r\n", 400),
        ("CONNECT a.test:80", "\r\n", 405),
        ("GET /", &oversized, 431),
        ("POST /", "Content-Length: 1\r\nContent-Length: 2\r\n\r\nab", 400),
        ("POST /", "Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n", 501),
        ("POST /", "Content-Length: 5\r\n\r\n12345", 413),
        ("POST /", "Transfer-Encoding: chunked\r\n\r\n5\r\n12345\r\n0\r\n\r\n", 413),
        ("POST /", "Content-Type: application/grpc\r\nTransfer-Encoding: chunked\r\n\r\n5\r\n12345\r\n0\r\n\r\n", 413),
        ("POST /", "Content-Length : 1\r\n\r\na", 400),
        ("POST /", "Transfer-Encoding: \x0bchunked\r\n\r\n0\r\n\r\n", 400),
        ("POST /", "Content-Length: 4\r\n\r\n1234", 200),
    ] {
        check(&fixture.send(line, "a.test", rest).await?, status, &[]);
    }
    check(&fixture.send("GET /", "b.test", "\r\n").await?, 404, &[]);
    assert!(fixture.proxy.metrics().contains("coracle_ingress_requests_total{code=\"413\"} 3\n"));
    Ok(())
}

#[tokio::test]
async fn a_client_that_sends_its_whole_body_first_gets_an_early_response() -> Result {
    let mut fixture = Fixture::new().await?;
    fixture.route("small.test", Route { body_bytes_max: Some(4), ..to("web") });
    // More than the sockets can hold.
    let body = vec![b'x'; 32 << 20];
    for (host, offer, status) in
        [("small.test", "", 413), ("b.test", "", 404), ("b.test", "Connection: upgrade\r\nUpgrade: h2c\r\n", 404)]
    {
        let mut stream = TcpStream::connect(fixture.http).await?;
        let head = format!("PUT / HTTP/1.1\r\nHost: {host}\r\n{offer}Content-Length: {}\r\n\r\n", body.len());
        stream.write_all(head.as_bytes()).await?;
        stream.write_all(&body).await?;
        check(&exchange_on(&mut stream, b"").await?, status, &["Connection: close"]);
    }
    let mut stream = TcpStream::connect(fixture.http).await?;
    stream.write_all(b"PUT / HTTP/1.1\r\nHost: a.test\r\nContent-Length: 1\r\n\r\nx").await?;
    check(&read_until(&mut stream, "\r\n\r\n").await?, 200, &["!Connection: close"]);
    Ok(())
}

#[tokio::test]
async fn never_forwards_two_lengths() -> Result {
    let fixture = Fixture::new().await?;
    for headers in
        ["Content-Length: 1\r\nTransfer-Encoding: chunked", "Transfer-Encoding: chunked\r\nContent-Length: 1"]
    {
        let response = fixture.send("POST /", "a.test", &format!("{headers}\r\n\r\n2\r\nab\r\n0\r\n\r\n")).await?;
        let reframed = response.contains(r#"b"ab""#) && !response.contains(r#""content-length""#);
        assert!(reframed || response.starts_with("HTTP/1.1 400"), "{response}");
    }
    Ok(())
}

#[tokio::test]
async fn serves_unusual_requests() -> Result {
    let mut fixture = Fixture::new().await?;
    fixture.route("", to("web"));
    check(&fixture.send("OPTIONS *", "a.test", "\r\n").await?, 200, &[]);
    check(&exchange(fixture.http, b"GET / HTTP/1.0\r\n\r\n").await?, 200, &["<web>"]);
    check(&exchange(fixture.http, b"GET / HTTP/1.1\r\nConnection: close\r\n\r\n").await?, 400, &[]);
    let many: String = (0..300).map(|number| format!("x-{number}: 1\r\n")).collect();
    check(&fixture.get("/", &many).await?, 200, &["x-299"]);
    fixture.endpoints("many", &[start_raw_backend(format!("HTTP/1.1 204 \r\n{many}\r\n").into()).await?]);
    fixture.route("many", to("many"));
    check(&fixture.send("GET /", "many", "\r\n").await?, 204, &["x-299"]);

    // Request lines are encoded after any kind of body, and bodies that look like one are not.
    let mut stream = TcpStream::connect(fixture.http).await?;
    let chunked = "Transfer-Encoding: chunked\r\n\r\n6\r\nGET /<\r\n0\r\n\r\n";
    for rest in ["\r\n", "Content-Length: 6\r\n\r\nGET /<", chunked, "\r\n"] {
        let head = b"POST /0123456789012345?a=\"<\xe9> HTTP/1.1\r\nHost: a.test\r\n";
        stream.write_all(&[head, rest.as_bytes()].concat()).await?;
        let response = read_until(&mut stream, "} b\"").await? + &read_until(&mut stream, "\"").await?;
        let body = if rest == "\r\n" { r#"b"""# } else { r#"b"GET /<""# };
        check(response.trim_start_matches(['\r', '\n', '0']), 200, &["?a=%22%3C%E9%3E ", body]);
    }
    Ok(())
}

#[tokio::test]
async fn keeps_the_case_of_names_and_repairs_unusual_headers() -> Result {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let mut fixture = Fixture::new().await?;
    fixture.endpoints("web", &[listener.local_addr()?]);
    let rest = "SOAPAction: a\r\nlower: b\x01c\r\nd[0]: 1\r\nContent-Length: 9\r\n\r\ne[0]: \x01\n.";
    let expected = "SOAPAction: a\r\nlower: b c\r\nContent-Length: 9\r\n";

    let (sender, mut requests) = tokio::sync::mpsc::channel(1);
    tokio::spawn(async move {
        while let Ok((mut server, _)) = listener.accept().await {
            while let Ok(request) = read_until(&mut server, "e[0]: \x01\n.").await {
                sender.send(request).await?;
                server.write_all(format!("HTTP/1.1 200 OK\r\n{rest}").as_bytes()).await?;
            }
        }
        Result::Ok(())
    });

    let mut client = TcpStream::connect(fixture.http).await?;
    for _ in 0..3 {
        client.write_all(format!("POST / HTTP/1.1\r\nHost: a.test\r\n{rest}").as_bytes()).await?;
        check(&read_until(&mut client, "e[0]: \x01\n.").await?, 200, &[expected]);
        let request = requests.recv().await.ok_or("no request")?;
        assert!(request.contains(expected) && request.contains("X-Forwarded-For: "), "{request}");
    }
    Ok(())
}

#[tokio::test]
async fn answers_a_client_that_half_closes() -> Result {
    let fixture = Fixture::new().await?;
    for request in
        ["GET / HTTP/1.1\r\nHost: a.test\r\n\r\n", "PUT / HTTP/1.1\r\nHost: a.test\r\nContent-Length: 1\r\n\r\na"]
    {
        let mut stream = TcpStream::connect(fixture.http).await?;
        stream.write_all(request.as_bytes()).await?;
        stream.shutdown().await?;
        check(&exchange_on(&mut stream, b"").await?, 200, &["<web>"]);
    }
    Ok(())
}

#[tokio::test]
async fn passes_on_no_broken_response_as_whole() -> Result {
    let mut fixture = Fixture::new().await?;
    let coded = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n";
    fixture.endpoints("web", &[start_raw_backend(coded.into()).await?]);
    check(&fixture.get("/", "").await?, 502, &[]);
    fixture.endpoints("web", &[start_raw_backend(b"HTTP/1.1 200 OK\r\nContent-Length : 1\r\n\r\nab".into()).await?]);
    check(&fixture.get("/", "").await?, 502, &[]);

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    fixture.endpoints("web", &[listener.local_addr()?]);
    fixture.route("a.test", Route { backends: vec![Backend { http2: true, ..backend("web") }], ..to("web") });
    let mut client = TcpStream::connect(fixture.http).await?;
    client.write_all(request("GET /", "a.test", "\r\n").as_bytes()).await?;
    let (mut server, _) = listener.accept().await?;
    server.write_all(b"\0\0\0\x04\0\0\0\0\0").await?;
    // The request's HEADERS frame, on stream 1. Then status 200, DATA, and RST_STREAM with NO_ERROR.
    read_until(&mut server, "\x01\x05\0\0\0\x01").await?;
    server.write_all(b"\0\0\x01\x01\x04\0\0\0\x01\x88\0\0\x01\0\0\0\0\0\x01~").await?;
    check(&read_until(&mut client, "~\r\n").await?, 200, &["chunked"]);
    server.write_all(b"\0\0\x04\x03\0\0\0\0\x01\0\0\0\0").await?;
    assert_eq!(exchange_on(&mut client, b"").await?, "");
    Ok(())
}

#[tokio::test]
async fn opens_connections_beyond_the_stream_limit_of_a_backend() -> Result {
    let mut fixture = Fixture::new().await?;
    fixture.route("a.test", Route { backends: vec![Backend { http2: true, ..backend("web") }], ..to("web") });
    let mut streams = Vec::new();
    // More than two for each of up to 16 workers.
    for _ in 0..40 {
        let mut stream = TcpStream::connect(fixture.http).await?;
        stream.write_all(request("GET /endless", "a.test", "\r\n").as_bytes()).await?;
        check(&read_until(&mut stream, "\r\n\r\n").await?, 200, &["chunked"]);
        streams.push(stream);
    }
    Ok(())
}

#[tokio::test]
async fn times_out_slow_clients_and_backends() -> Result {
    let mut fixture = Fixture::new().await?;
    let short = Some(200);
    let none = Timeouts::default();
    for timeouts in [
        Timeouts { idle_ms: short, ..none },
        Timeouts { request_ms: short, ..none },
        Timeouts { attempt_ms: short, ..none },
    ] {
        fixture.route("a.test", Route { timeouts, ..to("web") });
        check(&fixture.get("/hang", "").await?, 504, &[]);
        check(&fixture.send("POST /", "a.test", "Content-Length: 9\r\n\r\n1").await?, 504, &[]);
    }
    let impatient = Fixture::with(Config { head_timeout: Duration::from_millis(100), ..config() }).await?;
    assert_eq!(exchange(impatient.http, b"GET / HTTP/1.1\r\nHo").await?, "");
    Ok(())
}

#[tokio::test]
async fn retries_other_endpoints() -> Result {
    // Bound but not listening, so it refuses connections.
    let refusing = TcpSocket::new_v4()?;
    refusing.bind("127.0.0.1:0".parse()?)?;
    let mut fixture = Fixture::new().await?;
    fixture.endpoints("web", &[refusing.local_addr()?, start_backend("web", None).await?.0]);
    for _ in 0..4 {
        check(&fixture.send("POST /", "a.test", "Content-Length: 2\r\n\r\nab").await?, 200, &[r#"b"ab""#]);
    }
    for (endpoints, status) in [(&[refusing.local_addr()?][..], 502), (&[], 503), (&[fixture.http], 508)] {
        fixture.endpoints("web", endpoints);
        check(&fixture.get("/", "").await?, status, &[]);
    }
    Ok(())
}

#[tokio::test]
async fn relays_any_upgrade_that_carries_no_http() -> Result {
    let mut fixture = Fixture::new().await?;
    for protocol in ["h2c", "H2C", "HTTP/2.0", "TLS/1.2", "x h2c"] {
        check(&fixture.get("/", &format!("Connection: upgrade\r\nUpgrade: {protocol}\r\n")).await?, 200, &["!upgrade"]);
    }
    let mut streams = Vec::new();
    for (offered, switched) in [("websocket", "websocket"), ("h2c, SPDY/3.1", "SPDY/3.1")] {
        let mut stream = TcpStream::connect(fixture.http).await?;
        let request = format!("POST / HTTP/1.1\r\nHost: a.test\r\nConnection: Upgrade\r\nUpgrade: {offered}\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        check(&read_until(&mut stream, "\r\n\r\n").await?, 101, &[&format!("upgrade: {switched}\r\n")]);
        streams.push(stream);
    }
    fixture.model.hosts = Default::default();
    fixture.apply();
    for mut stream in streams {
        let mut echoed = *b"GET /<";
        stream.write_all(&echoed).await?;
        stream.read_exact(&mut echoed).await?;
        assert_eq!(&echoed, b"GET /<");
    }
    Ok(())
}
