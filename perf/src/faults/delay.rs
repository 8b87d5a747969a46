//! Delays the packets between nodes, without the kernel's `netem`.
//!
//! Each node has a TUN device with routes to the nodes that are far from it. One thread reads the packets from all
//! devices, holds each for half a round trip, and writes it to the device of its destination. The packet then meets the
//! receiver's firewall rules like any other, so cuts and losses apply to delayed links too.
//!
//! # Bounds
//! Beyond [`HELD_MAX`] packets in flight, new ones are dropped.

use std::collections::VecDeque;
use std::fmt;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::libc;
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::time::TimeSpec;

use crate::workers::{StopSignal, Workers};

/// The distances between the nodes. By default there are none.
#[derive(Clone, Debug, Default)]
pub(crate) struct Layout {
    /// The round trip of a delayed link.
    pub(crate) round_trip: Duration,
    /// Only the links of these nodes are delayed. If there are none, all links are.
    pub(crate) far: Vec<u16>,
}

impl Layout {
    /// Fails unless the far nodes are among this many.
    pub(super) fn check(&self, nodes: u16) -> Result<()> {
        for node in &self.far {
            ensure!((1..=nodes).contains(node), "--far {node}: the nodes are 1 to {nodes}");
        }
        Ok(())
    }

    pub(super) fn is_delayed(&self, one: u16, other: u16) -> bool {
        let has_far_end = self.far.is_empty() || self.far.contains(&one) || self.far.contains(&other);
        one != other && has_far_end && !self.round_trip.is_zero()
    }
}

impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ms", self.round_trip.as_millis())?;
        let far: Vec<String> = self.far.iter().map(ToString::to_string).collect();
        if far.is_empty() { Ok(()) } else { write!(f, " to {}", far.join("+")) }
    }
}

/// Creates a TUN device called [`DEVICE`] in the namespace of the calling thread. It lasts until the file is closed.
#[expect(unsafe_code, reason = "a TUN device is made by an ioctl that nix does not wrap")]
pub(super) fn create_device() -> Result<File> {
    let opened = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun");
    let file = opened.context("cannot open /dev/net/tun")?;
    // A `struct ifreq`: the name, then the flags.
    let mut request = [0_u8; size_of::<libc::ifreq>()];
    let flags = i16::try_from(libc::IFF_TUN | libc::IFF_NO_PI)?;
    request[..DEVICE.len()].copy_from_slice(DEVICE.as_bytes());
    request[libc::IFNAMSIZ..libc::IFNAMSIZ + 2].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: `file` is open. `TUNSETIFF` copies one `struct ifreq` from the pointer and back, at any alignment, and does
    // not keep it. `request` has that size, is initialised, and is borrowed exclusively.
    let status = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) };
    ensure!(status == 0, "cannot create a TUN device: {}", io::Error::last_os_error());
    Ok(file)
}

/// Starts the thread that carries packets between `devices`, of which the first belongs to node 1.
pub(super) fn start(devices: Vec<File>, one_way: Duration) -> Workers<()> {
    Workers::start([devices], move |devices, stop| carry(&devices, one_way, stop))
}

fn carry(devices: &[File], one_way: Duration, stop: &StopSignal) {
    // A real network does not wait for the nodes' processors. Without the privilege, the delay only varies more.
    let _ = rustix::process::setpriority_process(None, NICENESS);
    let mut polled: Vec<PollFd<'_>> = devices.iter().map(|file| PollFd::new(file.as_fd(), PollFlags::POLLIN)).collect();
    // All packets are held equally long, so they are due in this order.
    let mut held: VecDeque<(Instant, Vec<u8>)> = VecDeque::new();
    let mut buffer = [0_u8; PACKET_BYTES_MAX];
    while !stop.is_set() {
        let timeout = held.front().map_or(IDLE, |(due, _)| due.saturating_duration_since(Instant::now()));
        // A signal only ends the wait early.
        let _ = ppoll(&mut polled, Some(TimeSpec::from_duration(timeout)), None);
        for mut device in devices {
            for _ in 0..BATCH_LEN {
                let Ok(len) = device.read(&mut buffer) else { break };
                if held.len() < HELD_MAX {
                    held.push_back((Instant::now() + one_way, buffer[..len].to_vec()));
                }
            }
        }
        let now = Instant::now();
        let due_count = held.partition_point(|(due, _)| *due <= now);
        for (_, packet) in held.drain(..due_count) {
            if let Some(mut device) = destination(&packet).and_then(|index| devices.get(index)) {
                // A packet that the kernel refuses is lost.
                let _ = device.write_all(&packet);
            }
        }
    }
}

/// Returns the index of the node to which an IPv4 packet is addressed. The last byte of an address is the node's id.
fn destination(packet: &[u8]) -> Option<usize> {
    let node = packet.get(19).filter(|_| packet[0] >> 4 == 4)?;
    usize::from(*node).checked_sub(1)
}

/// The name of the device in each node's namespace.
pub(super) const DEVICE: &str = "delay";
/// About 100 MB.
const HELD_MAX: usize = 65_536;
/// More than the devices' MTU of 1500.
const PACKET_BYTES_MAX: usize = 2_048;
/// Most packets read from one device before the due ones are delivered.
const BATCH_LEN: usize = 64;
/// How soon an idle thread notices that it must stop.
const IDLE: Duration = Duration::from_millis(50);
const NICENESS: i32 = -15;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn far_nodes_leave_the_links_between_the_others_undelayed() {
        let delayed =
            |layout: &Layout| [(1, 2), (1, 3), (3, 2), (3, 3)].map(|(one, other)| layout.is_delayed(one, other));
        let round_trip = Duration::from_millis(80);
        assert_eq!(delayed(&Layout::default()), [false; 4]);
        assert_eq!(delayed(&Layout { round_trip, far: Vec::new() }), [true, true, true, false]);
        let layout = Layout { round_trip, far: vec![3] };
        assert_eq!(delayed(&layout), [false, true, true, false]);
        assert!(layout.check(3).is_ok());
        assert!(layout.check(2).is_err());
    }
}
