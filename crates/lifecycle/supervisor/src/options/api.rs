//! API server options and their configuration files.

use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use coracle_api_meta::UserInfo;
use coracle_apiserver::{
    AccessConfig, AuditConfig, AuditMode, AuditPolicy, AuditWebhook, Authentication, Authorization, FRONT_PROXY_NAME,
    OidcFlags, RequestHeader, Server, ServingOptions, StorageEncryption, TokenConfig, TokenWebhook, WebhookTimes,
};
use coracle_bootstrap::{Credentials, DataDir};
use coracle_client::{ClientConfig, Kubeconfig};
use coracle_encryption::{ClusterKey, Encryption};
use coracle_instance::Scope;
use coracle_pki::TokenKeys;

use super::accounts::ServiceAccountOptions;
use super::admission::AdmissionOptions;
use super::files;
use super::tls::CertificateOptions;

const ENCRYPTION: &str = "--encryption-provider-config";
const AUTHENTICATION: &str = "--authentication-config";
const AUTHORIZATION: &str = "--authorization-config";
const TOKENS: &str = "--token-auth-file";
const PROXIES: &str = "--requestheader-client-ca-file";
/// Source: `--authentication-token-webhook-cache-ttl`.
const TOKEN_WEBHOOK_TTL: Duration = Duration::from_secs(120);
const DAY: Duration = Duration::from_secs(24 * 3600);
const STATIC_TOKENS_MAX: usize = 10_000;

/// API server options, under upstream's names. Unset fields use the flag's default.
#[derive(Debug, Clone, Default)]
pub struct ApiOptions {
    /// The settings that control planes on one store compare.
    pub shared_settings: Vec<coracle_addons::agreement::Shared>,
    /// How much of the history of objects is kept.
    pub history: crate::HistoryOptions,
    /// The automatic backups of `up` and `init`.
    pub backups: coracle_backup::Schedule,
    /// The EncryptionConfiguration: which resources are encrypted at rest, and with which keys.
    pub encryption_provider_config: Option<PathBuf>,
    /// The file is reloaded on change unless this is `false`.
    pub encryption_provider_config_automatic_reload: Option<bool>,
    /// The AuthenticationConfiguration, with JWT issuers and anonymous access.
    pub authentication_config: Option<PathBuf>,
    /// The kubeconfig of a webhook that reviews bearer tokens.
    pub authentication_token_webhook_config_file: Option<PathBuf>,
    /// The version of its TokenReviews: `v1` or `v1beta1`.
    pub authentication_token_webhook_version: Option<String>,
    /// How long its responses are cached.
    pub authentication_token_webhook_cache_ttl: Option<Duration>,
    /// A CSV file of static tokens and their users.
    pub token_auth_file: Option<PathBuf>,
    /// Whether requests without credentials are served as `system:anonymous`.
    pub anonymous_auth: Option<bool>,
    /// A token must have one of these audiences. Empty means the service account issuers.
    pub api_audiences: Vec<String>,
    /// The keys, issuers and lifetimes of service account tokens.
    pub accounts: ServiceAccountOptions,
    /// One JWT issuer, as an alternative to `authentication_config`.
    pub oidc: OidcOptions,
    /// The CAs of front proxies that may name the user in headers.
    pub requestheader_client_ca_file: Option<PathBuf>,
    /// The common names that such a proxy may have. Empty allows any.
    pub requestheader_allowed_names: Vec<String>,
    /// The headers in which it may give the user's UID.
    pub requestheader_uid_headers: Vec<String>,
    /// The AuthorizationConfiguration, as an alternative to `authorization_mode`.
    pub authorization_config: Option<PathBuf>,
    /// The authorizers in order, such as `Node` and `RBAC`.
    pub authorization_mode: Vec<String>,
    /// The policies of the mode ABAC.
    pub authorization_policy_file: Option<PathBuf>,
    /// The kubeconfig of the authorizer `Webhook`.
    pub authorization_webhook_config_file: Option<PathBuf>,
    /// The version of its SubjectAccessReviews: `v1` or `v1beta1`.
    pub authorization_webhook_version: Option<String>,
    /// How long its decisions to allow are cached.
    pub authorization_webhook_cache_authorized_ttl: Option<Duration>,
    /// How long its other decisions are cached.
    pub authorization_webhook_cache_unauthorized_ttl: Option<Duration>,
    /// The Policy that says which requests are audited, and in how much detail.
    pub audit_policy_file: Option<PathBuf>,
    /// The audit log's file; `-` is standard output.
    pub audit_log_path: Option<PathBuf>,
    /// Days.
    pub audit_log_maxage: Option<u32>,
    /// How many rotated audit logs are kept.
    pub audit_log_maxbackup: Option<usize>,
    /// Megabytes.
    pub audit_log_maxsize: Option<u64>,
    /// `batch`, which is the default, `blocking` or `blocking-strict`.
    pub audit_log_mode: Option<String>,
    /// The CAs that kubelets' serving certificates are verified against.
    pub kubelet_certificate_authority: Option<PathBuf>,
    /// How long after its last write an Event is deleted.
    pub event_ttl: Option<Duration>,
    /// `--service-node-port-range`.
    pub node_ports: Option<RangeInclusive<u16>>,
    /// Timeouts, limits and other serving options.
    pub serving: ServingOptions,
    /// Where the server connects to.
    pub outgoing: crate::OutgoingFiles,
    /// A webhook that also receives the audit events.
    pub audit_webhook: AuditWebhookOptions,
    /// The admission plugins and their settings.
    pub admission: AdmissionOptions,
    /// Certificates to serve and to trust besides the cluster's own.
    pub certificates: CertificateOptions,
    /// Whether the data is in the embedded store or in etcd, and where.
    pub storage: coracle_storage::StorageOptions,
}

