//! Which endpoints serve a registry, from flags and from containerd's hosts directories.
//!
//! Source: containerd `docs/hosts.md` and `core/remotes/docker/config/hosts.go`; Docker's `certs.d` layout.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_api_keys::{Case, HOSTS_TOML};
use coracle_host::Context;
use coracle_http_client::TlsOptions;
use coracle_http_client::url::{self, Origin};
use http::header::{HeaderName, HeaderValue};
use http::{HeaderMap, Uri};
use toml_edit::{DocumentMut, Item, TableLike, Value};

use crate::{Config, Credentials, Error, Result};

const DOCKER_HUB: &str = "docker.io";
const DOCKER_HUB_HOST: &str = "registry-1.docker.io";

/// A server that is queried for the images of a registry: a mirror or the registry itself.
#[derive(Debug, Clone, Default)]
pub(crate) struct Endpoint {
    /// `host[:port]`.
    pub authority: String,
    /// The API root, usually `/v2`.
    pub path: String,
    /// The scheme that is tried first.
    pub scheme: &'static str,
    /// The scheme to use if the server does not speak the first.
    pub fallback_scheme: Option<&'static str>,
    /// Whether it may serve content by digest.
    pub can_pull: bool,
    /// Whether it is trusted to resolve tags.
    pub can_resolve: bool,
    /// Whether it is only a mirror, or its `capabilities` leave out `push`.
    pub refuses_pushes: bool,
    pub tls: TlsOptions,
    pub headers: HeaderMap,
    pub dial_timeout: Option<Duration>,
    /// Whether this is a mirror that the cluster has published, and not a setting of this machine.
    pub is_of_cluster: bool,
    /// Whether this mirror did not respond in an earlier pull.
    pub was_silent: bool,
    /// From the user information of a mirror's URL.
    pub credentials: Option<Credentials>,
}

/// Returns the endpoints of `registry` in the order in which they are tried. Reads the hosts directories. Blocks.
pub(crate) fn endpoints(config: &Config, registry: &str) -> Result<Vec<Endpoint>> {
    let mut config = config.with_config_file()?;
    let host_dir = find_host_dir(&config.hosts_dirs, registry, true);
    let is_of_cluster =
        config.mirrors.is_empty() && !host_dir.as_ref().is_some_and(|dir| dir.join("hosts.toml").exists());
    if is_of_cluster {
        config.mirrors = config.cluster_mirrors()?;
    }

    let mut endpoints = Vec::new();
    for mirror in config.mirrors.get(registry).or_else(|| config.mirrors.get("*")).into_iter().flatten() {
        let mut endpoint = Endpoint { refuses_pushes: true, is_of_cluster, ..Endpoint::at(mirror, false)? };
        if let Some(dir) = find_host_dir(&config.hosts_dirs, &endpoint.authority, false) {
            endpoint.tls = load_host_dir(&dir)?.pop().map(|server| server.tls).unwrap_or_default();
        }
        endpoints.push(endpoint);
    }
    match host_dir {
        Some(dir) => endpoints.extend(load_host_dir(&dir)?),
        None => endpoints.push(Endpoint::unnamed()),
    }
    for endpoint in &mut endpoints {
        endpoint.apply_defaults(&config, registry);
    }
    Ok(endpoints)
}

/// Describes each `hosts.toml` in these directories that would fail the pulls from its registry. Blocks.
#[must_use]
pub fn refused_hosts_files(roots: &[PathBuf]) -> Vec<String> {
    let dirs = roots.iter().flat_map(|root| root.read_dir().into_iter().flatten().flatten()).map(|entry| entry.path());
    let errors = dirs.filter(|dir| dir.join("hosts.toml").is_file()).filter_map(|dir| load_host_dir(&dir).err());
    errors.map(|error| error.to_string()).collect()
}

