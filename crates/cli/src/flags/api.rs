//! API server flags, with kube-apiserver's names.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use coracle_storage::StorageOptions;
use coracle_supervisor::{ApiOptions, AuditWebhookOptions, OidcOptions, ServiceAccountOptions};

use crate::settings::{Change, Declare as _, InBackup, Scope, Value};

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "API server")]
pub struct ApiFlags {
    #[command(flatten)]
    etcd: crate::commands::etcd::EtcdFlags,
    /// How often etcd's history is compacted; 0 disables compaction [default: 5m].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    etcd_compaction_interval: Option<Duration>,
    /// Size limit of the stored objects [default: 2Gi, or a quarter of the memory if that is less; 1Gi on stacked etcd;
    /// none on an external etcd].
    #[arg(long, value_name = "SIZE", value_parser = store_size)]
    store_size_limit: Option<u64>,
    /// Configuration of encryption at rest (EncryptionConfiguration), reloaded on change. Without it, Secrets are
    /// encrypted with the cluster's own key.
    #[arg(long, value_name = "FILE", scope = Scope::Cluster)]
    #[arg(weakened_by(Change::Removed, "only Secrets are encrypted, with a key in the data directory"))]
    #[arg(in_backup = InBackup::Withheld)]
    encryption_provider_config: Option<PathBuf>,
    /// Whether to reload the encryption configuration on change [default: true].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(scope = Scope::Cluster)]
    #[arg(in_backup = InBackup::Listed)]
    encryption_provider_config_automatic_reload: Option<bool>,
    /// Token issuers and restrictions on anonymous requests (AuthenticationConfiguration), reloaded on change.
    #[arg(long, value_name = "FILE", scope = Scope::Cluster)]
    #[arg(weakened_by(Change::Removed, "its issuers and its limits on anonymous requests do not apply"))]
    authentication_config: Option<PathBuf>,
    /// Kubeconfig of the token authentication webhook (TokenReview).
    #[arg(long, value_name = "FILE", scope = Scope::Cluster)]
    #[arg(weakened_by(Change::Removed, "the webhook authenticates no token"))]
    authentication_token_webhook_config_file: Option<PathBuf>,
    /// API version of the TokenReviews sent to the webhook [default: v1beta1].
    #[arg(long, value_name = "VERSION", value_parser = ["v1", "v1beta1"], scope = Scope::Cluster)]
    authentication_token_webhook_version: Option<String>,
    /// How long to cache responses of the token webhook [default: 2m].
    #[arg(long, value_name = "DURATION", value_parser = duration, scope = Scope::Cluster)]
    authentication_token_webhook_cache_ttl: Option<Duration>,
    /// Static token file, with lines of the form `token,user,uid,"group1,group2"`.
    #[arg(long, value_name = "FILE", scope = Scope::Cluster)]
    #[arg(weakened_by(Change::Removed, "its tokens are rejected"))]
    token_auth_file: Option<PathBuf>,
    /// Whether requests without credentials are accepted as system:anonymous [default: true].
    #[arg(long, value_name = "BOOL", scope = Scope::Cluster)]
    #[arg(weakened_by(Change::Becomes(Value::Bool(true)), "requests without credentials are accepted"))]
    anonymous_auth: Option<bool>,
    /// Token audiences that the API server accepts [default: the service account issuer].
    #[arg(long, value_name = "NAMES", value_delimiter = ',', scope = Scope::Cluster)]
    api_audiences: Vec<String>,
    #[command(flatten)]
    accounts: AccountFlags,
    #[command(flatten)]
    oidc: OidcFlags,
    /// CA bundle that verifies the client certificate of an authenticating proxy [default: the cluster's front proxy
    /// CA].
    #[arg(long, value_name = "FILE", scope = Scope::Cluster)]
    requestheader_client_ca_file: Option<PathBuf>,
    /// Common names allowed in the authenticating proxy's certificate; any if empty.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', scope = Scope::Cluster)]
    #[arg(weakened_by(Change::Removed, "those names do not limit authenticating proxies"))]
    requestheader_allowed_names: Vec<String>,
    /// Headers from which the authenticating proxy's UID of a user is taken. X-Remote-Uid must be one [default: none].
    #[arg(long, value_name = "HEADERS", value_delimiter = ',', scope = Scope::Cluster)]
    requestheader_uid_headers: Vec<String>,
    /// Configuration of the authorizer chain (AuthorizationConfiguration), reloaded on change.
    #[arg(long, value_name = "FILE", scope = Scope::Cluster)]
    #[arg(weakened_by(Change::Removed, "its authorizers are not asked"))]
    authorization_config: Option<PathBuf>,
    /// Authorizers, as a shorthand for --authorization-config: Node, RBAC, ABAC, Webhook, AlwaysAllow, AlwaysDeny
    /// [default: Node,RBAC].
    #[arg(long, value_name = "MODES", value_delimiter = ',', scope = Scope::Cluster)]
    #[arg(weakened_by(Change::Gains("AlwaysAllow"), "every user may do anything"))]
    authorization_mode: Vec<String>,
    /// Policies for mode ABAC, one JSON object on each line; read at start.
    #[arg(long, value_name = "FILE", scope = Scope::Cluster)]
    authorization_policy_file: Option<PathBuf>,
    /// Kubeconfig of the authorization webhook for mode Webhook (SubjectAccessReview).
    #[arg(long, value_name = "FILE", scope = Scope::Cluster)]
    #[arg(weakened_by(Change::Removed, "the webhook is not asked"))]
    authorization_webhook_config_file: Option<PathBuf>,
    /// API version of the SubjectAccessReviews sent to the webhook [default: v1beta1].
    #[arg(long, value_name = "VERSION", value_parser = ["v1", "v1beta1"], scope = Scope::Cluster)]
    authorization_webhook_version: Option<String>,
    /// How long to cache authorized responses of the webhook [default: 5m].
    #[arg(long, value_name = "DURATION", value_parser = duration, scope = Scope::Cluster)]
    authorization_webhook_cache_authorized_ttl: Option<Duration>,
    /// How long to cache unauthorized responses of the webhook [default: 30s].
    #[arg(long, value_name = "DURATION", value_parser = duration, scope = Scope::Cluster)]
    authorization_webhook_cache_unauthorized_ttl: Option<Duration>,
    /// Audit policy: which requests are logged, and at what level (Policy) [default: metadata only, without bodies].
    #[arg(long, value_name = "FILE", scope = Scope::Cluster)]
    #[arg(weakened_by(Change::Removed, "the audit log has only metadata"))]
    audit_policy_file: Option<PathBuf>,
    /// Path of the audit log; `-` for standard output [default: audit/audit.log in the data directory].
    #[arg(long, value_name = "FILE")]
    #[arg(weakened_by(Change::Removed, "the audit log stays in the data directory"))]
    #[arg(in_backup = InBackup::Listed)]
    audit_log_path: Option<PathBuf>,
    /// Maximum number of days to keep rotated audit logs; 0 for no limit [default: 0].
    #[arg(long, value_name = "DAYS")]
    #[arg(in_backup = InBackup::Restored)]
    audit_log_maxage: Option<u32>,
    /// Maximum number of rotated audit logs to keep; 0 for all [default: 100 with --audit-log-path or --audit-log-maxage, otherwise 2].
    #[arg(long, value_name = "COUNT")]
    #[arg(in_backup = InBackup::Restored)]
    audit_log_maxbackup: Option<usize>,
    /// Size in megabytes at which the audit log is rotated; 0 for no rotation [default: 100 with --audit-log-path or --audit-log-maxage, otherwise 10].
    #[arg(long, value_name = "MEGABYTES")]
    #[arg(in_backup = InBackup::Restored)]
    audit_log_maxsize: Option<u64>,
    /// Whether responses wait until their events are in the audit log. With blocking-strict, a request fails if its
    /// RequestReceived event cannot be written [default: batch].
    #[arg(long, value_name = "MODE", value_parser = ["batch", "blocking", "blocking-strict"])]
    #[arg(weakened_by(Change::Leaves("blocking-strict"), "a request succeeds even if it cannot be logged"))]
    audit_log_mode: Option<String>,
    /// CA bundle that verifies the kubelets of other nodes [default: the cluster's CA; without `init`, only for Coracle's nodes].
    #[arg(long, value_name = "FILE")]
    #[arg(weakened_by(Change::Removed, "that CA verifies no kubelet"))]
    kubelet_certificate_authority: Option<PathBuf>,
    #[command(flatten)]
    audit_webhook: AuditWebhookFlags,
}