/// What the files and flags of [`ApiOptions`] mean, apart from the encryption at rest.
pub(crate) struct Loaded {
    pub kubelet_ca_pem: Option<Vec<u8>>,
    pub client_ca_pem: String,
    pub token_keys: TokenKeys,
    pub tokens: TokenConfig,
    pub static_tokens: HashMap<String, UserInfo>,
    pub access: AccessConfig,
    pub audit: AuditConfig,
    pub serving: ServingOptions,
}

/// How much of the audit log is kept. 0 means no limit.
#[derive(Debug, Clone, Copy)]
pub struct AuditLimits {
    /// `--audit-log-maxbackup`.
    pub files: usize,
    /// `--audit-log-maxsize`.
    pub megabytes: u64,
}

impl AuditLimits {
    /// Returns upstream's defaults if the user has chosen the log's path or age, and otherwise small ones, because every
    /// cluster has that log. Source: the flags of kube-apiserver.
    #[must_use]
    pub fn defaults(is_chosen: bool) -> Self {
        if is_chosen { Self { files: 100, megabytes: 100 } } else { Self { files: 2, megabytes: 10 } }
    }
}

/// Options of the audit webhook backend.
#[derive(Debug, Clone, Default)]
pub struct AuditWebhookOptions {
    /// The webhook's kubeconfig, which turns the backend on.
    pub config_file: Option<PathBuf>,
    /// `batch`, `blocking` or `blocking-strict`.
    pub mode: Option<String>,
    /// Delay before the first retry of a failed delivery.
    pub initial_backoff: Option<Duration>,
    /// How many events may wait. Further ones are dropped.
    pub batch_buffer_size: Option<usize>,
    /// Maximum number of events in one call.
    pub batch_max_size: Option<usize>,
    /// How long an incomplete batch waits for more events.
    pub batch_max_wait: Option<Duration>,
    /// Whether the rate of calls is limited.
    pub batch_throttle_enable: Option<bool>,
    /// The average number of calls per second, if it is limited.
    pub batch_throttle_qps: Option<f64>,
    /// How many calls may exceed that rate at once.
    pub batch_throttle_burst: Option<u32>,
}

