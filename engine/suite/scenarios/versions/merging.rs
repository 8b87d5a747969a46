//! Merging in any order against a causal-history oracle, and comparison against the cases of another implementation.

use std::collections::{BTreeMap, BTreeSet};

use quorate_engine::versions::{Causality, Reading, VersionVector};
use serde_json::Value;

use super::*;
use crate::needs;

/// One random history of a register and a counter.
struct Schedule {
    register: String,
    counter: String,
    /// The puts that no later write's context covers.
    live: BTreeSet<Vec<u8>>,
    total: Option<i64>,
}

impl Schedule {
    /// Writes at random nodes while messages are lost, duplicated and reordered, and the log stands still.
    fn play(nodes: &mut VersionedCluster, seed: u64) -> Self {
        let (register, counter) = (format!("{{{}}}r{seed}", seed % 50), format!("{{{}}}c{seed}", seed % 50));
        let mut this = Self { register, counter, live: BTreeSet::new(), total: None };
        let (register, mut rng) = (this.register.as_bytes(), fastrand::Rng::with_seed(seed));
        let mut reads: Vec<Reading> = Vec::new();
        let mut parcels = Vec::new();
        for step in 0..12_u8 {
            let node = NODES[rng.usize(..3)];
            let read = rng.choice(&reads).filter(|_| rng.u8(..4) > 0);
            let (context, shown) = (read.map(Reading::context), read.map_or(&[][..], Reading::siblings));
            match rng.u8(..8) {
                0 if read.is_some() => {
                    nodes.call(node, &Request::delete(register, context, ONE)).expect("accepted");
                    this.live.retain(|value| !shown.contains(value));
                }
                0..=2 => {
                    nodes.call(node, &Request::put(register, &[step], context, ONE)).expect("accepted");
                    this.live.retain(|value| !shown.contains(value));
                    this.live.insert(vec![step]);
                }
                3 => {
                    let amount = rng.i64(-99..100);
                    nodes.call(node, &Request::delta(this.counter.as_bytes(), amount, ONE)).expect("accepted");
                    *this.total.get_or_insert(0) += amount;
                }
                4 | 5 => reads.push(nodes.read(node, register)),
                _ => {
                    parcels.extend(nodes.take_parcels());
                    (0..parcels.len()).for_each(|_| nodes.deliver(&parcels[rng.usize(..parcels.len())]));
                }
            }
        }
        this
    }

    fn check(&self, nodes: &mut VersionedCluster) {
        let first = nodes.read(A, self.register.as_bytes());
        assert_eq!(first.siblings().iter().cloned().collect::<BTreeSet<_>>(), self.live, "{}", self.register);
        for node in NODES {
            assert_eq!(nodes.read(node, self.register.as_bytes()).siblings(), first.siblings(), "{}", self.register);
            let total = self.total.map(|total| total.to_string().into_bytes());
            assert_eq!(nodes.read(node, self.counter.as_bytes()).value(), total.as_deref(), "{}", self.counter);
        }
    }
}

/// The causal history of a dotted version vector set: a count per actor.
type History = BTreeMap<String, u64>;

fn evaluate(expression: &Value, known: &BTreeMap<&str, History>) -> History {
    let Some([operation, arguments @ ..]) = expression.as_array().map(Vec::as_slice) else {
        return expression.as_str().map_or(History::new(), |name| known[name].clone());
    };
    let join = |parts: &[Value]| {
        let mut joined = History::new();
        for (actor, count) in parts.iter().flat_map(|part| evaluate(part, known)) {
            joined.entry(actor).and_modify(|known| *known = count.max(*known)).or_insert(count);
        }
        joined
    };
    match (operation.as_str().expect("a name"), arguments) {
        ("new" | "join", [first, ..]) => evaluate(first, known),
        ("update", [clocks @ .., actor]) => {
            let mut history = join(clocks);
            *history.entry(actor.as_str().expect("a name").to_owned()).or_default() += 1;
            history
        }
        other => panic!("the comparison cases do not use {other:?}"),
    }
}

#[test]
fn vectors_compare_like_those_of_the_reference_implementation() {
    let Some(file) = needs::cases("version-vectors/dvvset.json") else { return };
    let text = std::fs::read_to_string(file).unwrap();
    let cases: Value = serde_json::from_str(&text).unwrap();
    let list = |value: &'_ Value| value.as_array().unwrap().clone();
    let mut compared = 0;
    for program in list(&cases["programs"]).iter().filter(|program| program["expect"][0][0] == "less") {
        let (bindings, mut known) = (list(&program["let"]), BTreeMap::new());
        for binding in &bindings {
            known.insert(binding[0].as_str().unwrap(), evaluate(&binding[1], &known));
        }
        let actors: BTreeSet<&String> = known.values().flat_map(History::keys).collect();
        for case in list(&program["expect"]) {
            let [left, right] = [1, 2].map(|at| {
                let history = &known[case[at].as_str().unwrap()];
                actors.iter().map(|actor| history.get(*actor).copied().unwrap_or(0)).collect::<VersionVector>()
            });
            assert_eq!(left.compare(&right) == Causality::Before, case[3] == true, "{case}");
            assert_eq!(right.compare(&left) == Causality::After, case[3] == true, "{case}");
            compared += 1;
        }
    }
    assert!(compared >= 13);
}

mod extended {
    use super::*;

    #[test]
    #[ignore = "slow; `.ci/run seeds` runs it"]
    fn ten_thousand_schedules_merge_like_their_causal_histories() {
        let mut nodes = start();
        for first in (0..10_000).step_by(50) {
            let schedules: Vec<_> = (first..first + 50).map(|seed| Schedule::play(&mut nodes, seed)).collect();
            // First by anti-entropy alone, then again from the log.
            for _ in 0..2 {
                gossip(&mut nodes, 1);
            }
            assert!(nodes.stats(C).pending_writes > 0);
            schedules.iter().for_each(|schedule| schedule.check(&mut nodes));
            while !nodes.is_idle() {
                nodes.run_for(1);
            }
            schedules.iter().for_each(|schedule| schedule.check(&mut nodes));
        }
        nodes.cluster().check();
    }
}
