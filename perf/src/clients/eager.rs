//! A busy-polling client for latency measurements.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::thread;

use anyhow::{Context as _, Result, ensure};

/// Longer than any reply that is asked for.
const REPLY_BYTES_MAX: usize = 256;

/// A connection that polls and yields, instead of sleeping, until its reply arrives.
pub(crate) struct Eager {
    stream: TcpStream,
    reply: [u8; REPLY_BYTES_MAX],
}

impl Eager {
    pub(crate) fn connect(address: &str) -> Result<Self> {
        let stream = TcpStream::connect(address).with_context(|| format!("cannot connect to {address}"))?;
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        Ok(Self { stream, reply: [0; REPLY_BYTES_MAX] })
    }

    /// Asks, and has to be answered like this.
    pub(crate) fn ask(&mut self, request: &[u8], expected: &[u8]) -> Result<()> {
        let reply = self.answer(request, expected.len())?;
        let (reply, request) = (String::from_utf8_lossy(reply), String::from_utf8_lossy(request));
        ensure!(reply.as_bytes() == expected, "{request:?} was answered {reply:?}");
        Ok(())
    }

    /// Asks, and returns the answer, which has so many bytes.
    pub(crate) fn answer(&mut self, request: &[u8], count: usize) -> Result<&[u8]> {
        // Requests are short, and one waits at a time: the kernel has room for it.
        self.stream.write_all(request)?;
        let mut len = 0;
        while len < count {
            match self.stream.read(&mut self.reply[len..]) {
                Ok(0) => anyhow::bail!("the node has closed the connection"),
                Ok(read) => len += read,
                Err(error) if error.kind() == ErrorKind::WouldBlock => thread::yield_now(),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(&self.reply[..len])
    }

    /// Sends many requests at once, each of which has to be answered like this.
    pub(crate) fn ask_many(&mut self, requests: &[u8], expected: &[u8], count: usize) -> Result<()> {
        let (mut sent, mut replies) = (0, Vec::with_capacity(count * expected.len()));
        while replies.len() < count * expected.len() {
            if sent < requests.len() {
                match self.stream.write(&requests[sent..]) {
                    Ok(written) => sent += written,
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    Err(error) => return Err(error.into()),
                }
            }
            let mut some = [0; 4096];
            match self.stream.read(&mut some) {
                Ok(0) => anyhow::bail!("the node has closed the connection"),
                Ok(read) => replies.extend_from_slice(&some[..read]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => thread::yield_now(),
                Err(error) => return Err(error.into()),
            }
        }
        let other = replies.chunks(expected.len()).find(|reply| *reply != expected);
        ensure!(
            other.is_none(),
            "a request was answered {:?}",
            String::from_utf8_lossy(&replies[..replies.len().min(200)])
        );
        Ok(())
    }
}
