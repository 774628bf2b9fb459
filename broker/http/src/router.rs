//! Handles a request: matches the route, checks access, reads the body, calls the handler and adds
//! the common response headers.
//!
//! As in RabbitMQ, paths are matched segment by segment after decoding. A segment may be empty or
//! contain any bytes, and a trailing slash is ignored. The axum router supports none of this.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Redirect, Response};
use percent_encoding::percent_decode_str;

use super::answer::Answer;
use super::audited;
use super::call::{Call, Caller};
use super::error::Error;
use super::route::{Route, parameter};
use super::{body, browser, console, cors, guard, names, routes};
use warren_cluster::task::spawn;
use warren_runtime::broker::Broker;

/// In the order of the `Allow` header.
const METHODS: [Method; 4] = [Method::GET, Method::PUT, Method::POST, Method::DELETE];

const SIGN_ON_CALLBACK: &str = "/js/oidc-oauth/login-callback.html";
const NO_CLI: &str = "Warren does not include rabbitmqadmin. Install it separately.";

/// Handles every request to the API's port.
pub(super) async fn answer(
    State(broker): State<Arc<Broker>>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    request: Request,
) -> Response {
    let for_browsers = cors::headers(broker.config(), request.method(), request.headers());
    let mut response = route(Arc::clone(&broker), peer, request).await;
    browser::add_headers(broker.config(), response.headers_mut());
    response.headers_mut().extend(for_browsers);
    response
}

async fn route(broker: Arc<Broker>, peer: SocketAddr, request: Request) -> Response {
    let path = request.uri().path();
    let path = path.strip_prefix(&broker.config().path_prefix);
    let Some(segments) = segments(path.unwrap_or_default()) else {
        let wrong = Error::bad_request("the path has a '%' without two hexadecimal digits");
        return wrong.into_response();
    };
    let routes = matching(&segments);
    let method = match request.method() {
        &Method::HEAD => Method::GET,
        method => method.clone(),
    };
    let is_console = browser::has_console_header(request.headers());
    let response = match routes.iter().find(|route| route.method == method) {
        Some(route) => call(broker, peer, route, segments, request).await,
        None if method == Method::GET
            && let Some(file) = path.and_then(console::file) =>
        {
            file.serve(request.headers()).await
        }
        // The console's relative URLs need the final slash.
        None if method == Method::GET && path == Some("") => {
            let directory = broker.config().path_prefix.rsplit('/').next();
            Ok(
                Redirect::temporary(&format!("./{}/", directory.unwrap_or_default()))
                    .into_response(),
            )
        }
        // Identity providers have RabbitMQ's callback registered, so the console uses it too.
        None if method == Method::GET && path == Some(SIGN_ON_CALLBACK) => {
            Ok(to_console(request.uri().query().unwrap_or_default()))
        }
        None if path == Some("/cli/rabbitmqadmin") => {
            Err(Error::new(StatusCode::NOT_FOUND, "not_found", NO_CLI))
        }
        None if routes.is_empty() => Err(Error::not_found()),
        None if method == Method::OPTIONS => Ok(StatusCode::OK.into_response()),
        None => Err(Error::bare(StatusCode::METHOD_NOT_ALLOWED)),
    };
    let mut response = response
        .map_err(|error| {
            if is_console {
                error.for_console()
            } else {
                error
            }
        })
        .into_response();
    let headers = response.headers_mut();
    // The challenge would make a browser show its own password dialog on top of a login form.
    if is_console || routes.iter().any(|it| it.is_form) {
        headers.remove(header::WWW_AUTHENTICATE);
    }
    headers.extend(allowed(&routes).map(|methods| (header::ALLOW, methods)));
    response
}

/// Passes a provider's response to the console's page.
fn to_console(query: &str) -> Response {
    let mut encoded = form_urlencoded::Serializer::new(String::new());
    encoded.extend_pairs(form_urlencoded::parse(query.as_bytes()));
    Redirect::to(&format!("../../?{}", encoded.finish())).into_response()
}

