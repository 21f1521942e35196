//! A node's client and serving certificates: requested by CertificateSigningRequest, and rotated before they expire.
//!
//! The files are the only state, so another process may replace them while the node runs.
//! Source: `client-go/util/certificate`, `pkg/kubelet/certificate`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::ByteString;
use coracle_api_types::k8s_openapi::api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestSpec};
use coracle_backoff::Backoff;
use coracle_client::{Api, Client, ClientConfig};
use coracle_pki::{CertificateInfo, Issued, is_issued_by, split_bundle};
use coracle_tasks::warn_limited;
use coracle_well_known::names;
use jiff::Timestamp;
use tokio::sync::watch;
use tokio::time::Instant;

/// Asks the approver to check first that the control plane can connect to the node's kubelet.
pub const CHECK_PORT_ANNOTATION: &str = names::CHECK_KUBELET_PORT;
/// The reason with which the approver then denies the request.
pub const UNREACHABLE_REASON: &str = "KubeletUnreachable";
/// The signer of the kubelets' serving certificates.
pub const SERVING_SIGNER: &str = "kubernetes.io/kubelet-serving";
const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client-kubelet";

/// How long a request may take to be approved and signed.
const ISSUE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The files and the wall clock are read this often, because timers ignore suspend and clock steps.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// With a fast clock, or a CA that is about to expire, a new certificate is due at once.
const ROTATION_INTERVAL_MIN: Duration = Duration::from_secs(60);
const RETRY: Backoff = Backoff::new(CHECK_INTERVAL, Duration::from_secs(300));

/// The control plane cannot connect to the node's kubelet. Holds its message.
#[derive(Debug)]
pub struct KubeletUnreachable(String);

impl std::fmt::Display for KubeletUnreachable {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl std::error::Error for KubeletUnreachable {}

/// One of a node's two certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Authenticates the node to the API server.
    Client,
    /// Authenticates the kubelet to its clients.
    Serving,
}

/// A certificate with its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeCertificate {
    /// Both in PEM.
    pub issued: Issued,
    /// What the certificate states.
    pub info: CertificateInfo,
}

impl NodeCertificate {
    fn parse(pem: &str) -> Option<Self> {
        let key_start = pem[..pem.find("PRIVATE KEY-----")?].rfind("-----BEGIN")?;
        let (cert_pem, key_pem) = pem.split_at(key_start);
        coracle_pki::key_matches(cert_pem, key_pem).ok().filter(|matches| *matches)?;
        let issued = Issued { cert_pem: cert_pem.to_owned(), key_pem: key_pem.to_owned() };
        Some(Self { info: coracle_pki::certificate_info(cert_pem).ok()?, issued })
    }

    pub(crate) fn is_expired(&self, now: Timestamp) -> bool {
        self.info.not_after <= now
    }

    /// Rotation is due after 70 to 90 % of the lifetime. The serial number spreads the nodes over that span.
    fn is_rotation_due(&self, now: Timestamp) -> bool {
        let CertificateInfo { not_before, not_after, serial, .. } = &self.info;
        let percent = 70 + serial.bytes().map(i64::from).sum::<i64>() % 21;
        let lifetime = not_after.as_second() - not_before.as_second();
        now.as_second() >= not_before.as_second() + lifetime * percent / 100
    }

    fn covers(&self, ips: &[IpAddr]) -> bool {
        ips.iter().all(|ip| self.info.ip_addresses.contains(ip))
    }
}

/// The certificates of one node, in a directory and under the file names of upstream's kubelet.
#[derive(Debug, Clone)]
pub struct NodeCertificates {
    dir: PathBuf,
    node_name: String,
    /// What the user can do when the client certificate has expired.
    remedy: &'static str,
}

impl NodeCertificates {
    /// Reads nothing yet.
    pub fn new(dir: &Path, node_name: &str) -> Self {
        let remedy =
            "run `coracle token create --print-join-command` on the control plane, and the command that it prints here";
        Self { dir: dir.to_owned(), node_name: node_name.to_owned(), remedy }
    }

