//! What every layer knows of a request, and the responses that they return. Nothing here has the state of the server.

pub(crate) mod attributes;
pub(crate) mod audit;
pub(crate) mod body;
mod context;
pub(crate) mod gzip_stream;
pub(crate) mod limits;
pub(crate) mod negotiate;
pub(crate) mod options;
pub(crate) mod pools;
pub(crate) mod reply;

pub(crate) use context::RequestCtx;
pub(crate) use coracle_api_access::{query, request_info};
pub(crate) use reply::Reply;
