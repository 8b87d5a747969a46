//! Adds what krafka's fake broker lacks: requests that arrive late, and Apache Kafka's limit on the total size of a fetch.

use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use krafka::testing::FakeBroker;

use super::gateway::{read_frame, write_frame};
use crate::daemons::until;

const PRODUCE: u8 = 0;
const FETCH: u8 = 1;

#[derive(Clone)]
pub(super) struct Relay {
    broker: SocketAddr,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    holds_next: bool,
    held: Option<Vec<u8>>,
    fetch_bytes_max: Option<usize>,
}

impl Relay {
    /// Makes the only broker advertise a relay, which serves until the process ends.
    pub(super) fn start(brokers: &FakeBroker) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        brokers.with_state(|state| state.brokers[0].port = listener.local_addr().unwrap().port().into());
        let relay = Self { broker: brokers.broker_addr(0).unwrap(), state: Arc::default() };
        let serving = relay.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let relay = serving.clone();
                std::thread::spawn(move || relay.serve(client));
            }
        });
        relay
    }

    /// Runs `cause`, and keeps the next Produce request from the broker. Its connection stays silent.
    pub(super) fn hold_produce(&self, cause: impl FnOnce()) -> Vec<u8> {
        self.state.lock().unwrap().holds_next = true;
        cause();
        until("a request is held", || self.state.lock().unwrap().held.take())
    }

    /// Returns once the broker has handled `request`.
    pub(super) fn deliver(&self, request: &[u8]) {
        let mut upstream = TcpStream::connect(self.broker).unwrap();
        write_frame(&mut upstream, request).and_then(|()| read_frame(&mut upstream)).unwrap();
    }

    /// Acts as the broker's `fetch.max.bytes`.
    pub(super) fn limit_fetches(&self, bytes_max: usize) {
        self.state.lock().unwrap().fetch_bytes_max = Some(bytes_max);
    }

    fn serve(&self, mut client: TcpStream) -> io::Result<()> {
        let mut upstream = TcpStream::connect(self.broker)?;
        loop {
            let request = read_frame(&mut client)?;
            if request[1] == PRODUCE && std::mem::take(&mut self.state.lock().unwrap().holds_next) {
                self.state.lock().unwrap().held = Some(request);
                return io::copy(&mut client, &mut io::sink()).map(drop);
            }
            write_frame(&mut upstream, &request)?;
            let mut reply = read_frame(&mut upstream)?;
            if let Some(bytes_max) = self.state.lock().unwrap().fetch_bytes_max.filter(|_| request[1] == FETCH) {
                reply = limited(&reply, bytes_max);
            }
            write_frame(&mut client, &reply)?;
        }
    }
}

/// Cuts a reply to Fetch 11 for one topic as Kafka's `ReplicaManager` does. Partitions take what room is left, in the order of
/// the request. One whose first batch does not fit gets nothing, unless it is the first with records.
fn limited(reply: &[u8], mut room: usize) -> Vec<u8> {
    let number = |at: usize| usize::try_from(i32::from_be_bytes(reply[at..][..4].try_into().unwrap())).unwrap_or(0);
    if number(14) == 0 {
        return reply.to_vec();
    }
    // The header, the topic's name and the number of partitions.
    let mut at = 20 + usize::from(reply[19]) + 4;
    let (mut cut, mut is_first) = (reply[..at].to_vec(), true);
    while at < reply.len() {
        // The index, the error, three offsets, the aborted transactions and the preferred replica.
        let records_at = at + 30 + 4 + 16 * number(at + 30) + 4 + 4;
        let len = number(records_at - 4);
        let batch_len = if len == 0 { 0 } else { 12 + number(records_at + 8) };
        let allowed = if is_first { room.max(batch_len) } else { room };
        let kept = if batch_len > allowed { 0 } else { len.min(allowed) };
        cut.extend(
            [&reply[at..records_at - 4], &u32::try_from(kept).unwrap().to_be_bytes(), &reply[records_at..][..kept]]
                .concat(),
        );
        (at, room, is_first) = (records_at + len, room.saturating_sub(kept), is_first && kept == 0);
    }
    cut
}
