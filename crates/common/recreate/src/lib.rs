//! Creates a deleted object again, in the form that `coracle-plan-recreate` has decided.
//!
//! With `?recreate=true`, the API server stores the object's status and field managers in the same write, so no controller
//! sees it without them. It allows that only to cluster administrators, and release 0.5.0 ignores the parameter. In both
//! cases, patches follow the creation.

use coracle_api_meta::object::ObjectExt as _;
use coracle_client::{DynamicApi, Error, Patch, PatchParams, Result, WriteParams};
use coracle_json::{Value, json};
use coracle_plan_recreate::owners::{self, MANAGER, Uids};
use coracle_plan_recreate::{has_status, service};
use http::Method;

/// How often an object is read again because a controller has changed it before a patch was written.
const CONFLICTS_MAX: usize = 20;

/// An object that exists again.
#[derive(Debug)]
pub struct Recreated {
    /// As the server has stored it.
    pub object: Value,
    /// How it differs from the original. Each text continues a sentence that begins with the object's name.
    pub losses: Vec<String>,
}

/// Creates an object. Fails with `AlreadyExists` if another has its name.
#[coracle_tasks::boxed]
pub async fn create(api: &DynamicApi, wanted: &Value, is_dry_run: bool) -> Result<Recreated> {
    let is_service = wanted.api_version() == "v1" && wanted.kind() == "Service";
    let mut wanted = wanted.clone();
    let mut losses = Vec::new();

    let object = loop {
        let error = match post(api, &wanted, is_dry_run).await {
            Ok(object) => break object,
            Err(error) => error,
        };
        let released = error.status().filter(|_| is_service).and_then(|it| service::release(&mut wanted, it));
        losses.push(released.ok_or(error)?);
    };

    let created = Recreated { object, losses };
    if is_dry_run { Ok(created) } else { complete(api, created, &wanted).await }
}

/// Makes an object that a controller has just created look like `wanted`, whose `content` is a merge patch.
#[coracle_tasks::boxed]
pub async fn overwrite(api: &DynamicApi, wanted: &Value, content: Value) -> Result<Recreated> {
    let object = patch(api, wanted.name(), "", content).await?;
    complete(api, Recreated { object, losses: Vec::new() }, wanted).await
}

/// Gives an object those owners of `original` that exist by now.
#[coracle_tasks::boxed]
pub async fn set_owners(api: &DynamicApi, original: &Value, uids: &Uids) -> Result<()> {
    let next_patch = |current: &Value| owners::adoption(current, original, uids);
    let current = coracle_json::from_slice(&api.get(original.name()).await?)?;

    let with_owners = update(api, current, &next_patch).await?;
    update(api, with_owners, &next_patch).await.map(drop)
}

async fn post(api: &DynamicApi, object: &Value, is_dry_run: bool) -> Result<Value> {
    let dry_run = if is_dry_run { "&dryRun=All" } else { "" };
    let path = format!("{}?recreate=true&fieldManager={MANAGER}{dry_run}", api.path("", ""));
    let body = object.to_string().into_bytes();

    let response = match api.client().call(Method::POST, &path, "application/json", body.clone()).await {
        // Any other refusal is final: an ordinary creation that passed would show the object without its status.
        Err(error) if refuses_parameter(&error) => api.create(body, &write_params(is_dry_run)).await,
        response => response,
    };
    Ok(coracle_json::from_slice(&response?)?)
}

/// Adds what the server has not taken with the object itself.
async fn complete(api: &DynamicApi, mut created: Recreated, wanted: &Value) -> Result<Recreated> {
    if !has_status(&created.object, wanted) {
        let status = json!({"status": wanted["status"]});
        let patched = match patch(api, wanted.name(), "status", status.clone()).await {
            // Without the subresource, the status is an ordinary field.
            Err(error) if has_code(&error, 404) => patch(api, wanted.name(), "", status).await,
            patched => patched,
        };
        created.record("status", patched)?;
    }

    let patched = update(api, created.object.clone(), &|current| owners::handover(current, wanted)).await;
    created.record("field managers", patched)?;
    Ok(created)
}

impl Recreated {
    fn record(&mut self, part: &str, patched: Result<Value>) -> Result<()> {
        match patched {
            Err(error) if has_code(&error, 403) => self.losses.push(format!("has lost its {part}: {error}")),
            patched => self.object = patched?,
        }
        Ok(())
    }
}

/// Writes the patch that `plan` returns for the newest version, if any.
async fn update(
    api: &DynamicApi,
    mut current: Value,
    plan: &(dyn Fn(&Value) -> Option<Value> + Sync),
) -> Result<Value> {
    let mut conflicts = 0;
    while let Some(changes) = plan(&current) {
        match patch(api, current.name(), "", changes).await {
            Err(error) if error.is_conflict() && conflicts < CONFLICTS_MAX => conflicts += 1,
            patched => return patched,
        }

        current = coracle_json::from_slice(&api.get(current.name()).await?)?;
    }
    Ok(current)
}

async fn patch(api: &DynamicApi, name: &str, subresource: &str, changes: Value) -> Result<Value> {
    let params = PatchParams { write: write_params(false), force: false };
    Ok(coracle_json::from_slice(&api.patch(name, subresource, &Patch::Merge(changes), &params).await?)?)
}

fn write_params(dry_run: bool) -> WriteParams {
    WriteParams { dry_run, field_manager: MANAGER.to_owned(), ..WriteParams::default() }
}

fn has_code(error: &Error, code: u16) -> bool {
    error.status().is_some_and(|status| status.code == code)
}

fn refuses_parameter(error: &Error) -> bool {
    let details = error.status().and_then(|status| status.details.as_ref());
    details.is_some_and(|details| details.causes.iter().any(|cause| cause.field == "recreate"))
}
