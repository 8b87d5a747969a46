//! Instances with maps: their copies, dumps and loads in parts, and deferred work.

use core::cell::Cell;

use fastrand::Rng;
use serde::{Deserialize, Serialize, Serializer};

use super::*;
use crate::base::slots::SlotRange;
use crate::machine::custom::journal::{self, DumpWriter, Replayer, Switch};

thread_local! {
    /// Has [`Value`] panic when it is encoded.
    static IS_BROKEN: Cell<bool> = const { Cell::new(false) };
    static HAS_BROKEN_SNAPSHOT: Cell<bool> = const { Cell::new(false) };
}

#[derive(Deserialize)]
struct Value(u64);

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        assert!(!IS_BROKEN.get(), "as asked");
        self.0.serialize(serializer)
    }
}

/// Version 1 keeps its maps in its snapshot. `V` is the type of the values, which another build may get wrong.
#[derive(Serialize, Deserialize)]
#[serde(bound = "V: Serialize + serde::de::DeserializeOwned + Send + Sync + 'static")]
struct Store<V = Value> {
    inputs: u64,
    items: Map<u64, V>,
    names: Map<String, u64>,
    spare: Map<String, u64>,
}

impl<V: From<u64> + Serialize + serde::de::DeserializeOwned + Send + Sync + 'static> Machine for Store<V> {
    const NAME: &'static str = "text";
    const VERSIONS: RangeInclusive<u32> = 1..=2;

    fn create(_version: u32) -> Self {
        Self { inputs: 0, items: Map::new(), names: Map::new(), spare: Map::new() }
    }

    fn maps(version: u32) -> &'static [MapField<Self>] {
        if version == 1 { &[] } else { &[|it| &mut it.items, |it| &mut it.names, |it| &mut it.spare] }
    }

    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        self.inputs += 1;
        let (word, count) = str::from_utf8(input).unwrap().split_once(' ').unwrap();
        for _ in 0..count.parse().unwrap() {
            let key = context.random() % 100_000;
            match word {
                "add" => drop(self.items.insert(key, self.inputs.into())),
                "pop" => drop([self.items.pop_first(), self.items.pop_last()]),
                "name" => *self.names.entry((key % 300).to_string()).or_default() += 1,
                "timer" => context.set_timer(key % 500, Duration::from_secs(100 + key)),
                "swap" => core::mem::swap(&mut self.names, &mut self.spare),
                "defer" => context.defer(1_000),
                _ => [&mut self.names, &mut self.spare].into_iter().for_each(Map::clear),
            }
        }
        self.query(input, reply);
    }

    fn on_timer(&mut self, context: &mut Context<'_>, id: u64) {
        if self.items.pop_first().is_some() {
            context.defer(id);
        }
    }

    fn query(&self, _input: &[u8], reply: &mut Vec<u8>) {
        reply.extend(self.items.len().to_string().bytes());
    }

    fn snapshot(&self, version: u32, out: &mut Vec<u8>) {
        assert!((version == 1 || self.items.is_empty()) && !HAS_BROKEN_SNAPSHOT.get());
        *out = postcard::to_vec(self).unwrap();
    }

    fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        postcard::from_bytes(snapshot).map_err(|error| error.to_string().into())
    }

    fn used_bytes(&self) -> usize {
        // More than a machine without maps may have, from 1,000 items on.
        self.items.len() * if self.inputs == 0 { 0 } else { 70 << 10 }
    }

    fn bytes_max(_version: u32) -> usize {
        usize::MAX
    }
}

impl From<u64> for Value {
    fn from(number: u64) -> Self {
        Self(number)
    }
}

fn stores() -> Machines {
    Machines::default().with::<Store>()
}

/// It has one slot, so that checking it after each entry is quick.
fn empty() -> Replica {
    let (slots, machines) = (SlotRange { first: slot_of(KEY), last: slot_of(KEY) }, stores());
    let state = State::new(slots).with_machines(&machines);
    Replica { state, index: 0, time: LogTime(0) }
}

fn filled(count: u32) -> Replica {
    let mut replica = empty();
    ["add", "name", "timer"].iter().for_each(|word| drop(replica.call_at(2, &format!("{word} {count}"))));
    replica
}

fn fingerprints(replica: &Replica) -> Vec<Result<(u64, usize), String>> {
    replica.instances().fingerprints().map(|(_, fingerprint)| fingerprint).collect()
}

fn random_write(rng: &mut Rng) -> Vec<u8> {
    let word = ["add", "add", "add", "pop", "pop", "name", "name", "timer", "swap", "clear"][rng.usize(..10)];
    let (input, mut bytes) = (format!("{word} {}", rng.u8(..12)), Vec::new());
    let write = if rng.u16(..300) == 0 {
        Maintenance::Delete.encode(KEY)
    } else {
        Call::new(KEY, "text", input.as_bytes()).encode()
    };
    let time = if Call::arguments_of(&write.command()).is_some() { 1 + i64::from(rng.u8(..20) == 0) } else { 0 };
    Command { time, ..write.command() }.encode_into(&mut bytes);
    bytes
}

