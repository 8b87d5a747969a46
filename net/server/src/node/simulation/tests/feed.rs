//! One change answers all blocked readers in one turn, so nothing is flushed between their copies of the reply.

use std::time::Duration;

use super::Reply;
use super::connection::Connection;
use crate::node::simulation::{Options, Simulation};

const VALUE_BYTES: usize = 16 << 10;
/// How many copies of the value fill the output budget.
const COPIES_MAX: usize = 16;

#[test]
fn shared_feed_replies_keep_to_the_output_budget_and_refused_readers_can_retry() {
    assert_replies_keep_to_the_budget("k");
}

#[test]
fn so_do_those_whose_prefix_is_too_long_to_be_shared() {
    assert_replies_keep_to_the_budget(&"k".repeat(4097));
}

fn assert_replies_keep_to_the_budget(key: &str) {
    let simulation = &mut Simulation::new(Options {
        seed: 1,
        step: Duration::from_micros(500),
        delay_max: Duration::ZERO,
        has_scrub: false,
        send_total_bytes_max: Some(COPIES_MAX * VALUE_BYTES),
        settings: |_| String::new(),
    });
    simulation.settle("the cluster has formed", |_| true);
    let mut writer = Connection::new(simulation.connect(1));
    let start = writer.ask(simulation, "FEED.READ $").remove(0);
    let request = format!("FEED.READ {} PREFIX {key} RAW BLOCK 0", items(&start)[1].text());
    let mut readers: Vec<_> = (0..2 * COPIES_MAX).map(|_| Connection::new(simulation.connect(1))).collect();
    readers.iter_mut().for_each(|reader| reader.send(&request));
    simulation.run_for(Duration::from_millis(200));

    let value = "v".repeat(VALUE_BYTES);
    assert_eq!(writer.ask(simulation, &format!("SET {key} {value}")), [Reply::ok()]);
    simulation.run_for(Duration::from_millis(200));
    let mut served_count = 0;
    for reader in &mut readers {
        let mut reply = reader.receive().remove(0);
        if matches!(&reply, Reply::Error(text) if text.contains("output buffer full")) {
            reply = reader.ask(simulation, &request).remove(0);
        } else {
            served_count += 1;
        }
        let [event] = items(&items(&reply)[3]) else { panic!("not one event: {reply:?}") };
        assert!(items(event).contains(&Reply::bulk(value.as_str())));
    }
    assert!((1..=COPIES_MAX).contains(&served_count), "{served_count} readers were served at once");
}

fn items(reply: &Reply) -> &[Reply] {
    let Reply::Array(items) = reply else { panic!("not an array: {reply:?}") };
    items
}