/// Whether `origin` is the server that the image name `registry` stands for, which alone gets its credentials.
pub(crate) fn is_registry_itself(origin: &Origin, registry: &str) -> bool {
    let names: &[&str] =
        if registry == DOCKER_HUB { &[DOCKER_HUB_HOST, "index.docker.io", DOCKER_HUB] } else { &[registry] };
    names.iter().any(|name| origin.has_authority(name))
}

impl Endpoint {
    /// Returns an endpoint that stands for the registry itself until [`Self::apply_defaults`] names it.
    fn unnamed() -> Self {
        Self { path: "/v2".into(), can_pull: true, can_resolve: true, ..Self::default() }
    }

    fn at(server: &str, override_path: bool) -> Result<Self> {
        let (scheme, rest) = server.split_once("://").unwrap_or(("https", server));
        let (credentials, rest) = url::split_userinfo(rest);
        let invalid = || Error::Config(format!("\"{scheme}://{rest}\" is not an HTTP or HTTPS URL"));
        let scheme = ["https", "http"].into_iter().find(|known| *known == scheme).ok_or_else(invalid)?;
        let uri: Uri = format!("{scheme}://{rest}").parse().map_err(|_| invalid())?;
        let mut path = uri.path().trim_end_matches('/').to_owned();
        if !override_path && !path.ends_with("/v2") {
            path.push_str("/v2");
        }
        let authority = uri.authority().ok_or_else(invalid)?.to_string();
        Ok(Self { authority, path, scheme, credentials, ..Self::unnamed() })
    }

    fn apply_defaults(&mut self, config: &Config, registry: &str) {
        if self.authority.is_empty() {
            self.authority = if registry == DOCKER_HUB { DOCKER_HUB_HOST } else { registry }.to_owned();
            self.scheme = "https";
            if url::is_loopback(url::host_of(registry)) || config.insecure_registries.iter().any(|it| it == registry) {
                if self.tls.is_default() {
                    (self.scheme, self.fallback_scheme) = ("http", Some("https"));
                    self.tls.unverified_host = Some(url::host_of(registry).to_ascii_lowercase());
                } else {
                    self.fallback_scheme = Some("http");
                }
            }
        } else if self.scheme == "http" && !self.tls.is_default() {
            // TLS settings for an HTTP URL suggest that the server may speak either. Without a port it is port 80.
            if url::port_of(&self.authority).is_some_and(|port| port != 80) {
                (self.scheme, self.fallback_scheme) = ("https", Some("http"));
            }
        }
    }
}

/// Returns the directory that configures `host`. One for the host itself, in any root, wins over `_default`.
fn find_host_dir(roots: &[PathBuf], host: &str, use_default: bool) -> Option<PathBuf> {
    let mut names = vec![host.to_owned()];
    if let Some((name, port)) = host.rsplit_once(':') {
        names.insert(0, format!("{name}_{port}_"));
    }
    let specific = roots.iter().flat_map(|root| names.iter().map(move |name| root.join(name)));
    let default = roots.iter().filter(|_| use_default).map(|root| root.join("_default"));
    specific.chain(default).find(|dir| dir.is_dir())
}

/// Returns the mirrors that a host directory names, followed by the server.
fn load_host_dir(dir: &Path) -> Result<Vec<Endpoint>> {
    let path = dir.join("hosts.toml");
    let bytes = match std::fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        result => result.context(|| format!("read {}", path.display()))?,
    };
    let text =
        coracle_api_meta::text::decode(bytes).map_err(|error| Error::Config(format!("{}: {error}", path.display())))?;
    if text.trim().is_empty() {
        return Ok(vec![Endpoint { tls: certificate_files(dir)?, ..Endpoint::unnamed() }]);
    }
    parse_hosts_file(&text, dir).map_err(|error| error.during(&path.display().to_string()))
}

