//! Establishes trust in an API server from a token and the hash of its CA. Source: kubeadm `discovery/token`.

use std::io::ErrorKind;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use coracle_client::{Client, ClientConfig};
use coracle_pki::BootstrapToken;
use jiff::{SignedDuration, Timestamp};
use tokio::time::Instant;

use crate::cluster_info::ClusterInfo;

/// Certificates are valid from five minutes before they are issued, so a slower clock would reject new ones.
const CLOCK_SKEW_MAX: SignedDuration = SignedDuration::from_mins(4);
/// How long the signature of a token that was just created may take to appear.
const SIGNATURE_WAIT_MAX: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(200);
pub(crate) const NEW_TOKEN: &str = "run `coracle token create --print-join-command` on the control plane";

/// Returns the cluster's CA in PEM. The token is not sent. Without `ca_hashes`, its signature alone is trusted.
pub async fn discover(server: &str, token: &BootstrapToken, ca_hashes: &[String], timeout: Duration) -> Result<String> {
    let config = ClientConfig { server: server.to_owned(), insecure_skip_tls_verify: true, ..ClientConfig::default() };
    let unverified = Client::connect(config, "coracle-join")?;
    if let Some(server_time) = connect(&unverified, server, timeout).await? {
        check_clock(Timestamp::now(), server_time)?;
    }
    let deadline = Instant::now() + SIGNATURE_WAIT_MAX;
    let info = loop {
        let fetched = tokio::time::timeout(timeout, ClusterInfo::fetch(&unverified)).await;
        let info = fetched.map_err(Into::into).and_then(|info| info).with_context(|| {
            format!(
                "{server} does not publish its cluster-info: check that it is a Coracle control plane; if it refuses anonymous \
                 requests, join with --discovery-file, which takes a kubeconfig with the cluster's address and CA"
            )
        })?;
        if info.is_signed_with(token) || Instant::now() > deadline {
            break info;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    };
    let ca_pem = verify(&info, token, ca_hashes)?;
    let config = ClientConfig {
        server: server.to_owned(),
        ca_pem: Some(ca_pem.clone().into_bytes()),
        ..ClientConfig::default()
    };
    ClusterInfo::fetch(&Client::connect(config, "coracle-join")?).await.with_context(|| {
        format!(
            "the certificate of {server} is not valid for that address: join through {}, or add the address with `coracle init --apiserver-cert-extra-sans`",
            info.server.trim_start_matches("https://")
        )
    })?;
    Ok(ca_pem)
}

/// Waits until the server responds, and checks that one of the CAs has issued its certificate.
pub async fn check_server(server: &str, ca_pem: &str, timeout: Duration) -> Result<()> {
    let config = ClientConfig { server: server.to_owned(), ..ClientConfig::default() };
    let unverified =
        Client::connect(ClientConfig { insecure_skip_tls_verify: true, ..config.clone() }, "coracle-join")?;
    if let Some(server_time) = connect(&unverified, server, timeout).await? {
        check_clock(Timestamp::now(), server_time)?;
    }
    let verified = Client::connect(ClientConfig { ca_pem: Some(ca_pem.into()), ..config }, "coracle-join")?;
    let request = http::Request::get("/version").body(Default::default())?;
    let response = tokio::time::timeout(timeout, verified.transport().send(request)).await;
    let response = response.with_context(|| format!("{server} does not respond"))?;
    response.map(drop).with_context(|| {
        format!("the certificate of {server} is not from the CA in the discovery file, or not valid for that address")
    })
}

/// Waits until the server responds, and returns its time.
async fn connect(client: &Client, server: &str, timeout: Duration) -> Result<Option<Timestamp>> {
    let mut last_error = None;
    let attempts = async {
        loop {
            let request = http::Request::get("/version").body(Default::default())?;
            match client.transport().send(request).await {
                Ok(response) => return anyhow::Ok(response.headers().get(http::header::DATE).cloned()),
                Err(error) => last_error = Some(anyhow::Error::from(error)),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };
    let Ok(date) = tokio::time::timeout(timeout, attempts).await else {
        return Err(unreachable(server, timeout, last_error));
    };
    let parser = jiff::fmt::rfc2822::DateTimeParser::new();
    Ok(date?.and_then(|date| parser.parse_timestamp(date.as_bytes()).ok()))
}

fn unreachable(server: &str, timeout: Duration, error: Option<anyhow::Error>) -> anyhow::Error {
    let kind = error.iter().flat_map(anyhow::Error::chain).find_map(|cause| cause.downcast_ref::<std::io::Error>());
    let remedy = match kind.map(std::io::Error::kind) {
        Some(ErrorKind::ConnectionRefused) => {
            "check the port, and that the control plane runs and was started with `coracle init`"
        }
        _ => "check the address, and that no firewall blocks this TCP port",
    };
    let own = server.trim_start_matches("https://").parse::<std::net::SocketAddr>().map(|address| address.ip());
    let hint = match own {
        Ok(ip) if !ip.is_loopback() && coracle_instance::is_local(ip) => format!(
            ". This machine has the address {ip} too: if all get it from their NAT, run `coracle init` with another --apiserver-advertise-address"
        ),
        _ => String::new(),
    };
    let cause = error.map_or_else(|| format!("no response within {timeout:?}"), |error| error.root_cause().to_string());
    anyhow!("cannot reach the API server at {server}: {cause}: {remedy}{hint}")
}

fn check_clock(now: Timestamp, server_time: Timestamp) -> Result<()> {
    let skew = SignedDuration::from_secs(now.as_second() - server_time.as_second());
    ensure!(
        skew.abs() <= CLOCK_SKEW_MAX,
        "this machine's clock is {:#} {} the API server's, so certificates would be rejected: synchronize the clocks, for example with NTP",
        skew.abs(),
        if skew.is_negative() { "behind" } else { "ahead of" }
    );
    Ok(())
}

/// Returns the CAs to trust.
fn verify(info: &ClusterInfo, token: &BootstrapToken, ca_hashes: &[String]) -> Result<String> {
    let ca_pem = pinned(&info.ca_pem, ca_hashes)?.with_context(|| {
        format!(
            "the cluster's CA does not match --discovery-token-ca-cert-hash: check the server's address, or {NEW_TOKEN}"
        )
    })?;
    if info.signature(token).is_none() {
        bail!("the cluster has no token with the ID {}: it has expired or was deleted: {NEW_TOKEN}", token.id);
    }
    ensure!(info.is_signed_with(token), "the secret of token {} is wrong: check --token, or {NEW_TOKEN}", token.id);
    Ok(ca_pem)
}

/// Returns the certificates of a PEM bundle whose public key has one of the hashes, or all of them if there is no hash.
pub fn pinned(bundle: &str, ca_hashes: &[String]) -> Result<Option<String>> {
    let mut trusted = String::new();
    for pem in bundle.split_inclusive("-----END CERTIFICATE-----").filter(|pem| !pem.trim().is_empty()) {
        let pem = format!("{}\n", pem.trim());
        if ca_hashes.is_empty() || ca_hashes.contains(&coracle_pki::public_key_sha256(&pem)?) {
            trusted.push_str(&pem);
        }
    }
    Ok(Some(trusted).filter(|trusted| !trusted.is_empty()))
}

#[cfg(test)]
mod tests {
    use coracle_pki::Authority;

    use super::*;

    #[test]
    fn rejects_skewed_clocks() {
        let now = Timestamp::now();
        let minutes = SignedDuration::from_mins;
        check_clock(now, now + minutes(3)).expect("tolerated");
        let error = check_clock(now, now + minutes(90)).expect_err("behind").to_string();
        assert!(error.contains("1h 30m behind the API server's") && error.contains("NTP"), "{error}");
        assert!(check_clock(now, now - minutes(5)).expect_err("ahead").to_string().contains("5m ahead of"));
    }

    #[test]
    fn trusts_only_signed_and_pinned_cas() {
        let ca = || Authority::create("ca", Timestamp::now(), SignedDuration::from_hours(1)).expect("CA").1.cert_pem;
        let pinned = ca();
        let other = ca();
        let token = |text| BootstrapToken::parse(text).expect("token");
        let valid = token("abcdef.0123456789abcdef");
        let object = ClusterInfo::object("https://192.0.2.1:6443", &format!("{other}{pinned}"));
        let kubeconfig = object["data"]["kubeconfig"].as_str().expect("kubeconfig").to_owned();
        let data = [("jws-kubeconfig-abcdef", valid.sign_detached(&kubeconfig)), ("kubeconfig", kubeconfig)];
        let info = ClusterInfo::parse(data.map(|(key, value)| (key.to_owned(), value)).into()).expect("cluster-info");
        let hashes = [coracle_pki::public_key_sha256(&pinned).expect("hash")];
        assert_eq!(verify(&info, &valid, &hashes).expect("trusted"), pinned);
        let rejection = |token, hashes| verify(&info, &token, hashes).expect_err("rejected").to_string();
        assert!(rejection(token("abcdef.0000000000000000"), &hashes).contains("secret of token abcdef is wrong"));
        assert!(rejection(token("aaaaaa.0123456789abcdef"), &hashes).contains("has expired or was deleted"));
        assert!(rejection(valid, &["0".repeat(64)]).contains("does not match"));
    }
}