impl AuditWebhookOptions {
    fn webhook(&self) -> Result<Option<AuditWebhook>> {
        let Some(path) = &self.config_file else { return Ok(None) };
        let default = AuditWebhook::new(kubeconfig(path).context("--audit-webhook-config-file")?);
        let (rate, burst) = default.throttle.unwrap_or_default();
        let throttle = (self.batch_throttle_qps.unwrap_or(rate), self.batch_throttle_burst.unwrap_or(burst));
        let mode = audit_mode("webhook", self.mode.as_deref())?;
        let batch_events_max = self.batch_max_size.unwrap_or(default.batch_events_max);
        let buffer_events_max = self.batch_buffer_size.unwrap_or(default.buffer_events_max);
        let has_throttle = self.batch_throttle_enable.unwrap_or(true);
        for (flag, is_positive) in [
            ("buffer-size", buffer_events_max > 0),
            ("max-size", batch_events_max > 0),
            ("throttle-qps", !has_throttle || throttle.0 > 0.0),
            ("throttle-burst", !has_throttle || throttle.1 > 0),
        ] {
            if mode == AuditMode::Batch && !is_positive {
                bail!("--audit-webhook-batch-{flag} must be a positive number");
            }
        }
        Ok(Some(AuditWebhook {
            mode,
            initial_backoff: self.initial_backoff.unwrap_or(default.initial_backoff),
            buffer_events_max,
            batch_events_max,
            batch_wait_max: self.batch_max_wait.unwrap_or(default.batch_wait_max),
            throttle: has_throttle.then_some(throttle),
            ..default
        }))
    }
}

/// Exposes the store's encryption to the API server's health checks and metrics.
pub(crate) struct EncryptionStatus(pub Arc<Encryption>);

impl StorageEncryption for EncryptionStatus {
    fn has_health_check(&self) -> bool {
        self.0.has_plugins()
    }

    fn check(&self) -> std::result::Result<(), coracle_apiserver::Unhealthy> {
        self.0.check().map_err(|error| coracle_apiserver::Unhealthy(error.to_string()))
    }

    fn secrets_provider(&self) -> std::result::Result<String, coracle_apiserver::Unhealthy> {
        let sealed = coracle_store::Encryptor::seal(&*self.0, &coracle_store::Key::new("secrets", "default/a"), b"{}");
        let stored = sealed.map_err(|error| coracle_apiserver::Unhealthy(error.0))?.value.unwrap_or_default();
        // A ciphertext begins with `k8s:enc:PROVIDER:`.
        Ok(String::from_utf8_lossy(&stored).split(':').nth(2).unwrap_or("identity").to_owned())
    }

    fn metrics(&self, server: &str) -> String {
        self.0.metrics(server)
    }
}

/// The `--oidc-*` flags.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OidcOptions {
    /// Must equal the `iss` claim. The issuer's keys are discovered below it.
    pub issuer_url: Option<String>,
    /// The audience that tokens must have.
    pub client_id: Option<String>,
    /// The CAs of the issuer's server. `None` selects the system's.
    pub ca_file: Option<PathBuf>,
    /// The claim that holds the user's name.
    pub username_claim: Option<String>,
    /// Prepended to user names; `-` means none.
    pub username_prefix: Option<String>,
    /// The claim that holds the groups.
    pub groups_claim: Option<String>,
    /// Prepended to group names.
    pub groups_prefix: Option<String>,
    /// The accepted signature algorithms. Empty means `RS256`.
    pub signing_algs: Vec<String>,
    /// `key=value`
    pub required_claims: Vec<String>,
}

/// Loads the client configuration of a kubeconfig's current context.
fn kubeconfig(path: &Path) -> Result<ClientConfig> {
    let dir = path.parent().unwrap_or(Path::new("/"));
    Ok(Kubeconfig::load(path)?.client_config(None, dir)?)
}

impl ApiOptions {
    /// Reads and checks the files. A start uses the result, and a dry run and `config show` drop it.
    pub(crate) fn load(&self, data_dir: &DataDir, credentials: &Credentials) -> Result<Loaded> {
        Ok(Loaded {
            kubelet_ca_pem: self.kubelet_ca_bundle()?,
            client_ca_pem: self.certificates.client_ca_bundle(&credentials.ca_cert_pem)?,
            token_keys: self.accounts.keys(credentials)?,
            tokens: self.accounts.config()?,
            static_tokens: self.static_tokens()?,
            access: self.access(credentials)?,
            audit: self.audit(data_dir)?,
            serving: ServingOptions { tls: self.certificates.tls(Vec::new())?, ..self.outgoing.add_to(&self.serving)? },
        })
    }

    /// Returns the CA bundle for verifying remote kubelets, in PEM.
    pub fn kubelet_ca_bundle(&self) -> Result<Option<Vec<u8>>> {
        let read = |path: &PathBuf| {
            std::fs::read(path).with_context(|| format!("--kubelet-certificate-authority {}", path.display()))
        };
        self.kubelet_certificate_authority.as_ref().map(read).transpose()
    }

