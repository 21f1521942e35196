//! The signals after which a command undoes what it has begun.

use rustix::process::Signal;
use tokio::process::Child;
use tokio::signal::unix::{self, SignalKind, signal};

pub(crate) struct Signals([unix::Signal; 2]);

impl Signals {
    pub fn new() -> std::io::Result<Self> {
        Ok(Self([signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?]))
    }

    pub async fn received(&mut self) -> Signal {
        let [interrupt, terminate] = &mut self.0;
        tokio::select! {
            _ = interrupt.recv() => Signal::INT,
            _ = terminate.recv() => Signal::TERM,
        }
    }
}

/// Sends a child a signal, and kills it unless it exits within `grace`.
pub(crate) async fn end(child: &mut Child, signal: Signal, grace: std::time::Duration) -> anyhow::Result<()> {
    if let Some(pid) = child.id() {
        coracle_host::process::kill(pid.cast_signed(), signal.as_raw())?;
    }
    if tokio::time::timeout(grace, child.wait()).await.is_err() {
        child.kill().await?;
    }
    Ok(())
}