    /// Replaces the advice in [`Self::expired_message`].
    pub fn with_remedy(self, remedy: &'static str) -> Self {
        Self { remedy, ..self }
    }

    /// Returns the file of the certificate and its key.
    pub fn path(&self, purpose: Purpose) -> PathBuf {
        self.dir.join(match purpose {
            Purpose::Client => "kubelet-client-current.pem",
            Purpose::Serving => "kubelet-server-current.pem",
        })
    }

    /// Returns the file of the CAs that a worker trusts, the signing one first.
    pub(crate) fn ca_path(&self) -> PathBuf {
        self.dir.join("ca.crt")
    }

    /// Returns the content of [`Self::ca_path`], which a kubelet that runs alone does not have.
    fn ca_pem(&self) -> String {
        std::fs::read_to_string(self.ca_path()).unwrap_or_default()
    }

    /// Returns whether a certificate is from a CA that the cluster is replacing or has replaced.
    fn is_superseded(&self, certificate: &NodeCertificate) -> bool {
        let retired = std::fs::read_to_string(self.dir.join(coracle_bootstrap::RETIRED_FILE)).unwrap_or_default();
        let all = split_bundle(&(self.ca_pem() + &retired));
        all.iter().position(|ca| is_issued_by(&certificate.issued.cert_pem, ca)).is_some_and(|index| index > 0)
    }

    fn user(&self) -> String {
        format!("system:node:{}", self.node_name)
    }

    /// Returns `None` if the file is missing, damaged or another node's.
    pub fn load(&self, purpose: Purpose) -> Option<NodeCertificate> {
        let certificate = NodeCertificate::parse(&std::fs::read_to_string(self.path(purpose)).ok()?)?;
        (certificate.info.common_name == self.user()).then_some(certificate)
    }

    /// Returns whether the client certificate exists and has not expired.
    pub fn has_valid_client(&self) -> bool {
        self.load(Purpose::Client).is_some_and(|certificate| !certificate.is_expired(Timestamp::now()))
    }

    /// Returns `server` with the node's client certificate, which is reloaded when it changes.
    pub fn client_config(&self, server: ClientConfig) -> ClientConfig {
        let file = Some(self.path(Purpose::Client));
        ClientConfig { client_cert_file: file.clone(), client_key_file: file, token: None, token_file: None, ..server }
    }

    /// Requests and stores a client certificate. `client` is the node's, or has a bootstrap token.
    pub async fn request_client(&self, client: &Client) -> Result<NodeCertificate> {
        self.request(client, Purpose::Client, &[], false).await.context("request a client certificate")
    }

    /// Requests and stores a serving certificate for the node's name and `ips`, which its Node must list.
    pub async fn request_serving(&self, client: &Client, ips: &[IpAddr], check_port: bool) -> Result<NodeCertificate> {
        let names: Vec<String> =
            [self.node_name.clone()].into_iter().chain(ips.iter().map(IpAddr::to_string)).collect();
        self.request(client, Purpose::Serving, &names, check_port).await.context("request a serving certificate")
    }

    async fn request(
        &self,
        client: &Client,
        purpose: Purpose,
        names: &[String],
        check_port: bool,
    ) -> Result<NodeCertificate> {
        let (request_pem, key_pem) = coracle_pki::new_request(&self.user(), &["system:nodes"], names)?;
        let (signer, usage) = match purpose {
            Purpose::Client => (CLIENT_SIGNER, "client auth"),
            Purpose::Serving => (SERVING_SIGNER, "server auth"),
        };
        let spec = CertificateSigningRequestSpec {
            request: ByteString(request_pem.into_bytes()),
            signer_name: signer.to_owned(),
            usages: Some(vec!["digital signature".to_owned(), usage.to_owned()]),
            ..CertificateSigningRequestSpec::default()
        };
        let mut request = CertificateSigningRequest { spec, ..CertificateSigningRequest::default() };
        request.metadata.generate_name = Some("csr-".to_owned());
        request.metadata.annotations =
            check_port.then(|| [(CHECK_PORT_ANNOTATION.to_owned(), "true".to_owned())].into());
        let api = Api::<CertificateSigningRequest>::all(client);
        let name = api.create(&request).await?.name().to_owned();
        let Ok(cert_pem) = tokio::time::timeout(ISSUE_TIMEOUT, wait_until_issued(&api, &name)).await else {
            bail!(
                "CertificateSigningRequest {name} was not approved and signed within {ISSUE_TIMEOUT:?}: check that the controllers run, and see `kubectl describe csr {name}`"
            );
        };
        let pem = format!("{}\n{key_pem}", cert_pem?.trim_end());
        let certificate = NodeCertificate::parse(&pem).context("the issued certificate does not match the key")?;
        coracle_bootstrap::write_private(&self.path(purpose), pem.as_bytes())?;
        Ok(certificate)
    }

