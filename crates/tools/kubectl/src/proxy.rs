//! `proxy`: serves the API without authentication, and passes requests on with the user's credentials.

use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow};
use clap::Args;
use coracle_client::{Body, Client, full_body};
use coracle_tasks::Task;
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use regex::Regex;

use crate::session::Session;

/// A request's body is held in memory.
const BODY_BYTES_MAX: usize = 64 << 20;
/// Browsers do not guess these.
const CONTENT_TYPES: [(&str, &str); 5] = [
    ("html", "text/html"),
    ("css", "text/css"),
    ("js", "text/javascript"),
    ("json", "application/json"),
    ("svg", "image/svg+xml"),
];

#[derive(Debug, Clone, Args)]
pub struct Options {
    /// Port to listen on; 0 for any.
    #[arg(long, short, default_value_t = 8001)]
    port: u16,
    /// Address to listen on.
    #[arg(long, default_value = "127.0.0.1")]
    address: String,
    /// Listens on this socket instead.
    #[arg(long, short, value_name = "PATH", conflicts_with_all = ["port", "address"])]
    unix_socket: Option<PathBuf>,
    /// Path under which the API is served.
    #[arg(long, value_name = "PATH", default_value = "/")]
    api_prefix: String,
    /// Also serves the files of this directory.
    #[arg(long, short, value_name = "DIR")]
    www: Option<PathBuf>,
    /// Path under which those files are served.
    #[arg(long, short = 'P', value_name = "PATH", default_value = "/static/")]
    www_prefix: String,
    /// Hosts that a request may name.
    #[arg(long, value_name = "REGEX", value_delimiter = ',', default_value = r"^localhost$,^127\.0\.0\.1$,^\[::1\]$")]
    accept_hosts: Vec<Regex>,
    /// Paths to accept.
    #[arg(long, value_name = "REGEX", value_delimiter = ',', default_value = "^.*")]
    accept_paths: Vec<Regex>,
    /// Paths to refuse, even if they are accepted.
    #[arg(
        long,
        value_name = "REGEX",
        value_delimiter = ',',
        default_value = "^/api/.*/pods/.*/exec,^/api/.*/pods/.*/attach"
    )]
    reject_paths: Vec<Regex>,
    /// Methods to refuse.
    #[arg(long, value_name = "REGEX", value_delimiter = ',')]
    reject_methods: Vec<Regex>,
    /// Accepts all requests, also those that a web page makes.
    #[arg(long)]
    disable_filter: bool,
}

struct Proxy {
    options: Options,
    client: Client,
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    if session.config.server.is_empty() {
        // This says what is wrong with the kubeconfig.
        session.discovery().await?;
    }
    let proxy = Arc::new(Proxy { options: options.clone(), client: session.client.clone() });
    if let Some(path) = &options.unix_socket {
        if path.symlink_metadata().is_ok_and(|metadata| metadata.file_type().is_socket()) {
            std::fs::remove_file(path)?;
        }
        // Any process that can connect has the user's rights.
        rustix::process::umask(0o077.into());
        let listener = tokio::net::UnixListener::bind(path).with_context(|| format!("listen on {}", path.display()))?;
        println!("Starting to serve on {}", path.display());
        loop {
            serve(proxy.clone(), Box::new(listener.accept().await?.0));
        }
    }

    let address = (options.address.trim_matches(['[', ']']), options.port);
    let listener = tokio::net::TcpListener::bind(address)
        .await
        .with_context(|| format!("listen tcp {}:{}", options.address, options.port))?;
    println!("Starting to serve on {}", listener.local_addr()?);
    loop {
        serve(proxy.clone(), Box::new(listener.accept().await?.0));
    }
}

fn serve(proxy: Arc<Proxy>, stream: Box<dyn coracle_http::Stream>) {
    let handler = move |request| {
        let proxy = proxy.clone();
        async move {
            proxy
                .respond(request)
                .await
                .unwrap_or_else(|error| plain(StatusCode::INTERNAL_SERVER_ERROR, &format!("{error:#}")))
        }
    };
    Task::request(
        "proxied connection",
        coracle_http::serve(&hyper::server::conn::http1::Builder::new(), stream, handler),
    )
    .spawn();
}

