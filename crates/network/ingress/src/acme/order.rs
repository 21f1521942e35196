//! The exchange with the CA.

use std::time::Duration;

use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, ChallengeType, Identifier, NewAccount, NewOrder, Order,
    OrderStatus, RetryPolicy,
};

use super::challenges::{self, Challenges};
use super::secret::Target;
use super::state::Stored;
use super::transport::Transport;
use super::{Config, Error};

const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(Duration::from_secs(120));

/// Registers the account if there is none, and stores it.
pub(super) async fn account(config: &Config, stored: &mut Stored, transport: &Transport) -> Result<Account, Error> {
    let builder = Account::builder_with_http(Box::new(transport.clone()));
    let contact = format!("mailto:{}", config.email);
    let contact = [contact.as_str()];

    let account = if let Some(text) = &stored.state.account {
        let account = builder.from_credentials(coracle_json::from_str(text).map_err(|_| Error::State)?).await?;
        if stored.state.email == config.email {
            return Ok(account);
        }
        account.update_contacts(&contact).await?;
        account
    } else {
        let new = NewAccount { contact: &contact, terms_of_service_agreed: true, only_return_existing: false };
        let (account, credentials) = builder.create(&new, config.server.clone(), None).await?;
        stored.state.account = Some(coracle_json::to_string(&credentials).map_err(|_| Error::State)?);
        account
    };
    stored.state.email.clone_from(&config.email);
    stored.write().await?;
    Ok(account)
}

/// Returns a chain and its new key, in PEM. It succeeds the certificate that is `replaced`.
pub(super) async fn certificate(
    account: &Account,
    target: &Target<'_>,
    replaced: Option<CertificateIdentifier<'_>>,
    addresses: &[String],
) -> Result<(String, String), Error> {
    let identifiers = Vec::from_iter(target.wanted.hosts.iter().cloned().map(Identifier::Dns));
    let mut order = place(account, &identifiers, replaced).await?;

    let pending = pending_challenges(&mut order, false).await?;
    challenges::publish(target.client, &pending).await?;
    challenges::wait_until_served(&pending, addresses).await;
    pending_challenges(&mut order, true).await?;

    let status = order.poll_ready(&POLLING).await;
    if !matches!(status, Ok(OrderStatus::Ready)) {
        check_authorizations(&mut order).await?;
    }
    status?;
    let key = order.finalize().await?;
    Ok((order.poll_certificate(&POLLING).await?, key))
}

pub(super) fn is_account_gone(error: &Error) -> bool {
    matches!(error, Error::Acme(error) if has_type(error, "accountDoesNotExist"))
}

/// A CA may not know `replaces`, or reject it because that certificate has a successor already or is of another account.
/// The order is then placed without it. Source: RFC 9773, section 5.
async fn place(
    account: &Account,
    identifiers: &[Identifier],
    replaced: Option<CertificateIdentifier<'_>>,
) -> Result<Order, Error> {
    if let Some(id) = replaced {
        match account.new_order(&NewOrder::new(identifiers).replaces(id)).await {
            Err(error) if !has_type(&error, "rateLimited") => tracing::debug!(%error, "ordering without `replaces`"),
            result => return Ok(result?),
        }
    }
    Ok(account.new_order(&NewOrder::new(identifiers)).await?)
}

fn has_type(error: &instant_acme::Error, name: &str) -> bool {
    let instant_acme::Error::Api(problem) = error else { return false };
    problem.r#type.as_deref().and_then(|it| it.strip_prefix("urn:ietf:params:acme:error:")) == Some(name)
}

/// With `are_served`, it also asks the CA to validate them.
async fn pending_challenges(order: &mut Order, are_served: bool) -> Result<Challenges, Error> {
    let mut pending = Challenges::new();
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        if authorization.status != AuthorizationStatus::Pending {
            continue;
        }

        let mut challenge =
            authorization.challenge(ChallengeType::Http01).ok_or(instant_acme::Error::Unsupported("HTTP-01"))?;
        pending.insert(challenge.identifier().to_string(), challenge.key_authorization().as_str().to_owned());
        if are_served {
            challenge.set_ready().await?;
        }
    }
    Ok(pending)
}

/// Fails with the CA's reason for the first name that it could not validate.
async fn check_authorizations(order: &mut Order) -> Result<(), Error> {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        let state = authorization.refresh().await?;
        if let Some(problem) = state.challenges.iter().find_map(|challenge| challenge.error.as_ref()) {
            let why = problem.detail.clone().unwrap_or_else(|| problem.to_string());
            return Err(Error::Validation { host: state.identifier().to_string(), why });
        }
    }
    Ok(())
}
