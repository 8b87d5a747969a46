//! The HTTP listener: `GET /feed` streams the change feed to browsers as Server-Sent Events.
//!
//! ```text
//!             one blocking read                ┌─▶ reader
//!   a CPU ───────────────────────▶ history ────┼─▶ reader
//!     └────── a few catch-up reads ────────────┴─▶ reader that resumes or wants a snapshot
//! ```
//!
//! A connection carries one request, and its response ends when it closes. So the listener needs no HTTP library beyond a
//! parser, and an idle reader holds no buffers.
//!
//! # Bounds
//! `http.readers_max` readers, and [`SPARE_CONNECTIONS`] more connections that have not sent their request. Together they take
//! at most half of the file descriptors that clients may use. [`reader`], [`history`] and [`ids`] bound the memory.
//!
//! # Threads
//! One, named `http`. No CPU waits for it.

mod history;
mod hub;
mod ids;
mod login;
mod reader;
pub(super) mod request;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::config::http::HttpSettings;
use crate::context::Shared;
use crate::context::facts::Facts;
use crate::web::{self, Acceptor, Service, tls};
use hub::Hub;
use login::{Anonymous, Login};
use reader::Reader;
use request::{Head, Query, Refusal};

/// For each of the TLS handshake, the request and a refusal. Browsers may be far away.
const STEP_TIME_MAX: Duration = Duration::from_secs(5);
const SPARE_CONNECTIONS: usize = 256;
/// Without a limit, the kernel would queue megabytes for each reader that has stalled.
const SOCKET_SEND_BYTES: usize = 64 << 10;
/// A request head may be this long, plus two cursors.
const HEAD_BYTES: usize = 16 << 10;
const CURSOR_BYTES_PER_PARTITION: usize = 32;

/// A connection with or without TLS.
trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

struct Gateway {
    settings: HttpSettings,
    shared: Arc<Shared>,
    hub: Hub,
    readers_max: usize,
    head_bytes_max: usize,
}

/// Serves what comes to `listener` until it is stopped.
///
/// # Errors
/// The thread or its runtime cannot be set up.
pub(crate) fn start(
    listener: TcpListener,
    settings: HttpSettings,
    facts: &Facts,
    shared: Arc<Shared>,
) -> io::Result<Service> {
    // Readers may be anonymous, and must not lock out the clients that write.
    let connections_max = (settings.readers_max + SPARE_CONNECTIONS).min(shared.client_slots.limit() / 2);
    let readers_max = settings.readers_max.min(connections_max - SPARE_CONNECTIONS.min(connections_max / 8));
    if readers_max < settings.readers_max {
        tracing::warn!(
            "the limit on open files allows {readers_max} HTTP readers, but http.readers_max is {}; raise the limit \
             (ulimit -Hn, or LimitNOFILE= in the service)",
            settings.readers_max
        );
    }
    let head_bytes_max = HEAD_BYTES + 2 * CURSOR_BYTES_PER_PARTITION * usize::from(facts.settings.cluster().partitions);
    let request_timeout = facts.settings.limits().request_timeout;
    let divisor = facts.settings.buffer_divisor();
    Service::start("http", listener, move |acceptor| async move {
        let node = Arc::clone(&shared);
        let _guard = node.panic_guard();
        let hub = Hub::new(Arc::clone(&shared), request_timeout, divisor);
        Rc::new(Gateway { settings, shared, hub, readers_max, head_bytes_max }).serve(acceptor, connections_max).await;
    })
}

impl Gateway {
    async fn serve(self: Rc<Self>, acceptor: Acceptor, connections_max: usize) {
        let gateway = Rc::clone(&self);
        web::spawn(async move { gateway.hub.run().await });
        let connections = Arc::new(Semaphore::new(connections_max));
        // At the limit, further connections wait in the listener's queue.
        while let Ok(permit) = Arc::clone(&connections).acquire_owned().await {
            let (stream, gateway) = (acceptor.accept().await, Rc::clone(&self));
            if !self.shared.client_slots.try_acquire() {
                self.shared.http.refused.fetch_add(1, Ordering::Relaxed);
                continue;
            }
            web::spawn(async move {
                gateway.answer(stream).await;
                gateway.shared.client_slots.release();
                drop(permit);
            });
        }
    }

    /// Answers the one request of a connection. A client that is silent or gone needs no further handling.
    async fn answer(&self, stream: TcpStream) -> Option<()> {
        let remote = stream.peer_addr().ok()?;
        stream.set_nodelay(true).and_then(|()| SockRef::from(&stream).set_send_buffer_size(SOCKET_SEND_BYTES)).ok()?;
        // Boxed, so that a reader does not keep the room for the handshake.
        let accepted = Box::pin(tls::accept(stream, &self.shared.security, "http", STEP_TIME_MAX)).await?;
        let lacks_tls = matches!(accepted, tls::Accepted::Refused(_));
        let mut stream: Box<dyn Stream> = match accepted {
            tls::Accepted::Tls(stream) => stream,
            tls::Accepted::Plaintext(stream) | tls::Accepted::Refused(stream) => Box::new(stream),
        };
        let head = timeout(STEP_TIME_MAX, Head::read(&mut stream, self.head_bytes_max)).await.ok()??;
        let response = match head {
            _ if lacks_tls => self.refuse(&Head::default(), &Refusal::bad_request(tls::REQUIRED)),
            Err(refusal) => self.refuse(&Head::default(), &refusal),
            Ok(head) if !self.allows_origin(&head) => {
                let refusal = Refusal::forbidden("this origin may not read the feed; add it to http.origins");
                self.refuse(&Head::default(), &refusal)
            }
            Ok(head) if head.is_preflight() => head.preflight(),
            Ok(head) => match self.admit(&head, remote) {
                Ok((query, login)) => {
                    Reader::new(&self.hub, &mut *stream, query, login).serve(head.into_stream_head()).await;
                    String::new()
                }
                Err(refusal) => self.refuse(&head, &refusal),
            },
        };
        let finish = async { stream.write_all(response.as_bytes()).await.and(stream.shutdown().await) };
        timeout(STEP_TIME_MAX, finish).await.ok()?.ok()
    }

    fn allows_origin(&self, head: &Head) -> bool {
        head.origin().is_none_or(|origin| self.settings.allows_origin(origin))
    }

    fn admit(&self, head: &Head, remote: SocketAddr) -> Result<(Query, Login), Refusal> {
        let (query, credentials) = head.query()?;
        let is_anonymous = credentials.user.is_none() && self.shared.password().is_none();
        // A site that points its own name at 127.0.0.1 (DNS rebinding) sends no `Origin`.
        if is_anonymous && !head.host().is_none_or(|host| self.settings.allows_host(host)) {
            return Err(Refusal::forbidden("unknown Host; use localhost, or add the site to http.origins"));
        }
        let anonymous = if self.settings.allows_anonymous { Anonymous::Allowed } else { Anonymous::Refused };
        let login = Login::new(&self.shared, (credentials, anonymous), &query.prefix, remote)?;
        if self.hub.reader_count() >= self.readers_max {
            return Err(Refusal::unavailable("too many readers; try another node, or raise http.readers_max"));
        }
        Ok((query, login))
    }

    fn refuse(&self, head: &Head, refusal: &Refusal) -> String {
        self.shared.http.refused.fetch_add(1, Ordering::Relaxed);
        head.refuse(refusal)
    }
}