    /// Returns the encryption at rest, and the text of its configuration file if there is one.
    pub(crate) fn read_encryption(&self, cluster_key: &str) -> Result<(Encryption, Option<String>)> {
        let key = ClusterKey::parse(cluster_key).context("pki/encryption.key")?;
        let Some(path) = &self.encryption_provider_config else {
            return Ok((Encryption::new(&key, None)?, None));
        };
        let text = files::read(ENCRYPTION, path)?;
        let encryption =
            Encryption::new(&key, Some(&text)).with_context(|| format!("{ENCRYPTION} {}", path.display()))?;
        Ok((encryption, Some(text)))
    }

    /// Sets up encryption at rest, and watches its configuration file if there is one.
    pub(crate) fn encryption(&self, cluster_key: &str, scope: &Scope) -> Result<Arc<Encryption>> {
        let (encryption, text) = self.read_encryption(cluster_key)?;
        let encryption = Arc::new(encryption);
        let Some((path, text)) = self.encryption_provider_config.as_ref().zip(text) else { return Ok(encryption) };
        if self.encryption_provider_config_automatic_reload == Some(false) {
            return Ok(encryption);
        }
        let reloadable = Arc::clone(&encryption);
        files::watch(ENCRYPTION, path.clone(), text, scope, move |text| {
            reloadable.reload(text).map_err(|error| error.to_string())
        })?;
        Ok(encryption)
    }

    /// Returns the authentication, authorization and admission configuration.
    pub(crate) fn access(&self, credentials: &Credentials) -> Result<AccessConfig> {
        Ok(AccessConfig {
            authentication: self.authentication()?,
            authorization: self.authorization()?,
            token_webhook: self.token_webhook()?,
            request_header: Some(self.request_header(credentials)?),
            api_audiences: self.api_audiences.clone(),
            admission: self.admission.admission()?,
        })
    }

    fn authentication(&self) -> Result<Authentication> {
        let has_flags = self.oidc != OidcOptions::default();
        match (&self.authentication_config, &self.oidc.issuer_url, &self.oidc.client_id) {
            (Some(_), ..) if has_flags => bail!("{AUTHENTICATION} and --oidc-* flags are mutually exclusive"),
            (Some(path), ..) => {
                let text = files::read(AUTHENTICATION, path)?;
                parse_authentication(&text, &self.accounts.issuers(), self.anonymous_auth)
                    .with_context(|| format!("{AUTHENTICATION} {}", path.display()))
            }
            (None, Some(url), Some(_)) => Ok(Authentication::from_flags(self.oidc.flags(url)?)?),
            (None, ..) if has_flags => {
                bail!(
                    "--oidc-issuer-url and --oidc-client-id must be specified together when any --oidc-* flags are set"
                )
            }
            (None, ..) => Ok(Authentication::default()),
        }
    }

    /// Returns whether anonymous requests are allowed. `AlwaysAllow` disables them regardless of the flag. Source:
    /// `BuiltInAuthenticationOptions.ApplyAuthorization`.
    pub(crate) fn anonymous(&self) -> bool {
        self.anonymous_auth.unwrap_or(true) && !self.authorization_mode.iter().any(|mode| mode == "AlwaysAllow")
    }

    fn abac_policies(&self) -> Result<Option<coracle_apiserver::AbacPolicies>> {
        const FLAG: &str = "--authorization-policy-file";
        let Some(path) = &self.authorization_policy_file else { return Ok(None) };
        if !self.authorization_mode.iter().any(|mode| mode == "ABAC") {
            bail!("{FLAG} needs ABAC in --authorization-mode");
        }
        let policies = coracle_apiserver::AbacPolicies::parse(&files::read(FLAG, path)?);
        policies.map(Some).with_context(|| format!("{FLAG} {}", path.display()))
    }

