//! Converts custom resources to the versions that their field managers used, for tracking field ownership.
//!
//! The merge is synchronous and cannot call a webhook. Instead it records the conversion that it needs; the caller then
//! calls the webhook and repeats the merge until nothing is pending.
//!
//! Source: `k8s.io/apimachinery/pkg/util/managedfields/internal/versionconverter.go`.

use std::sync::{Mutex, MutexGuard, PoisonError};

use coracle_api_merge as merge;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};

use super::resources::{Custom, Resource};
use super::{Storage, conversion};

/// Limit on the conversions for one merge. Each version that managers used takes a few.
const CONVERSIONS_MAX: usize = 64;

/// The completed and pending webhook conversions of one merge.
#[derive(Default)]
pub(crate) struct Conversions(Mutex<State>);

#[derive(Default)]
struct State {
    /// The source object, the target version and the result of each conversion.
    converted: Vec<(Value, usize, Value)>,
    /// The first missing conversion. Later ones may depend on it, so they are not recorded.
    pending: Option<(Value, usize)>,
}

impl Conversions {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn find(&self, object: &Value, to: usize) -> Option<Value> {
        let mut state = self.state();
        let found = state.converted.iter().find(|(candidate, version, _)| *version == to && candidate == object);
        let found = found.map(|(_, _, converted)| converted.clone());
        if found.is_none() && state.pending.is_none() {
            state.pending = Some((object.clone(), to));
        }
        found
    }

    /// Performs the pending conversion, if any. Returns true if the merge must be repeated.
    pub(crate) async fn resolve_pending(&self, storage: &Storage, resource: &Resource) -> Result<bool, Status> {
        let pending = self.state().pending.take();
        let (Some((object, to)), Some(custom)) = (pending, &resource.custom) else { return Ok(false) };
        if self.state().converted.len() >= CONVERSIONS_MAX {
            return Err(Status::internal("the managers of the object wrote it in too many versions"));
        }
        let converted = Box::pin(conversion::call_webhook(storage, &custom.crd, to, vec![object.clone()])).await?;
        let converted = converted.into_iter().next().ok_or_else(|| Status::internal("a conversion gave nothing"))?;
        self.state().converted.push((object, to, converted));
        Ok(true)
    }
}

/// Converts custom resources between the versions of their CRD.
pub(super) struct CrdVersions<'r> {
    pub custom: &'r Custom,
    pub conversions: &'r Conversions,
}

impl merge::VersionConverter for CrdVersions<'_> {
    fn convert(&self, object: &Value, api_version: &str) -> Option<merge::Converted<'_>> {
        let crd = &self.custom.crd;
        let index = crd.versions.iter().position(|candidate| candidate.api_version == api_version)?;
        let compiled = crd.compiled(index)?;
        // The empty object before creation has no version.
        let needs_webhook = crd.webhook.is_some() && !["", api_version].contains(&object.api_version());
        let object = if needs_webhook {
            self.conversions.find(object, index)?
        } else {
            let mut object = object.clone();
            conversion::set_api_version(crd, index, &mut object);
            object
        };
        Some(merge::Converted { object, schemas: compiled.schemas.as_ref(), ty: Some(compiled.root) })
    }
}