#[derive(Debug, Clone, Args)]
struct AuditWebhookFlags {
    /// Kubeconfig of the audit webhook.
    #[arg(long, value_name = "FILE")]
    #[arg(weakened_by(Change::Removed, "the webhook gets no audit events"))]
    audit_webhook_config_file: Option<PathBuf>,
    /// Whether audit events are sent in batches, or block the response to the client [default: batch].
    #[arg(long, value_name = "MODE", value_parser = ["batch", "blocking", "blocking-strict"])]
    #[arg(in_backup = InBackup::Restored)]
    audit_webhook_mode: Option<String>,
    /// Delay before the first retry of a failed request; later delays are longer [default: 10s].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    audit_webhook_initial_backoff: Option<Duration>,
    /// Maximum number of buffered events [default: 10000].
    #[arg(long, value_name = "COUNT")]
    audit_webhook_batch_buffer_size: Option<usize>,
    /// Maximum number of events per batch [default: 400].
    #[arg(long, value_name = "COUNT")]
    audit_webhook_batch_max_size: Option<usize>,
    /// How long to wait before sending a batch that is not full [default: 30s].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    audit_webhook_batch_max_wait: Option<Duration>,
    /// Whether batches are rate limited [default: true].
    #[arg(long, value_name = "BOOL")]
    audit_webhook_batch_throttle_enable: Option<bool>,
    /// Maximum average number of batches per second [default: 10].
    #[arg(long, value_name = "RATE")]
    audit_webhook_batch_throttle_qps: Option<f64>,
    /// Maximum burst of batches [default: 15].
    #[arg(long, value_name = "COUNT")]
    audit_webhook_batch_throttle_burst: Option<u32>,
}