    fn authorization(&self) -> Result<Authorization> {
        let policies = self.abac_policies()?;
        if let Some(path) = &self.authorization_config {
            if !self.authorization_mode.is_empty() || self.authorization_webhook_config_file.is_some() {
                bail!("{AUTHORIZATION} excludes --authorization-mode and --authorization-webhook-config-file");
            }
            let text = files::read(AUTHORIZATION, path)?;
            return parse_authorization(&text).with_context(|| format!("{AUTHORIZATION} {}", path.display()));
        }
        if self.authorization_mode.is_empty() {
            return Ok(Authorization::default());
        }
        let webhook = self.authorization_webhook_config_file.as_deref().map(kubeconfig).transpose();
        let default = WebhookTimes::default();
        let times = WebhookTimes {
            authorized_ttl: self.authorization_webhook_cache_authorized_ttl.unwrap_or(default.authorized_ttl),
            unauthorized_ttl: self.authorization_webhook_cache_unauthorized_ttl.unwrap_or(default.unauthorized_ttl),
            ..default
        };
        let version = self.authorization_webhook_version.as_deref().unwrap_or("v1beta1");
        let webhook = webhook.context("--authorization-webhook-config-file")?;
        Ok(Authorization::from_flags(&self.authorization_mode, policies.as_ref(), webhook, version, times)?)
    }

    fn token_webhook(&self) -> Result<Option<TokenWebhook>> {
        let Some(path) = &self.authentication_token_webhook_config_file else { return Ok(None) };
        Ok(Some(TokenWebhook {
            server: kubeconfig(path).context("--authentication-token-webhook-config-file")?,
            version: self.authentication_token_webhook_version.clone().unwrap_or_else(|| "v1beta1".to_owned()),
            cache_ttl: self.authentication_token_webhook_cache_ttl.unwrap_or(TOKEN_WEBHOOK_TTL),
        }))
    }

    /// Returns the trusted front proxy: the user's, or else the cluster's.
    fn request_header(&self, credentials: &Credentials) -> Result<RequestHeader> {
        match &self.requestheader_client_ca_file {
            Some(path) => {
                let pem = files::read(PROXIES, path)?;
                let clients = self.certificates.client_ca_bundle(&credentials.ca_cert_pem)?;
                // Otherwise any client certificate could impersonate any user.
                if self.requestheader_allowed_names.iter().all(String::is_empty)
                    && have_common_certificate(&pem, &clients)
                {
                    bail!(
                        "{PROXIES} {}: contains a client CA (the cluster's or one from --client-ca-file): set --requestheader-allowed-names to the front proxy's names",
                        path.display()
                    );
                }
                self.with_uid_headers(RequestHeader::new(pem, self.requestheader_allowed_names.clone()))
            }
            None => {
                let names = vec![FRONT_PROXY_NAME.to_owned()];
                self.with_uid_headers(RequestHeader::new(credentials.front_proxy_ca_cert_pem.clone(), names))
            }
        }
    }

    /// Source: `RequestHeaderAuthenticationOptions.Validate`.
    fn with_uid_headers(&self, proxy: RequestHeader) -> Result<RequestHeader> {
        let uid_headers = self.requestheader_uid_headers.clone();
        if !uid_headers.is_empty() && !uid_headers.iter().any(|name| name.eq_ignore_ascii_case("X-Remote-Uid")) {
            bail!("--requestheader-uid-headers must include X-Remote-Uid, which aggregated servers get");
        }
        Ok(RequestHeader { uid_headers, ..proxy })
    }

    /// Loads `--token-auth-file`.
    pub(crate) fn static_tokens(&self) -> Result<HashMap<String, UserInfo>> {
        let Some(path) = &self.token_auth_file else { return Ok(HashMap::new()) };
        let text = files::read(TOKENS, path)?;
        parse_tokens(&text).with_context(|| format!("{TOKENS} {}", path.display()))
    }

