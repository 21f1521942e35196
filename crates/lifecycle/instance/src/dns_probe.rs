//! Asks cluster DNS for a name, to see that it responds.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};

/// How long [`resolve_over_udp_or_tcp`] tries UDP alone.
const TCP_DELAY: Duration = Duration::from_secs(1);

/// Resolves `name` to its first address of the DNS server's own family (RFC 1035, RFC 3596), with retries.
#[coracle_tasks::boxed]
pub async fn resolve(server: SocketAddr, name: &str) -> Result<IpAddr> {
    resolve_from(&UdpSocket::bind(if server.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" }).await?, server, name).await
}

/// Like [`resolve`], from a socket that may belong to another network namespace.
#[coracle_tasks::boxed]
pub async fn resolve_from(socket: &UdpSocket, server: SocketAddr, name: &str) -> Result<IpAddr> {
    const TRIES: usize = 100;
    let query = query(name, record_type_of(server));
    let mut buffer = [0; 512];
    for _ in 0..TRIES {
        if socket.send_to(&query, server).await.is_ok() {
            let received = tokio::time::timeout(Duration::from_millis(100), socket.recv_from(&mut buffer)).await;
            if let Ok(Ok((len, _))) = received
                && let Some(address) = buffer.get(..len).and_then(|response| first_address(response, query.len()))
            {
                return Ok(address);
            }
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    bail!("{server} did not resolve {name}")
}

/// Like [`resolve`], but also tries TCP. A firewall may drop the host's own datagrams while it admits those of pods.
#[coracle_tasks::boxed]
pub async fn resolve_over_udp_or_tcp(server: SocketAddr, name: &str) -> Result<IpAddr> {
    let over_tcp = async {
        tokio::time::sleep(TCP_DELAY).await;
        resolve_over_tcp(server, name).await
    };
    tokio::select! {
        result = resolve(server, name) => result,
        Ok(address) = over_tcp => Ok(address),
    }
}

async fn resolve_over_tcp(server: SocketAddr, name: &str) -> Result<IpAddr> {
    let query = query(name, record_type_of(server));
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&[&u16::try_from(query.len())?.to_be_bytes(), query.as_slice()].concat()).await?;

    let mut response = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut response).await?;
    first_address(&response, query.len()).context("the response has no address")
}

const A: u8 = 1;
const AAAA: u8 = 28;

fn record_type_of(server: SocketAddr) -> u8 {
    if server.is_ipv6() { AAAA } else { A }
}

fn query(name: &str, record_type: u8) -> Vec<u8> {
    let mut bytes = vec![0x0c, 0x0a, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        bytes.push(u8::try_from(label.len()).unwrap_or(63));
        bytes.extend_from_slice(label.as_bytes());
    }
    bytes.extend_from_slice(&[0, 0, record_type, 0, 1]);
    bytes
}

/// Parses the first answer record. Its name is a compression pointer or as long as the question's.
fn first_address(response: &[u8], question_end: usize) -> Option<IpAddr> {
    if response.get(..2)? != [0x0c, 0x0a] || response.get(6..8)? == [0, 0] {
        return None;
    }
    let record = response.get(question_end..)?;
    let name_len = if record.first()? & 0xc0 == 0xc0 { 2 } else { question_end - 12 - 4 };
    let record = record.get(name_len..)?;
    match record.get(..4)? {
        [0, A, 0, 1] => Some(IpAddr::from(<[u8; 4]>::try_from(record.get(10..14)?).ok()?)),
        [0, AAAA, 0, 1] => Some(IpAddr::from(<[u8; 16]>::try_from(record.get(10..26)?).ok()?)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response_to(question: &[u8]) -> Vec<u8> {
        let mut response = question.to_vec();
        response.get_mut(6..8).expect("header").copy_from_slice(&[0, 1]);
        response.extend_from_slice(&[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4, 10, 96, 0, 1]);
        response
    }

    #[tokio::test]
    async fn a_server_that_gets_no_datagram_is_asked_over_tcp() -> Result<()> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let serve = async {
            let (mut stream, _) = listener.accept().await?;
            let mut question = vec![0; stream.read_u16().await?.into()];
            stream.read_exact(&mut question).await?;
            let response = response_to(&question);
            stream.write_u16(response.len().try_into()?).await?;
            anyhow::Ok(stream.write_all(&response).await?)
        };

        let (address, ()) = tokio::try_join!(resolve_over_udp_or_tcp(listener.local_addr()?, "a.b"), serve)?;
        assert_eq!(address, IpAddr::from([10, 96, 0, 1]));
        Ok(())
    }

    #[test]
    fn parses_dns_responses() {
        let question = query("a.b", A);
        let response = response_to(&question);
        assert_eq!(first_address(&response, question.len()), Some(IpAddr::from([10, 96, 0, 1])));
        assert_eq!(first_address(&question, question.len()), None);
        for cut in 0..response.len() {
            assert_eq!(first_address(&response[..cut], question.len()), None);
        }
    }
}
