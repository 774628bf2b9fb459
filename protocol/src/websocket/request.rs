//! Parses the HTTP request that opens a WebSocket.
//!
//! Invariant: a response never repeats the client's text.

/// The maximum size of a request. Browsers include all cookies of the host.
pub const REQUEST_BYTES_MAX: usize = 32 * 1024;
const HEADERS_MAX: usize = 100;
/// The length of 16 bytes in Base64.
const KEY_BYTES: usize = 24;

/// A valid upgrade request.
pub struct Request<'a> {
    /// The path without its query and without a slash at its end.
    pub path: &'a str,
    pub key: &'a [u8],
    headers: Vec<httparse::Header<'a>>,
}

/// The reason why a request gets an HTTP error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Refusal {
    /// The code and its phrase, such as `404 Not Found`.
    pub status: &'static str,
    pub reason: &'static str,
}

impl Refusal {
    const TOO_LARGE: Self = Self::new(
        "431 Request Header Fields Too Large",
        "the request exceeds 32 KiB or 100 headers",
    );

    #[must_use]
    pub const fn new(status: &'static str, reason: &'static str) -> Self {
        Self { status, reason }
    }

    #[must_use]
    pub const fn bad_request(reason: &'static str) -> Self {
        Self::new("400 Bad Request", reason)
    }

    #[must_use]
    pub fn response(self) -> String {
        let Self { status, reason } = self;
        let length = reason.len() + 1;
        format!(
            "HTTP/1.1 {status}\r\nConnection: close, upgrade\r\nUpgrade: websocket\r\n\
             Sec-WebSocket-Version: 13\r\nContent-Type: text/plain\r\n\
             Content-Length: {length}\r\n\r\n{reason}\n"
        )
    }
}

impl<'a> Request<'a> {
    /// Returns `None` if the request is incomplete.
    ///
    /// # Errors
    /// If the bytes are anything but one request for a WebSocket.
    pub fn parse(bytes: &'a [u8]) -> Result<Option<Self>, Refusal> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut parsed = httparse::Request::new(&mut headers);
        let length = match parsed.parse(&bytes[..bytes.len().min(REQUEST_BYTES_MAX)]) {
            Ok(httparse::Status::Complete(length)) => length,
            Ok(_) if bytes.len() < REQUEST_BYTES_MAX => return Ok(None),
            Ok(_) | Err(httparse::Error::TooManyHeaders) => return Err(Refusal::TOO_LARGE),
            Err(_) => {
                let reason = "this port expects a WebSocket, but the request is not HTTP/1.1";
                return Err(Refusal::bad_request(reason));
            }
        };
        let target: &'a str = parsed.path.unwrap_or_default();
        let path = target.split('?').next().unwrap_or_default();
        let mut request = Self {
            path: path.trim_end_matches('/'),
            key: &[],
            headers: parsed.headers.to_vec(),
        };
        let is_upgrade = parsed.method == Some("GET")
            && parsed.version == Some(1)
            && request.lists("connection", "upgrade")
            && request.lists("upgrade", "websocket")
            && request.lists("sec-websocket-version", "13");
        if !is_upgrade {
            let reason = "this port accepts only WebSockets of version 13";
            return Err(Refusal::new("426 Upgrade Required", reason));
        }
        request.key = request.header("sec-websocket-key").unwrap_or_default();
        if request.key.len() != KEY_BYTES {
            return Err(Refusal::bad_request(
                "Sec-WebSocket-Key must be 16 bytes in Base64",
            ));
        }
        if length < bytes.len() {
            return Err(Refusal::bad_request(
                "the client sent data before the response",
            ));
        }
        Ok(Some(request))
    }

    /// The values of all headers with this name.
    pub fn headers(&self, name: &str) -> impl Iterator<Item = &'a [u8]> {
        let all = self.headers.iter();
        all.filter(move |it| it.name.eq_ignore_ascii_case(name))
            .map(|it| it.value)
    }

    /// The value of the first header with this name.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&'a [u8]> {
        self.headers(name).next()
    }

    /// Whether any header with this name has `item` among its comma-separated values.
    #[must_use]
    pub fn lists(&self, name: &str, item: &str) -> bool {
        let mut items = self
            .headers(name)
            .flat_map(|it| it.split(|byte| *byte == b','));
        items.any(|it| it.trim_ascii().eq_ignore_ascii_case(item.as_bytes()))
    }
}
