//! Blocked readers share reads, but each gets what it has asked for.

use super::{Reader, run, show};
use crate::daemons::{Cluster, Shape, until};

const OPTIONS: [&[&str]; 4] =
    [&["PREFIX", "a:"], &["PREFIX", "a:", "COUNT", "1"], &["PREFIX", "a:", "RAW"], &["PREFIX", "b:"]];

#[test]
fn readers_with_different_options_and_paces_get_each_change_once() {
    let cluster = Cluster::start(&Shape::three().cpus(&[2, 1, 1]).partitions(8));
    let writer = &mut cluster.connect(2);
    let mut readers = Vec::new();
    for number in 0..120 {
        // No two readers begin with the same cursor.
        run(writer, &format!("SET other:{number} 1"));
        let reader = Reader::from_now(writer, OPTIONS[number % 4]);
        let mut client = cluster.connect(if number % 5 == 0 { 3 } else { 1 });
        reader.send(&mut client, &["BLOCK", "0"]);
        readers.push((reader, client, 1 + number % 3));
    }
    for round in 1..=12 {
        for prefix in ["a:", "other:", "b:"] {
            run(writer, &format!("SET {prefix}{round:02} {round}"));
        }
        for (reader, client, pace) in readers.iter_mut().filter(|(_, _, pace)| round % *pace == 0) {
            let mut seen = Vec::new();
            while seen.len() < *pace {
                let events = reader.receive(client).map_or(Vec::new(), |(events, _)| events);
                assert!(events.len() <= 1 || !reader.options.contains(&"COUNT"));
                seen.extend(show(&events, &["key", "value"]));
                reader.send(client, &["BLOCK", "0"]);
            }
            seen.sort();
            let expected = (round + 1 - *pace..=round).map(|round| format!("{}{round:02} {round}", reader.options[1]));
            assert_eq!(seen, expected.collect::<Vec<_>>());
        }
        // A reader that leaves disturbs no other.
        readers.pop();
    }

    // At the cursor of a blocked reader, a request keeps its own deadline and permissions.
    let (mut late, client) = (Reader::new(&readers[0].0.cursor, OPTIONS[0]), &mut cluster.connect(3));
    let reply = until("the timeout", || {
        late.send(client, &["BLOCK", "10"]);
        late.receive(client)
    });
    assert_eq!(reply, (Vec::new(), false));
    run(client, "ACL SETUSER fan on >secret %R~b:* +feed.read");
    until("the user exists", || (client.ask(&["AUTH", "fan", "secret"]) == super::Reply::ok()).then_some(()));
    late.send(client, &["BLOCK", "0"]);
    assert!(client.receive().is_error("NOPERM"));
}
