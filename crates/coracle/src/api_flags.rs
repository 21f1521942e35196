//! Flags of the API server, under upstream's names.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use coracle_supervisor::{ApiOptions, AuditWebhookOptions, OidcOptions, ServiceAccountOptions};

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "API server")]
pub struct ApiFlags {
    /// Which resources are encrypted on disk, and how (EncryptionConfiguration). Read again when it changes. Without
    /// it, secrets are encrypted with a key of the cluster's own.
    #[arg(long, value_name = "FILE")]
    encryption_provider_config: Option<PathBuf>,
    /// Whether it is read again when it changes [default: true].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    encryption_provider_config_automatic_reload: Option<bool>,
    /// Issuers of tokens and limits of anonymous requests (AuthenticationConfiguration). Read again when it changes.
    #[arg(long, value_name = "FILE")]
    authentication_config: Option<PathBuf>,
    /// Kubeconfig of a server that knows tokens (TokenReview).
    #[arg(long, value_name = "FILE")]
    authentication_token_webhook_config_file: Option<PathBuf>,
    /// Version of the reviews that it gets [default: v1beta1].
    #[arg(long, value_name = "VERSION", value_parser = ["v1", "v1beta1"])]
    authentication_token_webhook_version: Option<String>,
    /// How long its answers hold [default: 2m].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    authentication_token_webhook_cache_ttl: Option<Duration>,
    /// File of lines `token,user,uid,"group1,group2"`.
    #[arg(long, value_name = "FILE")]
    token_auth_file: Option<PathBuf>,
    /// Whether requests without credentials are let in as system:anonymous [default: true].
    #[arg(long, value_name = "BOOL")]
    anonymous_auth: Option<bool>,
    /// Audiences of tokens for this API [default: the issuer of service account tokens].
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    api_audiences: Vec<String>,
    #[command(flatten)]
    accounts: AccountFlags,
    #[command(flatten)]
    oidc: OidcFlags,
    /// Authorities of a proxy that vouches for users [default: the cluster's own front proxy].
    #[arg(long, value_name = "FILE")]
    requestheader_client_ca_file: Option<PathBuf>,
    /// Common names of that proxy's certificate; any when none is given.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    requestheader_allowed_names: Vec<String>,
    /// Who is asked whether requests are allowed (AuthorizationConfiguration). Read again when it changes.
    #[arg(long, value_name = "FILE")]
    authorization_config: Option<PathBuf>,
    /// The same in short: Node, RBAC, Webhook, AlwaysAllow, AlwaysDeny [default: Node,RBAC].
    #[arg(long, value_name = "MODES", value_delimiter = ',')]
    authorization_mode: Vec<String>,
    /// Kubeconfig of the server that mode Webhook asks (SubjectAccessReview).
    #[arg(long, value_name = "FILE")]
    authorization_webhook_config_file: Option<PathBuf>,
    /// Version of the reviews that it gets [default: v1beta1].
    #[arg(long, value_name = "VERSION", value_parser = ["v1", "v1beta1"])]
    authorization_webhook_version: Option<String>,
    /// How long its permissions hold [default: 5m].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    authorization_webhook_cache_authorized_ttl: Option<Duration>,
    /// How long its refusals hold [default: 30s].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    authorization_webhook_cache_unauthorized_ttl: Option<Duration>,
    /// Which requests are written down, and how much of them (Policy) [default: who did what, without contents].
    #[arg(long, value_name = "FILE")]
    audit_policy_file: Option<PathBuf>,
    /// Where they are written; `-` is standard output [default: audit/audit.log in the data folder].
    #[arg(long, value_name = "FILE")]
    audit_log_path: Option<PathBuf>,
    /// Days that rotated files are kept.
    #[arg(long, value_name = "DAYS")]
    audit_log_maxage: Option<u32>,
    /// Rotated files that are kept; 0 for all [default: 2].
    #[arg(long, value_name = "COUNT")]
    audit_log_maxbackup: Option<usize>,
    /// Megabytes of one file; 0 for no rotation [default: 10].
    #[arg(long, value_name = "MEGABYTES")]
    audit_log_maxsize: Option<u64>,
    /// Authorities of other nodes' kubelets [default: their certificates are not verified].
    #[arg(long, value_name = "FILE")]
    kubelet_certificate_authority: Option<PathBuf>,
    #[command(flatten)]
    audit_webhook: AuditWebhookFlags,
}

