//! The connections of one CPU, and what each of them speaks.

use std::sync::Arc;

use super::native::Native;
use super::resp::Resp;
use crate::access::User;
use crate::access::in_use::RightsInUse;
use crate::io::transport::ConnId;

/// One connection.
#[derive(Debug)]
pub(crate) enum Conn {
    /// A client that speaks RESP.
    Resp(Box<Resp>),
    /// A client or node that speaks the native protocol.
    Native(Box<Native>),
}

impl Conn {
    /// Returns its user; `None` for `default` and for nodes.
    pub(crate) fn user_mut(&mut self) -> &mut Option<Arc<User>> {
        match self {
            Self::Resp(resp) => &mut resp.user,
            Self::Native(native) => &mut native.user,
        }
    }
}

/// All connections, indexed by id.
#[derive(Debug, Default)]
pub(crate) struct Conns {
    rows: Vec<Option<(ConnId, Conn)>>,
    /// Indexed like `rows`. Only named users make it grow.
    admitted: Vec<Admitted>,
}

/// The requests in flight of a named user's connection.
#[derive(Debug, Default)]
pub(crate) struct Admitted {
    pub(crate) rights: RightsInUse,
    /// Unanswered native requests. A RESP connection has its queue of replies instead.
    pub(crate) native_count: usize,
}

impl Conns {
    /// Returns what was admitted on a connection; no rights are in use if it is idle.
    pub(crate) fn admitted(&mut self, id: ConnId) -> &mut Admitted {
        let is_busy = self.resp_mut(id).is_some_and(|resp| !resp.replies.is_empty() || resp.transaction.is_open());
        if self.admitted.len() <= id.index() {
            self.admitted.resize_with(id.index() + 1, Admitted::default);
        }
        let admitted = &mut self.admitted[id.index()];
        if !is_busy && admitted.native_count == 0 {
            admitted.rights.clear();
        }
        admitted
    }

    #[inline]
    pub(crate) fn record_native_reply(&mut self, id: ConnId) {
        if let Some(admitted) = self.admitted.get_mut(id.index()) {
            admitted.native_count = admitted.native_count.saturating_sub(1);
        }
    }

    pub(crate) fn insert(&mut self, id: ConnId, conn: Conn) {
        if self.rows.len() <= id.index() {
            self.rows.resize_with(id.index() + 1, || None);
        }
        self.rows[id.index()] = Some((id, conn));
    }

    #[inline]
    pub(crate) fn get(&self, id: ConnId) -> Option<&Conn> {
        match self.rows.get(id.index()) {
            Some(Some((named, conn))) if *named == id => Some(conn),
            Some(_) | None => None,
        }
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, id: ConnId) -> Option<&mut Conn> {
        match self.rows.get_mut(id.index()) {
            Some(Some((named, conn))) if *named == id => Some(conn),
            Some(_) | None => None,
        }
    }

    #[inline]
    pub(crate) fn resp_mut(&mut self, id: ConnId) -> Option<&mut Resp> {
        match self.get_mut(id) {
            Some(Conn::Resp(resp)) => Some(resp),
            Some(Conn::Native(_)) | None => None,
        }
    }

    #[inline]
    pub(crate) fn native_mut(&mut self, id: ConnId) -> Option<&mut Native> {
        match self.get_mut(id) {
            Some(Conn::Native(native)) => Some(native),
            Some(Conn::Resp(_)) | None => None,
        }
    }

    pub(crate) fn remove(&mut self, id: ConnId) -> Option<Conn> {
        self.get(id)?;
        if let Some(admitted) = self.admitted.get_mut(id.index()) {
            *admitted = Admitted::default();
        }
        self.rows[id.index()].take().map(|(_, conn)| conn)
    }

    /// Returns the RESP connection whose request is being handled.
    #[inline(always)]
    pub(crate) fn client(&mut self, id: ConnId) -> &mut Resp {
        self.resp_mut(id).expect("the transport reports a close only between inputs")
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (ConnId, &Conn)> {
        self.rows.iter().flatten().map(|(id, conn)| (*id, conn))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (ConnId, &mut Conn)> {
        self.rows.iter_mut().flatten().map(|(id, conn)| (*id, conn))
    }
}
