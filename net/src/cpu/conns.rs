//! The connections of one CPU, and what each of them speaks.

use std::sync::Arc;

use quorate_engine::time::Instant;

use crate::access::User;
use crate::transport::ConnId;

use super::native::Native;
use super::resp::Resp;

/// One connection.
#[derive(Debug)]
pub(super) enum Conn {
    /// A client that speaks RESP.
    Resp(Box<Resp>),
    /// A client or node that speaks the native protocol.
    Native(Box<Native>),
}

impl Conn {
    /// Returns its user; `None` for `default` and for nodes.
    pub(super) fn user_mut(&mut self) -> &mut Option<Arc<User>> {
        match self {
            Self::Resp(resp) => &mut resp.user,
            Self::Native(native) => &mut native.user,
        }
    }
}

/// All connections, by the place of their name.
#[derive(Debug, Default)]
pub(super) struct Conns {
    rows: Vec<Option<(ConnId, Conn)>>,
}

impl Conns {
    pub(super) fn insert(&mut self, id: ConnId, conn: Conn) {
        if self.rows.len() <= id.index() {
            self.rows.resize_with(id.index() + 1, || None);
        }
        self.rows[id.index()] = Some((id, conn));
    }

    pub(super) fn get(&self, id: ConnId) -> Option<&Conn> {
        match self.rows.get(id.index()) {
            Some(Some((named, conn))) if *named == id => Some(conn),
            Some(_) | None => None,
        }
    }

    pub(super) fn get_mut(&mut self, id: ConnId) -> Option<&mut Conn> {
        match self.rows.get_mut(id.index()) {
            Some(Some((named, conn))) if *named == id => Some(conn),
            Some(_) | None => None,
        }
    }

    pub(super) fn resp_mut(&mut self, id: ConnId) -> Option<&mut Resp> {
        match self.get_mut(id) {
            Some(Conn::Resp(resp)) => Some(resp),
            Some(Conn::Native(_)) | None => None,
        }
    }

    pub(super) fn native_mut(&mut self, id: ConnId) -> Option<&mut Native> {
        match self.get_mut(id) {
            Some(Conn::Native(native)) => Some(native),
            Some(Conn::Resp(_)) | None => None,
        }
    }

    pub(super) fn remove(&mut self, id: ConnId) -> Option<Conn> {
        self.get(id)?;
        self.rows[id.index()].take().map(|(_, conn)| conn)
    }

    pub(super) fn has_busy_native_client(&self, now: Instant) -> bool {
        self.rows.iter().flatten().any(|(_, conn)| matches!(conn, Conn::Native(native) if native.is_busy_client(now)))
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (ConnId, &mut Conn)> {
        self.rows.iter_mut().flatten().map(|(id, conn)| (*id, conn))
    }
}
