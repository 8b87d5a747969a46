use fastrand::Rng;

use super::*;

const CAPACITY_BYTES: usize = 4 << 20;
const REQUEST_BYTES_MAX: usize = 8 << 20;
const READ_BYTES: usize = 32 << 10;
const CPU_COUNT: usize = 3;
const CLIENT_COUNT: usize = 24;
const REQUEST_COUNT: usize = 2;

fn pool() -> Arc<InputPool> {
    let pool = Arc::new(InputPool::default());
    pool.set_capacity(CAPACITY_BYTES);
    pool
}

fn at(millisecond: u64) -> Instant {
    Instant(millisecond * 1_000_000)
}

fn arriving(bytes: usize) -> Observed {
    Observed { bytes, is_held: false, reply: 0 }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Habit {
    Steady,
    /// It goes silent in the middle of its first request.
    Stalls,
    /// It disconnects there.
    Leaves,
}

struct Client {
    habit: Habit,
    /// The lengths of the requests that are not complete. The last one is arriving.
    unsent: Vec<usize>,
    received_bytes: usize,
    /// The length of each unanswered request, and when it is answered. That time also names the reply.
    in_flight: Vec<(usize, u64)>,
    is_waiting: bool,
    is_held: bool,
}

impl Client {
    fn new(rng: &mut Rng) -> Self {
        let habit = match rng.u8(..12) {
            0 => Habit::Stalls,
            1 => Habit::Leaves,
            _ => Habit::Steady,
        };
        let mut len = || {
            let len_max = [LARGE_BYTES, STEP_BYTES, REQUEST_BYTES_MAX, REQUEST_BYTES_MAX][rng.usize(..4)];
            rng.usize(len_max / 2..=len_max)
        };
        let unsent = (0..REQUEST_COUNT).map(|_| len()).collect();
        Self { habit, unsent, received_bytes: 0, in_flight: Vec::new(), is_waiting: false, is_held: false }
    }

    /// Does what the CPU would do about this client in one turn.
    fn turn(&mut self, (intake, conn): (&mut Intake<usize>, usize), now: u64, rng: &mut Rng) {
        let Some(&len) = self.unsent.last().filter(|_| !self.is_waiting) else { return };
        if self.habit != Habit::Steady && self.received_bytes >= len / 2 && !self.is_held {
            if self.habit == Habit::Leaves {
                self.close();
                intake.forget(conn);
            }
            return;
        }
        let reply = now + rng.u64(1..30);
        self.received_bytes += if self.is_held { 0 } else { READ_BYTES };
        if self.received_bytes >= len {
            self.in_flight.push((len, reply));
            self.unsent.pop();
            self.received_bytes = 0;
        }
        self.is_held = rng.u8(..8) == 0;
        let observed = Observed { bytes: self.received_bytes, is_held: self.is_held, reply };
        self.is_waiting = intake.concerns(observed.bytes) && !intake.admit(conn, observed);
        assert!(!self.is_waiting || len > LARGE_BYTES, "a small request waits");
    }

    fn close(&mut self) {
        self.unsent.clear();
        self.received_bytes = 0;
    }

    fn bytes(&self) -> usize {
        self.received_bytes + self.in_flight.iter().map(|(len, _)| len).sum::<usize>()
    }

    fn is_done(&self) -> bool {
        self.habit == Habit::Stalls || (self.unsent.is_empty() && self.in_flight.is_empty())
    }
}

/// Returns the most bytes that requests have taken at once.
fn run(seed: u64) -> usize {
    let (mut rng, pool) = (Rng::with_seed(seed), pool());
    let mut intakes: [Intake<usize>; CPU_COUNT] = std::array::from_fn(|_| Intake::new(Arc::clone(&pool)));
    let mut clients: Vec<Client> = (0..CLIENT_COUNT).map(|_| Client::new(&mut rng)).collect();
    let mut bytes_max: usize = 0;
    for now in 0..60_000 {
        for (conn, client) in clients.iter_mut().enumerate() {
            client.in_flight.retain(|(_, reply)| *reply > now);
            (0..rng.u8(..16)).for_each(|_| client.turn((&mut intakes[conn % CPU_COUNT], conn), now, &mut rng));
        }
        bytes_max = bytes_max.max(clients.iter().map(Client::bytes).sum());
        for intake in &mut intakes {
            intake.release_answered(|_, reply| reply <= now);
            for (conn, _) in intake.take_stalled(at(now)) {
                assert_eq!(clients[conn].habit, Habit::Stalls, "seed {seed}: it was closed");
                clients[conn].close();
            }
            while let Some(conn) = intake.pop_admitted() {
                clients[conn].is_waiting = false;
            }
        }
        if clients.iter().all(Client::is_done) {
            drop(intakes);
            let mut whole = Reservation::new(&pool);
            assert!(whole.try_grow(CAPACITY_BYTES) && !whole.is_exempt(), "seed {seed}: the pool has leaked");
            return bytes_max;
        }
    }
    panic!("seed {seed}: the clients wait for each other");
}

#[test]
fn requests_of_all_cpus_fit_the_pool_and_are_all_read() {
    let unreserved_bytes = CLIENT_COUNT * REQUEST_COUNT * (LARGE_BYTES + READ_BYTES);
    for seed in 0..8 {
        let (bytes, bound) = (run(seed), CAPACITY_BYTES + REQUEST_BYTES_MAX + unreserved_bytes);
        assert!((CAPACITY_BYTES..=bound).contains(&bytes), "seed {seed}: {bytes} bytes");
    }
}

/// Client 1 has the exemption, and client 2 waits for it.
fn contended() -> Intake<u8> {
    let mut intake = Intake::new(pool());
    assert!(intake.admit(1, arriving(CAPACITY_BYTES)) && !intake.admit(2, arriving(CAPACITY_BYTES)));
    intake
}

/// Returns the millisecond at which client 2 is read again, and the clients that were closed. `send` gets each millisecond.
fn wait(intake: &mut Intake<u8>, mut send: impl FnMut(&mut Intake<u8>, usize)) -> (usize, Vec<u8>) {
    let mut closed = Vec::new();
    let admitted_at = (0..10_000_usize).find(|now| {
        send(intake, *now);
        intake.release_answered(|_, _| false);
        closed.extend(intake.take_stalled(at(*now as u64)).into_iter().map(|(conn, _)| conn));
        intake.pop_admitted() == Some(2)
    });
    (admitted_at.expect("client 2 is read again"), closed)
}

#[test]
fn a_client_that_trickles_while_others_wait_is_closed() {
    let trickle = |intake: &mut Intake<u8>, now: usize| assert!(intake.admit(1, arriving(CAPACITY_BYTES + now)));
    assert_eq!(wait(&mut contended(), trickle), (1_000, vec![1]));
}

#[test]
fn a_request_that_blocks_loses_its_reservation_but_not_its_connection() {
    for observed in [arriving(0), Observed { is_held: true, ..arriving(CAPACITY_BYTES) }] {
        let mut intake = contended();
        intake.admit(1, observed);
        let (admitted_at, closed) = wait(&mut intake, |_, _| {});
        assert!((5_000..5_010).contains(&admitted_at) && closed.is_empty(), "{admitted_at} {closed:?}");
    }
}

#[test]
fn a_silent_client_stays_while_nobody_waits() {
    let mut intake = Intake::new(pool());
    assert!(intake.admit(1, arriving(CAPACITY_BYTES)));
    assert!((0..10_000).all(|now| intake.take_stalled(at(now)).is_empty()));
}