#[derive(Debug, Clone, Args)]
struct AuditWebhookFlags {
    /// Kubeconfig of a server that is told of audit events.
    #[arg(long, value_name = "FILE")]
    audit_webhook_config_file: Option<PathBuf>,
    /// When it is told: many events at once, or before the client gets its answer [default: batch].
    #[arg(long, value_name = "MODE", value_parser = ["batch", "blocking", "blocking-strict"])]
    audit_webhook_mode: Option<String>,
    /// Pause before a failed call is made again; later ones are longer [default: 10s].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    audit_webhook_initial_backoff: Option<Duration>,
    /// Events that may wait [default: 10000].
    #[arg(long, value_name = "COUNT")]
    audit_webhook_batch_buffer_size: Option<usize>,
    /// Events of one call [default: 400].
    #[arg(long, value_name = "COUNT")]
    audit_webhook_batch_max_size: Option<usize>,
    /// How long events wait for more [default: 30s].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    audit_webhook_batch_max_wait: Option<Duration>,
    /// Whether calls are limited [default: true].
    #[arg(long, value_name = "BOOL")]
    audit_webhook_batch_throttle_enable: Option<bool>,
    /// Calls per second [default: 10].
    #[arg(long, value_name = "RATE")]
    audit_webhook_batch_throttle_qps: Option<f64>,
    /// Calls at once after a pause [default: 15].
    #[arg(long, value_name = "COUNT")]
    audit_webhook_batch_throttle_burst: Option<u32>,
}

#[derive(Debug, Clone, Args)]
struct AccountFlags {
    /// Keys whose service account tokens are believed beside those of the signing key: public or private ones, or
    /// certificates; may be given again.
    #[arg(long, value_name = "FILE")]
    service_account_key_file: Vec<PathBuf>,
    /// Private key that service account tokens are signed with [default: the cluster's own].
    #[arg(long, value_name = "FILE")]
    service_account_signing_key_file: Option<PathBuf>,
    /// Issuer of service account tokens; may be given again, then the first one issues and all are believed.
    #[arg(long, value_name = "URL")]
    service_account_issuer: Vec<String>,
    /// Where clients find the keys, when it is not here.
    #[arg(long, value_name = "URL")]
    service_account_jwks_uri: Option<String>,
    /// How long service account tokens may live.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    service_account_max_token_expiration: Option<Duration>,
    /// Whether tokens in pods live longer than they say, with a note of late use [default: true].
    #[arg(long, value_name = "BOOL")]
    service_account_extend_token_expiration: Option<bool>,
}

#[derive(Debug, Clone, Args)]
struct OidcFlags {
    /// An issuer of tokens, in short for --authentication-config.
    #[arg(long, value_name = "URL")]
    oidc_issuer_url: Option<String>,
    /// Audience that its tokens must have.
    #[arg(long, value_name = "ID")]
    oidc_client_id: Option<String>,
    /// Authorities of the issuer's certificate [default: the host's].
    #[arg(long, value_name = "FILE")]
    oidc_ca_file: Option<PathBuf>,
    /// Claim that names the user [default: sub].
    #[arg(long, value_name = "CLAIM")]
    oidc_username_claim: Option<String>,
    /// Put before user names; `-` for none.
    #[arg(long, value_name = "PREFIX")]
    oidc_username_prefix: Option<String>,
    /// Claim that names the groups.
    #[arg(long, value_name = "CLAIM")]
    oidc_groups_claim: Option<String>,
    /// Put before names of groups.
    #[arg(long, value_name = "PREFIX")]
    oidc_groups_prefix: Option<String>,
    /// Algorithms that tokens may be signed with [default: RS256].
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    oidc_signing_algs: Vec<String>,
    /// `key=value` that tokens must claim; may be given again.
    #[arg(long, value_name = "CLAIM")]
    oidc_required_claim: Vec<String>,
}

/// Go's notation: `2m0s`.
pub fn duration(text: &str) -> Result<Duration, String> {
    coracle_api_meta::duration::parse_setting(text).ok_or_else(|| "not a duration such as 30s or 2m".to_owned())
}

impl ApiFlags {
    pub fn options(&self) -> Result<ApiOptions> {
        let own = self.clone();
        let file = |path: Option<PathBuf>| path.as_deref().map(crate::up::absolute).transpose();
        let audit_log_path = match own.audit_log_path {
            Some(path) if path.as_os_str() == "-" => Some(path),
            other => file(other)?,
        };
        Ok(ApiOptions {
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
                    .map(|path| crate::up::absolute(&path))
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
            authorization_config: file(own.authorization_config)?,
            authorization_mode: own.authorization_mode,
            authorization_webhook_config_file: file(own.authorization_webhook_config_file)?,
            authorization_webhook_version: own.authorization_webhook_version,
            authorization_webhook_cache_authorized_ttl: own.authorization_webhook_cache_authorized_ttl,
            authorization_webhook_cache_unauthorized_ttl: own.authorization_webhook_cache_unauthorized_ttl,
            audit_policy_file: file(own.audit_policy_file)?,
            audit_log_path,
            audit_log_maxage: own.audit_log_maxage,
            audit_log_maxbackup: own.audit_log_maxbackup,
            audit_log_maxsize: own.audit_log_maxsize,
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
