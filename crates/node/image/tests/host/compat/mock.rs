//! An HTTP server on loopback that records requests and responds as a test says.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use crate::compat::image::Image;

#[derive(Debug, Clone)]
pub struct Request {
    pub method: String,
    /// Path and query.
    pub target: String,
    /// Names are in lower case.
    pub headers: Vec<(String, String)>,
    pub body: String,
    /// The address of the server that received it.
    pub server: String,
}

impl Request {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    pub fn path(&self) -> &str {
        self.target.split('?').next().unwrap()
    }
}

pub struct Response {
    pub status: u16,
    pub headers: Vec<(&'static str, String)>,
    pub body: Vec<u8>,
    /// How many bytes of the body are sent before the connection closes.
    pub cut_after: Option<usize>,
}

impl Response {
    pub fn new(status: u16, body: impl Into<Vec<u8>>) -> Self {
        Self { status, headers: Vec::new(), body: body.into(), cut_after: None }
    }

    pub fn header(mut self, name: &'static str, value: impl ToString) -> Self {
        self.headers.push((name, value.to_string()));
        self
    }

    /// Responds as a registry in which every tag names `image`.
    pub fn from_image(image: &Image, request: &Request) -> Self {
        let last = request.path().rsplit('/').next().unwrap();
        let digest = if last.contains(':') { last } else { image.digest() };
        match image.blobs.get(digest) {
            Some(content) => Self::new(200, content.clone()).header("docker-content-digest", digest),
            None => Self::new(404, ""),
        }
    }
}

/// Serves until the test process ends.
pub struct Mock {
    pub address: String,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl Mock {
    pub fn start(respond: impl FnMut(&Request) -> Response + Send + 'static) -> Self {
        Self::on(TcpListener::bind("127.0.0.1:0").unwrap(), respond)
    }

    pub fn on(listener: TcpListener, mut respond: impl FnMut(&Request) -> Response + Send + 'static) -> Self {
        let mock = Self { address: listener.local_addr().unwrap().to_string(), requests: Arc::default() };
        let requests = mock.requests.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let Some(request) = read_request(&stream) else { continue };
                requests.lock().unwrap().push(request.clone());
                write_response(&stream, &request, &respond(&request).header("connection", "close"));
            }
        });
        mock
    }

    pub fn serving(image: Image) -> Self {
        Self::start(move |request| Response::from_image(&image, request))
    }

    /// Like [`Self::serving`], but redirects each request once, and keeps connections open.
    /// Also returns how many connections have had a request.
    pub fn keeping_alive(image: Image) -> (Self, Arc<AtomicUsize>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mock = Self { address: listener.local_addr().unwrap().to_string(), requests: Arc::default() };
        let used = Arc::new(AtomicUsize::new(0));
        let counter = used.clone();
        let serve = move |stream: TcpStream| {
            for (index, request) in std::iter::from_fn(|| read_request(&stream)).enumerate() {
                counter.fetch_add(usize::from(index == 0), Ordering::Relaxed);
                let response = if request.target.ends_with("?moved") {
                    Response::from_image(&image, &request)
                } else {
                    // More than the client reads with the head.
                    Response::new(307, [b' '; 60_000]).header("location", format!("{}?moved", request.path()))
                };
                write_response(&stream, &request, &response);
            }
        };
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let serve = serve.clone();
                std::thread::spawn(move || serve(stream));
            }
        });
        (mock, used)
    }

    /// Responds to the first request of each connection, and closes the connection when the second one arrives.
    pub fn closing_on_reuse(respond: fn(&Request) -> Response) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mock = Self { address: listener.local_addr().unwrap().to_string(), requests: Arc::default() };
        let serve = move |stream: TcpStream| {
            let request = read_request(&stream)?;
            write_response(&stream, &request, &respond(&request));
            read_request(&stream)
        };
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                std::thread::spawn(move || serve(stream));
            }
        });
        mock
    }

    /// Serves `image`, with a thread for each connection. `send_layer` responds to the requests for `layers`.
    pub fn streaming(
        image: Image,
        layers: Vec<String>,
        send_layer: impl Fn(&Request, &TcpStream) + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mock = Self { address: listener.local_addr().unwrap().to_string(), requests: Arc::default() };
        let requests = mock.requests.clone();
        let serve = Arc::new(move |stream: TcpStream| {
            let Some(request) = read_request(&stream) else { return };
            if layers.iter().any(|layer| request.path().ends_with(layer)) {
                requests.lock().unwrap().push(request.clone());
                send_layer(&request, &stream);
            } else {
                write_response(
                    &stream,
                    &request,
                    &Response::from_image(&image, &request).header("connection", "close"),
                );
            }
        });
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let serve = serve.clone();
                std::thread::spawn(move || serve(stream));
            }
        });
        mock
    }

    /// Returns the requests since the last call.
    pub fn take_requests(&self) -> Vec<Request> {
        std::mem::take(&mut self.requests.lock().unwrap())
    }

    pub fn image_name(&self) -> String {
        format!("{}/team/app:v1", self.address)
    }
}

fn read_request(stream: &TcpStream) -> Option<Request> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let lines: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let (method, rest) = lines.first()?.split_once(' ')?;
    let headers = lines[1..].iter().filter_map(|line| line.split_once(": "));
    let mut request = Request {
        method: method.to_owned(),
        target: rest.split(' ').next()?.to_owned(),
        headers: headers.map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned())).collect(),
        body: String::new(),
        server: stream.local_addr().ok()?.to_string(),
    };
    let length = request.header("content-length").map_or(0, |length| length.parse().unwrap());
    let mut body = Vec::new();
    reader.take(length).read_to_end(&mut body).ok()?;
    request.body = String::from_utf8_lossy(&body).into_owned();
    Some(request)
}

fn write_response(mut stream: &TcpStream, request: &Request, response: &Response) {
    let Response { status, headers, body, cut_after } = response;
    let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let head = format!("HTTP/1.1 {status} Mock\r\ncontent-length: {}\r\n{headers}\r\n", body.len());
    let length = if request.method == "HEAD" { 0 } else { cut_after.unwrap_or(body.len()) };
    stream.write_all(&[head.as_bytes(), &body[..length]].concat()).ok();
}