    /// Rotates the client certificate, with which `client` authenticates. Never returns.
    pub async fn rotate_client(self, client: Client) {
        let mut retry = Retry::default();
        loop {
            let current = self.load(Purpose::Client);
            let now = Timestamp::now();
            if let Some(current) = current.as_ref().filter(|current| now < current.info.not_before) {
                warn_limited!(
                    "the node's certificate is not yet valid: it starts at {}, and the clock shows {now:.0}. Correct the \
                     clock here if it is wrong. If the API server rejects the node, remove {} and {}",
                    current.info.not_before,
                    self.path(Purpose::Client).display(),
                    self.remedy
                );
            }
            retry.notice(self.ca_pem());
            match current {
                Some(current) if !retry.is_needed(&current, now) && !self.is_superseded(&current) => {}
                _ if !retry.is_due() => {}
                Some(current) if !current.is_expired(now) => retry.record(self.request_client(&client).await),
                _ => retry.record(Err(anyhow::anyhow!(self.expired_message()))),
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Keeps the serving certificate valid for `ips`, and passes it to `install` whenever it or the node's CAs change. Never returns.
    pub async fn rotate_serving(
        self,
        client: Client,
        mut ips: watch::Receiver<Vec<IpAddr>>,
        install: impl Fn(&Issued) -> Result<()>,
    ) {
        let mut installed = None;
        let mut retry = Retry::default();
        loop {
            let wanted = ips.borrow_and_update().clone();
            retry.notice(self.ca_pem());
            let is_good = |current: NodeCertificate| {
                !retry.is_needed(&current, Timestamp::now()) && current.covers(&wanted) && !self.is_superseded(&current)
            };
            if !self.load(Purpose::Serving).is_some_and(is_good) && retry.is_due() && self.has_valid_client() {
                retry.record(self.request_serving(&client, &wanted, false).await);
            }
            let current = self.load(Purpose::Serving).map(|current| (current.issued, self.ca_pem()));
            if current != installed {
                if let Some(Err(error)) = current.as_ref().map(|(issued, _)| install(issued)) {
                    tracing::warn!("failed to use the new serving certificate: {error:#}");
                }
                installed = current;
            }
            tokio::select! {
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
                Ok(()) = ips.changed() => retry = Retry::default(),
            }
        }
    }

    /// Tells the user that the client certificate is unusable, and what to do.
    pub fn expired_message(&self) -> String {
        format!(
            "the node's certificate {} has expired or is damaged: {}; pods keep running",
            self.path(Purpose::Client).display(),
            self.remedy
        )
    }
}

/// The delay between attempts to rotate.
#[derive(Default)]
struct Retry {
    /// The last delay, and when it ends.
    backoff: Option<(Duration, Instant)>,
    /// The serial number of the last certificate, if it was not yet valid when it arrived.
    arrived_early: Option<String>,
    /// The CAs at the last attempt.
    ca_pem: String,
}

impl Retry {
    /// Ends the delay if the CAs have changed.
    fn notice(&mut self, ca_pem: String) {
        if std::mem::replace(&mut self.ca_pem, ca_pem) != self.ca_pem {
            self.backoff = None;
        }
    }

    /// A certificate that is not yet valid was signed while a clock was ahead, and is replaced. If it arrived like
    /// that, this machine's clock is behind, and another would be no better.
    fn is_needed(&self, current: &NodeCertificate, now: Timestamp) -> bool {
        let is_early = now < current.info.not_before && self.arrived_early.as_ref() != Some(&current.info.serial);
        is_early || current.is_rotation_due(now)
    }

    fn is_due(&self) -> bool {
        self.backoff.is_none_or(|(_, end)| end <= Instant::now())
    }

    fn record(&mut self, result: Result<NodeCertificate>) {
        self.backoff = match result {
            Ok(certificate) => {
                tracing::info!(expires = %certificate.info.not_after, "rotated a certificate of the node");
                self.arrived_early =
                    (Timestamp::now() < certificate.info.not_before).then_some(certificate.info.serial);
                Some((CHECK_INTERVAL, Instant::now() + ROTATION_INTERVAL_MIN))
            }
            Err(error) => {
                let delay = RETRY.after(self.backoff.map_or(Duration::ZERO, |(delay, _)| delay));
                tracing::warn!("failed to rotate a certificate: {error:#}");
                Some((delay, Instant::now() + delay))
            }
        };
    }
}

/// Returns the certificate in PEM. Fails if the request is denied.
async fn wait_until_issued(api: &Api<CertificateSigningRequest>, name: &str) -> Result<String> {
    let mut interval = POLL_INTERVAL_MIN;
    loop {
        tokio::time::sleep(interval).await;
        interval = (interval * 3 / 2).min(POLL_INTERVAL_MAX);
        let status = api.get(name).await?.status.unwrap_or_default();
        let mut conditions = status.conditions.into_iter().flatten();
        if let Some(rejection) = conditions.find(|condition| matches!(condition.type_.as_str(), "Denied" | "Failed")) {
            let is_unreachable = rejection.reason.as_deref() == Some(UNREACHABLE_REASON);
            let message = rejection.message.or(rejection.reason).unwrap_or(rejection.type_);
            return Err(if is_unreachable { KubeletUnreachable(message).into() } else { anyhow::anyhow!(message) });
        }
        if let Some(certificate) = status.certificate.filter(|certificate| !certificate.0.is_empty()) {
            return Ok(String::from_utf8(certificate.0)?);
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_pki::{Authority, LeafParams};
    use jiff::SignedDuration;

    use super::*;

    #[test]
    fn rotates_late_in_the_lifetime_and_ignores_foreign_files() {
        let now = Timestamp::now();
        let hours = SignedDuration::from_hours;
        let (authority, ca) = Authority::create("ca", now, hours(1000)).expect("CA");
        let leaf = LeafParams {
            common_name: "system:node:a",
            organizations: &["system:nodes"],
            alt_names: &[],
            client: true,
            server: false,
            valid_for: hours(100),
        };
        let issued = authority.issue(&leaf, now).expect("certificate");
        let dir = tempfile::tempdir().expect("directory");
        let certificates = NodeCertificates::new(dir.path(), "a");
        let store = |key: &str| std::fs::write(certificates.path(Purpose::Client), issued.cert_pem.clone() + key);
        store(&issued.key_pem).expect("write");
        let loaded = certificates.load(Purpose::Client).expect("valid");
        assert!(!loaded.is_rotation_due(now + hours(69)) && loaded.is_rotation_due(now + hours(91)));
        let arrived_early = Retry { arrived_early: Some(loaded.info.serial.clone()), ..Retry::default() };
        assert!(Retry::default().is_needed(&loaded, now - hours(10)), "the clock was ahead");
        assert!(!Retry::default().is_needed(&loaded, now) && !arrived_early.is_needed(&loaded, now - hours(10)));
        assert!(!loaded.is_expired(now + hours(99)) && loaded.is_expired(now + hours(101)));
        assert_eq!(NodeCertificates::new(dir.path(), "b").load(Purpose::Client), None);
        store(&ca.key_pem).expect("write");
        assert_eq!(certificates.load(Purpose::Client), None);
    }
}
