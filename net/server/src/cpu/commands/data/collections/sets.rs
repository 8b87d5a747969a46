//! Sets: unique members without an order.

use quorate_resp::plan::Scanned;
use quorate_resp::table::{Argument, Categories, CommandRow, Flags, Group, tips};

use super::{
    COUNT, COUNT_OPTION, CURSOR, DELETES, DESTINATION, FIRST_DESTINATION, GROW, GROW_FAST, INSERTS, INSPECTS, KEY,
    MATCH_OPTION, MEMBER, NUMKEYS, OVERWRITES, POPS, READ, READ_FAST, READS, SECOND_KEY, SOURCE, WRITE_FAST,
};

pub(super) static ROWS: &[CommandRow] = &[
    row("sadd", -3, GROW_FAST)
        .one_key(INSERTS)
        .docs("1.0.0", "O(M log N) for M elements", "Adds members to a set and returns how many are new.")
        .args(&[KEY, MEMBER.multiple()]),
    row("srem", -3, WRITE_FAST)
        .one_key(DELETES)
        .docs("1.0.0", "O(M log N) for M elements", "Removes members; with its last member the set is gone.")
        .args(&[KEY, MEMBER.multiple()]),
    row("scard", 2, READ_FAST)
        .one_key(INSPECTS)
        .docs("1.0.0", "O(1)", "Returns how many members a set has.")
        .args(&[KEY]),
    row("sismember", 3, READ_FAST)
        .one_key(INSPECTS)
        .docs("1.0.0", "O(log N)", "Tells whether a set has a member.")
        .args(&[KEY, MEMBER]),
    row("smismember", -3, READ_FAST)
        .one_key(READS)
        .docs("6.2.0", "O(M log N) for M elements", "Tells for each of several members whether a set has it.")
        .args(&[KEY, MEMBER.multiple()]),
    row("smembers", 2, READ)
        .one_key(READS)
        .docs("1.0.0", "O(N) in the elements", "Returns all members.")
        .args(&[KEY])
        .tips(&[tips::NONDETERMINISTIC_ORDER]),
    row("sscan", -3, READ)
        .one_key(READS)
        .docs("2.8.0", "O(1) a call, O(N) until the cursor is 0 again", "Iterates over the members, a few a call.")
        .args(&[KEY, CURSOR, MATCH_OPTION.optional(), COUNT_OPTION.optional()])
        .tips(&[tips::NONDETERMINISTIC])
        .planner(|request, parts| super::plan_scan(Scanned::Members, request, parts)),
    row("srandmember", -2, READ)
        .one_key(READS)
        .docs("1.0.0", "O(M log N) for M elements", "Returns random members; a negative count allows repeats.")
        .args(&[KEY, COUNT.since("2.6.0").optional()])
        .tips(&[tips::NONDETERMINISTIC]),
    row("spop", -2, WRITE_FAST)
        .one_key(POPS)
        .docs("1.0.0", "O(M log N) for M elements", "Removes and returns random members.")
        .args(&[KEY, COUNT.since("3.2.0").optional()])
        .tips(&[tips::NONDETERMINISTIC]),
    row("smove", 4, WRITE_FAST)
        .key_range(1, 1, POPS)
        .later_keys(INSERTS)
        .docs("1.0.0", "O(log N)", "Moves a member to another set in the same slot.")
        .args(&[SOURCE, DESTINATION, MEMBER]),
    row("sinter", -2, READ)
        .all_keys(READS)
        .docs("1.0.0", "O(N log N) in the elements of all keys", "Returns the members that all sets have.")
        .args(&[KEY.multiple()])
        .tips(&[tips::NONDETERMINISTIC_ORDER]),
    row("sintercard", -3, &[Flags::READONLY, Flags::MOVABLEKEYS])
        .counted_keys(1, READS)
        .docs("7.0.0", "O(N log N) in the elements of all keys", "Counts the members that all sets have.")
        .args(&[NUMKEYS, KEY.multiple(), Argument::integer("limit").token("LIMIT").optional()]),
    row("sinterstore", -3, GROW)
        .all_keys(OVERWRITES)
        .later_keys(READS)
        .docs("1.0.0", "O(N log N) in the elements of all keys", "Stores the members that all sets have.")
        .args(&[FIRST_DESTINATION, SECOND_KEY.multiple()]),
    row("sunion", -2, READ)
        .all_keys(READS)
        .docs("1.0.0", "O(N log N) in the elements of all keys", "Returns the members that any set has.")
        .args(&[KEY.multiple()])
        .tips(&[tips::NONDETERMINISTIC_ORDER]),
    row("sunionstore", -3, GROW)
        .all_keys(OVERWRITES)
        .later_keys(READS)
        .docs("1.0.0", "O(N log N) in the elements of all keys", "Stores the members that any set has.")
        .args(&[FIRST_DESTINATION, SECOND_KEY.multiple()]),
    row("sdiff", -2, READ)
        .all_keys(READS)
        .docs("1.0.0", "O(N log N) in the elements of all keys", "Returns the members that only the first set has.")
        .args(&[KEY.multiple()])
        .tips(&[tips::NONDETERMINISTIC_ORDER]),
    row("sdiffstore", -3, GROW)
        .all_keys(OVERWRITES)
        .later_keys(READS)
        .docs("1.0.0", "O(N log N) in the elements of all keys", "Stores the members that only the first set has.")
        .args(&[FIRST_DESTINATION, SECOND_KEY.multiple()]),
];

const fn row(name: &'static str, arity: i16, flags: &[Flags]) -> CommandRow {
    CommandRow::new(name, arity, Group::Set).flags(flags).category(Categories::SET).planner(super::plan_whole)
}
