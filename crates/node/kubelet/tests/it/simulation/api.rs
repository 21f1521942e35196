//! The simulated API server. It validates a pod's status with the real rules, and its watches are late.

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use coracle_api_meta::{Gvk, ObjectExt as _};
use coracle_client::{Body, BoxError, Transport, TransportError, full_body};
use coracle_json::{Value, json};
use http::{Request, Response};
use http_body_util::{BodyExt as _, StreamBody};
use tokio::sync::watch;
use tokio::time::sleep;

use super::story::Reach;
use super::world::{Shared, World};
use super::{Sabotage, rules};

const REQUEST_TIME: Duration = Duration::from_millis(20);
const WATCH_DELAY: Duration = Duration::from_millis(300);
const TOKEN_SECONDS: i64 = 60;

/// The events of a watch, with their resource versions.
type History = watch::Sender<Vec<(u64, Bytes)>>;
/// A response's object, or its error code.
type Outcome = Result<Value, u16>;

pub struct Api {
    reach: watch::Sender<Reach>,
    version: u64,
    /// By `pods`, or by the name of a ConfigMap.
    histories: BTreeMap<String, History>,
}

impl Default for Api {
    fn default() -> Self {
        Self { reach: watch::Sender::new(Reach::Up), version: 1, histories: BTreeMap::new() }
    }
}

impl Api {
    pub fn reach(&self) -> Reach {
        *self.reach.borrow()
    }

    pub fn set_reach(&self, reach: Reach) {
        self.reach.send_replace(reach);
    }

    pub fn set_config_map(&mut self, name: &str, exists: bool) {
        self.announce(name, if exists { "ADDED" } else { "DELETED" }, &mut config_map(name));
    }

    fn announce(&mut self, key: &str, kind: &str, object: &mut Value) {
        self.version += 1;
        object["metadata"]["resourceVersion"] = json!(self.version.to_string());
        let line = format!("{{\"type\":\"{kind}\",\"object\":{object}}}\n");
        self.histories.entry(key.to_owned()).or_default().send_modify(|all| all.push((self.version, line.into())));
    }

    fn watch(&mut self, key: &str, since: u64) -> Body {
        let state = (self.histories.entry(key.to_owned()).or_default().subscribe(), self.reach.subscribe(), since);
        let frames = futures::stream::unfold(state, async |(mut history, mut reach, since)| {
            let is_new = |(version, _): &&(u64, Bytes)| *version > since;
            let all = history.wait_for(|all| all.last().filter(is_new).is_some()).await.ok()?.clone();
            sleep(WATCH_DELAY).await;
            reach.wait_for(|reach| *reach == Reach::Up).await.ok()?;

            let lines = Vec::from_iter(all.iter().filter(is_new).map(|(_, line)| &line[..])).concat();
            Some((Ok::<_, BoxError>(hyper::body::Frame::data(Bytes::from(lines))), (history, reach, all.last()?.0)))
        });
        StreamBody::new(frames).boxed_unsync()
    }
}

impl World {
    pub fn store(&mut self, name: &str, mut object: Value) {
        let kind = if self.life(name).object.is_null() { "ADDED" } else { "MODIFIED" };
        self.api.announce("pods", kind, &mut object);
        self.life(name).object = object;
    }

    pub fn delete(&mut self, name: &str, grace_seconds: i64) {
        let mut object = self.life(name).object.clone();
        let earlier = object["metadata"]["deletionGracePeriodSeconds"].as_i64();
        if object.is_null() || earlier.is_some_and(|earlier| earlier <= grace_seconds) {
            return;
        }

        self.life(name).facts.is_deleted = true;
        if grace_seconds == 0 && object["metadata"]["finalizers"].items().is_empty() {
            self.api.announce("pods", "DELETED", &mut object);
            self.life(name).object = Value::Null;
            return;
        }
        object["metadata"]["deletionTimestamp"] = json!("2030-01-01T00:00:00Z");
        object["metadata"]["deletionGracePeriodSeconds"] = json!(grace_seconds);
        self.store(name, object);
    }

    fn respond(&mut self, method: &str, path: &[&str], selected: &str, body: &[u8]) -> Outcome {
        let version = self.api.version.to_string();
        let list = |items: Vec<Value>| Ok(json!({"metadata": {"resourceVersion": version}, "items": items}));
        let has_sources = |name: &str| self.pods.get(name).is_some_and(|life| !life.facts.has_lost_sources);
        match (method, path) {
            ("GET", ["pods"]) => {
                list(self.pods.values().map(|it| it.object.clone()).filter(Value::is_object).collect())
            }
            ("GET", ["configmaps"]) => list(Vec::from_iter(has_sources(selected).then(|| config_map(selected)))),
            ("GET", [_]) => list(Vec::new()),
            ("GET", ["persistentvolumeclaims", name]) if has_sources(name) => Ok(json!({
                "metadata": {"name": name, "uid": name}, "spec": {"volumeName": name}, "status": {"phase": "Bound"}})),
            ("GET", ["persistentvolumes", name]) => Ok(json!({
                "metadata": {"name": name}, "spec": {"claimRef": {"uid": name}, "hostPath": {"path": format!("/{name}")}}})),
            ("POST", ["serviceaccounts", _, "token"]) => {
                let request: Value = coracle_json::from_slice(body).expect("JSON");
                let token = json!({"spec": {"expirationSeconds": TOKEN_SECONDS}, "status": {"token": "token"}});
                request["spec"]["boundObjectRef"]["name"].as_str().is_some_and(has_sources).then_some(token).ok_or(404)
            }
            (_, ["pods", name, ..]) if self.pods[*name].object.is_null() => Err(404),
            ("GET", ["pods", name]) => Ok(self.life(name).object.clone()),
            ("PATCH", ["pods", name, "status"]) => self.patch_status(name, body),
            ("DELETE", ["pods", name]) => {
                let now = self.now();
                let life = self.life(name);
                life.note(now, "the kubelet deletes the pod".to_owned());
                life.judge(now, rules::may_delete(life));
                let object = life.object.clone();
                self.delete(name, 0);
                Ok(object)
            }
            _ => Err(404),
        }
    }