/// Reads Docker's layout: `*.crt` are CA certificates, `NAME.cert` and `NAME.key` a client certificate.
fn certificate_files(dir: &Path) -> Result<TlsOptions> {
    let entries = std::fs::read_dir(dir).context(|| format!("list {}", dir.display()))?;
    let mut files: Vec<_> = entries.flatten().map(|entry| entry.path()).filter(|path| !path.is_dir()).collect();
    files.sort();
    let mut tls = TlsOptions::default();
    for file in files {
        match file.extension().and_then(|extension| extension.to_str()) {
            Some("crt") => tls.ca_files.push(file),
            Some("cert") => {
                let key = Some(file.with_extension("key")).filter(|key| key.exists()).unwrap_or_else(|| file.clone());
                tls.client_pairs.push((file, key));
            }
            _ => {}
        }
    }
    Ok(tls)
}

pub(crate) fn parse_hosts_file(text: &str, dir: &Path) -> Result<Vec<Endpoint>> {
    // The full message quotes the line, which may hold a credential.
    let document: DocumentMut = text.parse().map_err(|error: toml_edit::TomlError| {
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        Error::Config(format!("line {}: {}", before.matches('\n').count() + 1, error.message()))
    })?;
    let mut endpoints = Vec::new();
    if let Some(hosts) = get(document.as_table(), "host") {
        for (server, settings) in hosts.as_table_like().ok_or_else(|| invalid("host", "a table"))?.iter() {
            let settings = settings.as_table_like().ok_or_else(|| invalid("host", "a table of tables"))?;
            endpoints.push(parse_host(server, settings, dir)?);
        }
    }
    let server =
        get(document.as_table(), "server").map(|item| item.as_str().ok_or_else(|| invalid("server", "a string")));
    endpoints.push(parse_host(server.transpose()?.unwrap_or_default(), document.as_table(), dir)?);
    Ok(endpoints)
}

fn parse_host(server: &str, settings: &dyn TableLike, dir: &Path) -> Result<Endpoint> {
    let flag = |key: &str| get(settings, key).map(|item| item.as_bool().ok_or_else(|| invalid(key, "true or false")));
    let override_path = flag("override_path").transpose()?.unwrap_or(false);
    let mut endpoint = if server.is_empty() { Endpoint::unnamed() } else { Endpoint::at(server, override_path)? };
    endpoint.tls.skip_verify = flag("skip_verify").transpose()?;
    for (key, item) in settings.iter() {
        match HOSTS_TOML.find(key, Case::Any).unwrap_or_default() {
            "ca" => endpoint.tls.ca_files = strings(key, item.as_value())?.iter().map(|it| dir.join(it)).collect(),
            "client" => endpoint.tls.client_pairs = parse_client_pairs(item, dir)?,
            "capabilities" => set_capabilities(&mut endpoint, item)?,
            "header" => endpoint.headers = parse_headers(item)?,
            "dial_timeout" => {
                let duration = item.as_str().and_then(|text| text.parse::<jiff::SignedDuration>().ok());
                let duration = duration.ok_or_else(|| invalid(key, "a duration such as \"5s\""))?;
                endpoint.dial_timeout = duration.is_positive().then(|| duration.unsigned_abs());
            }
            "override_path" | "skip_verify" => {}
            _ if key.eq_ignore_ascii_case("server") || key.eq_ignore_ascii_case("host") => {}
            _ => tracing::warn!(dir = %dir.display(), key, "ignoring an unknown key in hosts.toml"),
        }
    }
    Ok(endpoint)
}

/// containerd's decoder matches a key in any letter case, and the last spelling wins.
fn get<'a>(table: &'a dyn TableLike, key: &str) -> Option<&'a Item> {
    table.iter().filter(|(name, _)| name.eq_ignore_ascii_case(key)).last().map(|(_, item)| item)
}

