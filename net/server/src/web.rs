//! What the HTTP listeners share: a thread with its own runtime, accepting, and TLS.

pub(crate) mod connection;
mod page;
pub(crate) mod tls;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::pin::Pin;
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::task::LocalSet;

use crate::scheduler;

const ACCEPT_RETRY: Duration = Duration::from_millis(5);

pub(crate) type LocalBoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// A handle to a thread that serves one listener.
#[derive(Debug)]
pub struct Service {
    thread: JoinHandle<()>,
    end: oneshot::Sender<()>,
}

impl Service {
    /// Runs `serve` on a new thread until the service is stopped or dropped. It may spawn local tasks.
    ///
    /// # Errors
    /// The thread or its runtime cannot be set up.
    pub(crate) fn start<F: Future<Output = ()> + 'static>(
        name: &str,
        listener: TcpListener,
        serve: impl FnOnce(Acceptor) -> F + Send + 'static,
    ) -> io::Result<Self> {
        Self::start_boxed(name, listener, Box::new(|acceptor| drop(spawn(serve(acceptor)))))
    }

    /// Serves `html` at `/`.
    ///
    /// # Errors
    /// The thread or its runtime cannot be set up.
    pub fn page(listener: TcpListener, html: String) -> io::Result<Self> {
        Self::start("page", listener, |acceptor| page::serve(acceptor, html))
    }

    fn start_boxed(name: &str, listener: TcpListener, begin: Box<dyn FnOnce(Acceptor) + Send>) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build()?;
        let acceptor = {
            let _context = runtime.enter();
            Acceptor(tokio::net::TcpListener::from_std(listener)?)
        };
        let (end, ended) = oneshot::channel();
        let thread = scheduler::spawn(name, move || {
            let tasks = LocalSet::new();
            // Requests in flight end with the runtime.
            let _ = tasks.block_on(&runtime, async {
                begin(acceptor);
                ended.await
            });
        })?;
        Ok(Self { thread, end })
    }

    /// Stops the thread and aborts requests in flight.
    pub(crate) fn stop(self) {
        // Sending fails only if the thread has already ended.
        let _ = self.end.send(());
        let _ = self.thread.join();
    }
}

/// The listener of a [`Service`].
#[derive(Debug)]
pub(crate) struct Acceptor(tokio::net::TcpListener);

impl Acceptor {
    pub(crate) async fn accept(&self) -> TcpStream {
        loop {
            match self.0.accept().await {
                Ok((stream, _)) => return stream,
                // Most likely a burst of clients holds all file descriptors until they are refused.
                Err(_) => tokio::time::sleep(ACCEPT_RETRY).await,
            }
        }
    }
}

/// Spawns a task on the thread of a [`Service`]. It is boxed, so that tokio's task is compiled once.
pub(crate) fn spawn(task: impl Future<Output = ()> + 'static) -> tokio::task::JoinHandle<()> {
    tokio::task::spawn_local::<LocalBoxFuture<'static, ()>>(Box::pin(task))
}

/// Binds the listener of a [`Service`].
///
/// # Errors
/// The socket cannot be bound or configured.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(address)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}
