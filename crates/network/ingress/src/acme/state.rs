//! The account and the history of one CA, in a Secret of `kube-system`.

use coracle_api_meta::fnv;
use coracle_api_types::k8s_openapi::ByteString;
use coracle_api_types::k8s_openapi::api::core::v1::Secret;
use coracle_client::{Api, Client, WriteParams};
use coracle_plan_routes::Ledger;
use serde::{Deserialize, Serialize};

use super::Error;
use super::history::History;

const KEY: &str = "state.json";
const VERSION: u32 = 1;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct State {
    version: u32,
    /// The contact that the CA has.
    pub email: String,
    /// Its URL, directory and key, as the JSON of `instant_acme::AccountCredentials`.
    pub account: Option<String>,
    pub history: History,
}

pub(super) struct Stored {
    api: Api<Secret>,
    secret: Secret,
    pub state: State,
}

impl Stored {
    pub async fn read(client: &Client, server: &str) -> Result<Self, Error> {
        let api = Api::<Secret>::namespaced(client, Ledger::NAMESPACE);
        let name = format!("coracle-acme-{:016x}", fnv::hash64(&[server.as_bytes()]));
        let mut secret = api.get_opt(&name).await?.unwrap_or_default();
        secret.metadata.name = Some(name);

        let state = match secret.data.as_ref().and_then(|data| data.get(KEY)) {
            Some(bytes) => parse(&bytes.0).ok_or(Error::State)?,
            None => State { version: VERSION, ..State::default() },
        };
        Ok(Self { api, secret, state })
    }

    /// Fails if another control plane has written since the last read or write.
    pub async fn write(&mut self) -> Result<(), Error> {
        let bytes = coracle_json::to_vec(&self.state).map_err(|_| Error::State)?;
        self.secret.data = Some([(KEY.to_owned(), ByteString(bytes))].into());
        self.secret = super::secret::put(&self.api, &self.secret, &WriteParams::default()).await?;
        Ok(())
    }
}

fn parse(bytes: &[u8]) -> Option<State> {
    coracle_json::from_slice::<State>(bytes).ok().filter(|state| state.version == VERSION)
}

#[cfg(test)]
mod tests {
    /// The form in which clusters have stored it.
    const VERSION_1: &str = concat!(
        r#"{"version":1,"email":"a@example.test","account":"{\"id\":\"https://ca.test/1\",\"key_pkcs8\":\"AAAA\","#,
        r#"\"directory\":\"https://ca.test/dir\"}","history":[{"at":1800000000,"namespace":"shop","hosts":[7],"#,
        r#""revision":9,"hasEnded":true,"failure":"no","retryAt":0,"affectsAll":false}]}"#
    );

    #[test]
    fn reads_version_1_and_no_newer_one() {
        let state = super::parse(VERSION_1.as_bytes()).expect("a state");
        assert_eq!(coracle_json::to_string(&state).expect("JSON"), VERSION_1);
        let account = state.account.expect("an account");
        assert!(coracle_json::from_str::<instant_acme::AccountCredentials>(&account).is_ok());
        assert!(super::parse(VERSION_1.replacen('1', "2", 1).as_bytes()).is_none());
    }
}
