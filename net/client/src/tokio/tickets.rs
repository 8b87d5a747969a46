//! A map by [`Ticket`]. The client assigns tickets itself, so their hash need not resist chosen keys.

use std::collections::HashMap;
use std::hash::BuildHasherDefault;

use quorate_engine::IdHasher;

use crate::Ticket;

pub(super) type TicketMap<V> = HashMap<Ticket, V, BuildHasherDefault<IdHasher>>;
