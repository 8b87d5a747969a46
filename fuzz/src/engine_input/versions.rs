//! Version vectors on three nodes, whose requests and messages may be damaged, duplicated and reordered.
//!
//! Every request is answered once with a well-formed answer, and the replicas agree on what is logged.

use std::time::Duration;

use quorate_engine::config::Config;
use quorate_engine::ids::{GroupId, NodeId};
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::command::{Command, HEAD_BYTES};
use quorate_engine::machine::extension::Encoded;
use quorate_engine::slots::SlotMap;
use quorate_engine::testing::versions::VersionedCluster;
use quorate_engine::versions::{Acknowledge, Reading, Request, Rule};

use crate::script::Script;

pub(super) fn check(script: &mut Script<'_>) {
    let request_timeout = Duration::from_millis(50);
    let config = Config { memory_bytes_max: 64 << 10, waiters_max: 8, request_timeout, ..super::config() };
    let mut nodes = VersionedCluster::start(3, 1, config);
    let (mut tokens, mut parcels, mut context) = (Vec::new(), Vec::new(), Vec::new());
    while !script.is_at_end() {
        let node = script.choose(&[1, 2, 3].map(NodeId));
        match script.byte() % 16 {
            0..=6 => {
                let mut bytes = Vec::new();
                request(script, &context).command().encode_into(&mut bytes);
                damage(script, &mut bytes);
                tokens.extend(Command::check(&bytes).map(|command| (node, nodes.submit(node, command))));
            }
            7 => {
                let answer = nodes.call(node, &Request::get(script.choose(KEYS)));
                context = answer.map_or(context, |answer| Reading::of(&answer).expect("a reading").context().to_vec());
            }
            8..=9 => parcels.extend(nodes.take_parcels()),
            10..=13 if !parcels.is_empty() => {
                let mut parcel = parcels[parcels.len() - 1 - script.below(parcels.len())].clone();
                damage(script, parcel.bytes_mut());
                nodes.deliver(&parcel);
            }
            14 if node != NodeId(1) => {
                tokens.retain(|(asked, _)| *asked != node);
                nodes.restart(node);
            }
            _ => {
                nodes.cluster().tick(script.choose(&[0, 100]));
                nodes.run_for(1);
            }
        }
    }
    for _ in 0..2 {
        nodes.cluster().tick(100);
        nodes.run_for(1);
    }
    nodes.cluster().check();
    for (_, token) in tokens {
        let outcome = nodes.take_outcome(token).expect("every request is answered by its deadline");
        assert!(outcome.iter().all(|answer| Answer::check(answer)));
    }
}

const KEYS: &[&[u8]] = &[b"{a}1", b"{a}2", b"b", b""];

fn request(script: &mut Script<'_>, context: &[u8]) -> Encoded {
    let (key, context) = (script.choose(KEYS), script.choose(&[None, Some(context)]));
    let acknowledge = script.choose(&[1, 1, 1, 2, 3, 0]);
    let acknowledge = if acknowledge == 0 { Acknowledge::Commit } else { Acknowledge::Copies(acknowledge) };
    let slots = SlotMap::new(1).expect("in range").slots_of(GroupId(0));
    match script.byte() % 16 {
        0..=4 => Request::put(key, script.bytes(3), context, acknowledge),
        5..=6 => Request::delete(key, context, acknowledge),
        7..=10 => Request::delta(key, script.number(), acknowledge),
        11 => {
            Request::set_rule(key, [Rule::Max, Rule::Union, Rule::Priority(vec![NodeId(2)])][script.below(3)].clone())
        }
        12 => Request::conflicts(slots, script.byte().into()),
        13 => Request::sync(slots),
        14 => Request::pause(slots),
        _ => Request::resume(slots),
    }
}

/// Sometimes changes a byte of the arguments.
fn damage(script: &mut Script<'_>, bytes: &mut [u8]) {
    if script.byte() % 4 == 1 {
        bytes[HEAD_BYTES + script.below(bytes.len() - HEAD_BYTES)] ^= script.byte();
    }
}
