use fastrand::Rng;

use super::Edge::{Connection, Key, Time};
use super::*;

const DATA: usize = 0;
const FLAG: usize = 1;

fn set(key: usize) -> Verb {
    Verb::Append { key, byte: 0 }
}

fn get(key: usize) -> Verb {
    Verb::Get { key }
}

fn ok() -> End {
    End::Done(Vec::new())
}

fn nil() -> End {
    End::Done(Vec::new())
}

fn found() -> End {
    End::Done(vec![0])
}

/// Returns a history in which each client sends its pipeline before any gets a reply.
fn concurrent(pipelines: Vec<Vec<(Verb, End)>>) -> History {
    let (mut history, mut ends) = (History::default(), Vec::new());
    for (client, pipeline) in pipelines.into_iter().enumerate() {
        for (sequence, (verb, end)) in (0..).zip(pipeline) {
            history.record_sent(RequestId { client, sequence }, 0, verb);
            ends.push((RequestId { client, sequence }, end));
        }
    }
    ends.into_iter().for_each(|(id, end)| history.record_end(id, end));
    history
}

/// Adds a client whose only request is sent after all replies so far.
fn then(mut history: History, client: usize, verb: Verb, end: End) -> History {
    history.record_sent(RequestId { client, sequence: 0 }, 0, verb);
    history.record_end(RequestId { client, sequence: 0 }, end);
    history
}

fn values(data: &[u8], flag: &[u8]) -> Values {
    Values::from([(DATA, data.to_vec()), (FLAG, flag.to_vec())])
}

/// Checks a history after which both keys are set.
fn check(history: &History) -> Result<usize, Violation> {
    history.check(&values(&[0], &[0]), AfterUnknown::Ordered)
}

fn cycle(history: &History) -> Vec<Edge> {
    let Err(Violation::Cycle(steps)) = check(history) else { panic!("no cycle in {history:?}") };
    steps.into_iter().map(|(_, edge)| edge).collect()
}

#[test]
fn a_flag_that_is_seen_before_its_data_is_reported_as_a_cycle() {
    let history = |flag, data| {
        concurrent(vec![vec![(set(DATA), ok()), (set(FLAG), ok())], vec![(get(FLAG), flag), (get(DATA), data)]])
    };
    let report = [
        "no order explains these requests:",
        "  client 0 #0 (APPEND p0 0) precedes, on its connection,",
        "  client 0 #1 (APPEND p1 0) precedes, in the order of its key,",
        "  client 1 #0 (GET p1: up to 0) precedes, on its connection,",
        "  client 1 #1 (GET p0: nil) precedes, in the order of its key,",
        "  the first of them",
    ];
    assert_eq!(check(&history(found(), nil())).unwrap_err().to_string(), report.join("\n"));
    for (flag, data) in [(nil(), nil()), (nil(), found()), (found(), found())] {
        assert_eq!(check(&history(flag, data)), Ok(4));
    }
}

#[test]
fn two_connections_cannot_both_miss_the_write_of_the_other() {
    let history = |flag, data| {
        concurrent(vec![vec![(set(DATA), ok()), (get(FLAG), flag)], vec![(set(FLAG), ok()), (get(DATA), data)]])
    };
    assert_eq!(cycle(&history(nil(), nil())), [Connection, Key, Connection, Key]);
    assert_eq!(check(&history(nil(), found())), Ok(4));
}

#[test]
fn writes_alone_can_form_a_cycle() {
    let append = |key, byte| (Verb::Append { key, byte }, ok());
    let history = concurrent(vec![vec![append(DATA, 0), append(FLAG, 0)], vec![append(FLAG, 1), append(DATA, 1)]]);
    let verdict = |data: &[u8], flag: &[u8]| history.check(&values(data, flag), AfterUnknown::Ordered);
    assert!(matches!(verdict(&[1, 0], &[0, 1]), Err(Violation::Cycle(_))));
    assert_eq!(verdict(&[0, 1], &[1, 0]), Ok(4));
}

#[test]
fn a_read_sees_what_was_answered_before_it_was_sent() {
    let written = concurrent(vec![vec![(set(DATA), ok())], vec![(set(FLAG), ok())]]);
    assert_eq!(cycle(&then(written, 2, get(DATA), nil())), [Time, Key]);
}

#[test]
fn real_time_orders_the_readers_of_different_keys() {
    let writes = vec![(set(DATA), End::Disconnected), (set(FLAG), End::Disconnected)];
    let history = then(concurrent(vec![writes]), 1, get(FLAG), found());
    assert_eq!(cycle(&then(history, 2, get(DATA), nil())), [Connection, Key, Time, Key]);
}

#[test]
fn a_report_leaves_out_the_middle_of_a_run() {
    let mut pipeline = vec![(get(DATA), found())];
    pipeline.extend((0..20).map(|_| (get(FLAG), found())));
    pipeline.push((set(DATA), ok()));
    assert_eq!(cycle(&concurrent(vec![pipeline, vec![(set(FLAG), ok())]])), [Connection, Key]);
}

