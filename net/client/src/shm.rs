//! A connection through shared memory: one [pipe](quorate_engine::sync::pipe) each way, set up over a Unix socket.
//!
//! The listener's side creates the memory and passes its descriptor. Afterwards the socket carries only doorbells, single bytes that
//! wake a sleeping side. Its end, which the kernel also reports for a killed process, is the end of the connection. The stream in the
//! pipes is that of any other connection, handshake and authentication included.
//!
//! # Bounds
//! The memory has a fixed size and is sealed against shrinking, so no access to it can fault.
#![expect(unsafe_code, reason = "views mapped memory as atomics")]

use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Read as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;

use memmap2::{MmapOptions, MmapRaw};
use quorate_engine::ids::CpuId;
use quorate_engine::sync::pipe::{Damaged, HEADER_WORDS, Reader, Transfer, Writer};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, SendAncillaryBuffer, SendAncillaryMessage};
use socket2::Socket;

pub use quorate_engine::sync::pipe::RECORD_BYTES_MAX as READ_BYTES_MIN;

/// Begins the address of a listener, before the path of its socket.
pub const SCHEME: &str = "shm:";
/// The extension of that path.
pub const EXTENSION: &str = "shm";
/// The size of each ring, unless another is asked for.
pub const RING_BYTES: usize = 256 << 10;

const RING_BYTES_MIN: usize = 4 << 10;
const RING_BYTES_MAX: usize = 64 << 20;
/// Sent with the descriptor. The last byte is the version of the layout.
const MAGIC: &[u8; 4] = b"QSM\x01";
/// A side rings once each time the other one sleeps, so this many unread doorbells are abuse.
const DOORBELLS_MAX: usize = 1024;

/// One side's view of the two pipes. All methods take the non-blocking socket that it was set up over.
#[derive(Debug)]
pub struct Channel {
    memory: Mapping,
    /// Which half of the memory this side writes.
    side: usize,
    writer: Writer,
    reader: Reader,
}

impl Channel {
    /// Creates the memory and sends it over a connection that was just accepted.
    pub fn offer(socket: &Socket, ring_bytes: usize) -> io::Result<Self> {
        let file = system::create(memory_bytes(ring_bytes.clamp(RING_BYTES_MIN, RING_BYTES_MAX).next_power_of_two()))?;
        let channel = Self::map(&file, 0)?;
        let (files, mut space) = ([file.as_fd()], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))]);
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&files));
        rustix::net::sendmsg(socket, &[IoSlice::new(MAGIC)], &mut control, system::SEND)?;
        Ok(channel)
    }

    /// Maps the memory that the listener's side has sent; `None` if it has not arrived yet.
    pub fn receive(socket: &Socket) -> io::Result<Option<Self>> {
        let (mut magic, mut space) = ([0; MAGIC.len()], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))]);
        let mut control = RecvAncillaryBuffer::new(&mut space);
        match rustix::net::recvmsg(socket, &mut [IoSliceMut::new(&mut magic)], &mut control, system::RECEIVE) {
            Err(rustix::io::Errno::AGAIN | rustix::io::Errno::INTR) => return Ok(None),
            Err(error) => return Err(error.into()),
            Ok(received) if received.bytes == 0 => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(_) => {}
        }
        let file = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut files) => files.next(),
            _ => None,
        });
        let file = file
            .filter(|_| magic == *MAGIC)
            .ok_or_else(|| invalid("the listener does not offer shared memory of this version"))?;
        Self::map(&file, 1).map(Some)
    }

    /// Copies as many bytes as there is room for.
    pub fn write(&mut self, socket: &Socket, bytes: &[u8]) -> io::Result<usize> {
        finish(socket, self.writer.write(self.memory.half(self.side), bytes))
    }

    /// Copies what has arrived into a buffer of at least [`READ_BYTES_MIN`]. Returns 0 if nothing has.
    #[inline]
    pub fn read(&mut self, socket: &Socket, buffer: &mut [u8]) -> io::Result<usize> {
        let incoming = self.memory.half(1 - self.side);
        if self.reader.is_empty(incoming) { Ok(0) } else { finish(socket, self.reader.read(incoming, buffer)) }
    }

    /// Asks for a doorbell when there is input, or room for output that did not fit. Returns `false` if there is already.
    pub fn prepare_sleep(&self, wants_input: bool, wants_room: bool) -> bool {
        (!wants_input || self.reader.prepare_sleep(self.memory.half(1 - self.side)))
            && (!wants_room || self.writer.prepare_sleep(self.memory.half(self.side)))
    }

    /// Spares the other side the doorbells, while this one polls.
    pub fn cancel_sleep(&self) {
        self.reader.cancel_sleep(self.memory.half(1 - self.side));
        self.writer.cancel_sleep(self.memory.half(self.side));
    }

    fn map(file: &OwnedFd, side: usize) -> io::Result<Self> {
        // The seal first: afterwards the size can only grow.
        let is_sealed = system::is_sealed(file)?;
        let len = usize::try_from(rustix::fs::fstat(file)?.st_size).unwrap_or(0);
        let mut sizes = (RING_BYTES_MIN.ilog2()..=RING_BYTES_MAX.ilog2()).map(|bits| memory_bytes(1 << bits));
        if !is_sealed || !sizes.any(|size| size == len) {
            return Err(invalid("the shared memory is not sealed, or has an invalid size"));
        }
        Ok(Self { memory: Mapping::new(file, len)?, side, writer: Writer::default(), reader: Reader::default() })
    }
}

