//! Lists: elements in the order of their insertion.

use quorate_resp::table::{Argument, Categories, CommandRow, Flags, Group};

use super::{
    COUNT, COUNT_OPTION, DELETES, DESTINATION, GROW, GROW_FAST, INSERTS, INSPECTS, KEY, NUMKEYS, POPS, READ, READ_FAST,
    READS, SOURCE, START_INDEX, STOP, TIMEOUT, UPDATES, WRITE, WRITE_FAST,
};

pub(super) static ROWS: &[CommandRow] = &[
    row("lpush", -3, GROW_FAST)
        .one_key(INSERTS)
        .docs("1.0.0", "O(M log N) for M elements", "Adds elements at the head of a list and returns its length.")
        .args(&[KEY, ELEMENT.multiple()]),
    row("rpush", -3, GROW_FAST)
        .one_key(INSERTS)
        .docs("1.0.0", "O(M log N) for M elements", "Adds elements at the tail of a list and returns its length.")
        .args(&[KEY, ELEMENT.multiple()]),
    row("lpushx", -3, GROW_FAST)
        .one_key(INSERTS)
        .docs("2.2.0", "O(M log N) for M elements", "Adds elements at the head of a list that exists.")
        .args(&[KEY, ELEMENT.multiple()]),
    row("rpushx", -3, GROW_FAST)
        .one_key(INSERTS)
        .docs("2.2.0", "O(M log N) for M elements", "Adds elements at the tail of a list that exists.")
        .args(&[KEY, ELEMENT.multiple()]),
    row("lpop", -2, WRITE_FAST)
        .one_key(POPS)
        .docs(
            "1.0.0",
            "O(M log N) for M elements",
            "Removes and returns the first elements; with its last element the list is gone.",
        )
        .args(&[KEY, COUNT.since("6.2.0").optional()]),
    row("rpop", -2, WRITE_FAST)
        .one_key(POPS)
        .docs("1.0.0", "O(M log N) for M elements", "Removes and returns the last elements.")
        .args(&[KEY, COUNT.since("6.2.0").optional()]),
    row("lmpop", -4, &[Flags::WRITE, Flags::MOVABLEKEYS])
        .counted_keys(1, POPS)
        .docs("7.0.0", "O(K + M log N) for K keys and M elements", "Pops elements from the first list that has any.")
        .args(&[NUMKEYS, KEY.multiple(), WHERE, COUNT_OPTION.optional()]),
    row("llen", 2, READ_FAST)
        .one_key(INSPECTS)
        .docs("1.0.0", "O(1)", "Returns how many elements a list has.")
        .args(&[KEY]),
    row("lindex", 3, READ)
        .one_key(READS)
        .docs("1.0.0", "O(log N)", "Returns the element at a position.")
        .args(&[KEY, INDEX]),
    row("lrange", 4, READ)
        .one_key(READS)
        .docs("1.0.0", "O(log N + M) for M elements", "Returns the elements between two positions.")
        .args(&[KEY, START_INDEX, STOP]),
    row("lpos", -3, READ)
        .one_key(READS)
        .docs("6.0.6", "O(N) in the elements", "Returns the positions of an element.")
        .args(&[
            KEY,
            ELEMENT,
            Argument::integer("rank").token("RANK").optional(),
            Argument::integer("num-matches").token("COUNT").optional(),
            Argument::integer("len").token("MAXLEN").optional(),
        ]),
    row("lset", 4, GROW)
        .one_key(UPDATES)
        .docs("1.0.0", "O(log N)", "Replaces the element at a position.")
        .args(&[KEY, INDEX, ELEMENT]),
    row("linsert", 5, GROW)
        .one_key(INSERTS)
        .docs("2.2.0", "O(N) in the elements", "Inserts an element before or after another.")
        .args(&[
            KEY,
            Argument::one_of("where", &[Argument::word("before", "BEFORE"), Argument::word("after", "AFTER")]),
            Argument::string("pivot"),
            ELEMENT,
        ]),
    row("lrem", 4, WRITE)
        .one_key(DELETES)
        .docs("1.0.0", "O(N) in the elements", "Removes occurrences of an element.")
        .args(&[KEY, COUNT, ELEMENT]),
    row("ltrim", 4, WRITE)
        .one_key(DELETES)
        .docs("1.0.0", "O(N) in the elements", "Keeps only the elements between two positions.")
        .args(&[KEY, START_INDEX, STOP]),
    row("lmove", 5, GROW)
        .key_range(1, 1, POPS)
        .later_keys(INSERTS)
        .docs("6.2.0", "O(log N)", "Moves an element from an end of one list to an end of another in the same slot.")
        .args(&[SOURCE, DESTINATION, WHEREFROM, WHERETO]),
    row("rpoplpush", 3, GROW)
        .key_range(1, 1, POPS)
        .later_keys(INSERTS)
        .docs("1.2.0", "O(log N)", "Moves the last element of one list to the head of another in the same slot.")
        .args(&[SOURCE, DESTINATION])
        .deprecated("6.2.0", "LMOVE with RIGHT and LEFT"),
    row("blpop", -3, &[Flags::WRITE, Flags::BLOCKING])
        .key_range(-2, 1, POPS)
        .docs(
            "2.0.0",
            "O(K + M log N) for K keys and M elements",
            "Pops the head of the first list that has elements, or waits for one.",
        )
        .args(&[KEY.multiple(), TIMEOUT])
        .planner(super::plan_by_slot),
    row("brpop", -3, &[Flags::WRITE, Flags::BLOCKING])
        .key_range(-2, 1, POPS)
        .docs(
            "2.0.0",
            "O(K + M log N) for K keys and M elements",
            "Pops the tail of the first list that has elements, or waits for one.",
        )
        .args(&[KEY.multiple(), TIMEOUT])
        .planner(super::plan_by_slot),
    row("blmpop", -5, &[Flags::WRITE, Flags::BLOCKING, Flags::MOVABLEKEYS])
        .counted_keys(2, POPS)
        .docs(
            "7.0.0",
            "O(K + M log N) for K keys and M elements",
            "Pops elements from the first list that has any, or waits for one.",
        )
        .args(&[TIMEOUT, NUMKEYS, KEY.multiple(), WHERE, COUNT_OPTION.optional()]),
    row("blmove", 6, &[Flags::WRITE, Flags::DENYOOM, Flags::BLOCKING])
        .key_range(1, 1, POPS)
        .later_keys(INSERTS)
        .docs("6.2.0", "O(log N)", "Moves an element as LMOVE does, or waits for one.")
        .args(&[SOURCE, DESTINATION, WHEREFROM, WHERETO, TIMEOUT]),
    row("brpoplpush", 4, &[Flags::WRITE, Flags::DENYOOM, Flags::BLOCKING])
        .key_range(1, 1, POPS)
        .later_keys(INSERTS)
        .docs("2.2.0", "O(log N)", "Moves an element as RPOPLPUSH does, or waits for one.")
        .args(&[SOURCE, DESTINATION, TIMEOUT])
        .deprecated("6.2.0", "BLMOVE with RIGHT and LEFT"),
];

const ELEMENT: Argument = Argument::string("element");
const INDEX: Argument = Argument::integer("index");
const LEFT: Argument = Argument::word("left", "LEFT");
const RIGHT: Argument = Argument::word("right", "RIGHT");
const WHERE: Argument = Argument::one_of("where", &[LEFT, RIGHT]);
const WHEREFROM: Argument = Argument::one_of("wherefrom", &[LEFT, RIGHT]);
const WHERETO: Argument = Argument::one_of("whereto", &[LEFT, RIGHT]);

const fn row(name: &'static str, arity: i16, flags: &[Flags]) -> CommandRow {
    CommandRow::new(name, arity, Group::List).flags(flags).category(Categories::LIST).planner(super::plan_whole)
}
