//! The notice with which a watcher proves to the other nodes that this process has exited.
//!
//! The notice is a random secret. The node's *will* gives its digest to the others in advance, over authenticated connections. So the
//! notice itself needs no handshake, cannot be forged, and is about one process only.
//!
//! # Threads
//! The CPUs record what they lead, and the control thread who has the will. The watcher shares their memory, and reads it once all of
//! them have ended.

use std::io;
use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_engine::control::roster::NODES_MAX;
use quorate_engine::flat::FlatMap;
use quorate_engine::ids::{CpuId, Epoch, GroupId};
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom as _, SystemRandom};
use socket2::{SockAddr, Socket, Type};

/// No frame or handshake begins with its first byte.
pub(crate) const MAGIC: [u8; 4] = [0xAC, b'Q', b'R', b'X'];
pub(crate) const NOTICE_BYTES: usize = MAGIC.len() + 32;
/// The watcher holds the node's memory while it waits for a peer, and a later notice would save little.
const ATTEMPTS_MAX: u32 = 50;
const ATTEMPT_EVERY: Duration = Duration::from_micros(150);

/// What a watcher of this process sends, and to whom.
#[derive(Default)]
pub struct ExitNotice {
    /// Unset without a watcher.
    bytes: OnceLock<[u8; NOTICE_BYTES]>,
    led: Mutex<Led>,
    recipients: Mutex<Vec<SockAddr>>,
}

#[derive(Default)]
struct Led {
    by_cpu: FlatMap<CpuId, Vec<(GroupId, Epoch)>>,
    change_count: u64,
}

impl ExitNotice {
    /// Draws the secret, once.
    pub(crate) fn arm(&self) -> io::Result<()> {
        let mut bytes = [0; NOTICE_BYTES];
        let drawn = SystemRandom::new().fill(&mut bytes);
        drawn.map_err(|_| io::Error::other("the operating system gives no random numbers"))?;
        bytes[..MAGIC.len()].copy_from_slice(&MAGIC);
        let _ = self.bytes.set(bytes);
        Ok(())
    }

    pub(crate) fn record_led(&self, cpu: CpuId, epochs: Vec<(GroupId, Epoch)>) {
        let mut led = self.led.lock();
        if led.by_cpu.get(&cpu) != Some(&epochs) {
            led.by_cpu.insert(cpu, epochs);
            led.change_count += 1;
        }
    }

    pub(crate) fn set_recipients(&self, recipients: Vec<SockAddr>) {
        *self.recipients.lock() = recipients;
    }

    /// Returns how often the led epochs have changed, if there is a watcher.
    pub(crate) fn change_count(&self) -> Option<u64> {
        self.bytes.get().map(|_| self.led.lock().change_count)
    }

    pub(crate) fn led(&self, count_max: usize) -> Vec<(GroupId, Epoch)> {
        self.led.lock().by_cpu.values().flatten().copied().take(count_max).collect()
    }

    pub(crate) fn digest(&self) -> Option<[u8; 32]> {
        self.bytes.get().map(|bytes| digest_of(bytes))
    }

    /// Sends the notice to the control listeners of the other nodes. **Every thread of the node must have ended**: the others stop
    /// waiting for its read leases.
    ///
    /// It neither allocates nor waits for a lock, because the node may have died inside either. It takes about 10 ms at most.
    pub fn send(&self) {
        let (Some(bytes), Some(recipients)) = (self.bytes.get(), self.recipients.try_lock()) else { return };
        let mut pending: [Option<Socket>; NODES_MAX] = [const { None }; NODES_MAX];
        // Whether the connection is still being established. A new socket takes the whole notice.
        let must_wait =
            |socket: &Socket| socket.send(bytes).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
        for (socket, address) in pending.iter_mut().zip(recipients.iter()) {
            *socket = dial(address).filter(must_wait);
        }
        for _ in 0..ATTEMPTS_MAX {
            if pending.iter().all(Option::is_none) {
                return;
            }
            std::thread::sleep(ATTEMPT_EVERY);
            for socket in &mut pending {
                *socket = socket.take().filter(must_wait);
            }
        }
    }
}

impl std::fmt::Debug for ExitNotice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ExitNotice").finish_non_exhaustive()
    }
}

pub(crate) fn digest_of(notice: &[u8]) -> [u8; 32] {
    digest(&SHA256, notice).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

fn dial(address: &SockAddr) -> Option<Socket> {
    let socket = Socket::new(address.domain(), Type::STREAM, None).ok()?;
    socket.set_nonblocking(true).ok()?;
    // If it fails, so does the send.
    let _ = socket.connect(address);
    Some(socket)
}
