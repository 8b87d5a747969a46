//! Closes connections between nodes whose packets are dropped, long before [`NODE_SILENCE`](super::NODE_SILENCE).
//!
//! It asks the kernel whether the remote *host* acknowledges what it has room for. A busy or paused process therefore keeps its
//! connections, even with a full window, which a shorter `TCP_USER_TIMEOUT` would not allow. An unanswered dial is closed too, since
//! a new one is faster than the kernel's back-off. Only Linux tells all this.
//!
//! If only large packets are dropped, acknowledgements still arrive, but cover nothing new. Such a stall may last twice as long.
//!
//! # Time and units
//! Silence is added up from review to review, at most `STEP_MAX` at a time, so a stall of this machine counts little.

use std::time::Duration;

use quorate_engine::flat::FlatMap;
use quorate_engine::time::Instant;
use socket2::Socket;

use super::address::ConnId;

const REVIEW_EVERY: Duration = Duration::from_millis(100);
const STEP_MAX: Duration = Duration::from_millis(200);
/// A connection is closed after this and four round trips, which leave time for a retransmission.
const SILENCE: Duration = Duration::from_millis(400);
/// The extra time of one dial in four, since the round trip may be much longer than is known.
const PATIENCE: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Watchdog {
    review_at: Instant,
    silent: FlatMap<ConnId, Silence>,
    stalled: FlatMap<ConnId, Stall>,
}

/// A time in which the remote host has acknowledged none of the bytes that it owes.
#[derive(Clone, Copy, Debug)]
struct Stall {
    length: Duration,
    /// Half of the kernel's count, which is enough to see it change.
    acked_bytes: u32,
}

#[derive(Clone, Copy, Debug)]
struct Silence {
    length: Duration,
    patience: Duration,
}

impl Watchdog {
    #[inline]
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        now >= self.review_at
    }

    /// Returns the connections to close. A dial is expected to take up to `round_trip`.
    pub(crate) fn review<'a>(
        &mut self,
        now: Instant,
        round_trip: Duration,
        sockets: impl Iterator<Item = (ConnId, &'a Socket)>,
    ) -> Vec<ConnId> {
        let step = (REVIEW_EVERY + now.since(self.review_at)).min(STEP_MAX);
        self.review_at = now.saturating_add(REVIEW_EVERY);
        let (earlier, mut dropped) = (std::mem::take(&mut self.silent), Vec::new());
        let stalled = std::mem::take(&mut self.stalled);
        for (conn, socket) in sockets {
            let Some(info) = TcpInfo::of(socket) else { continue };
            let stall = info.stall(stalled.get(&conn).copied(), step);
            let silence = info.is_unanswered().then(|| {
                let patience = if fastrand::u8(..4) == 0 { PATIENCE } else { Duration::ZERO };
                let first = Silence { length: REVIEW_EVERY, patience };
                earlier.get(&conn).map_or(first, |it| Silence { length: it.length + step, ..*it })
            });
            let is_stuck = stall.is_some_and(|stall| stall.length >= info.silence_max() * 2);
            if is_stuck || silence.is_some_and(|silence| info.is_dropped(silence, round_trip)) {
                // What is unsent must not arrive after the connection's successor. At worst it does, as after any close.
                let _ = socket.set_linger(Some(Duration::ZERO));
                dropped.push(conn);
            } else {
                self.silent.extend(silence.map(|silence| (conn, silence)));
                self.stalled.extend(stall.map(|stall| (conn, stall)));
            }
        }
        dropped
    }
}

/// Returns the shortest recent round trip that the kernel has measured on a connection, from its handshake on.
pub(crate) fn shortest_round_trip(socket: &Socket) -> Option<Duration> {
    let micros = TcpInfo::of(socket)?.field(TcpInfo::MIN_RTT_US);
    (1..u32::MAX).contains(&micros).then(|| Duration::from_micros(micros.into()))
}

/// Linux's `struct tcp_info`, of which `libc` has only the start. Fields that the kernel lacks are zero.
struct TcpInfo([u32; 58]);

impl TcpInfo {
    // Offsets in bytes.
    const SND_MSS: usize = 16;
    const UNACKED: usize = 24;
    const LAST_ACK_RECV_MS: usize = 56;
    const RTT_US: usize = 68;
    /// The low half.
    const BYTES_ACKED: usize = if cfg!(target_endian = "little") { 120 } else { 124 };
    const NOTSENT_BYTES: usize = 144;
    const MIN_RTT_US: usize = 148;
    const SND_WND: usize = 228;

    const STATE_SYN_SENT: u8 = 2;

    #[cfg(target_os = "linux")]
    #[expect(unsafe_code, reason = "no safe wrapper has this socket option")]
    fn of(socket: &Socket) -> Option<Self> {
        use std::os::fd::AsRawFd as _;
        let mut words = [0_u32; 58];
        let mut len = libc::socklen_t::try_from(size_of_val(&words)).ok()?;
        let (descriptor, buffer) = (socket.as_raw_fd(), words.as_mut_ptr().cast::<libc::c_void>());
        // SAFETY: the kernel writes at most `len` bytes, which is the size of `words`, and any bytes are valid there.
        let status = unsafe { libc::getsockopt(descriptor, libc::IPPROTO_TCP, libc::TCP_INFO, buffer, &raw mut len) };
        (status == 0).then_some(Self(words))
    }

