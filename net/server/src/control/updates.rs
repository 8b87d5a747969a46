//! Encodes configuration updates in batches.
//!
//! Every core node sends every update to every node, so decoding them is most of what a recovery costs a control thread. A batch is
//! therefore binary: postcard, in base64 because control frames are JSON. The order of the fields of [`Update`] and of the types in it
//! is part of the format.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_engine::control::record::ConfigUpdate;
use quorate_engine::ids::ReplicaId;
use quorate_engine::partition::PartitionMap;
use quorate_engine::router::GroupUpdate;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

use super::messages::FromCore;

/// Keeps a frame within the 32 KiB that a control thread reads in one turn.
const BATCH_LEN_MAX: usize = 256;

/// The updates of several groups, in the order in which they were decided.
#[derive(Debug)]
pub(super) struct Batch(pub(super) Vec<GroupUpdate>);

type Update = (ConfigUpdate, Vec<ReplicaId>, bool, Option<PartitionMap>);

/// Returns the messages that carry `updates`.
pub(super) fn messages(updates: &[GroupUpdate]) -> Vec<FromCore> {
    updates.chunks(BATCH_LEN_MAX).map(|batch| FromCore::Updates(Batch(batch.to_vec()))).collect()
}

impl Serialize for Batch {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let updates = self.0.iter().map(|it| (&*it.config, &*it.missing, it.is_closing, it.map.as_deref()));
        let bytes = postcard::to_vec(&updates.collect::<Vec<_>>()).map_err(ser::Error::custom)?;
        serializer.serialize_str(&STANDARD.encode(bytes))
    }
}

impl<'de> Deserialize<'de> for Batch {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(deserializer)?).map_err(de::Error::custom)?;
        let updates: Vec<Update> = postcard::from_bytes(&bytes).map_err(de::Error::custom)?;
        let updates = updates.into_iter().map(|(config, missing, is_closing, map)| GroupUpdate {
            config: config.into(),
            missing: missing.into(),
            is_closing,
            map: map.map(Into::into),
        });
        Ok(Self(updates.collect()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// A batch of one update in which every optional part is present.
    const BATCH: &[&[u8]] = &[
        &[1, 9],
        &[64, 0, 99, 4, 0, 1, 1, 1, 1, 7, 1],
        &[1, 64, 0, 99, 5, 0, 1, 1, 1, 1, 7, 1, 1],
        &[1, 2, 8],
        &[1, 3, 6, 1],
        &[1, 1, 64, 0, 99, 1, 0, 3, 0],
    ];

    fn read(bytes: &[u8]) -> serde_json::Result<FromCore> {
        serde_json::from_slice(frame(bytes).to_string().as_bytes())
    }

    fn written(messages: &[FromCore]) -> Value {
        serde_json::from_slice(&crate::json::to_vec(&messages)).expect("JSON")
    }

    fn frame(bytes: &[u8]) -> Value {
        json!({ "Updates": STANDARD.encode(bytes) })
    }

    #[test]
    fn a_batch_keeps_its_format() {
        let Ok(FromCore::Updates(Batch(updates))) = read(&BATCH.concat()) else { panic!() };
        assert_eq!(written(&messages(&updates)), json!([frame(&BATCH.concat())]));
        let replica = |node, incarnation| json!({ "node": node, "incarnation": incarnation });
        let config = |epoch| {
            json!({
                "group": 64, "slots": [0, 99], "epoch": epoch, "loss_gen": 0, "leader": 1, "members": [replica(1, 7)],
                "write_quorum": 1,
            })
        };
        let pending = json!({ "config": config(5), "kind": "Live" });
        let update = json!({ "version": 9, "active": config(4), "pending": pending, "learners": [replica(2, 8)] });
        let map = json!([{ "group": 64, "slots": [0, 99], "origin": { "sources": [[0, 3]], "loss_gen": 0 } }]);
        let single = json!({ "group": 64, "news": update, "missing": [replica(3, 6)], "is_closing": true, "map": map });
        let single = serde_json::from_slice(json!({ "News": single }).to_string().as_bytes());
        let Ok(FromCore::Update { config, missing, is_closing, map, .. }) = single else { panic!("{single:?}") };
        let single =
            GroupUpdate { config: config.into(), missing: missing.into(), is_closing, map: map.map(Into::into) };
        assert_eq!(written(&messages(&[single])), written(&messages(&updates)), "as release 0.1.6 sends it alone");
        assert_eq!(messages(&vec![updates[0].clone(); 1024]).len(), 4);
    }

    #[test]
    fn a_truncated_batch_is_refused() {
        let bytes = BATCH.concat();
        assert!((0..bytes.len()).all(|len| read(&bytes[..len]).is_err()));
    }
}