#[derive(Debug, Clone, Args)]
struct AccountFlags {
    /// Public keys, private keys or certificates that verify service account tokens, in addition to the signing key.
    /// May be repeated.
    #[arg(long, value_name = "FILE", scope = Scope::Cluster)]
    service_account_key_file: Vec<PathBuf>,
    /// Private key that signs service account tokens [default: the cluster's own].
    #[arg(long, value_name = "FILE", scope = Scope::Cluster)]
    service_account_signing_key_file: Option<PathBuf>,
    /// Issuer of service account tokens. If repeated, the first is used for new tokens and all are accepted.
    #[arg(long, value_name = "URL", scope = Scope::Cluster)]
    service_account_issuer: Vec<String>,
    /// URL of the JSON Web Key Set, if clients should not fetch it from this server.
    #[arg(long, value_name = "URL", scope = Scope::Cluster)]
    service_account_jwks_uri: Option<String>,
    /// Maximum lifetime of service account tokens.
    #[arg(long, value_name = "DURATION", value_parser = duration, scope = Scope::Cluster)]
    #[arg(weakened_by(Change::Removed, "tokens may be valid for longer"))]
    service_account_max_token_expiration: Option<Duration>,
    /// Whether to extend the lifetime of tokens in pods, and record their use after the nominal expiry [default: true].
    #[arg(long, value_name = "BOOL", scope = Scope::Cluster)]
    service_account_extend_token_expiration: Option<bool>,
}

#[derive(Debug, Clone, Args)]
struct OidcFlags {
    /// URL of an OpenID Connect issuer, as a shorthand for --authentication-config.
    #[arg(long, value_name = "URL", scope = Scope::Cluster)]
    #[arg(weakened_by(Change::Removed, "this flag configures no issuer"))]
    oidc_issuer_url: Option<String>,
    /// Audience that OIDC tokens must have.
    #[arg(long, value_name = "ID", scope = Scope::Cluster)]
    oidc_client_id: Option<String>,
    /// CA bundle that verifies the issuer's certificate [default: the host's].
    #[arg(long, value_name = "FILE", scope = Scope::Cluster)]
    oidc_ca_file: Option<PathBuf>,
    /// Claim to use as the username [default: sub].
    #[arg(long, value_name = "CLAIM", scope = Scope::Cluster)]
    oidc_username_claim: Option<String>,
    /// Prefix for usernames; `-` for none.
    #[arg(long, value_name = "PREFIX", scope = Scope::Cluster)]
    oidc_username_prefix: Option<String>,
    /// Claim to use as the user's groups.
    #[arg(long, value_name = "CLAIM", scope = Scope::Cluster)]
    oidc_groups_claim: Option<String>,
    /// Prefix for group names.
    #[arg(long, value_name = "PREFIX", scope = Scope::Cluster)]
    oidc_groups_prefix: Option<String>,
    /// Accepted signing algorithms [default: RS256].
    #[arg(long, value_name = "NAMES", value_delimiter = ',', scope = Scope::Cluster)]
    oidc_signing_algs: Vec<String>,
    /// Claim that tokens must contain, as `key=value`. May be repeated.
    #[arg(long, value_name = "CLAIM", scope = Scope::Cluster)]
    #[arg(weakened_by(Change::LosesAnItem, "tokens need fewer claims"))]
    oidc_required_claim: Vec<String>,
}

/// Parses a duration in Go's notation, such as `2m0s`.
pub fn duration(text: &str) -> Result<Duration, String> {
    coracle_api_meta::duration::parse_setting(text).ok_or_else(|| "not a duration such as 30s or 2m".to_owned())
}

