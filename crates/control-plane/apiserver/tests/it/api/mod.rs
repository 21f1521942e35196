//! Tests of the server through the in-process client, without sockets.

use crate::common;
mod gates;
mod kinds;
mod objects;
mod own_service;
mod services;
mod startup;
mod updates;
mod watches;

use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use bytes::Bytes;
use common::{Cluster, default_account};
use coracle_api_meta::UserInfo;
use coracle_api_meta::object::ObjectExt;
use coracle_apiserver::Server;
use coracle_client::{Client, Error};
use coracle_json::{Value, json};
use coracle_store::{Embedded, Encryptor, Key, Opened, SealId, Sealed};
use http::{Method, Request};
use http_body_util::BodyExt;

const JSON: &str = "application/json";
const MERGE: &str = "application/merge-patch+json";

async fn call(client: &Client, method: Method, path: &str, kind: &str, body: Value) -> Result<Value, (u16, String)> {
    let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
    match client.call(method, path, kind, body).await {
        Ok(bytes) => Ok(coracle_json::from_slice(&bytes).unwrap_or(Value::Null)),
        Err(Error::Api(status)) => Err((status.code, status.message.clone())),
        Err(other) => panic!("{other:?}"),
    }
}

fn config_map(name: &str, value: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": {"app": value}}, "data": {"k": value}})
}

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
