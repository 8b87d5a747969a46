//! Commands that estimate the number of distinct elements.

use quorate_resp::table::{Argument, Categories, CommandRow, Flags, Group, KeyFlags};

use super::{GROW, GROW_FAST, INSERTS, KEY, READ, READS};

pub(super) static ROWS: &[CommandRow] = &[
    row("pfadd", -2, GROW_FAST)
        .one_key(INSERTS)
        .docs("2.8.9", "O(N) in the elements", "Adds elements to a HyperLogLog.")
        .args(&[KEY, Argument::string("element").optional().multiple()]),
    row("pfcount", -2, READ)
        .all_keys(READS)
        .docs("2.8.9", "O(N) in the keys", "Estimates the distinct elements in HyperLogLogs of one slot.")
        .args(&[KEY.multiple()]),
    row("pfmerge", -2, GROW)
        .all_keys(&[KeyFlags::RW, KeyFlags::ACCESS, KeyFlags::INSERT])
        .later_keys(READS)
        .docs("2.8.9", "O(N) in the keys", "Adds HyperLogLogs of one slot to another.")
        .args(&[Argument::key("destkey"), Argument::second_key("sourcekey").optional().multiple()]),
];

const fn row(name: &'static str, arity: i16, flags: &[Flags]) -> CommandRow {
    let row = CommandRow::new(name, arity, Group::Hyperloglog).flags(flags);
    row.category(Categories::HYPERLOGLOG).planner(super::plan_whole)
}
