//! Ports, the feed, and the handover to a successor.

use std::sync::Arc;

use coracle_http_proxy::{Proxy, feed};
use coracle_plan_routes::{Listener, Model};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;

use crate::fixture::*;

#[tokio::test]
async fn leaves_a_port_to_the_program_that_has_it() -> Result {
    let mut fixture = Fixture::new().await?;
    let other = std::net::TcpListener::bind("127.0.0.1:0")?;
    let port = other.local_addr()?.port();
    fixture.model.listeners.insert(port, Listener::default());
    fixture.apply();
    assert!(fixture.proxy.unbound()[&port].contains("in use"));
    drop(other);
    fixture.apply();
    assert!(fixture.proxy.unbound()[&port].contains("another program had it"));
    fixture.model.listeners.remove(&port);
    fixture.apply();
    assert!(fixture.proxy.unbound().is_empty());
    Ok(())
}

#[tokio::test]
async fn a_successor_takes_over_while_connections_drain() -> Result {
    let old = Fixture::new().await?;
    let mut socket = TcpStream::connect(old.http).await?;
    let mut kept = TcpStream::connect(old.http).await?;
    socket.write_all(b"GET / HTTP/1.1\r\nHost: a.test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n").await?;
    check(&read_until(&mut socket, "\r\n\r\n").await?, 101, &[]);
    let mut is_told_to_close = async || {
        kept.write_all(b"GET /status/204 HTTP/1.1\r\nHost: a.test\r\n\r\n").await?;
        Result::Ok(read_until(&mut kept, "\r\n\r\n").await?.contains("Connection: close"))
    };
    assert!(!is_told_to_close().await?);

    let new = Proxy::new(config(), old.proxy.sockets()?.into_iter().map(Into::into).collect())?;
    let (ours, theirs) = UnixStream::pair()?;
    let (mut reports, writer) = ours.into_split();
    let (mut changes, reporter) = theirs.into_split();
    let models = watch::Sender::new(Some(Arc::new(old.model.clone())));
    let sending = tokio::spawn(feed::send_models(writer, models.subscribe()));
    new.apply(feed::receive_change(&mut changes).await?);
    let scenario = async {
        assert!(feed::receive_report(&mut reports).await?.unbound.is_empty());
        let drained = old.proxy.drain();
        while !is_told_to_close().await? {}
        models.send_replace(Some(Arc::new(Model { endpoints: Default::default(), ..old.model.clone() })));
        while !old.get("/", "").await?.starts_with("HTTP/1.1 503") {}
        while !feed::receive_report(&mut reports).await?.metrics.contains("code=\"503\"") {}
        sending.abort();
        socket.write_u32(7).await?;
        assert_eq!(socket.read_u32().await?, 7);
        drop(socket);
        drained.await;
        check(&old.get("/", "").await?, 503, &[]);
        Ok(())
    };
    tokio::select! {
        Err(error) = feed::follow(&new, changes, reporter) => Err(error.into()),
        result = tokio::time::timeout(TIMEOUT, scenario) => result?,
    }
}
