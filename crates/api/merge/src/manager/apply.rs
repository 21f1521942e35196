//! Server-side apply.

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;
use coracle_api_schema::Type;

use super::conflict::{ApplyError, ConflictingFields};
use super::entries::{self, Entry, Managed, ManagerId, Operation};
use super::updater::without_meta;
use super::{FieldManager, last_applied, without_managed, write_managed};
use crate::fields::FieldSet;
use crate::typed::{Form, fields_of, merge, validate};
use crate::values;

/// The manager of fields that existed before the first apply.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";
/// The manager that takes over from client-side apply.
const KUBECTL: &str = "kubectl";

impl FieldManager<'_> {
    /// Applies a configuration. Returns the live object merged with `applied`, without the fields that `manager` no
    /// longer applies and no other manager owns, and with updated `metadata.managedFields`. `live` is `None` on create.
    /// The caller then runs defaulting, admission and validation.
    ///
    /// # Errors
    /// [`ApplyError::Conflicts`] if other managers own fields that would change and `force` is not set.
    /// [`ApplyError::BadRequest`] if the configuration has another kind or version, or has `managedFields`.
    /// [`ApplyError::Failed`] if it does not match the schema or has duplicate keys in an associative list, or if the
    /// live entries cannot be decoded.
    pub fn apply(
        &self,
        live: Option<&Value>,
        applied: &Value,
        manager: &str,
        force: bool,
    ) -> Result<Value, ApplyError> {
        self.check_applied(applied)?;
        let live_entries = live.and_then(|live| live.at(&["metadata", "managedFields"]));
        let mut managed = entries::decode_stored(live_entries)
            .map_err(|error| ApplyError::Failed(format!("failed to decode managed fields: {error}")))?;
        let live = without_managed(live);
        if managed.is_empty() {
            self.update_managed(None, &live, &mut managed, BEFORE_FIRST_APPLY);
        }
        let config = self.applied_fields(applied)?;
        let attempt = Attempt { live: &live, applied, config: &config, id: self.id(manager, Operation::Apply) };
        let mut object = match self.attempt(&attempt, &mut managed, force) {
            Ok(object) => object,
            Err(conflicting) => {
                let rest = self.remove_client_side_conflicts(&live, manager, conflicting);
                if !rest.is_empty() {
                    return Err(ApplyError::conflicts(rest));
                }
                self.attempt(&attempt, &mut managed, true).map_err(ApplyError::conflicts)?
            }
        };
        if manager == KUBECTL && last_applied::of(&object).is_some() {
            last_applied::set(&mut object, applied);
        }
        write_managed(&mut object, &managed);
        Ok(object)
    }

    fn check_applied(&self, applied: &Value) -> Result<(), ApplyError> {
        let gvk = applied.gvk();
        if gvk.as_ref() != Some(self.gvk) {
            let text = Self::format_gvk(applied);
            return Err(ApplyError::BadRequest(format!("invalid object type: {text}")));
        }
        if applied.at(&["metadata", "managedFields"]).is_some_and(Value::is_array) {
            return Err(ApplyError::BadRequest("metadata.managedFields must be nil".to_owned()));
        }
        Ok(())
    }

    fn applied_fields(&self, applied: &Value) -> Result<FieldSet, ApplyError> {
        let types = self.types();
        let shape = self.shape();
        validate(types, shape, applied).map_err(|error| {
            ApplyError::Failed(format!("failed to create typed patch object ({}): {error}", Self::describe(applied)))
        })?;
        Ok(self.filter.apply(fields_of(types, shape, applied)))
    }

    /// Modifies `managed` only if there is no conflict.
    fn attempt(&self, attempt: &Attempt<'_>, managed: &mut Managed, force: bool) -> Result<Value, ConflictingFields> {
        let updater = self.updater();
        let mut sets = managed.clone();
        updater.reconcile(&mut sets);
        let merged = merge(self.types(), self.shape(), attempt.live, attempt.applied);
        let mut last = sets.remove(&attempt.id);
        last.iter_mut().for_each(|last| updater.read(last));
        let time = last.as_ref().and_then(|last| last.time.clone());
        sets.insert(attempt.id.clone(), Entry { time, ..updater.entry(attempt.config.clone()) });
        // In the common case no field was dropped, and pruning is skipped.
        let dropped =
            |last: &&Entry| last.api_version != updater.api_version || !last.set.difference(attempt.config).is_empty();
        let object = match last.as_ref().filter(dropped) {
            Some(last) => {
                sets.values_mut().for_each(|entry| updater.read(entry));
                let mut pruned = updater.prune(merged, &sets, last);
                self.keep_applied_empties(&mut pruned, attempt.applied);
                pruned
            }
            None => merged,
        };
        let is_changed = !values::equal(attempt.live, &object);
        if is_changed || sets.values().any(|entry| entry.api_version != updater.api_version) {
            updater.take_changed(attempt.live, (&object, Form::Plain), &mut sets, Some(&attempt.id), force)?;
        }
        if let Some(entry) = sets.get_mut(&attempt.id) {
            entry.set = without_meta(std::mem::take(&mut entry.set).into_set()).into();
            if is_changed {
                entry.time = Some(self.time.to_owned());
            }
        }
        sets.retain(|_, entry| !entry.set.is_empty());
        *managed = sets;
        Ok(object)
    }

    /// Pruning makes an emptied object null. In a custom resource, where upstream then fails validation, one that was
    /// applied as `{}` stays.
    fn keep_applied_empties(&self, pruned: &mut Value, applied: &Value) {
        if self.ty.is_some_and(|ty| matches!(self.schemas.get(ty), Type::Struct(root) if !root.name.is_empty())) {
            return;
        }
        let applied_again = merge(self.types(), self.shape(), pruned, applied);
        fill_nulls(pruned, &applied_again);
    }

    /// Removes the conflicts on fields that still have their client-side applied value, which `kubectl` may take over.
    fn remove_client_side_conflicts(
        &self,
        live: &Value,
        manager: &str,
        conflicting: ConflictingFields,
    ) -> ConflictingFields {
        if manager != KUBECTL {
            return conflicting;
        }
        let api_version = self.gvk.api_version();
        match last_applied::unchanged_fields(self.types(), self.shape(), &api_version, live) {
            Some(allowed) => {
                let rest = conflicting.into_iter().map(|(id, fields)| (id, fields.difference(&allowed)));
                rest.filter(|(_, fields)| !fields.is_empty()).collect()
            }
            None => conflicting,
        }
    }
}

/// Replaces each null in `value` with what `from` has at its place.
fn fill_nulls(value: &mut Value, from: &Value) {
    match value {
        Value::Null => *value = from.clone(),
        Value::Object(fields) => fields.into_iter().for_each(|(key, field)| fill_nulls(field, &from[key.as_str()])),
        Value::Array(items) => {
            items.iter_mut().zip(from.as_array().into_iter().flatten()).for_each(|(item, from)| fill_nulls(item, from));
        }
        _ => {}
    }
}

struct Attempt<'v> {
    live: &'v Value,
    applied: &'v Value,
    /// The fields of `applied`.
    config: &'v FieldSet,
    id: ManagerId,
}