impl Proxy {
    async fn respond(&self, mut request: Request<Incoming>) -> Result<Response<Body>> {
        let Options { api_prefix, www, www_prefix, .. } = &self.options;
        let target = request.uri().path_and_query().map(ToString::to_string).unwrap_or_default();
        // A filter must see the path that the server will act on.
        if decoded_path(&target).contains("//")
            || decoded_path(&target).split('/').any(|part| matches!(part, "." | ".."))
        {
            return Ok(plain(StatusCode::BAD_REQUEST, "the path is not canonical"));
        }
        if let Some((dir, name)) = www.as_ref().zip(below(&target, www_prefix)) {
            return file(dir.join(&decoded_path(name)[1..])).await;
        }

        let Some(rest) = below(&target, api_prefix) else {
            return Ok(plain(StatusCode::NOT_FOUND, "404 page not found"));
        };
        let target = if api_prefix.starts_with("/api") { &target } else { rest };
        let host =
            request.headers().get(header::HOST).and_then(|host| http::uri::Authority::try_from(host.as_bytes()).ok());
        if !self.options.accepts(
            request.method().as_str(),
            &decoded_path(target),
            host.as_ref().map_or("", |it| it.host()),
        ) {
            return Ok(plain(StatusCode::FORBIDDEN, "Forbidden"));
        }
        *request.uri_mut() = target.parse()?;
        self.forward(request).await
    }

    async fn forward(&self, mut request: Request<Incoming>) -> Result<Response<Body>> {
        let local = request.headers().contains_key(header::UPGRADE).then(|| hyper::upgrade::on(&mut request));
        let (mut head, body) = request.into_parts();
        head.headers.remove(header::HOST);
        let body = Limited::new(body, BODY_BYTES_MAX).collect().await.map_err(|error| anyhow!(error))?.to_bytes();
        let request = Request::from_parts(head, body);

        let transport = self.client.transport();
        let mut response =
            if local.is_some() { transport.send_upgrade(request) } else { transport.send(request) }.await?;
        if let Some(local) = local.filter(|_| response.status() == StatusCode::SWITCHING_PROTOCOLS) {
            let remote = hyper::upgrade::on(&mut response);
            let relay = async {
                let [mut local, mut remote] = [local.await.ok()?, remote.await.ok()?].map(TokioIo::new);
                tokio::io::copy_bidirectional(&mut local, &mut remote).await.ok()
            };
            Task::request("proxied stream", relay).spawn();
        }
        *response.version_mut() = http::Version::HTTP_11;
        Ok(response)
    }
}

impl Options {
    fn accepts(&self, method: &str, path: &str, host: &str) -> bool {
        let any =
            |patterns: &[Regex], text: &str| patterns.iter().any(|it| !it.as_str().is_empty() && it.is_match(text));
        let is_rejected = any(&self.reject_paths, path) || any(&self.reject_methods, method);
        self.disable_filter || !is_rejected && any(&self.accept_paths, path) && any(&self.accept_hosts, host)
    }
}

/// Returns the rest of a path below a directory, with its first slash.
fn below<'a>(path: &'a str, dir: &str) -> Option<&'a str> {
    path.strip_prefix(dir.trim_end_matches('/')).filter(|rest| rest.starts_with('/'))
}

fn decoded_path(target: &str) -> std::borrow::Cow<'_, str> {
    percent_encoding::percent_decode_str(target.split('?').next().unwrap_or_default()).decode_utf8_lossy()
}

async fn file(path: PathBuf) -> Result<Response<Body>> {
    let index = path.join("index.html");
    if path.is_dir() && !index.exists() {
        return listing(&path).await;
    }

    let path = if path.is_dir() { index } else { path };
    let Ok(contents) = tokio::fs::read(&path).await else {
        return Ok(plain(StatusCode::NOT_FOUND, "404 page not found"));
    };
    let known = CONTENT_TYPES.iter().filter(|(extension, _)| path.extension().is_some_and(|it| it == *extension));
    Ok(known
        .fold(Response::builder(), |response, (_, name)| response.header(header::CONTENT_TYPE, *name))
        .body(full_body(contents))?)
}

/// Names the entries of a directory, as plain text.
async fn listing(dir: &Path) -> Result<Response<Body>> {
    let mut names = Vec::new();
    let mut entries = tokio::fs::read_dir(dir).await?;
    while let Some(entry) = entries.next_entry().await? {
        names.push(entry.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    Ok(plain(StatusCode::OK, &names.join("\n")))
}

fn plain(status: StatusCode, text: &str) -> Response<Body> {
    let mut response = Response::new(full_body(format!("{text}\n")));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, http::HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}
