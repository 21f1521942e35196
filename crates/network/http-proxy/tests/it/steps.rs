//! The steps that a route can ask for.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_http_proxy::Config;
use coracle_plan_routes::{
    Affinity, Backend, BasicAuth, Canary, Cors, Endpoints, ExternalAuth, HeaderChanges, Mirror, PathRewrite, RateLimit,
    Redirect, Route, Timeouts,
};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpStream, UdpSocket};

use crate::fixture::*;

fn pair(name: &str, value: &str) -> Vec<(String, String)> {
    vec![(name.to_owned(), value.to_owned())]
}

fn header<'a>(response: &'a str, start: &str) -> &'a str {
    response.lines().find_map(|line| line.strip_prefix(start)).unwrap_or_default()
}

#[tokio::test]
async fn redirects_rewrites_and_changes_headers() -> Result {
    let mut fixture = Fixture::new().await?;
    let redirect =
        Redirect { status: 308, only_path: Some("/old".into()), scheme: Some("https".into()), ..Redirect::default() };
    let own = HeaderChanges { add: pair("x-set", "backend"), set: pair("content-length", "9"), remove: Vec::new() };
    let route = Route {
        redirects: vec![redirect],
        rewrite: Some(PathRewrite::Full("/new".into())),
        host: Some("inner.test".into()),
        request_headers: HeaderChanges {
            remove: vec!["x-drop".into()],
            set: pair("x-set", "route"),
            add: pair("x-bad", "a\r\nb: c"),
        },
        response_headers: HeaderChanges { remove: vec!["x-backend".into()], set: pair("x-out", "1"), add: Vec::new() },
        backends: vec![Backend { request_headers: own, ..backend("web") }],
        ..Route::default()
    };
    fixture.route("a.test", route);
    check(&fixture.get("/old?a", "").await?, 308, &["Location: https://a.test/old?a\r\n", "X-Out: 1"]);
    let parts = ["GET /new?a ", r#""host": "inner.test""#, r#""x-set": "route", "x-set": "backend""#, "X-Out: 1"];
    let response = fixture.get("/x?a", "X-Drop: mine\r\nX-Set: mine\r\n").await?;
    check(&response, 200, &[&parts[..], &["!mine", "!x-backend", "!x-bad", "!\"content-length"]].concat());
    fixture.route("a.test", Route { closed: Some(503), ..to("web") });
    check(&fixture.get("/", "").await?, 503, &[]);
    Ok(())
}

#[tokio::test]
async fn limits_the_requests_of_a_client() -> Result {
    let mut fixture = Fixture::new().await?;
    let limited = |limit: RateLimit| Route { rate_limit: Some(Arc::new(limit)), ..to("web") };
    fixture.route("a.test", limited(RateLimit { concurrent: 1, ..RateLimit::default() }));
    let mut stream = TcpStream::connect(fixture.http).await?;
    stream.write_all(request("GET /endless", "a.test", "\r\n").as_bytes()).await?;
    check(&read_until(&mut stream, "\r\n").await?, 200, &[]);
    check(&fixture.get("/", "").await?, 503, &[]);
    let slow = RateLimit { per_minute: 1, burst_multiplier: 1, ..RateLimit::default() };
    fixture.route("a.test", limited(slow.clone()));
    for status in [200, 200, 503] {
        check(&fixture.get("/", "").await?, status, &[]);
    }
    fixture.route("a.test", limited(RateLimit { exempt: vec!["127.0.0.1".parse()?], ..slow }));
    check(&fixture.get("/", "").await?, 200, &[]);
    Ok(())
}

#[tokio::test]
async fn asks_for_a_password_except_in_a_preflight() -> Result {
    let mut fixture = Fixture::new().await?;
    let origins = vec!["https://*.b.test".to_owned()];
    let cors = Cors { origins, methods: "PUT".into(), headers: "*".into(), credentials: true, ..Cors::default() };
    let auth = BasicAuth { realm: "shop".into(), users: pair("a", "{PLAIN}b:c") };
    fixture.route("a.test", Route { cors: Some(cors.into()), basic_auth: Some(auth.into()), ..to("web") });
    let origin = "Origin: https://x.b.test\r\n";
    let allowed = "Allow-Origin: https://x.b.test\r\n";
    let asks = "Access-Control-Request-Method: PUT\r\nAccess-Control-Request-Headers: x-a\r\n\r\n";
    let parts = [allowed, "Methods: PUT", "Headers: x-a", "Credentials: true", "Vary: Origin"];
    check(&fixture.send("OPTIONS /", "a.test", &format!("{origin}{asks}")).await?, 204, &parts);
    let foreign = format!("Origin: https://c.test\r\n{asks}");
    check(&fixture.send("OPTIONS /", "a.test", &foreign).await?, 204, &["!Access-Control"]);
    for _ in 0..2 {
        let response = fixture.get("/", &format!("{origin}Authorization: basic YTpiOmM=\r\n")).await?;
        check(&response, 200, &[allowed, "!authorization"]);
    }
    for wrong in ["Basic YTpi", "Basic YjpiOmM=", "Basic !", "Bearer YTpiOmM=", ""] {
        let response = fixture.get("/", &format!("{origin}Authorization: {wrong}\r\n")).await?;
        check(&response, 401, &[allowed, "Www-Authenticate: Basic realm=\"shop\""]);
    }
    Ok(())
}

#[tokio::test]
async fn asks_an_authentication_service() -> Result {
    let mut fixture = Fixture::new().await?;
    let (address, mut asked) = start_backend("auth", None).await?;
    fixture.endpoints("auth", &[address]);
    // The service answers with the status that the client's path names.
    let auth = ExternalAuth {
        backend: backend("auth"),
        host: "auth.test".into(),
        target: "$uri".into(),
        response_headers: vec!["x-backend".into(), "x-role".into()],
        ..ExternalAuth::default()
    };
    let route = |auth: &ExternalAuth| Route { external_auth: Some(auth.clone().into()), ..to("web") };
    fixture.route("a.test", route(&auth));
    let forged = "X-Role: forged\r\nX_Backend: forged\r\nConnection: x-backend\r\nContent-Length: 2\r\n\r\nab";
    let response = fixture.send("POST /x", "a.test", &format!("X-Original-URL: own\r\n{forged}")).await?;
    check(&response, 200, &["<web>", r#""x-backend": "auth""#, r#"b"ab""#, "from=auth", "from=web", "!forged"]);
    let question = format!("x 200 {}", asked.recv().await.unwrap_or_default());
    check(&question, 200, &["GET /x ", r#"url": "http://a.test/x""#, r#"method": "POST""#, r#"b"""#, "!\"own"]);
    for (answer, status) in [(401, 401), (403, 403), (302, 500), (404, 500)] {
        check(&fixture.get(&format!("/status/{answer}"), "").await?, status, &["!<web>"]);
    }
    fixture
        .route("a.test", route(&ExternalAuth { sign_in: Some("/in?rd=$escaped_request_uri".into()), ..auth.clone() }));
    check(&fixture.get("/status/401", "").await?, 302, &["Location: /in?rd=%2Fstatus%2F401\r\n", "from=auth"]);

    let hanging = route(&ExternalAuth { target: "/hang".into(), ..auth });
    fixture.route("a.test", Route { timeouts: Timeouts { idle_ms: Some(200), ..Timeouts::default() }, ..hanging });
    check(&fixture.get("/", "").await?, 500, &["!<web>"]);
    Ok(())
}

#[tokio::test]
async fn a_name_never_leads_to_loopback() -> Result {
    let server = UdpSocket::bind("127.0.0.1:0").await?;
    let mut fixture = Fixture::with(Config { name_servers: vec![server.local_addr()?], ..config() }).await?;
    let (sender, mut queries) = tokio::sync::mpsc::channel(16);
    tokio::spawn(async move {
        let mut query = [0; 512];
        while let Ok((_, client)) = server.recv_from(&mut query).await {
            // The name ends at the first zero, and its type and class follow.
            let end = 12 + query[12..].iter().position(|byte| *byte == 0).unwrap_or_default() + 5;
            let head = b"\x81\x80\0\x01\0\x01\0\0\0\0";
            let answer = b"\xc0\x0c\0\x01\0\x01\0\0\0\x01\0\x04\x7f\0\0\x01";
            let _ = sender.try_send(());
            let _ = server.send_to(&[&query[..2], head, &query[12..end], answer].concat(), client).await;
        }
    });
    let (address, mut seen) = start_backend("local", None).await?;
    let auth = ExternalAuth { backend: backend("name"), host: "b".into(), target: "/".into(), ..Default::default() };
    fixture.route("a.test", to("name"));
    fixture.route("b.test", Route { external_auth: Some(auth.into()), ..to("web") });
    for name in ["inside.test", "127.0.0.1", "[::ffff:127.0.0.1]"] {
        let endpoints = Endpoints { external_name: Some((name.to_owned(), address.port())), ..Endpoints::default() };
        fixture.model.endpoints.insert("name".to_owned(), endpoints.into());
        fixture.apply();
        check(&fixture.get("/", "").await?, 502, &[]);
        check(&fixture.send("GET /", "b.test", "\r\n").await?, 500, &[]);
    }
    assert!(queries.try_recv().is_ok() && seen.try_recv().is_err());
    Ok(())
}

#[tokio::test]
async fn mirrors_requests_without_waiting() -> Result {
    let mut fixture = Fixture::new().await?;
    let (address, mut seen) = start_backend("copy", None).await?;
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    fixture.endpoints("copy", &[address]);
    fixture.endpoints("silent", &[silent.local_addr()?]);
    let mirrors = [("silent", 1_000_000), ("copy", 0), ("copy", 1_000_000)];
    let mirrors = mirrors.map(|(name, per_million)| Mirror { backend: backend(name), per_million }).into();
    fixture.route("a.test", Route { mirrors, ..to("web") });
    let large = format!("Content-Length: 1100000\r\n\r\n{}", "x".repeat(1_100_000));
    check(&fixture.send("PUT /", "a.test", &large).await?, 200, &["<web>"]);
    let chunked = "Transfer-Encoding: chunked\r\n\r\n1\r\nc\r\n1\r\nd\r\n0\r\n\r\n";
    for (rest, body) in [("\r\n", r#"b"""#), ("Content-Length: 2\r\n\r\nab", r#"b"ab""#), (chunked, r#"b"cd""#)] {
        check(&fixture.send("PUT /", "a.test", rest).await?, 200, &["<web>", body]);
        let copy = tokio::time::timeout(TIMEOUT, seen.recv()).await?.unwrap_or_default();
        assert!(copy.ends_with(body), "{copy:.300}");
    }
    Ok(())
}

#[tokio::test]
async fn chooses_backends_by_weight_canary_and_affinity() -> Result {
    let mut fixture = Fixture::new().await?;
    let [one, two] = [start_backend("one", None).await?.0, start_backend("two", None).await?.0];
    fixture.endpoints("both", &[one, two]);
    let answering = async |fixture: &Fixture, headers: &str| {
        let mut names = BTreeSet::new();
        for _ in 0..60 {
            names.insert(header(&fixture.get("/", headers).await?, "x-backend: ").to_owned());
        }
        Result::Ok(Vec::from_iter(names).join(" "))
    };
    let backends = vec![backend("web"), backend("both"), Backend { weight: 0, ..backend("none") }];
    fixture.route("a.test", Route { backends, ..Route::default() });
    assert_eq!(answering(&fixture, "").await?, "one two web");
    let canary = Canary { backend: backend("web"), header: Some("x-new".into()), weight_total: 2, ..Canary::default() };
    let affinity = Some(Arc::new(Affinity::Cookie { name: "route".into(), attributes: "; Path=/".into() }));
    let route = Route { canary: Some(Canary { weight: 1, ..canary }.into()), affinity, ..to("both") };
    fixture.route("a.test", route);
    for (wish, is_canary) in [("always", true), ("never", false)] {
        let first = fixture.get("/", &format!("X-New: {wish}\r\nCookie: route=stale\r\n")).await?;
        let value = header(&first, "Set-Cookie: route=").trim_end_matches("; Path=/");
        let name = header(&first, "x-backend: ");
        let cookie = format!("Cookie: route={value}\r\n");
        assert_eq!((name == "web", answering(&fixture, &cookie).await?.as_str()), (is_canary, name));
        check(&fixture.get("/", &cookie).await?, 200, &["!Set-Cookie: route"]);
    }
    let empty = Canary { backend: backend("none"), weight: 1, weight_total: 1, ..Canary::default() };
    fixture.route("a.test", Route { canary: Some(empty.into()), ..to("web") });
    assert_eq!(answering(&fixture, "").await?, "web");
    fixture.route("a.test", Route { affinity: Some(Affinity::Hash("$http_x_user".into()).into()), ..to("both") });
    assert!(["one", "two"].contains(&answering(&fixture, "X-User: a\r\n").await?.as_str()));
    Ok(())
}
