//! What a verb knows of its cluster. Nothing is required of it before the first request, so some verbs need none.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Result;
use coracle_api_meta::Gvr;
use coracle_client::{Client, ClientConfig, DynamicApi};
use tokio::sync::OnceCell;

use crate::connection::{Connection, Flags, Overrides, USER_AGENT, Unconfigured};
use crate::discovery::Discovery;

pub struct Session {
    connection: Connection,
    discovery: OnceCell<Discovery>,
    warnings: Arc<AtomicUsize>,
}

impl std::ops::Deref for Session {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.connection
    }
}

impl Session {
    pub fn new(flags: &Flags, overrides: &Overrides) -> Self {
        let mut connection = Connection::open_with(flags, overrides).unwrap_or_else(|error| {
            let client = Client::new(Arc::new(Unconfigured(format!("{error:#}"))), USER_AGENT);
            Connection::new(flags, client, ClientConfig::default())
        });

        let warnings = Arc::new(AtomicUsize::new(0));
        let count = warnings.clone();
        let print = move |text: &str| {
            count.fetch_add(1, Ordering::Relaxed);
            eprintln!("Warning: {text}");
        };
        connection.client = crate::with_warnings(&connection.client, Box::new(print));
        Self { connection, discovery: OnceCell::new(), warnings }
    }

    pub async fn discovery(&self) -> Result<&Discovery> {
        self.discovery.get_or_try_init(|| Discovery::load(&self.client)).await
    }

    /// For a client dry run: without a server, the built-in kinds are known.
    pub async fn discover_or_assume(&self) {
        self.discovery
            .get_or_init(|| async { Discovery::load(&self.client).await.unwrap_or_else(|_| Discovery::builtin()) })
            .await;
    }

    /// Returns the API of a resource of the core group. An empty namespace stands for all, or none.
    pub fn core(&self, plural: &str, namespace: &str) -> DynamicApi {
        DynamicApi::namespaced(&self.client, &Gvr::new("", "v1", plural), namespace)
    }

    /// Returns the number of distinct warnings from the server.
    pub fn warnings(&self) -> usize {
        self.warnings.load(Ordering::Relaxed)
    }

    pub fn report_no_resources(&self, is_in_namespace: bool) {
        match is_in_namespace {
            true => eprintln!("No resources found in {} namespace.", self.namespace),
            false => eprintln!("No resources found"),
        }
    }
}
