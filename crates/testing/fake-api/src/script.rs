//! A server with prepared responses, for tests of what a component sends and of how it takes failures.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_client::{Body, Client, Transport, TransportError, full_body};
use coracle_json::{Value, json};
use http::{Request, Response};

#[derive(Default)]
struct State {
    responses: BTreeMap<String, VecDeque<(u16, Value)>>,
    calls: Vec<(String, Value)>,
}

/// A call is written as its method and path, such as `GET /api/v1/pods`. Its responses are given in the order in which
/// they were added, and the last is repeated. A call without any gets the 404 of an unknown path.
#[derive(Clone, Default)]
pub struct Script(Arc<Mutex<State>>);

impl Script {
    /// Adds a successful response.
    pub fn respond(&self, call: &str, body: Value) -> &Self {
        self.add(call, 200, body)
    }

    /// Adds a failure whose `Status` is about the object that the path ends with.
    pub fn fail(&self, call: &str, code: u16, reason: &str) -> &Self {
        let mut status = failure(code, reason);
        status["details"] = json!({"name": call.rsplit('/').next()});
        self.add(call, code, status)
    }

    /// Returns a client whose requests go to this server.
    #[must_use]
    pub fn client(&self) -> Client {
        Client::new(Arc::new(self.clone()), "test")
    }

    /// Returns the calls so far, in order.
    #[must_use]
    pub fn calls(&self) -> Vec<String> {
        self.0.lock().expect("no panic").calls.iter().map(|(call, _)| call.clone()).collect()
    }

    /// Returns the body of each request for `call`, in order.
    #[must_use]
    pub fn bodies(&self, call: &str) -> Vec<Value> {
        let state = self.0.lock().expect("no panic");
        state.calls.iter().filter(|(other, _)| other == call).map(|(_, body)| body.clone()).collect()
    }

    fn add(&self, call: &str, code: u16, body: Value) -> &Self {
        self.0.lock().expect("no panic").responses.entry(call.to_owned()).or_default().push_back((code, body));
        self
    }
}

fn failure(code: u16, reason: &str) -> Value {
    json!({"kind": "Status", "apiVersion": "v1", "status": "Failure", "message": reason, "reason": reason, "code": code})
}

#[async_trait]
impl Transport for Script {
    async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        let call = format!("{} {}", request.method(), request.uri().path());
        let mut state = self.0.lock().expect("no panic");
        let next = |queue: &mut VecDeque<_>| if queue.len() > 1 { queue.pop_front() } else { queue.front().cloned() };
        let (code, body) = state.responses.get_mut(&call).and_then(next).unwrap_or((404, failure(404, "NotFound")));
        state.calls.push((call, coracle_json::from_slice(request.body()).unwrap_or_default()));
        Ok(Response::builder().status(code).body(full_body(body.to_string())).expect("a status code"))
    }
}