    pub(crate) fn audit(&self, data_dir: &DataDir) -> Result<AuditConfig> {
        let path = self.audit_log_path.clone().unwrap_or_else(|| data_dir.audit_log());
        if self.audit_log_path.is_some() && path != Path::new("-") {
            // It would be appended to, and later renamed and deleted.
            coracle_files::check_kind(&path, "an audit log", is_audit_log)
                .with_context(|| format!("--audit-log-path {}", path.display()))?;
        }
        let mut audit = AuditConfig::new(path);
        audit.mode = audit_mode("log", self.audit_log_mode.as_deref())?;
        if let Some(path) = &self.audit_policy_file {
            let text = files::read("--audit-policy-file", path)?;
            let policy = AuditPolicy::parse(&text);
            audit.policy = Some(policy.with_context(|| format!("--audit-policy-file {}", path.display()))?);
        }
        // As upstream, 0 means no limit.
        let AuditLimits { files, megabytes } = self.audit_limits();
        audit.file_bytes_max = if megabytes == 0 { u64::MAX } else { megabytes.saturating_mul(1 << 20) };
        audit.rotated_files_max = if files == 0 { usize::MAX } else { files };
        // Upstream's default of 366 days would delete the logs of a user who has asked to keep all files.
        audit.age_max = self.audit_log_maxage.filter(|days| *days > 0).map(|days| DAY.saturating_mul(days));
        audit.webhook = self.audit_webhook.webhook()?;
        Ok(audit)
    }

    fn audit_limits(&self) -> AuditLimits {
        let defaults = AuditLimits::defaults(self.audit_log_path.is_some() || self.audit_log_maxage.is_some());
        AuditLimits {
            files: self.audit_log_maxbackup.unwrap_or(defaults.files),
            megabytes: self.audit_log_maxsize.unwrap_or(defaults.megabytes),
        }
    }

    /// Reloads configuration files on change until the cluster stops.
    pub(crate) fn watch_files(&self, server: &Arc<Server>, scope: &Scope) -> Result<()> {
        self.certificates.watch_files(server, scope)?;
        if let Some(path) = &self.authentication_config {
            let server = Arc::clone(server);
            let issuers = self.accounts.issuers();
            let anonymous = self.anonymous_auth;
            let current = files::read(AUTHENTICATION, path)?;
            files::watch(AUTHENTICATION, path.clone(), current, scope, move |text| {
                let authentication = parse_authentication(text, &issuers, anonymous)
                    .inspect_err(|_| server.count_invalid_authentication())
                    .map_err(|error| error.to_string())?;
                server.configure_authentication(&authentication);
                Ok(())
            })?;
        }
        if let Some(path) = &self.authorization_config {
            let server = Arc::clone(server);
            let current = files::read(AUTHORIZATION, path)?;
            files::watch(AUTHORIZATION, path.clone(), current, scope, move |text| {
                let authorization = parse_authorization(text).map_err(|error| format!("{error:#}"))?;
                server.configure_authorization(&authorization).map_err(|error| error.to_string())
            })?;
        }
        Ok(())
    }
}

fn audit_mode(backend: &str, name: Option<&str>) -> Result<AuditMode> {
    match name {
        None | Some("batch") => Ok(AuditMode::Batch),
        Some("blocking") => Ok(AuditMode::Blocking),
        Some("blocking-strict") => Ok(AuditMode::BlockingStrict),
        Some(other) => {
            bail!("invalid audit {backend} mode {other}, allowed modes are \"batch,blocking,blocking-strict\"")
        }
    }
}

/// `anonymous` is `--anonymous-auth`, which conflicts with the file's `anonymous` field.
fn parse_authentication(text: &str, issuers: &[String], anonymous: Option<bool>) -> Result<Authentication> {
    let authentication = Authentication::parse(text, issuers)?;
    if anonymous.is_some() && authentication.configures_anonymous() {
        bail!("anonymous: Forbidden: --anonymous-auth flag cannot be set when anonymous field is configured");
    }
    Ok(authentication)
}

/// Returns whether two PEM bundles share a certificate. Invalid PEM is left for the server to reject.
fn have_common_certificate(one: &str, other: &str) -> bool {
    let read = |pem: &str| coracle_tls::certificates(pem.as_bytes());
    let other = read(other);
    read(one).iter().any(|certificate| other.contains(certificate))
}

fn parse_authorization(text: &str) -> Result<Authorization> {
    let servers = |path: &Path| kubeconfig(path).map_err(|error| format!("{error:#}"));
    Ok(Authorization::parse(text, &servers)?)
}