fn set_capabilities(endpoint: &mut Endpoint, item: &Item) -> Result<()> {
    let names: Vec<_> = strings("capabilities", item.as_value())?.into_iter().map(str::to_ascii_lowercase).collect();
    if let Some(unknown) = names.iter().find(|name| !["pull", "resolve", "push", "referrers"].contains(&name.as_str()))
    {
        return Err(Error::Config(format!("unknown capability {unknown:?}")));
    }
    let has = |capability: &str| names.is_empty() || names.iter().any(|name| name == capability);
    endpoint.can_pull = has("pull");
    endpoint.can_resolve = has("resolve");
    endpoint.refuses_pushes = !has("push");
    Ok(())
}

fn parse_client_pairs(item: &Item, dir: &Path) -> Result<Vec<(PathBuf, PathBuf)>> {
    let values: Vec<_> = match item.as_array() {
        Some(array) => array.iter().map(Some).collect(),
        None => vec![item.as_value()],
    };
    let pair = |value| match strings("client", value)?.as_slice() {
        [both] | [both, ""] => Ok((dir.join(both), dir.join(both))),
        [certificate, key] => Ok((dir.join(certificate), dir.join(key))),
        _ => Err(invalid("client", "a file, or an array of files and [certificate, key] pairs")),
    };
    values.into_iter().map(pair).collect()
}

fn parse_headers(item: &Item) -> Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (key, values) in item.as_table_like().ok_or_else(|| invalid("header", "a table"))?.iter() {
        let name = HeaderName::try_from(key).map_err(|_| invalid(key, "a valid header name"))?;
        for value in strings(key, values.as_value())? {
            let mut value = HeaderValue::from_str(value).map_err(|_| invalid(key, "a valid header value"))?;
            value.set_sensitive(true);
            headers.append(name.clone(), value);
        }
    }
    Ok(headers)
}

fn strings<'a>(key: &str, value: Option<&'a Value>) -> Result<Vec<&'a str>> {
    let strings = match value {
        Some(Value::Array(array)) => array.iter().map(Value::as_str).collect(),
        other => other.and_then(Value::as_str).map(|text| vec![text]),
    };
    strings.ok_or_else(|| invalid(key, "a string or an array of strings"))
}

