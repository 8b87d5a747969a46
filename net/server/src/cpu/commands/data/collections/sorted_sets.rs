//! Sorted sets: unique members in the order of their scores.

use quorate_resp::plan::Scanned;
use quorate_resp::table::{Argument, Categories, CommandRow, Flags, Group, KeyFlags, tips};

use super::{
    COUNT, COUNT_OPTION, CURSOR, DELETES, FIRST_DESTINATION, GROW, GROW_FAST, INSPECTS, KEY, MATCH_OPTION, MEMBER,
    NUMKEYS, OVERWRITES, POPS, READ, READ_FAST, READS, SECOND_KEY, START, START_INDEX, STOP, TIMEOUT, UPDATES, WRITE,
    WRITE_FAST,
};

pub(super) static ROWS: &[CommandRow] = &[
    row("zadd", -4, GROW_FAST)
        .one_key(UPDATES)
        .docs(
            "1.2.0",
            "O(M log N) for M elements",
            "Adds members with scores to a sorted set, or changes their scores.",
        )
        .args(&[
            KEY,
            Argument::one_of("condition", &[Argument::word("nx", "NX"), Argument::word("xx", "XX")])
                .since("3.0.2")
                .optional(),
            Argument::one_of("comparison", &[Argument::word("gt", "GT"), Argument::word("lt", "LT")])
                .since("6.2.0")
                .optional(),
            Argument::word("change", "CH").since("3.0.2").optional(),
            Argument::word("increment", "INCR").since("3.0.2").optional(),
            Argument::block("data", &[Argument::double("score"), MEMBER]).multiple(),
        ]),
    row("zincrby", 4, GROW_FAST)
        .one_key(&[KeyFlags::RW, KeyFlags::ACCESS, KeyFlags::UPDATE])
        .docs("1.2.0", "O(log N)", "Adds to a member's score; a new member counts from zero.")
        .args(&[KEY, Argument::integer("increment"), MEMBER]),
    row("zrem", -3, WRITE_FAST)
        .one_key(DELETES)
        .docs("1.2.0", "O(M log N) for M elements", "Removes members; with its last member the sorted set is gone.")
        .args(&[KEY, MEMBER.multiple()]),
    row("zcard", 2, READ_FAST)
        .one_key(INSPECTS)
        .docs("1.2.0", "O(1)", "Returns how many members a sorted set has.")
        .args(&[KEY]),
    row("zscore", 3, READ_FAST)
        .one_key(READS)
        .docs("1.2.0", "O(log N)", "Returns a member's score.")
        .args(&[KEY, MEMBER]),
    row("zmscore", -3, READ_FAST)
        .one_key(READS)
        .docs("6.2.0", "O(M log N) for M elements", "Returns the scores of several members.")
        .args(&[KEY, MEMBER.multiple()]),
    row("zrank", -3, READ_FAST)
        .one_key(READS)
        .docs("2.0.0", "O(log N)", "Returns a member's position, from the lowest score.")
        .args(&[KEY, MEMBER, WITHSCORE.optional()]),
    row("zrevrank", -3, READ_FAST)
        .one_key(READS)
        .docs("2.0.0", "O(log N)", "Returns a member's position, from the highest score.")
        .args(&[KEY, MEMBER, WITHSCORE.optional()]),
    row("zcount", 4, READ_FAST)
        .one_key(READS)
        .docs("2.0.0", "O(log N)", "Counts the members between two scores.")
        .args(&[KEY, MIN_SCORE, MAX_SCORE]),
    row("zlexcount", 4, READ_FAST)
        .one_key(READS)
        .docs("2.8.9", "O(log N)", "Counts the members between two names, if all have one score.")
        .args(&[KEY, MIN_NAME, MAX_NAME]),
    row("zrange", -4, READ)
        .one_key(READS)
        .docs("1.2.0", "O(log N + M) for M elements", "Returns the members between two positions, scores or names.")
        .args(&[
            KEY,
            START,
            Argument::string("stop"),
            SORTBY.since("6.2.0").optional(),
            REV.since("6.2.0").optional(),
            LIMIT_OPTION.since("6.2.0").optional(),
            WITHSCORES.optional(),
        ]),
    row("zrangestore", -5, GROW)
        .key_range(1, 1, OVERWRITES)
        .later_keys(READS)
        .docs("6.2.0", "O(M log N) for M elements", "Stores the members between two positions, scores or names.")
        .args(&[
            Argument::key("dst"),
            Argument::second_key("src"),
            MIN_NAME,
            MAX_NAME,
            SORTBY.optional(),
            REV.optional(),
            LIMIT_OPTION.optional(),
        ]),
    row("zrevrange", -4, READ)
        .one_key(READS)
        .docs("1.2.0", "O(log N + M) for M elements", "Returns the members between two positions, highest score first.")
        .args(&[KEY, START_INDEX, STOP, WITHSCORES.optional()])
        .deprecated("6.2.0", "ZRANGE with REV"),
    row("zrangebyscore", -4, READ)
        .one_key(READS)
        .docs("1.0.5", "O(log N + M) for M elements", "Returns the members between two scores.")
        .args(&[KEY, MIN_SCORE, MAX_SCORE, WITHSCORES.since("2.0.0").optional(), LIMIT_OPTION.optional()])
        .deprecated("6.2.0", "ZRANGE with BYSCORE"),
    row("zrevrangebyscore", -4, READ)
        .one_key(READS)
        .docs("2.2.0", "O(log N + M) for M elements", "Returns the members between two scores, highest first.")
        .args(&[KEY, MAX_SCORE, MIN_SCORE, WITHSCORES.optional(), LIMIT_OPTION.optional()])
        .deprecated("6.2.0", "ZRANGE with BYSCORE and REV"),
    row("zrangebylex", -4, READ)
        .one_key(READS)
        .docs("2.8.9", "O(log N + M) for M elements", "Returns the members between two names.")
        .args(&[KEY, MIN_NAME, MAX_NAME, LIMIT_OPTION.optional()])
        .deprecated("6.2.0", "ZRANGE with BYLEX"),
    row("zrevrangebylex", -4, READ)
        .one_key(READS)
        .docs("2.8.9", "O(log N + M) for M elements", "Returns the members between two names, last first.")
        .args(&[KEY, MAX_NAME, MIN_NAME, LIMIT_OPTION.optional()])
        .deprecated("6.2.0", "ZRANGE with BYLEX and REV"),
    row("zremrangebyrank", 4, WRITE)
        .one_key(DELETES)
        .docs("2.0.0", "O(M log N) for M elements", "Removes the members between two positions.")
        .args(&[KEY, START_INDEX, STOP]),
    row("zremrangebyscore", 4, WRITE)
        .one_key(DELETES)
        .docs("1.2.0", "O(M log N) for M elements", "Removes the members between two scores.")
        .args(&[KEY, MIN_SCORE, MAX_SCORE]),
    row("zremrangebylex", 4, WRITE)
        .one_key(DELETES)
        .docs("2.8.9", "O(M log N) for M elements", "Removes the members between two names.")
        .args(&[KEY, MIN_NAME, MAX_NAME]),
    row("zscan", -3, READ)
        .one_key(READS)
        .docs(
            "2.8.0",
            "O(1) a call, O(N) until the cursor is 0 again",
            "Iterates over members and scores, a few a call.",
        )
        .args(&[
            KEY,
            CURSOR,
            MATCH_OPTION.optional(),
            COUNT_OPTION.optional(),
            Argument::word("noscores", "NOSCORES").optional(),
        ])
        .tips(&[tips::NONDETERMINISTIC])
        .planner(|request, parts| super::plan_scan(Scanned::Scores, request, parts)),
    row("zrandmember", -2, READ)
        .one_key(READS)
        .docs("6.2.0", "O(M log N) for M elements", "Returns random members; a negative count allows repeats.")
        .args(&[KEY, Argument::block("options", &[COUNT, WITHSCORES.optional()]).optional()])
        .tips(&[tips::NONDETERMINISTIC]),
    row("zpopmin", -2, WRITE_FAST)
        .one_key(POPS)
        .docs("5.0.0", "O(M log N) for M elements", "Removes and returns the members with the lowest scores.")
        .args(&[KEY, COUNT.optional()]),
    row("zpopmax", -2, WRITE_FAST)
        .one_key(POPS)
        .docs("5.0.0", "O(M log N) for M elements", "Removes and returns the members with the highest scores.")
        .args(&[KEY, COUNT.optional()]),
    row("zmpop", -4, &[Flags::WRITE, Flags::MOVABLEKEYS])
        .counted_keys(1, POPS)
        .docs(
            "7.0.0",
            "O(K + M log N) for K keys and M elements",
            "Pops members from the first sorted set that has any.",
        )
        .args(&[NUMKEYS, KEY.multiple(), WHERE, COUNT_OPTION.optional()]),
    row("bzpopmin", -3, &[Flags::WRITE, Flags::FAST, Flags::BLOCKING])
        .key_range(-2, 1, POPS)
        .docs(
            "5.0.0",
            "O(K + M log N) for K keys and M elements",
            "Pops the lowest member of the first sorted set that has any, or waits for one.",
        )
        .args(&[KEY.multiple(), TIMEOUT])
        .planner(super::plan_by_slot),
    row("bzpopmax", -3, &[Flags::WRITE, Flags::FAST, Flags::BLOCKING])
        .key_range(-2, 1, POPS)
        .docs(
            "5.0.0",
            "O(K + M log N) for K keys and M elements",
            "Pops the highest member of the first sorted set that has any, or waits for one.",
        )
        .args(&[KEY.multiple(), TIMEOUT])
        .planner(super::plan_by_slot),
    row("bzmpop", -5, &[Flags::WRITE, Flags::BLOCKING, Flags::MOVABLEKEYS])
        .counted_keys(2, POPS)
        .docs(
            "7.0.0",
            "O(K + M log N) for K keys and M elements",
            "Pops members from the first sorted set that has any, or waits for one.",
        )
        .args(&[TIMEOUT, NUMKEYS, KEY.multiple(), WHERE, COUNT_OPTION.optional()]),
    row("zinter", -3, &[Flags::READONLY, Flags::MOVABLEKEYS])
        .counted_keys(1, READS)
        .docs("6.2.0", "O(N log N) in the elements of all keys", "Returns the members that all sorted sets have.")
        .args(&[
            NUMKEYS,
            KEY.multiple(),
            WEIGHTS_OPTION.optional().multiple(),
            AGGREGATE_OPTION.optional(),
            WITHSCORES.optional(),
        ]),
    row("zintercard", -3, &[Flags::READONLY, Flags::MOVABLEKEYS])
        .counted_keys(1, READS)
        .docs("7.0.0", "O(N log N) in the elements of all keys", "Counts the members that all sorted sets have.")
        .args(&[NUMKEYS, KEY.multiple(), Argument::integer("limit").token("LIMIT").optional()]),
    row("zinterstore", -4, &[Flags::WRITE, Flags::DENYOOM, Flags::MOVABLEKEYS])
        .one_key(OVERWRITES)
        .counted_keys(2, READS)
        .docs("2.0.0", "O(N log N) in the elements of all keys", "Stores the members that all sorted sets have.")
        .args(&[
            FIRST_DESTINATION,
            NUMKEYS,
            SECOND_KEY.multiple(),
            WEIGHTS_OPTION.optional().multiple(),
            AGGREGATE_OPTION.optional(),
        ]),
    row("zunion", -3, &[Flags::READONLY, Flags::MOVABLEKEYS])
        .counted_keys(1, READS)
        .docs("6.2.0", "O(N log N) in the elements of all keys", "Returns the members that any sorted set has.")
        .args(&[
            NUMKEYS,
            KEY.multiple(),
            WEIGHTS_OPTION.optional().multiple(),
            AGGREGATE_OPTION.optional(),
            WITHSCORES.optional(),
        ]),
    row("zunionstore", -4, &[Flags::WRITE, Flags::DENYOOM, Flags::MOVABLEKEYS])
        .one_key(OVERWRITES)
        .counted_keys(2, READS)
        .docs("2.0.0", "O(N log N) in the elements of all keys", "Stores the members that any sorted set has.")
        .args(&[
            FIRST_DESTINATION,
            NUMKEYS,
            SECOND_KEY.multiple(),
            WEIGHTS_OPTION.optional().multiple(),
            AGGREGATE_OPTION.optional(),
        ]),
    row("zdiff", -3, &[Flags::READONLY, Flags::MOVABLEKEYS])
        .counted_keys(1, READS)
        .docs(
            "6.2.0",
            "O(N log N) in the elements of all keys",
            "Returns the members that only the first sorted set has.",
        )
        .args(&[NUMKEYS, KEY.multiple(), WITHSCORES.optional()]),
    row("zdiffstore", -4, &[Flags::WRITE, Flags::DENYOOM, Flags::MOVABLEKEYS])
        .one_key(OVERWRITES)
        .counted_keys(2, READS)
        .docs(
            "6.2.0",
            "O(N log N) in the elements of all keys",
            "Stores the members that only the first sorted set has.",
        )
        .args(&[FIRST_DESTINATION, NUMKEYS, SECOND_KEY.multiple()]),
];

