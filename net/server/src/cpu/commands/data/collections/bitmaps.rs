//! Commands on the bits of a string.

use quorate_resp::table::{Argument, Categories, CommandRow, Flags, Group, KeyFlags};

use super::{GROW, KEY, OVERWRITES, READ, READ_FAST, READS, SECOND_KEY, START_INDEX};

pub(super) static ROWS: &[CommandRow] = &[
    row("setbit", 4, GROW)
        .one_key(&[KeyFlags::RW, KeyFlags::ACCESS, KeyFlags::UPDATE])
        .docs("2.2.0", "O(N) in the string", "Sets or clears a bit of a string, and returns the old one.")
        .args(&[KEY, OFFSET, VALUE]),
    row("getbit", 3, READ_FAST).one_key(READS).docs("2.2.0", "O(1)", "Returns a bit of a string.").args(&[KEY, OFFSET]),
    row("bitcount", -2, READ)
        .one_key(READS)
        .docs("2.6.0", "O(N) in the range", "Counts the set bits of a string.")
        .args(&[KEY, RANGE]),
    row("bitpos", -3, READ)
        .one_key(READS)
        .docs("2.8.7", "O(N) in the range", "Finds the first set or clear bit of a string.")
        .args(&[KEY, Argument::integer("bit"), RANGE]),
    keys_after_operator(row("bitop", -4, GROW))
        .later_keys(READS)
        .docs("2.6.0", "O(N) in the strings", "Combines strings of one slot bit by bit, and stores the result.")
        .args(&[Argument::one_of("operation", OPERATORS), Argument::key("destkey"), SECOND_KEY.multiple()]),
    row("bitfield", -2, GROW)
        .one_key(&[KeyFlags::RW, KeyFlags::ACCESS, KeyFlags::UPDATE, KeyFlags::VARIABLE_FLAGS])
        .docs("3.2.0", "O(N) in the string", "Reads, sets and increments integers of any width within a string.")
        .args(&[KEY, Argument::one_of("operation", &[GET, WRITE]).optional().multiple()]),
    row("bitfield_ro", -2, READ_FAST)
        .one_key(READS)
        .docs("6.0.0", "O(1) for each field", "Reads integers of any width within a string.")
        .args(&[KEY, GET.optional().multiple().multiple_token()]),
];

const OFFSET: Argument = Argument::integer("offset");
const VALUE: Argument = Argument::integer("value");
const ENCODING: Argument = Argument::string("encoding");
const UNITS: &[Argument] = &[Argument::word("byte", "BYTE"), Argument::word("bit", "BIT")];
const END: &[Argument] = &[Argument::integer("end"), Argument::one_of("unit", UNITS).optional().since("7.0.0")];
const RANGE: Argument =
    Argument::block("range", &[START_INDEX, Argument::block("end-unit-block", END).optional()]).optional();
const OPERATORS: &[Argument] = &[
    Argument::word("and", "AND"),
    Argument::word("or", "OR"),
    Argument::word("xor", "XOR"),
    Argument::word("not", "NOT"),
];
const GET: Argument = Argument::block("get-block", &[ENCODING, OFFSET]).token("GET");
const OVERFLOWS: &[Argument] =
    &[Argument::word("wrap", "WRAP"), Argument::word("sat", "SAT"), Argument::word("fail", "FAIL")];
const CHANGES: &[Argument] = &[
    Argument::block("set-block", &[ENCODING, OFFSET, VALUE]).token("SET"),
    Argument::block("incrby-block", &[ENCODING, OFFSET, Argument::integer("increment")]).token("INCRBY"),
];
const WRITE: Argument = Argument::block(
    "write",
    &[
        Argument::one_of("overflow-block", OVERFLOWS).token("OVERFLOW").optional(),
        Argument::one_of("write-operation", CHANGES),
    ],
);

const fn keys_after_operator(row: CommandRow) -> CommandRow {
    let mut row = row.key_after_verb(OVERWRITES);
    if let Some(keys) = &mut row.keys {
        keys.last = -1;
    }
    row
}

const fn row(name: &'static str, arity: i16, flags: &[Flags]) -> CommandRow {
    CommandRow::new(name, arity, Group::Bitmap).flags(flags).category(Categories::BITMAP).planner(super::plan_whole)
}
