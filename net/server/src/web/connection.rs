//! Answers the one request of an HTTP/1 connection. Streams and handlers are boxed, so that hyper is compiled once.

use std::convert::Infallible;

use hyper::body::Incoming;
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper::{Method, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};

use super::LocalBoxFuture;

pub(crate) type Request = hyper::Request<Incoming>;
pub(crate) type Response = hyper::Response<String>;

pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<S: AsyncRead + AsyncWrite + Unpin> Stream for S {}

pub(crate) trait Handler {
    fn respond(&self, request: Request) -> LocalBoxFuture<'_, Response>;
}

pub(crate) async fn answer(mut limits: Builder, stream: Box<dyn Stream>, handler: &dyn Handler) {
    let service = service_fn(|request| async move { Ok::<_, Infallible>(handler.respond(request).await) });
    // A malformed, slow or missing request needs no further handling.
    let _ = limits.timer(TokioTimer::new()).keep_alive(false).serve_connection(TokioIo::new(stream), service).await;
}

pub(crate) fn content(media_type: &'static str, body: String) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
    response
}

/// Returns `text` and a line break as plain text.
pub(crate) fn plain(status: StatusCode, text: &str) -> Response {
    let mut response = content("text/plain; charset=utf-8", format!("{text}\n"));
    *response.status_mut() = status;
    response
}

/// Refuses any method but `GET` and `HEAD`.
pub(crate) fn method_refusal(request: &Request) -> Option<Response> {
    (!matches!(*request.method(), Method::GET | Method::HEAD)).then(|| {
        let mut response = plain(StatusCode::METHOD_NOT_ALLOWED, "method not allowed; use GET");
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET,HEAD"));
        response
    })
}
