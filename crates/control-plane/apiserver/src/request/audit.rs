//! What a request collects for its audit events.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use coracle_api_access::Attributes;
use coracle_api_meta::{ObjectExt, Status, Value};

use crate::config::access::{AuditPolicy, Level, Stage};

/// Limit on the annotations of one event.
const ANNOTATIONS_MAX: usize = 256;

/// `objectRef` fields that come from the request body when the path lacks them.
const OBJECT_FIELDS: [&str; 4] = ["namespace", "name", "uid", "resourceVersion"];

/// The audit level of one request and the data collected for its events.
#[derive(Default)]
pub(crate) struct AuditContext {
    pub level: Level,
    pub omitted: Vec<Stage>,
    omit_managed_fields: bool,
    data: Mutex<EventData>,
}

#[derive(Default)]
pub(crate) struct EventData {
    pub annotations: BTreeMap<String, String>,
    /// The values of `OBJECT_FIELDS` in the request body.
    pub object: Option<[String; 4]>,
    pub request: Option<Value>,
    pub response: Option<Value>,
    /// The Status returned by a failed request or a deletion.
    pub status: Option<Status>,
    pub panicked: bool,
}

impl AuditContext {
    pub(crate) fn of(policy: &AuditPolicy, attributes: &Attributes<'_>) -> Self {
        let decision = policy.evaluate(attributes);
        let all = [Stage::RequestReceived, Stage::ResponseStarted, Stage::ResponseComplete, Stage::Panic];
        Self {
            level: decision.level,
            omitted: all.into_iter().filter(|stage| decision.omits(*stage)).collect(),
            omit_managed_fields: decision.omit_managed_fields,
            data: Mutex::default(),
        }
    }

    pub(crate) fn data(&self) -> std::sync::MutexGuard<'_, EventData> {
        self.data.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn annotate(&self, key: &str, value: &str) {
        if self.level == Level::None {
            return;
        }
        let annotations = &mut self.data().annotations;
        if annotations.len() < ANNOTATIONS_MAX {
            // The first value wins.
            annotations.entry(key.to_owned()).or_insert_with(|| value.to_owned());
        }
    }

    /// Returns whether request bodies are logged, and so whether annotations may contain parts of objects.
    pub(crate) fn logs_requests(&self) -> bool {
        self.level >= Level::Request
    }

    /// Records the decoded request body.
    pub(crate) fn request(&self, object: &Value) {
        if self.level == Level::None {
            return;
        }
        let mut data = self.data();
        data.object.get_or_insert_with(|| OBJECT_FIELDS.map(|field| object.meta_str(field).to_owned()));
        if self.logs_requests() {
            data.request.get_or_insert_with(|| self.filter(object.clone()));
        }
    }

    /// Records a raw JSON request body, such as a patch.
    pub(crate) fn request_bytes(&self, body: &[u8]) {
        if self.logs_requests()
            && let Ok(value) = coracle_json::from_slice(body)
        {
            self.data().request.get_or_insert_with(|| self.filter(value));
        }
    }

    pub(crate) fn logs_responses(&self) -> bool {
        self.level >= Level::RequestResponse
    }

    /// Records the JSON response body.
    pub(crate) fn response(&self, body: &[u8]) {
        if !self.logs_responses() {
            return;
        }
        if let Ok(value) = coracle_json::from_slice(body) {
            let filtered = self.filter(value);
            self.data().response.get_or_insert(filtered);
        }
    }

    /// Records a Status response.
    pub(crate) fn status(&self, status: &Status) {
        self.data().status = Some(status.clone());
    }

    pub(crate) fn panicked(&self) {
        self.data().panicked = true;
    }

    fn filter(&self, mut value: Value) -> Value {
        if self.omit_managed_fields {
            let strip = |object: &mut Value| {
                if let Some(meta) = object.get_mut("metadata").and_then(Value::as_object_mut) {
                    meta.shift_remove("managedFields");
                }
            };
            strip(&mut value);
            for item in value.get_mut("items").and_then(Value::as_array_mut).into_iter().flatten() {
                strip(item);
            }
        }
        value
    }
}