#[test]
fn a_lost_connection_leaves_a_prefix() {
    let history = concurrent(vec![vec![(set(DATA), End::Disconnected), (set(FLAG), End::Disconnected)]]);
    for after_unknown in [AfterUnknown::Ordered, AfterUnknown::Released] {
        let verdict = |data: &[u8], flag: &[u8]| history.check(&values(data, flag), after_unknown);
        assert_eq!([verdict(&[], &[]), verdict(&[0], &[]), verdict(&[0], &[0])], [Ok(0), Ok(1), Ok(2)]);
        assert_eq!(
            verdict(&[], &[0]).unwrap_err().to_string(),
            "client 0 #1 (APPEND p1 0) took effect without client 0 #0 (APPEND p0 0), which was not refused"
        );
    }
}

#[test]
fn a_new_connection_owes_nothing_to_the_last_one() {
    let mut history = concurrent(vec![vec![(set(DATA), End::Disconnected)]]);
    history.record_sent(RequestId { client: 0, sequence: 1 }, 1, set(FLAG));
    assert_eq!(history.check(&values(&[], &[0]), AfterUnknown::Ordered), Ok(1));
}

#[test]
fn an_unknown_write_keeps_its_place_unless_its_successors_are_released() {
    let writes = || vec![(set(DATA), End::Unknown), (set(FLAG), ok())];
    let (lost, gap) = (concurrent(vec![writes()]), values(&[], &[0]));
    assert!(matches!(lost.check(&gap, AfterUnknown::Ordered), Err(Violation::Gap { .. })));
    assert_eq!(lost.check(&gap, AfterUnknown::Released), Ok(1));

    let late = concurrent(vec![writes(), vec![(get(FLAG), found()), (get(DATA), nil())]]);
    assert_eq!(cycle(&late), [Connection, Key, Connection, Key]);
    assert_eq!(late.check(&values(&[0], &[0]), AfterUnknown::Released), Ok(4));
}

#[test]
fn an_unknown_write_still_follows_its_predecessor() {
    let writes = vec![(set(DATA), ok()), (set(FLAG), End::Unknown)];
    let history = concurrent(vec![writes, vec![(get(FLAG), found()), (get(DATA), nil())]]);
    assert!(matches!(history.check(&values(&[0], &[0]), AfterUnknown::Released), Err(Violation::Cycle(_))));
}

#[test]
fn a_refused_or_accepted_write_may_be_missing_from_the_prefix() {
    for end in [End::Refused, End::Accepted] {
        let history = concurrent(vec![vec![(set(DATA), end), (set(FLAG), ok())]]);
        assert_eq!(history.check(&values(&[], &[0]), AfterUnknown::Ordered), Ok(1));
    }
}

#[test]
fn the_order_continues_across_a_refusal() {
    let writes = vec![(set(DATA), ok()), (Verb::Append { key: DATA, byte: 1 }, End::Refused), (set(FLAG), ok())];
    let history = concurrent(vec![writes, vec![(get(FLAG), found()), (get(DATA), nil())]]);
    assert_eq!(cycle(&history), [Connection, Key, Connection, Key]);
}

#[test]
fn replies_must_fit_the_final_value() {
    let is_wrong = |pipeline, data: &[u8]| {
        matches!(concurrent(vec![pipeline]).check(&values(data, &[]), AfterUnknown::Ordered), Err(Violation::Value(_)))
    };
    assert!(is_wrong(vec![(set(DATA), End::Refused)], &[0]), "refused, and ran");
    assert!(is_wrong(vec![(set(DATA), ok())], &[]), "lost");
    assert!(is_wrong(vec![(set(DATA), ok())], &[0, 0]), "ran twice");
    assert!(is_wrong(vec![(set(DATA), End::Unknown), (get(DATA), found())], &[]), "read, and then lost");
}

#[test]
fn a_sequential_store_raises_no_alarm() {
    for seed in 0..20 {
        let (mut rng, mut history, mut store) = (Rng::with_seed(seed), History::default(), values(&[], &[]));
        let (mut sent, mut executed, mut effect_count) = (Vec::new(), Vec::new(), 0);
        for byte in 0..200 {
            let (client, key) = (rng.usize(..3), rng.usize(..2));
            let verb = if rng.bool() { get(key) } else { Verb::Append { key, byte } };
            let id = RequestId { client, sequence: u64::from(byte) };
            history.record_sent(id, 0, verb);
            sent.push((id, verb));
            // One client's oldest request runs, and one reply arrives, each after any delay.
            let client = rng.usize(..3);
            if let Some(at) = sent.iter().position(|(id, _)| id.client == client) {
                let (id, verb) = sent.remove(at);
                let (value, is_refused) = (store.get_mut(&verb.key()).unwrap(), rng.u8(..8) == 0);
                if let (Verb::Append { byte, .. }, false) = (verb, is_refused) {
                    value.push(byte);
                }
                effect_count += usize::from(!is_refused);
                executed.push((id, if is_refused { End::Refused } else { End::Done(value.clone()) }));
            }
            if !executed.is_empty() && rng.bool() {
                let (id, end) = executed.remove(rng.usize(..executed.len()));
                history.record_end(id, end);
            }
        }
        executed.into_iter().for_each(|(id, end)| history.record_end(id, end));
        assert_eq!(history.check(&store, AfterUnknown::Ordered), Ok(effect_count), "seed {seed}");
    }
}
