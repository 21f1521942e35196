//! Request bodies that are read before they are passed on.

use coracle_http_proxy::Config;
use coracle_plan_routes::Route;

use crate::fixture::{Fixture, Result, check, config, to};

async fn buffering(config: Config) -> Result<Fixture> {
    let mut fixture = Fixture::with(config).await?;
    fixture.route("a.test", Route { buffers_request: true, body_bytes_max: Some(400_000), ..to("web") });
    Ok(fixture)
}

async fn send_chunked(fixture: &Fixture, body: &str) -> Result<String> {
    let rest = format!("Transfer-Encoding: chunked\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n", body.len());
    fixture.send("POST /", "a.test", &rest).await
}

fn numbers(count: usize) -> String {
    (0..count).map(|number| number.to_string()).collect()
}

#[tokio::test]
async fn a_chunked_body_arrives_whole_and_with_its_length() -> Result {
    // There is room for three files, so each must give its room back.
    let fixture = buffering(Config { buffer_bytes_max: 16 << 20, ..config() }).await?;
    for body in [5, 70_000, 10_000, 10_000, 10_000, 10_000].map(numbers) {
        let length = format!("\"content-length\": \"{}\"", body.len());
        check(&send_chunked(&fixture, &body).await?, 200, &[&length, &body, "!\"transfer-encoding\""]);
    }
    check(&send_chunked(&fixture, &numbers(90_000)).await?, 413, &[]);
    Ok(())
}

#[tokio::test]
async fn without_room_only_a_large_body_without_a_length_is_refused() -> Result {
    for config in
        [Config { buffer_bytes_max: 0, ..config() }, Config { buffer_directory: "/dev/null".into(), ..config() }]
    {
        let fixture = buffering(config).await?;
        let large = numbers(10_000);
        check(&send_chunked(&fixture, "small").await?, 200, &["small"]);
        check(&send_chunked(&fixture, &large).await?, 503, &[]);
        let rest = format!("Content-Length: {}\r\n\r\n{large}", large.len());
        check(&fixture.send("POST /", "a.test", &rest).await?, 200, &[&large]);
    }
    Ok(())
}