async fn call(
    broker: Arc<Broker>,
    peer: SocketAddr,
    route: &'static Route,
    segments: Vec<Vec<u8>>,
    request: Request,
) -> Answer {
    let (head, incoming) = request.into_parts();
    cors::check(broker.config(), &head.method, &head.headers)?;
    let query = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes());
    let mut call = Call {
        broker,
        caller: Caller::anonymous(peer),
        route,
        segments,
        query: query.into_owned().collect(),
        headers: head.headers,
        is_tls: head.extensions.get() == Some(&browser::OverTls(true)),
        body: body::Received::default(),
    };
    if call.flag("escaped") {
        names::unescape(route, &mut call.segments);
    }
    let admitted = guard::admit(&mut call).await;
    let recorded = async move {
        let broker = Arc::clone(&call.broker);
        let record = audited::begin(broker.audit(), &call, head.uri.path());
        let handled = async {
            admitted?;
            handle(call, incoming).await
        };
        let Some(record) = record else {
            return handled.await;
        };
        let answer = record.run(handled).await;
        audited::end(record, &answer);
        answer
    };
    match route.method {
        Method::GET => recorded.await,
        // A change runs to completion and is audited, even if the connection closes.
        _ => spawn(recorded).await?,
    }
}

async fn handle(mut call: Call, incoming: axum::body::Body) -> Answer {
    let route = call.route;
    // Load balancer probes send arbitrary `Accept` headers, and read only the status.
    if !route.is_health_check() && !accepts_json(&call.headers) {
        return Err(Error::bare(StatusCode::NOT_ACCEPTABLE));
    }
    if route.method == Method::GET {
        return (route.handler)(call).await;
    }
    let broker = Arc::clone(&call.broker);
    let configured = broker.config().limits.http_body_bytes;
    let limit = (route.body_limit)(&broker).min(configured.unwrap_or(usize::MAX));
    call.body = body::receive(incoming, limit).await?;
    guard::confirm(&call).await?;
    let answer = (route.handler)(call).await;
    // Callers take the 404 of a repeated deletion for a success.
    if matches!(&answer, Err(error) if error.status() == StatusCode::NOT_FOUND) {
        broker.await_propagation().await?;
    }
    answer
}

/// The decoded segments of a path, or `None` if it has an invalid escape.
fn segments(path: &str) -> Option<Vec<Vec<u8>>> {
    let is_escape = |rest: &str| {
        let digits = rest.as_bytes().first_chunk::<2>();
        digits.is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
    };
    let segments = path.strip_suffix('/').unwrap_or(path).split('/');
    let decoded = segments.map(|segment| percent_decode_str(segment).collect());
    let is_valid = path.split('%').skip(1).all(is_escape);
    is_valid.then(|| decoded.collect())
}

/// The routes that match a path. A literal segment takes precedence over a variable one.
fn matching(segments: &[Vec<u8>]) -> Vec<&'static Route> {
    let fits = |route: &&Route| {
        let mut given = segments.iter();
        let mut fits = |wanted: &str| {
            let given = given.next();
            given.is_some_and(|given| parameter(wanted).is_some() || wanted.as_bytes() == given)
        };
        route.path.split('/').all(&mut fits) && given.next().is_none()
    };
    let mut found: Vec<_> = routes::all().iter().filter(fits).collect();
    found.sort_by_cached_key(|route| {
        let segments = route.path.split('/');
        let variables = segments.map(|segment| parameter(segment).is_some());
        variables.collect::<Vec<_>>()
    });
    found
}

fn accepts_json(headers: &HeaderMap) -> bool {
    let accept = headers.get(header::ACCEPT).and_then(|it| it.to_str().ok());
    let is_json = |range: &str| {
        let kind = range.split(';').next().unwrap_or_default().trim();
        // Exporters that ask for BERT choose their parser by the content type of the response.
        let fitting = [
            "application/json",
            "application/bert",
            "application/*",
            "*/*",
            "*",
            "",
        ];
        fitting.iter().any(|it| kind.eq_ignore_ascii_case(it))
    };
    accept.is_none_or(|accept| accept.split(',').any(is_json))
}

fn allowed(routes: &[&Route]) -> Option<HeaderValue> {
    let has = |method: &&Method| routes.iter().any(|route| route.method == *method);
    let methods = METHODS;
    let head = has(&&Method::GET).then_some("HEAD");
    let own = methods.iter().filter(has).map(Method::as_str);
    let all: Vec<&str> = head.into_iter().chain(own).chain(["OPTIONS"]).collect();
    let value = HeaderValue::try_from(all.join(", ")).ok();
    value.filter(|_| !routes.is_empty())
}