/// Discards the doorbells on a socket. Returns `false` if the other side has gone; what it has written can still be read.
pub fn drain_doorbells(mut socket: &Socket) -> io::Result<bool> {
    for _ in 0..DOORBELLS_MAX / 64 {
        match socket.read(&mut [0; 64]) {
            Ok(1..) => {}
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(true),
            // Closing a socket with unread doorbells resets it.
            Ok(0) | Err(_) => return Ok(false),
        }
    }
    Err(invalid("the other side floods the doorbell"))
}

/// Returns the socket of one CPU of the node whose base socket is `base`.
#[must_use]
pub fn path_of_cpu(base: &Path, cpu: CpuId) -> PathBuf {
    let mut path = base.with_extension("").into_os_string();
    path.push(format!("-{cpu}.{EXTENSION}"));
    path.into()
}

fn finish(socket: &Socket, transfer: Result<Transfer, Damaged>) -> io::Result<usize> {
    let Transfer { len, must_wake } = transfer.map_err(|damaged| io::Error::new(ErrorKind::InvalidData, damaged))?;
    if must_wake {
        // A full socket wakes the other side as well, and the end of a closed one is read later.
        let _ = rustix::net::send(socket, &[0], system::SEND);
    }
    Ok(len)
}

const fn memory_bytes(ring_bytes: usize) -> usize {
    2 * (HEADER_WORDS * size_of::<u64>() + ring_bytes)
}

fn invalid(text: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, text)
}

/// A shared mapping of a file that cannot shrink.
#[derive(Debug)]
struct Mapping(MmapRaw);

impl Mapping {
    fn new(file: &OwnedFd, len: usize) -> io::Result<Self> {
        MmapOptions::new().len(len).map_raw(file).map(Self)
    }

    #[inline]
    fn half(&self, index: usize) -> &[AtomicU64] {
        let len = self.0.len() / size_of::<AtomicU64>();
        // SAFETY: the range is page-aligned, and mapped and backed by the sealed file as long as `self` lives. Every bit pattern is a
        // valid atomic, and this process accesses it only atomically.
        let words: &[AtomicU64] = unsafe { std::slice::from_raw_parts(self.0.as_ptr().cast(), len) };
        &words[index * len / 2..][..len / 2]
    }
}

#[cfg(target_os = "linux")]
mod system {
    use std::io;
    use std::os::fd::OwnedFd;

    use rustix::fs::{MemfdFlags, SealFlags};
    use rustix::net::{RecvFlags, SendFlags};

    pub(super) const SEND: SendFlags = SendFlags::NOSIGNAL;
    pub(super) const RECEIVE: RecvFlags = RecvFlags::CMSG_CLOEXEC;

    pub(super) fn create(len: usize) -> io::Result<OwnedFd> {
        let file = rustix::fs::memfd_create("quorate", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        rustix::fs::ftruncate(&file, len as u64)?;
        rustix::fs::fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
        Ok(file)
    }

    pub(super) fn is_sealed(file: &OwnedFd) -> io::Result<bool> {
        Ok(rustix::fs::fcntl_get_seals(file)?.contains(SealFlags::SHRINK))
    }
}

/// Other systems cannot seal memory.
#[cfg(not(target_os = "linux"))]
mod system {
    use std::io;
    use std::os::fd::OwnedFd;

    use rustix::net::{RecvFlags, SendFlags};

    pub(super) const SEND: SendFlags = SendFlags::empty();
    pub(super) const RECEIVE: RecvFlags = RecvFlags::empty();

    pub(super) fn create(_len: usize) -> io::Result<OwnedFd> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "shared memory needs Linux"))
    }

    pub(super) fn is_sealed(_file: &OwnedFd) -> io::Result<bool> {
        Ok(false)
    }
}