impl OidcOptions {
    fn flags(&self, url: &str) -> Result<OidcFlags> {
        let text = |value: &Option<String>| value.clone().unwrap_or_default();
        let mut required_claims = BTreeMap::new();
        for pair in &self.required_claims {
            let Some((key, value)) = pair.split_once('=') else {
                bail!("--oidc-required-claim {pair:?} is not key=value");
            };
            required_claims.insert(key.to_owned(), value.to_owned());
        }
        Ok(OidcFlags {
            issuer_url: url.to_owned(),
            client_id: text(&self.client_id),
            ca_pem: self.ca_file.as_deref().map(|path| files::read("--oidc-ca-file", path)).transpose()?,
            username_claim: text(&self.username_claim),
            username_prefix: text(&self.username_prefix),
            groups_claim: text(&self.groups_claim),
            groups_prefix: text(&self.groups_prefix),
            signing_algs: self.signing_algs.clone(),
            required_claims,
        })
    }
}

/// Parses lines of `token,user,uid`, optionally followed by a quoted, comma-separated list of groups. Source:
/// `k8s.io/apiserver/pkg/authentication/token/tokenfile`.
fn parse_tokens(text: &str) -> Result<HashMap<String, UserInfo>> {
    let mut tokens = HashMap::new();
    for (number, line) in text.lines().enumerate() {
        if line.trim().is_empty() || line.starts_with('#') {
            continue;
        }
        let mut fields = line.splitn(4, ',').map(str::trim);
        let (Some(token), Some(user), Some(uid)) = (fields.next(), fields.next(), fields.next()) else {
            bail!("line {}: must have at least token, user and uid", number + 1);
        };
        if token.is_empty() {
            bail!("line {}: the token is empty", number + 1);
        }
        if tokens.len() >= STATIC_TOKENS_MAX {
            bail!("more than {STATIC_TOKENS_MAX} tokens");
        }
        let groups = fields.next().unwrap_or_default().trim_matches('"');
        let groups: Vec<&str> = groups.split(',').map(str::trim).filter(|group| !group.is_empty()).collect();
        let info = UserInfo { uid: uid.to_owned(), ..UserInfo::authenticated(user, &groups) };
        tokens.insert(token.to_owned(), info);
    }
    Ok(tokens)
}

