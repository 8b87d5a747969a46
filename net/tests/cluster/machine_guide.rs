//! The machine at the start of `docs/rust-machines.md` gives the replies that the page shows.

#[expect(dead_code, reason = "it has the `main` of the reader's program")]
mod auction;

use quorate::machine::Machines;
use quorate::node::Node;

use crate::daemons::until;
use crate::embedded_machines::start_three;
use crate::resp::Reply;
use crate::stopping::ask;

#[test]
fn the_auction_of_the_guide_takes_bids_and_writes_its_stream() {
    let source = include_str!("machine_guide/auction.rs").replace("pub(crate) ", "");
    assert!(include_str!("../../../docs/rust-machines.md").contains(&source), "the page and auction.rs differ");

    let (cluster, nodes) = start_three(&Machines::default().with::<auction::Auction>());
    let call =
        |line: &str| until("it is active", || Some(ask(&cluster, 1, line)).filter(|it| !it.is_error("NOMACHINE")));
    assert_eq!(call("MACHINE.CALL {lot1} auction 100"), Reply::bulk("ACCEPTED"));
    assert_eq!(call("MACHINE.CALL {lot1} auction 90"), Reply::bulk("REJECTED"));
    assert_eq!(call("MACHINE.QUERY {lot1} auction highest"), Reply::bulk("100"));
    let fields = Reply::Array(["bid", "100", "user", ""].map(Reply::bulk).to_vec());
    let event = Reply::Array(vec![Reply::bulk("1-0"), fields]);
    assert_eq!(call("XRANGE {lot1}:events - + COUNT 1"), Reply::Array(vec![event]));
    assert!(call("MACHINE.CALL lot2 auction 100").is_error("CROSSSLOT"));
    nodes.into_iter().for_each(Node::stop);
}