const AGGREGATE_OPTION: Argument =
    Argument::one_of("aggregate", &[Argument::word("sum", "SUM"), MIN, MAX]).token("AGGREGATE");
const LIMIT_OPTION: Argument = Argument::block("limit", &[Argument::integer("offset"), COUNT]).token("LIMIT");
const MAX: Argument = Argument::word("max", "MAX");
const MAX_NAME: Argument = Argument::string("max");
const MAX_SCORE: Argument = Argument::double("max");
const MIN: Argument = Argument::word("min", "MIN");
const MIN_NAME: Argument = Argument::string("min");
const MIN_SCORE: Argument = Argument::double("min");
const REV: Argument = Argument::word("rev", "REV");
const SORTBY: Argument =
    Argument::one_of("sortby", &[Argument::word("byscore", "BYSCORE"), Argument::word("bylex", "BYLEX")]);
const WEIGHTS_OPTION: Argument = Argument::integer("weight").token("WEIGHTS");
const WHERE: Argument = Argument::one_of("where", &[MIN, MAX]);
const WITHSCORE: Argument = Argument::word("withscore", "WITHSCORE");
const WITHSCORES: Argument = Argument::word("withscores", "WITHSCORES");

const fn row(name: &'static str, arity: i16, flags: &[Flags]) -> CommandRow {
    CommandRow::new(name, arity, Group::SortedSet)
        .flags(flags)
        .category(Categories::SORTEDSET)
        .planner(super::plan_whole)
}