/// Standard output may be in the same file. A full disk tears the first event, and a power cut leaves zeros.
fn is_audit_log(head: &[u8]) -> bool {
    const START: &str = r#"{"kind":"Event","#;
    let text = String::from_utf8_lossy(head);
    let text = text.trim_matches('\0');
    text.contains("\"auditID\"") || text.starts_with(START) || START.starts_with(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_token_files() {
        let tokens = parse_tokens("# comment\nabc,jane,u1,\"ops,dev\"\n\ndef,joe,u2\n").expect("tokens");
        let jane = &tokens["abc"];
        assert_eq!((jane.username.as_str(), jane.uid.as_str()), ("jane", "u1"));
        assert_eq!(jane.groups, ["ops", "dev", "system:authenticated"]);
        assert_eq!(tokens["def"].groups, ["system:authenticated"]);
        assert_eq!(
            parse_tokens("abc,jane").expect_err("short").to_string(),
            "line 1: must have at least token, user and uid"
        );
    }

    #[test]
    fn client_ca_as_front_proxy_ca_needs_allowed_names() {
        let dir = tempfile::tempdir().expect("directory");
        let data = coracle_bootstrap::DataDir::new(dir.path());
        let credentials =
            coracle_bootstrap::prepare(&data, "n", &[], &[], jiff::Timestamp::now(), false).expect("credentials");
        let file = |name: &str, text: &str| {
            let path = dir.path().join(name);
            std::fs::write(&path, text).expect("write");
            path
        };
        let own = file("own.crt", &format!("a copy\n{}", credentials.ca_cert_pem));
        // A CA that is neither the cluster CA nor, by default, a client CA.
        let other = file("other.crt", &credentials.front_proxy_ca_cert_pem);
        let is_accepted = |clients: Option<&PathBuf>, proxies: &PathBuf, names: &[&str]| {
            let mut options = ApiOptions {
                requestheader_client_ca_file: Some(proxies.clone()),
                requestheader_allowed_names: names.iter().map(|name| (*name).to_owned()).collect(),
                ..ApiOptions::default()
            };
            options.certificates.client_ca_file = clients.cloned();
            options.request_header(&credentials).is_ok()
        };
        assert!(!is_accepted(None, &own, &[]) && !is_accepted(None, &own, &[""]));
        assert!(!is_accepted(Some(&other), &other, &[]));
        assert!(
            is_accepted(None, &other, &[])
                && is_accepted(None, &own, &["proxy"])
                && is_accepted(Some(&other), &other, &["proxy"])
        );
    }

    #[test]
    fn rejects_conflicting_authentication_flags() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("authentication");
        let text =
            "{apiVersion: apiserver.config.k8s.io/v1, kind: AuthenticationConfiguration, anonymous: {enabled: true}}";
        std::fs::write(&path, text).expect("write");
        let rejection = |options: ApiOptions| options.authentication().expect_err("rejected").to_string();
        let oidc = |oidc: OidcOptions| rejection(ApiOptions { oidc, ..ApiOptions::default() });
        let together =
            "--oidc-issuer-url and --oidc-client-id must be specified together when any --oidc-* flags are set";
        assert_eq!(oidc(OidcOptions { client_id: Some("a".to_owned()), ..OidcOptions::default() }), together);
        assert_eq!(oidc(OidcOptions { groups_claim: Some("g".to_owned()), ..OidcOptions::default() }), together);
        let from_file = ApiOptions { authentication_config: Some(path), ..ApiOptions::default() };
        from_file.authentication().expect("the file alone");
        let both = OidcOptions { groups_claim: Some("g".to_owned()), ..OidcOptions::default() };
        assert_eq!(
            rejection(ApiOptions { oidc: both, ..from_file.clone() }),
            "--authentication-config and --oidc-* flags are mutually exclusive"
        );
        let error = ApiOptions { anonymous_auth: Some(false), ..from_file }.authentication().expect_err("rejected");
        assert!(format!("{error:#}").contains("--anonymous-auth flag cannot be set"), "{error:#}");
    }

    #[test]
    fn always_allow_disables_anonymous_requests() {
        let modes = |modes: &[&str]| ApiOptions {
            authorization_mode: modes.iter().map(|mode| (*mode).to_owned()).collect(),
            ..ApiOptions::default()
        };
        assert!(modes(&[]).anonymous() && modes(&["Node", "RBAC"]).anonymous());
        assert!(!modes(&["AlwaysAllow"]).anonymous());
    }

    #[test]
    fn rejects_an_audit_batch_size_of_zero() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("kubeconfig");
        let text =
            "{apiVersion: v1, kind: Config, current-context: a, contexts: [{name: a, context: {cluster: a, user: a}}],
            clusters: [{name: a, cluster: {server: 'http://127.0.0.1:1'}}], users: [{name: a, user: {}}]}";
        std::fs::write(&path, text).expect("write");
        let own = AuditWebhookOptions { config_file: Some(path), batch_max_size: Some(0), ..Default::default() };
        let blocking = AuditWebhookOptions { mode: Some("blocking".to_owned()), ..own.clone() };
        assert!(blocking.webhook().is_ok(), "there are no batches");
        let message = own.webhook().err().map(|error| error.to_string());
        assert_eq!(message.as_deref(), Some("--audit-webhook-batch-max-size must be a positive number"));
    }

    #[test]
    fn an_audit_log_that_the_user_asks_for_has_upstreams_retention() {
        let dir = tempfile::tempdir().expect("directory");
        let limits = |audit_log_path, audit_log_maxage, audit_log_maxbackup| {
            let options = ApiOptions { audit_log_path, audit_log_maxage, audit_log_maxbackup, ..Default::default() };
            let audit = options.audit(&DataDir::new(dir.path())).expect("valid");
            (audit.age_max, audit.rotated_files_max, audit.file_bytes_max >> 20)
        };
        let path = || Some(dir.path().join("own.log"));
        assert_eq!(limits(None, None, None), (None, 2, 10));
        assert_eq!(limits(path(), None, None), (None, 100, 100));
        assert_eq!(limits(None, Some(30), None), (Some(DAY * 30), 100, 100));
        assert_eq!(limits(path(), Some(0), Some(5)), (None, 5, 100));
    }

    #[test]
    fn a_damaged_audit_log_is_still_one() {
        for log in ["Ready\n{\"auditID\":\"1\"}", "{\"ki", "{\"kind\":\"Event\",\"api\0\0", "\0\0\0"] {
            assert!(is_audit_log(log.as_bytes()), "{log}");
        }
        assert!(!is_audit_log(b"{\"kind\":\"Policy\"}"));
    }
}