/// Copies `source`, whose receiver also applies the writes that `between` returns after each chunk. Returns the longest chunk too.
fn copy_while(
    source: &mut Replica,
    machines: &Machines,
    mut between: impl FnMut() -> Vec<Vec<u8>>,
) -> (Replica, usize) {
    let state = State::uncovered(source.state.slots()).with_machines(machines);
    let (mut copy, mut sender, mut longest) = (Replica { state, ..*source }, SnapshotSender::start(), 0);
    for _ in 0..10_000 {
        let mut chunk = Vec::new();
        let taken = sender.take(&mut source.state, 512, &mut chunk).unwrap();
        copy.state.install(&chunk, taken.is_last).unwrap();
        longest = longest.max(chunk.len());
        if taken.is_last {
            assert_eq!(copy.state.digest(), source.state.digest());
            return (copy, longest);
        }
        for write in between() {
            [&mut *source, &mut copy].into_iter().for_each(|it| drop(it.apply(&Command::decode(&write).unwrap())));
        }
    }
    panic!("the copy does not end");
}

fn dump_while(replica: &mut Replica, mut between: impl FnMut(&mut Replica)) -> Replayer {
    let (mut file, mut cursor) = (Vec::new(), 0);
    let mut writer = DumpWriter::new(&mut file).unwrap();
    loop {
        let [mut answer, mut repeated] = [Vec::new(), Vec::new()];
        let read = journal::dump_part(KEY, cursor);
        replica.state.read(replica.time, &read.command(), &mut AnswerSink::into(&mut answer));
        let (Answer::Array { rest, .. }, _) = Answer::read(&answer).unwrap() else { panic!("{}", text_of(&answer)) };
        let (Answer::Int(next), part) = Answer::read(rest).unwrap() else { panic!() };
        let (Answer::Bulk(part), _) = Answer::read(part).unwrap() else { panic!() };
        writer.push(part).unwrap();
        if next == 0 {
            writer.finish().unwrap();
            return Replayer::open(&stores(), &mut &file[..]).unwrap();
        } else if cursor != 0 {
            replica.state.read(replica.time, &read.command(), &mut AnswerSink::into(&mut repeated));
            assert_eq!(repeated, answer);
        }
        cursor = next.cast_unsigned();
        between(replica);
    }
}

fn load(replica: &mut Replica, snapshot: &[u8], range: core::ops::Range<usize>) -> String {
    let part = SnapshotPart { offset: range.start as u64, total: snapshot.len() as u64, bytes: &snapshot[range] };
    replica.apply(&part.encode(KEY).command())
}

fn snapshot_of(replica: &mut Replica) -> Vec<u8> {
    replica.maintain(Maintenance::Freeze);
    dump_while(replica, |_| ()).snapshot().unwrap().into_owned()
}

#[test]
fn a_copy_in_short_chunks_ends_equal_whatever_the_machine_does_meanwhile() {
    for seed in 0..60 {
        let mut rng = Rng::with_seed(seed);
        let mut source = if seed % 3 == 0 { empty() } else { filled(rng.u32(..600)) };
        (0..rng.u8(1..20)).for_each(|_| drop(source.apply(&Command::decode(&random_write(&mut rng)).unwrap())));
        // Keys in the instance's slot prolong the copy after its records are current.
        (0..100).for_each(|n| drop(source.apply(&Command::new(Op::Set, format!("{{k}}{n}").as_bytes()))));
        let (copy, _) =
            copy_while(&mut source, &stores(), || (0..rng.u8(..6)).map(|_| random_write(&mut rng)).collect());
        assert_eq!(fingerprints(&copy), fingerprints(&source), "seed {seed}");
    }
}

#[test]
fn a_state_beyond_64_mib_is_copied_in_short_chunks_also_through_a_program_without_its_machine() {
    let mut source = filled(5_000);
    assert!(source.state.used_bytes() > 4 * INSTANCE_BYTES_MAX);
    let (mut dormant, longest) = copy_while(&mut source, &Machines::default(), Vec::new);
    assert!(longest < 1_024, "{longest}");
    let (copy, _) = copy_while(&mut dormant, &stores(), Vec::new);
    assert!(fingerprints(&copy) == fingerprints(&source) && fingerprints(&copy)[0].is_ok());
}

#[test]
fn items_of_another_type_are_kept_for_a_build_that_can_restore_them() {
    #[derive(Serialize, Deserialize)]
    struct Pair(u64, u64);
    impl From<u64> for Pair {
        fn from(number: u64) -> Self {
            Self(number, number)
        }
    }
    let mut source = filled(500);
    let (mut wrong, _) = copy_while(&mut source, &Machines::default().with::<Store<Pair>>(), Vec::new);
    assert!(wrong.instances().without_state().next().unwrap().contains("an item of map 0 has another type"));
    let (mut right, _) = copy_while(&mut wrong, &stores(), Vec::new);
    assert_eq!(snapshot_of(&mut right), snapshot_of(&mut source));
}

