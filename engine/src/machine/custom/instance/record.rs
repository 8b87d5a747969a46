//! An instance as one record: its snapshot as an item, its head, why it has no snapshot, and its extension.

use super::extension::Extension;
use super::{Head, Instance};
use crate::machine::custom::body::{self, Body, Opaque};
use crate::machine::custom::catalog::Machines;
use crate::machine::custom::timers::Timers;
use crate::machine::keys::precopy::{push_item_with, split_item};

impl Instance {
    /// Reads what [`Instance::encode`] has written.
    pub(in crate::machine::custom) fn decode(machines: &Machines, bytes: &[u8]) -> Option<Self> {
        let (mut instance, snapshot) = Self::decode_record(bytes)?;
        let Some(snapshot) = snapshot else { return Some(instance) };
        instance.bytes = snapshot.len();
        match instance.definition_in(machines) {
            None => instance.body = Body::Stored(Opaque::whole(snapshot)),
            Some(definition) => {
                instance.adopt(body::restore(definition, instance.head.version, snapshot));
                if instance.live_version().is_none() {
                    instance.body = Body::Rejected(Opaque::whole(snapshot));
                }
            }
        }
        Some(instance)
    }

    /// Appends its record. After an error the record is complete too, but holds the error in place of the state.
    pub(in crate::machine::custom) fn encode(&self, out: &mut Vec<u8>) -> Result<(), String> {
        let snapshot = self.snapshot();
        self.encode_record(snapshot.as_deref(), true, out);
        snapshot.map(drop)
    }

    /// Returns the instance without a state, and the snapshot if there is one.
    pub(super) fn decode_record(bytes: &[u8]) -> Option<(Self, Option<&[u8]>)> {
        let (snapshot, rest) = split_item(bytes)?;
        let ((mut head, lost), rest) = postcard::take_from_bytes::<(Head, Option<String>)>(rest).ok()?;
        let snapshot = lost.is_none().then_some(snapshot);
        head.fault = head.fault.or(lost);
        Some((Self::without_state(head, Extension::decode(rest)?), snapshot))
    }

    pub(super) fn encode_record(&self, snapshot: Result<&[u8], &String>, has_timers: bool, out: &mut Vec<u8>) {
        let Head { machine, generation, frozen, fault, version, origin_ns, timers, inputs, outputs, seal_at, sealed } =
            &self.head;
        let none = Timers::default();
        let [timers, wall_timers] = if has_timers { [timers, &self.extension.wall.timers] } else { [&none; 2] };
        let head = (machine, generation, frozen, fault, version, origin_ns, timers, inputs, outputs, seal_at, sealed);
        push_item_with(out, |out| out.extend_from_slice(snapshot.unwrap_or_default()));
        out.extend(postcard::to_vec(&(head, snapshot.err())).expect("plain data"));
        self.extension.encode(wall_timers, out);
    }
}