/// A smaller store could not hold the objects that a cluster starts with.
fn store_size(text: &str) -> Result<u64, String> {
    Some(super::kubelet::bytes(text)?).filter(|bytes| *bytes >= 4 << 20).ok_or_else(|| "less than 4Mi".to_owned())
}

impl ApiFlags {
    pub fn options(&self) -> Result<ApiOptions> {
        let own = self.clone();
        let file = |path: Option<PathBuf>| path.as_deref().map(crate::flags::values::absolute).transpose();
        let audit_log_path = match own.audit_log_path {
            Some(path) if path.as_os_str() == "-" => Some(path),
            other => file(other)?,
        };
        Ok(ApiOptions {
            storage: StorageOptions {
                compaction_interval: own.etcd_compaction_interval,
                bytes_max: own.store_size_limit,
                ..own.etcd.options()?
            },
            encryption_provider_config: file(own.encryption_provider_config)?,
            encryption_provider_config_automatic_reload: own.encryption_provider_config_automatic_reload,
            authentication_config: file(own.authentication_config)?,
            authentication_token_webhook_config_file: file(own.authentication_token_webhook_config_file)?,
            authentication_token_webhook_version: own.authentication_token_webhook_version,
            authentication_token_webhook_cache_ttl: own.authentication_token_webhook_cache_ttl,
            token_auth_file: file(own.token_auth_file)?,
            anonymous_auth: own.anonymous_auth,
            api_audiences: own.api_audiences,
            accounts: ServiceAccountOptions {
                key_files: own
                    .accounts
                    .service_account_key_file
                    .into_iter()
                    .map(|path| crate::flags::values::absolute(&path))
                    .collect::<Result<_>>()?,
                signing_key_file: file(own.accounts.service_account_signing_key_file)?,
                issuers: own.accounts.service_account_issuer,
                jwks_uri: own.accounts.service_account_jwks_uri,
                max_token_expiration: own.accounts.service_account_max_token_expiration,
                extend_token_expiration: own.accounts.service_account_extend_token_expiration,
            },
            oidc: OidcOptions {
                issuer_url: own.oidc.oidc_issuer_url,
                client_id: own.oidc.oidc_client_id,
                ca_file: file(own.oidc.oidc_ca_file)?,
                username_claim: own.oidc.oidc_username_claim,
                username_prefix: own.oidc.oidc_username_prefix,
                groups_claim: own.oidc.oidc_groups_claim,
                groups_prefix: own.oidc.oidc_groups_prefix,
                signing_algs: own.oidc.oidc_signing_algs,
                required_claims: own.oidc.oidc_required_claim,
            },
            requestheader_client_ca_file: file(own.requestheader_client_ca_file)?,
            requestheader_allowed_names: own.requestheader_allowed_names,
            requestheader_uid_headers: own.requestheader_uid_headers,
            authorization_config: file(own.authorization_config)?,
            authorization_mode: own.authorization_mode,
            authorization_policy_file: file(own.authorization_policy_file)?,
            authorization_webhook_config_file: file(own.authorization_webhook_config_file)?,
            authorization_webhook_version: own.authorization_webhook_version,
            authorization_webhook_cache_authorized_ttl: own.authorization_webhook_cache_authorized_ttl,
            authorization_webhook_cache_unauthorized_ttl: own.authorization_webhook_cache_unauthorized_ttl,
            audit_policy_file: file(own.audit_policy_file)?,
            audit_log_path,
            audit_log_maxage: own.audit_log_maxage,
            audit_log_maxbackup: own.audit_log_maxbackup,
            audit_log_maxsize: own.audit_log_maxsize,
            audit_log_mode: own.audit_log_mode,
            kubelet_certificate_authority: file(own.kubelet_certificate_authority)?,
            audit_webhook: AuditWebhookOptions {
                config_file: file(own.audit_webhook.audit_webhook_config_file)?,
                mode: own.audit_webhook.audit_webhook_mode,
                initial_backoff: own.audit_webhook.audit_webhook_initial_backoff,
                batch_buffer_size: own.audit_webhook.audit_webhook_batch_buffer_size,
                batch_max_size: own.audit_webhook.audit_webhook_batch_max_size,
                batch_max_wait: own.audit_webhook.audit_webhook_batch_max_wait,
                batch_throttle_enable: own.audit_webhook.audit_webhook_batch_throttle_enable,
                batch_throttle_qps: own.audit_webhook.audit_webhook_batch_throttle_qps,
                batch_throttle_burst: own.audit_webhook.audit_webhook_batch_throttle_burst,
            },
            ..ApiOptions::default()
        })
    }
}