#[test]
fn a_panic_in_a_page_harms_only_that_instance() {
    let (mut source, mut chunk_count) = (filled(500), 0);
    source.apply(&Command { value: b"v", ..Command::new(Op::Set, b"{k}other") });
    let (copy, _) = copy_while(&mut source, &stores(), || {
        chunk_count += 1;
        IS_BROKEN.set(chunk_count == 2);
        Vec::new()
    });
    assert!(copy.instances().without_state().next().unwrap().contains("a map panicked: as asked"));
    assert_eq!(copy.state.key_count(), 1);
    assert!(source.instances().first_unsaved().unwrap().contains("as asked"));
    assert!(fingerprints(&source)[0].is_ok(), "the original keeps its items");
}

#[test]
fn a_dump_in_parts_has_the_state_at_its_last_part() {
    let (mut replica, mut part_count) = (filled(20_000), 0);
    assert!(replica.read(&journal::dump_part(KEY, 0)).starts_with("ERR the instance has no journal"));
    replica.apply(&Switch { stream: b"{k}:journal", length_max: 10 }.encode(KEY).command());
    let dump = dump_while(&mut replica, |replica| {
        part_count += 1;
        ["add 9", "pop 3", "name 5", "timer 4"].iter().for_each(|input| drop(replica.call_at(2, input)));
    });
    assert!(part_count > 4, "{part_count}");
    assert_eq!(dump.digest().unwrap(), dump_while(&mut replica, |_| ()).digest().unwrap());
    assert!(replica.read(&journal::dump_part(KEY, 77)).starts_with("ERR the cursor has expired"));
}

#[test]
fn a_load_in_parts_survives_a_copy_and_a_bad_one_changes_nothing() {
    let (snapshot, mut replica) = (snapshot_of(&mut filled(3_000)), filled(100));
    let (before, half) = (snapshot_of(&mut replica), snapshot.len() / 2);
    for bad in [&snapshot[..half], &[&snapshot[..], b"x"].concat(), b"", b"\0\0\0\0", &[9; 100]] {
        assert!(load(&mut replica, bad, 0..bad.len()).starts_with("ERR the snapshot was not loaded"));
    }
    assert_eq!(load(&mut replica, &snapshot, 0..half), "Some(Ok)");
    assert_eq!(
        load(&mut replica, &snapshot, 7..9),
        format!("ERR the next part begins at offset {half}; offset 0 starts over")
    );
    assert_eq!(snapshot_of(&mut replica), before);

    let (copy, _) = copy_while(&mut replica, &stores(), Vec::new);
    for mut replica in [replica, copy] {
        assert_eq!(load(&mut replica, &snapshot, half..snapshot.len()), "Some(Ok)");
        assert_eq!(snapshot_of(&mut replica), snapshot);
    }
}

#[test]
fn a_deleted_instance_is_freed_later() {
    let mut replica = filled(3_000);
    assert!(replica.state.garbage_mut().is_empty());
    replica.maintain(Maintenance::Delete);
    assert!(!replica.state.garbage_mut().is_empty());
    assert!(!filled(3_000).state.into_garbage().is_empty());
}

#[test]
fn deferred_work_takes_one_entry_per_step_and_no_input_waits_for_it() {
    let mut replica = empty();
    assert_eq!(replica.call_at(2, "add 20"), "20");
    assert_eq!([replica.call_at(2, "defer 1"), replica.call_at(2, "add 0")], ["20", "20"]);
    let (mut copy, index) = (replica.copy(&stores()), replica.index);
    replica.lead_until(0, &mut [&mut copy]);
    assert_eq!((replica.index - index, copy.call_at(2, "add 0")), (21, String::from("0")));
}

#[test]
fn a_copy_whose_last_head_fails_still_gets_the_freeze_that_came_meanwhile() {
    let (mut source, mut chunk_count) = (filled(500), 0);
    // The group's digests are compared at the end.
    let (copy, _) = copy_while(&mut source, &stores(), || {
        chunk_count += 1;
        HAS_BROKEN_SNAPSHOT.set(true);
        Vec::from_iter((chunk_count == 2).then(|| Maintenance::Freeze.encode(KEY).as_bytes().to_vec()))
    });
    assert!(copy.instances().without_state().next().unwrap().contains("snapshot panicked"));
}

#[test]
fn a_load_into_an_instance_without_a_state_survives_a_copy() {
    let (snapshot, mut source) = (snapshot_of(&mut filled(3_000)), filled(100));
    source.maintain(Maintenance::Freeze);
    HAS_BROKEN_SNAPSHOT.set(true);
    let (mut lost, _) = copy_while(&mut source, &stores(), Vec::new);
    HAS_BROKEN_SNAPSHOT.set(false);
    assert_eq!(load(&mut lost, &snapshot, 0..9_000), "Some(Ok)");
    let (mut copy, _) = copy_while(&mut lost, &stores(), Vec::new);
    assert_eq!(load(&mut copy, &snapshot, 9_000..snapshot.len()), "Some(Ok)");
    assert_eq!(snapshot_of(&mut copy), snapshot);
}
