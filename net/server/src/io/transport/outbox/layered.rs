//! The part of the outbox that drives [`Layer`]s.

use std::panic::AssertUnwindSafe;

use quorate_engine::ids::NodeId;

use super::super::buffer::SendBuffer;
use super::super::layer::{Layer, Progress};
use super::super::settings::SEND_BYTES_MAX;
use super::{Close, ConnId, Outbox, Phase};

#[derive(Debug)]
pub(super) struct Layered {
    layer: AssertUnwindSafe<Box<dyn Layer>>,
    /// What the socket gets in place of the entry's output.
    pub(super) wire: SendBuffer,
    /// Whether output is left for when the socket has taken that.
    is_cut: bool,
}

impl Outbox {
    /// Puts `layer` under a connection that has neither sent nor received anything.
    pub(crate) fn add_layer(&mut self, conn: ConnId, layer: Box<dyn Layer>) {
        if let Some(entry) = self.named(conn).filter(|entry| entry.phase == Phase::Live) {
            entry.layered =
                Some(Box::new(Layered { layer: AssertUnwindSafe(layer), wire: SendBuffer::default(), is_cut: false }));
            self.touch(conn.index);
        }
    }

    pub(crate) fn is_handshaking(&self, conn: ConnId) -> bool {
        self.layer(conn).is_some_and(Layer::is_handshaking)
    }

    /// Whether the other end may act as `node`, as far as a layer restricts that.
    pub(crate) fn permits(&self, conn: ConnId, node: NodeId) -> bool {
        self.layer(conn).is_none_or(|layer| layer.permits(node))
    }

    fn layer(&self, conn: ConnId) -> Option<&dyn Layer> {
        let entry = self.entries.get(conn.index()).filter(|entry| entry.generation == conn.generation)?;
        Some(&**entry.layered.as_ref()?.layer)
    }

    /// Returns the plaintext in `bytes`, or `None` if the connection has no layer.
    #[inline]
    pub(in crate::io::transport) fn decode(&mut self, conn: ConnId, bytes: &[u8]) -> Option<(Vec<u8>, Progress)> {
        self.entries[conn.index()].layered.take().map(|layered| self.decode_with(layered, conn, bytes))
    }

    #[inline(never)]
    fn decode_with(&mut self, mut layered: Box<Layered>, conn: ConnId, bytes: &[u8]) -> (Vec<u8>, Progress) {
        let (entry, mut plain) = (&mut self.entries[conn.index()], self.pool.take());
        let progress = layered.layer.receive(bytes, &mut plain, layered.wire.as_vec());
        if matches!(progress, Progress::Continue | Progress::End) {
            entry.layered = Some(layered);
        } else {
            if progress == Progress::Remove {
                layered.wire.extend_from_slice(entry.output.unsent());
            }
            entry.output = layered.wire;
        }
        if entry.queued() > 0 {
            self.touch(conn.index);
        }
        if progress == Progress::Fail {
            plain.clear();
            self.close(conn, Close::AfterFlush);
        }
        (plain, progress)
    }

    /// Passes the next piece of the output at `index` through its layer, if it has one. Called before each send.
    #[inline]
    pub(in crate::io::transport) fn encode(&mut self, index: u32) {
        let entry = &mut self.entries[index as usize];
        let Some(layered) = &mut entry.layered else { return };
        if !layered.wire.has_memory() && !entry.output.is_empty() {
            layered.wire = SendBuffer::from_vec(self.pool.take());
        }
        // A close follows all output.
        let is_live = entry.phase == Phase::Live;
        if is_live && layered.wire.len() + entry.lent >= SEND_BYTES_MAX {
            layered.is_cut = !entry.output.is_empty();
            return;
        }
        let plain = if is_live { entry.output.next_piece() } else { entry.output.unsent() };
        let (len, is_taken) = (plain.len(), layered.layer.send(plain, layered.wire.as_vec()));
        layered.is_cut = is_taken && len < entry.output.len();
        if layered.is_cut {
            entry.output.advance(len);
        } else if is_taken {
            self.pool.put(std::mem::take(&mut entry.output).into_parts().0);
        }
        if entry.phase == Phase::Closing(Close::AfterFlush) {
            layered.layer.close(layered.wire.as_vec());
        }
    }

    /// Schedules the next piece, if the socket has taken the last one.
    #[inline]
    pub(super) fn resume_encoding(&mut self, index: u32) {
        let entry = &self.entries[index as usize];
        if entry.lent == 0 && entry.layered.as_ref().is_some_and(|layered| layered.is_cut && layered.wire.is_empty()) {
            self.touch(index);
        }
    }
}
