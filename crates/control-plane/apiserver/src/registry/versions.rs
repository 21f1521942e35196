//! Custom resources in the versions that their managers wrote them in, for the question of who owns what.
//!
//! Merging is a pure function and cannot wait for a webhook. So what it wants to see at another version is noted; the webhook is
//! asked, and the merge is made again, until it wants nothing more.
//! Source: `k8s.io/apimachinery/pkg/util/managedfields/internal/versionconverter.go`.

use std::sync::{Mutex, MutexGuard, PoisonError};

use coracle_api_merge as merge;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};

use super::conversion;
use super::resources::{Custom, Resource};
use crate::server::Server;

/// Conversions for one merge. Each version that managers wrote in takes a few.
const CONVERSIONS_MAX: usize = 64;

/// What a webhook converted for one merge, and what the merge waits for.
#[derive(Default)]
pub(crate) struct Conversions(Mutex<Known>);

#[derive(Default)]
struct Known {
    /// Objects, versions of the definition, and what the objects are there.
    converted: Vec<(Value, usize, Value)>,
    /// The first that was not known. What comes after it may follow from it, and is not worth asking for.
    wanted: Option<(Value, usize)>,
}

impl Conversions {
    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn find(&self, object: &Value, to: usize) -> Option<Value> {
        let mut known = self.known();
        let found = known.converted.iter().find(|(own, version, _)| *version == to && own == object);
        let found = found.map(|(_, _, converted)| converted.clone());
        if found.is_none() && known.wanted.is_none() {
            known.wanted = Some((object.clone(), to));
        }
        found
    }

    /// Has converted what the last merge waited for. True when there was something: the merge is to be made again.
    pub(crate) async fn ask(&self, server: &Server, resource: &Resource) -> Result<bool, Status> {
        let wanted = self.known().wanted.take();
        let (Some((object, to)), Some(custom)) = (wanted, &resource.custom) else { return Ok(false) };
        if self.known().converted.len() >= CONVERSIONS_MAX {
            return Err(Status::internal("the managers of the object wrote it in too many versions"));
        }
        let converted = Box::pin(conversion::ask(server, &custom.definition, to, vec![object.clone()])).await?;
        let converted = converted.into_iter().next().ok_or_else(|| Status::internal("a conversion gave nothing"))?;
        self.known().converted.push((object, to, converted));
        Ok(true)
    }
}

/// Custom resources at the other versions of their definition.
pub(super) struct OfDefinition<'r> {
    pub custom: &'r Custom,
    pub conversions: &'r Conversions,
}

impl merge::Versions for OfDefinition<'_> {
    fn convert(&self, object: &Value, api_version: &str) -> Option<merge::Converted<'_>> {
        let definition = &self.custom.definition;
        let wanted = definition.versions.iter().position(|own| own.api_version == api_version)?;
        let compiled = definition.compiled(wanted)?;
        // Before its creation, an object is of no version.
        let needs_webhook = definition.webhook.is_some() && !["", api_version].contains(&object.api_version());
        let object = if needs_webhook {
            self.conversions.find(object, wanted)?
        } else {
            let mut object = object.clone();
            conversion::rename(definition, wanted, &mut object);
            object
        };
        Some(merge::Converted { object, schemas: compiled.schemas.as_ref(), ty: Some(compiled.root) })
    }
}
