//! The cluster checks the position of a write, whichever node it enters at.

use std::time::{SystemTime, UNIX_EPOCH};

use quorate::client::blocking::{Client, RequestError, Value};
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::order::{self, EARLY, LATE, Position};
use quorate_engine::time::{LogTime, nanos};

use crate::daemons::{Cluster, DEADLINE, Shape};

#[test]
fn a_write_that_is_early_or_late_has_no_effect() {
    let cluster = Cluster::start(&Shape::leader_and_followers());
    let mut clients = [1, 2].map(|node| Client::connect(cluster.client(node)).unwrap());
    let mut increment = Vec::new();
    Command { number: 1, ..Command::new(Op::Increment, b"count") }.encode_into(&mut increment);
    let mut send = |through: usize, [after, number]: [u64; 2], deadline| {
        let position = Position { client: [7; 16], number, after, deadline };
        let envelope = order::encode_envelope(Carried::default(), Some(position), &increment);
        clients[through].execute(&Command::decode(&envelope).unwrap()).map(|response| response.value)
    };
    let done = |count| Ok(Some(Value::Int(count)));
    let error = |text: &str| Err(RequestError::Answer { text: text.to_owned() });
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let (past, future) = (LogTime(1), LogTime(nanos(now + 2 * DEADLINE)));

    assert_eq!(send(0, [1, 2], future), error(EARLY));
    assert_eq!(send(1, [0, 1], future), done(1));
    assert_eq!(send(1, [2, 3], future), error(EARLY));
    // The client has given up its second write.
    assert_eq!(send(0, [1, 3], future), done(2));
    assert_eq!(send(1, [1, 2], future), error(LATE));
    assert_eq!(send(0, [3, 4], past), error(LATE));
    assert_eq!(send(0, [3, 4], future), done(3));
}
