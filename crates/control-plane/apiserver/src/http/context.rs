//! The context of the handler chain.

use std::ops::Deref;
use std::sync::Arc;

use coracle_api_meta::UserInfo;

use super::server::Server;
use crate::registry;
use crate::request::RequestCtx;

/// A request together with the whole server. The registry gets only the part that this dereferences to.
pub(crate) struct Ctx {
    pub server: Arc<Server>,
    inner: registry::Ctx,
}

impl Ctx {
    pub(super) fn new(server: Arc<Server>, request: RequestCtx) -> Self {
        let inner = registry::Ctx { registry: Arc::clone(&server.registry), request };
        Self { server, inner }
    }

    /// Continues the request as `user`. `constraint` is the verb that allowed a constrained impersonation.
    pub(super) fn impersonate(&mut self, user: UserInfo, constraint: Option<String>) {
        let request = &mut self.inner.request;
        request.impersonator = Some(std::mem::replace(&mut request.user, user.into()));
        request.constraint = constraint;
    }
}

impl Deref for Ctx {
    type Target = registry::Ctx;

    fn deref(&self) -> &registry::Ctx {
        &self.inner
    }
}