    fn patch_status(&mut self, name: &str, body: &[u8]) -> Outcome {
        let now = self.now();
        let is_blind = self.sabotage == Some(Sabotage::WriteBlindly);
        let life = self.life(name);
        let patch: Value = coracle_json::from_slice(body).expect("JSON");
        let version = &patch["metadata"]["resourceVersion"];
        if life.facts.is_refused {
            return Err(403);
        }
        if version.is_string() && *version != life.object["metadata"]["resourceVersion"] && !is_blind {
            return Err(409);
        }

        let mut object = life.object.clone();
        merge(&mut object["status"], &patch["status"]);
        life.note(now, format!("the kubelet writes {}", summary(&object)));
        let errors =
            coracle_api_rules::strategy(&Gvk::new("", "v1", "Pod")).validate_status_update(&object, &life.object);
        life.judge(now, rules::require(errors.is_empty(), || format!("the API server accepts the status: {errors:?}")));
        life.judge(now, rules::may_write(life, &object));

        let is_lost = std::mem::take(&mut life.facts.loses_response);
        self.store(name, object);
        if is_lost { Err(504) } else { Ok(self.life(name).object.clone()) }
    }
}

#[async_trait]
impl Transport for Shared {
    async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        let parts = Vec::from_iter(request.uri().path().split('/').skip(3));
        let path = parts.strip_prefix(&["namespaces", "default"]).unwrap_or(&parts);
        // The version is optional, and no rule is about Events.
        if matches!(path, [] | ["events", ..]) {
            return Ok(response(Err(404)));
        }

        // Lists and watches always wait, because a client retries them at random times.
        sleep(REQUEST_TIME).await;
        let mut reach = self.lock().api.reach.subscribe();
        let waits = |reach: &Reach| *reach == Reach::Hanging || (*reach == Reach::Down && path.len() == 1);
        if *reach.wait_for(|reach| !waits(reach)).await.expect("the API server") == Reach::Down {
            return Err(TransportError::plain("connection refused"));
        }

        let pairs = request.uri().query().unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
        let query = BTreeMap::from_iter(pairs);
        let selected =
            query.get("fieldSelector").and_then(|selector| selector.rsplit("%3D").next()).unwrap_or_default();
        let mut world = self.lock();
        if query.contains_key("watch") {
            let key = if path == ["configmaps"] { selected } else { path[0] };
            return Ok(Response::new(world.api.watch(key, query["resourceVersion"].parse().expect("a version"))));
        }
        Ok(response(world.respond(request.method().as_str(), path, selected, request.body())))
    }
}

/// Applies a strategic merge patch, as far as a pod's status needs it.
pub fn merge(target: &mut Value, patch: &Value) {
    let Some(fields) = patch.as_object() else {
        let items =
            patch.as_array().map(|items| items.iter().filter(|item| item["$patch"].is_null()).cloned().collect());
        *target = items.unwrap_or_else(|| patch.clone());
        return;
    };
    for (name, value) in fields {
        match name.as_str() {
            _ if value.is_null() => drop(target.as_object_mut().map(|fields| fields.remove(name.as_str()))),
            "conditions" => {
                let mut all = target["conditions"].items().to_vec();
                for change in value.items() {
                    let found = all.iter().position(|it| it["type"] == change["type"]);
                    let mut condition = found.map_or(json!({}), |index| all.remove(index));
                    merge(&mut condition, change);
                    all.extend(change["$patch"].is_null().then_some(condition));
                }
                target["conditions"] = Value::Array(all);
            }
            name => merge(&mut target[name], value),
        }
    }
}

fn config_map(name: &str) -> Value {
    let metadata = json!({"name": name, "namespace": "default", "resourceVersion": "1"});
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"key": "value"}})
}

fn summary(pod: &Value) -> String {
    let mut text = format!("{} {}, Ready {}", pod["status"]["phase"], pod["status"]["reason"], rules::is_ready(pod));
    for status in rules::statuses(pod) {
        let state = &status["state"];
        let details =
            [&state["terminated"]["exitCode"], &state["waiting"]["reason"], &json!(state["running"].is_object())];
        text += &format!(", {} {}", status["name"], details.into_iter().find(|it| !it.is_null()).expect("a detail"));
    }
    text
}

fn response(outcome: Outcome) -> Response<Body> {
    let code = outcome.as_ref().err().copied().unwrap_or(200);
    let reason = [(404, "NotFound"), (409, "Conflict")].into_iter().find(|(it, _)| *it == code).map(|(_, it)| it);
    let body =
        outcome.unwrap_or_else(|code| json!({"kind": "Status", "status": "Failure", "code": code, "reason": reason}));
    Response::builder().status(code).body(full_body(body.to_string())).expect("a response")
}
