//! A bucket in an S3-compatible store. `rusty_s3` signs the requests, and the shared HTTP client sends them.

mod download;
mod request;
mod settings;
#[cfg(test)]
mod tests;
mod upload;
mod xml;

use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use coracle_client::ClientConfig;
use coracle_http_client::{Client, TlsOptions};
use rusty_s3::{Method, UrlStyle};

pub(super) use self::download::Download;
use self::request::Request;
pub use self::settings::S3Options;
use self::settings::Settings;
pub(super) use self::upload::Upload;

const CONNECT_TIME_MAX: Duration = Duration::from_secs(15);
const PAGES_MAX: usize = 100;

pub(super) struct Bucket {
    pub api: rusty_s3::Bucket,
    settings: Settings,
    /// That of the settings, until the store names another.
    region: Mutex<String>,
    has_responded: AtomicBool,
}

impl std::fmt::Debug for Bucket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.api.name())
    }
}

impl Bucket {
    /// Fails if the settings are incomplete. Sends nothing.
    pub fn new(name: &str, options: &S3Options, environment: &dyn Fn(&str) -> Option<String>) -> Result<Self> {
        let settings = Settings::resolve(options, environment)?;
        let Settings { endpoint, region, .. } = &settings;
        let at = |url| rusty_s3::Bucket::new(url, UrlStyle::Path, name.to_owned(), region.clone()).ok();
        let api = endpoint.parse().ok().and_then(at);
        let shown = coracle_http_client::url::hide_userinfo(endpoint);
        let api =
            api.with_context(|| format!("--s3-endpoint {shown:?} is not a URL such as https://s3.example.com"))?;

        let bucket = Self { api, region: Mutex::new(region.clone()), settings, has_responded: AtomicBool::new(false) };
        bucket.settings.credentials()?;
        bucket.client()?;
        Ok(bucket)
    }

    /// One for each request, so that a control plane holds no certificates between its backups.
    fn client(&self) -> Result<Client> {
        let client =
            Client::new(TlsOptions::default(), self.settings.proxies.clone()).with_dial_timeout(CONNECT_TIME_MAX);
        let Some(path) = &self.settings.ca_file else { return Ok(client) };

        let pem = std::fs::read(path).with_context(|| format!("read {}", path.display()))?;
        let config = ClientConfig { ca_pem: Some(pem), ..Default::default() };
        Ok(client.with_tls_config(config.tls().context("--s3-ca-file")?))
    }

    /// Returns `None` if there is no such object.
    pub fn size_of(&self, key: &str) -> Result<Option<u64>> {
        let (dir, name) = key.split_at(key.rfind('/').map_or(0, |at| at + 1));
        Ok(self.list(dir, name)?.into_iter().find(|(found, _)| found == name).map(|(_, size)| size))
    }

    pub fn delete(&self, key: &str) -> Result<()> {
        self.send(&Request::new(Method::Delete, key, &[])).map(drop)
    }

    /// Returns the names and sizes of the objects directly below `dir` whose names begin with `start`.
    pub fn list(&self, dir: &str, start: &str) -> Result<Vec<(String, u64)>> {
        let prefix = format!("{dir}{start}");
        let mut files = Vec::new();
        let mut token = None::<String>;
        for _ in 0..PAGES_MAX {
            let mut query = Vec::from_iter(token.as_deref().map(|token| ("continuation-token", token)));
            query.extend([("delimiter", "/"), ("list-type", "2"), ("prefix", &prefix)]);
            let page = self.call(&Request::new(Method::Get, "", &query))?;
            ensure!(page.root().starts_with("List"), "S3 sent no list");

            let mut name = None;
            let mut size = 0;
            for (element, text) in &page.0 {
                match element.as_str() {
                    "Key" => name = text.strip_prefix(dir),
                    "Size" => size = text.trim().parse().context("S3 sent a size that is no number")?,
                    "Contents" => files.extend(name.take().map(|name| (name.to_owned(), std::mem::take(&mut size)))),
                    _ => {}
                }
            }

            token = page.field("NextContinuationToken").filter(|token| !token.is_empty()).map(str::to_owned);
            if token.is_none() {
                ensure!(page.field("IsTruncated") != Some("true"), "S3 sent only a part of the list");
                return Ok(files);
            }
        }
        bail!("the list of the bucket has more than {PAGES_MAX} pages")
    }
}
