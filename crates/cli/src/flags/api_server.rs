//! All flags of the API server, which `coracle up` and `coracle apiserver` share.

use anyhow::Result;
use clap::Args;
use coracle_apiserver::ServingOptions;
use coracle_supervisor::ApiOptions;

#[derive(Debug, Args)]
pub struct ApiServerFlags {
    #[command(flatten)]
    api: crate::flags::api::ApiFlags,
    #[command(flatten)]
    serving: crate::flags::serving::ServingFlags,
    #[command(flatten)]
    outgoing: crate::flags::outgoing::OutgoingFlags,
    #[command(flatten)]
    admission: crate::flags::admission::AdmissionFlags,
    #[command(flatten)]
    tls: crate::flags::tls::TlsFlags,
}

impl ApiServerFlags {
    /// Returns the options of a server that Coracle's nodes and commands depend on.
    pub fn options(&self) -> Result<ApiOptions> {
        self.tls.check_own_clients()?;
        self.read()
    }

    /// Returns the options of `coracle apiserver`, whose clients may all be other programs.
    pub fn standalone_options(&self) -> Result<ApiOptions> {
        if let Err(error) = self.tls.check_own_clients() {
            complain!("coracle: warning: {error}");
        }
        self.read()
    }

    fn read(&self) -> Result<ApiOptions> {
        let serving = self.serving.options(crate::config::own_flags())?;
        let serving = ServingOptions { runtime_config: self.admission.runtime_config()?, ..serving };
        Ok(ApiOptions {
            serving,
            outgoing: self.outgoing.files()?,
            shared_settings: crate::config::settings().shared(),
            admission: self.admission.options()?,
            certificates: self.tls.options()?,
            history: self.serving.history(),
            event_ttl: self.serving.event_ttl(),
            node_ports: self.serving.node_ports(),
            ..self.api.options()?
        })
    }
}