    #[cfg(not(target_os = "linux"))]
    fn of(_socket: &Socket) -> Option<Self> {
        None
    }

    fn field(&self, offset: usize) -> u32 {
        self.0[offset / 4]
    }

    fn is_dialling(&self) -> bool {
        self.0[0].to_ne_bytes()[0] == Self::STATE_SYN_SENT
    }

    fn since_ack(&self) -> Duration {
        Duration::from_millis(self.field(Self::LAST_ACK_RECV_MS).into())
    }

    /// Whether the remote host owes an acknowledgement, and has sent none since about the last review.
    fn is_unanswered(&self) -> bool {
        self.is_dialling() || (self.is_ack_owed() && self.since_ack() >= REVIEW_EVERY)
    }

    fn is_ack_owed(&self) -> bool {
        let window = self.field(Self::SND_WND);
        let is_in_flight = self.field(Self::UNACKED) > 0 && window > 0;
        // A packet that this host's own firewall drops counts as unsent.
        let is_held_back = self.field(Self::NOTSENT_BYTES) > 0 && window >= self.field(Self::SND_MSS).max(1);
        is_in_flight || is_held_back
    }

    /// Returns the stall of an established connection, given that of `step` ago.
    fn stall(&self, earlier: Option<Stall>, step: Duration) -> Option<Stall> {
        let acked_bytes = self.field(Self::BYTES_ACKED);
        let length = earlier.filter(|it| it.acked_bytes == acked_bytes).map_or(Duration::ZERO, |it| it.length + step);
        (self.is_ack_owed() && !self.is_dialling()).then_some(Stall { length, acked_bytes })
    }

    fn silence_max(&self) -> Duration {
        SILENCE + Duration::from_micros(self.field(Self::RTT_US).into()) * 4
    }

    fn is_dropped(&self, silence: Silence, round_trip: Duration) -> bool {
        if self.is_dialling() {
            return silence.length > SILENCE + round_trip * 2 + silence.patience;
        }
        let limit = self.silence_max();
        silence.length >= limit && self.since_ack() >= limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(fields: &[(usize, u32)]) -> TcpInfo {
        let mut words = [0; 58];
        fields.iter().for_each(|&(offset, value)| words[offset / 4] = value);
        TcpInfo(words)
    }

    #[test]
    fn only_a_host_that_has_room_owes_an_acknowledgement() {
        let is_unanswered = |unacked, unsent, window| {
            let queues = [(TcpInfo::UNACKED, unacked), (TcpInfo::NOTSENT_BYTES, unsent), (TcpInfo::SND_WND, window)];
            let rest = [(TcpInfo::SND_MSS, 1_400), (TcpInfo::LAST_ACK_RECV_MS, 2_000)];
            info(&[&queues[..], &rest[..]].concat()).is_unanswered()
        };
        assert!(is_unanswered(1, 0, 60_000));
        assert!(is_unanswered(0, 100, 60_000));
        assert!(!is_unanswered(0, 0, 60_000));
        assert!(!is_unanswered(1, 9_000, 0));
        assert!(!is_unanswered(0, 9_000, 500));
    }

    #[test]
    fn a_stall_ends_with_progress_or_a_full_window_and_not_with_any_acknowledgement() {
        let length = |acked_bytes, window| {
            let fields = [(TcpInfo::UNACKED, 1), (TcpInfo::BYTES_ACKED, acked_bytes), (TcpInfo::SND_WND, window)];
            let earlier = Stall { length: SILENCE, acked_bytes: 7 };
            info(&fields).stall(Some(earlier), REVIEW_EVERY).map(|stall| stall.length)
        };
        assert_eq!(length(7, 60_000), Some(SILENCE + REVIEW_EVERY));
        assert_eq!(length(8, 60_000), Some(Duration::ZERO));
        assert_eq!(length(7, 0), None);
    }

    #[test]
    fn a_distant_host_has_longer_to_answer() {
        let is_dropped = |rtt_us, silent_ms: u32| {
            let silence = Silence { length: Duration::from_millis(silent_ms.into()), patience: Duration::ZERO };
            let fields = [(TcpInfo::RTT_US, rtt_us), (TcpInfo::LAST_ACK_RECV_MS, silent_ms)];
            info(&fields).is_dropped(silence, Duration::ZERO)
        };
        assert!(!is_dropped(50, 300));
        assert!(is_dropped(50, 500));
        assert!(!is_dropped(150_000, 900));
        assert!(is_dropped(150_000, 1_000));
    }

    #[test]
    fn a_connection_that_was_idle_has_time_for_a_retransmission() {
        let info = info(&[(TcpInfo::RTT_US, 50), (TcpInfo::LAST_ACK_RECV_MS, 900)]);
        // The packet may have left just before the first review.
        let length = REVIEW_EVERY + Duration::from_millis(250);
        assert!(!info.is_dropped(Silence { length, patience: Duration::ZERO }, Duration::ZERO));
    }
}