fn invalid(key: &str, expected: &str) -> Error {
    Error::Config(format!("{key:?} must be {expected}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(config: &Config, registry: &str) -> Vec<String> {
        let describe = |endpoint: &Endpoint| {
            let fallback = endpoint.fallback_scheme.map(|scheme| format!("|{scheme}")).unwrap_or_default();
            format!("{}{fallback}://{}{}", endpoint.scheme, endpoint.authority, endpoint.path)
        };
        endpoints(config, registry).unwrap().iter().map(describe).collect()
    }

    fn write(path: PathBuf, content: &str) {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }

    #[test]
    fn only_loopback_and_insecure_registries_may_use_plain_http() {
        let config = Config { insecure_registries: vec!["reg.test:5000".into()], ..Config::default() };
        for registry in ["localhost:5000", "127.0.0.1", "[::1]:5000", "reg.test:5000"] {
            assert_eq!(describe(&config, registry), [format!("http|https://{registry}/v2")]);
        }
        for registry in ["reg.test", "127.example.test"] {
            assert_eq!(describe(&config, registry), [format!("https://{registry}/v2")]);
        }
        assert_eq!(describe(&config, "docker.io"), ["https://registry-1.docker.io/v2"]);
    }

    #[test]
    fn parses_all_settings_and_keeps_the_order_of_hosts() {
        let text = r#"
            server = "https://server.test/prefix"
            ca = ["a.crt", "/b.crt"]
            [header]
            x-one = "1"
            [host."z.test"]
            capabilities = ["Pull"]
            client = [["c.cert", "c.key"], "d.pem"]
            dial_timeout = "1.5s"
            [host."z.test".header]
            x-two = ["a", "b"]
            [host."http://me:p%40ss@a.test:81/v2/project/"]
            override_path = true
            skip_verify = true
        "#;
        let endpoints = parse_hosts_file(text, Path::new("/d")).unwrap();
        let [first, second, server] = endpoints.as_slice() else { panic!("{endpoints:?}") };
        assert_eq!((first.scheme, first.authority.as_str(), first.path.as_str()), ("https", "z.test", "/v2"));
        assert_eq!((first.can_pull, first.can_resolve), (true, false));
        let pairs = [("/d/c.cert".into(), "/d/c.key".into()), ("/d/d.pem".into(), "/d/d.pem".into())];
        assert_eq!(first.tls.client_pairs, pairs);
        assert_eq!(first.dial_timeout, Some(Duration::from_millis(1500)));
        assert_eq!(first.headers.get_all("x-two").iter().count(), 2);
        assert_eq!((second.authority.as_str(), second.path.as_str()), ("a.test:81", "/v2/project"));
        assert_eq!(
            (second.tls.skip_verify, &second.credentials),
            (Some(true), &Some(Credentials::basic("me", "p@ss")))
        );
        assert_eq!((server.path.as_str(), server.headers.len()), ("/prefix/v2", 1));
        assert_eq!(server.tls.ca_files, ["/d/a.crt", "/b.crt"].map(PathBuf::from));
    }

    #[test]
    fn rejects_invalid_files() {
        for (text, expected) in [
            ("\nserver = secret", "line 2: "),
            ("ca = 1", "\"ca\" must be a string or an array of strings"),
            ("skip_verify = 'yes'", "\"skip_verify\" must be true or false"),
            ("capabilities = ['fly']", "unknown capability \"fly\""),
            ("client = [['a', 'b', 'c']]", "\"client\" must be a file"),
            ("server = 'ftp://me:secret@a.test'", "\"ftp://a.test\" is not an HTTP or HTTPS URL"),
        ] {
            let error = parse_hosts_file(text, Path::new("/")).unwrap_err().to_string();
            assert!(error.starts_with(expected) && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn prefers_the_directory_of_the_host_to_the_default() {
        let dir = tempfile::tempdir().unwrap();
        let first = dir.path().join("first");
        let second = dir.path().join("second");
        write(first.join("_default/hosts.toml"), "[host.'https://any.test']");
        write(second.join("a.test_5000_/hosts.toml"), "server = 'http://a.test:5000'");
        for name in ["ca.crt", "me.cert", "me.key"] {
            write(second.join("b.test:5000").join(name), "");
        }
        let mirrors = [("c.test".to_owned(), vec!["https://b.test:5000".to_owned()])].into();
        let config = Config { hosts_dirs: vec![first, second.clone()], mirrors, ..Config::default() };
        assert_eq!(describe(&config, "a.test:5000"), ["http://a.test:5000/v2"]);
        assert_eq!(describe(&config, "c.test"), ["https://b.test:5000/v2", "https://any.test/v2", "https://c.test/v2"]);
        for registry in ["b.test:5000", "c.test"] {
            let tls = endpoints(&config, registry).unwrap().remove(0).tls;
            let dir = second.join("b.test:5000");
            assert_eq!(tls.ca_files, [dir.join("ca.crt")]);
            assert_eq!(tls.client_pairs, [(dir.join("me.cert"), dir.join("me.key"))]);
        }
    }

    #[test]
    fn a_registry_with_an_empty_list_has_no_mirror() {
        let mirrors = [("*".to_owned(), vec!["https://any.test".to_owned()]), ("a.test".to_owned(), Vec::new())].into();
        assert_eq!(describe(&Config { mirrors, ..Config::default() }, "a.test"), ["https://a.test/v2"]);
    }

    #[test]
    fn keys_count_in_any_case() {
        let text = "Server = 'https://only.test'\nCA = 'a.crt'\nCapabilities = ['pull']";
        let server = parse_hosts_file(text, Path::new("/d")).unwrap().remove(0);
        assert_eq!(server.authority, "only.test");
        assert_eq!(server.tls.ca_files, [PathBuf::from("/d/a.crt")]);
        assert!(!server.can_resolve && server.refuses_pushes);
    }
}
