//! Unsupported commands, with the alternative that each error suggests.
//!
//! Planned Quorate commands are also refused by name, so that they are not mistaken for available features.

use super::Reject;

/// Commands that are refused for one reason.
#[derive(Clone, Copy, Debug)]
pub struct RefusedFamily {
    /// Lower case, as in the protocol.
    pub names: &'static [&'static str],
    /// What to do instead; ends the error text.
    pub instead: &'static str,
}

/// Returns the rejection for a name that is not in the command table.
pub(crate) fn explain(name: &[u8]) -> Reject {
    let is_name = |known: &&str| known.as_bytes().eq_ignore_ascii_case(name);
    if let Some(family) = REFUSED.iter().find(|family| family.names.iter().any(is_name)) {
        return Reject::NotSupported(family);
    }
    if CROSS_PROTOCOL.iter().any(is_name) {
        return Reject::CrossProtocol;
    }
    let family_len = name.iter().position(|&byte| byte == b'.').unwrap_or(name.len());
    let is_family = |known: &&str| known.as_bytes().eq_ignore_ascii_case(&name[..family_len]);
    if NOT_BUILT_FAMILIES.iter().any(is_family) { Reject::NotBuilt } else { Reject::Unknown }
}

/// Returns the alternative to a subcommand of Redis 7.4 that is not supported.
pub(super) fn subcommand_advice(container: &str, verb: &[u8]) -> Option<&'static str> {
    let has_verb = |verbs: &str| verbs.split(' ').any(|known| known.as_bytes().eq_ignore_ascii_case(verb));
    SUBCOMMANDS.iter().find(|(name, verbs, _)| *name == container && has_verb(verbs)).map(|(.., advice)| *advice)
}

/// Whether a command or `container|subcommand` is one of Redis 7.4 or Valkey 9.1 that is missing here. ACL rules may name it, so
/// that existing ones load. The subcommands of a missing container are not checked.
pub fn is_missing(name: &str) -> bool {
    let is_listed =
        |name: &str| REFUSED.iter().flat_map(|family| family.names).chain(UNEXPLAINED).any(|it| *it == name);
    let is_subcommand = |(container, verb): (&str, &str)| {
        (is_listed(container) && !SERVED_BY_NODES.iter().any(|names| names.contains(&container)) && !verb.is_empty())
            || subcommand_advice(container, verb.as_bytes()).is_some()
    };
    is_listed(name) || name.split_once('|').is_some_and(is_subcommand)
}

/// Missing commands for which there is no advice.
const UNEXPLAINED: &[&str] = &[
    "client|capa",
    "client|import-source",
    "cluster|cancelslotmigrations",
    "cluster|flushslot",
    "cluster|getslotmigrations",
    "cluster|migrateslots",
    "cluster|slot-stats",
    "cluster|syncslots",
    "clusterscan",
    "commandlog",
    "debug",
    "hgetdel",
    "hgetex",
    "hsetex",
    "msetex",
    "script|show",
];

/// Refused by the public table alone; a node has them.
const SERVED_BY_NODES: [&[&str]; 7] = [TRANSACTIONS, LISTS, SETS, SORTED_SETS, STREAMS, TWO_KEYS, MSETNX];

const LISTS: &[&str] = &[
    "blmove",
    "blmpop",
    "blpop",
    "brpop",
    "brpoplpush",
    "lindex",
    "linsert",
    "llen",
    "lmove",
    "lmpop",
    "lpop",
    "lpos",
    "lpush",
    "lpushx",
    "lrange",
    "lrem",
    "lset",
    "ltrim",
    "rpop",
    "rpoplpush",
    "rpush",
    "rpushx",
];
const SETS: &[&str] = &[
    "sadd",
    "scard",
    "sdiff",
    "sdiffstore",
    "sinter",
    "sintercard",
    "sinterstore",
    "sismember",
    "smembers",
    "smismember",
    "smove",
    "spop",
    "srandmember",
    "srem",
    "sscan",
    "sunion",
    "sunionstore",
];
const SORTED_SETS: &[&str] = &[
    "bzmpop",
    "bzpopmax",
    "bzpopmin",
    "zadd",
    "zcard",
    "zcount",
    "zdiff",
    "zdiffstore",
    "zincrby",
    "zinter",
    "zintercard",
    "zinterstore",
    "zlexcount",
    "zmpop",
    "zmscore",
    "zpopmax",
    "zpopmin",
    "zrandmember",
    "zrange",
    "zrangebylex",
    "zrangebyscore",
    "zrangestore",
    "zrank",
    "zrem",
    "zremrangebylex",
    "zremrangebyrank",
    "zremrangebyscore",
    "zrevrange",
    "zrevrangebylex",
    "zrevrangebyscore",
    "zrevrank",
    "zscan",
    "zscore",
    "zunion",
    "zunionstore",
];
const STREAMS: &[&str] = &[
    "xack",
    "xadd",
    "xautoclaim",
    "xclaim",
    "xdel",
    "xgroup",
    "xinfo",
    "xlen",
    "xpending",
    "xreadgroup",
    "xrevrange",
    "xsetid",
    "xtrim",
];
const TWO_KEYS: &[&str] = &["copy", "rename", "renamenx"];
const MSETNX: &[&str] = &["msetnx"];
const TRANSACTIONS: &[&str] = &["multi", "exec", "discard", "watch", "unwatch"];

/// Container, subcommands and advice.
const SUBCOMMANDS: &[(&str, &str, &str)] = &[
    ("acl", "load save", "ACL SETUSER stores users durably in the consistent core"),
    ("client", "getredir", "tracking has no REDIRECT; use CLIENT TRACKINGINFO"),
    ("cluster", "addslots addslotsrange delslots delslotsrange flushslots setslot", "slots are assigned automatically"),
    ("cluster", "bumpepoch saveconfig set-config-epoch", "the consistent core manages the configuration"),
    (
        "cluster",
        "failover forget meet replicate reset",
        "add nodes with [[peers]] and remove them with `quorate drain`",
    ),
    ("cluster", "count-failure-reports links myshardid replicas slaves", "use CLUSTER SHARDS or `quorate status`"),
    ("cluster", "countkeysinslot getkeysinslot", "use SCAN with CLUSTER KEYSLOT"),
    ("command", "getkeysandflags", "use COMMAND GETKEYS and COMMAND INFO"),
    ("config", "rewrite", "edit the configuration file"),
    ("latency", "doctor graph histogram history", "use LATENCY LATEST, SLOWLOG, /metrics or `quorate top`"),
    ("memory", "doctor malloc-stats purge stats", "use INFO memory or MEMORY USAGE"),
    ("object", "freq idletime", "reads are not recorded with a key; keep the time of last use in a sorted set"),
    ("script", "debug kill", "a script that exceeds limits.script_time is stopped and has no effect"),
    (
        "sentinel",
        "config debug failover flushconfig info-cache is-master-down-by-addr monitor pending-scripts remove reset set \
         simulate-failure",
        "the cluster fails over by itself, and only discovery is answered; see SENTINEL HELP and `quorate status`",
    ),
];

/// Families of ours that are designed and not built, such as `JOB LIST`.
pub const NOT_BUILT_FAMILIES: &[&str] = &["partition", "core", "job", "trace"];

/// Everything Redis has that is refused with advice.
pub const REFUSED: &[RefusedFamily] = &[
    RefusedFamily {
        names: &[
            "hexpire",
            "hexpireat",
            "hexpiretime",
            "hpersist",
            "hpexpire",
            "hpexpireat",
            "hpexpiretime",
            "hpttl",
            "httl",
        ],
        instead: "hash fields cannot expire; use a separate key with EXPIRE",
    },
    RefusedFamily { names: LISTS, instead: "this server has no lists; connect to a node that serves them" },
    RefusedFamily { names: SETS, instead: "this server has no sets; connect to a node that serves them" },
    RefusedFamily { names: SORTED_SETS, instead: "this server has no sorted sets; connect to a node that serves them" },
    RefusedFamily {
        names: &[
            "geoadd",
            "geodist",
            "geohash",
            "geopos",
            "georadius",
            "georadius_ro",
            "georadiusbymember",
            "georadiusbymember_ro",
            "geosearch",
            "geosearchstore",
        ],
        instead: "there is no geographic index; keep positions in a hash",
    },
    // A node has these. They stay out of `SERVED_BY_NODES`, because releases accepted ACL rules with any subcommand of them.
    RefusedFamily {
        names: &[
            "bitcount",
            "bitfield",
            "bitfield_ro",
            "bitop",
            "bitpos",
            "getbit",
            "hrandfield",
            "hstrlen",
            "memory",
            "object",
            "pfadd",
            "pfcount",
            "pfmerge",
            "setbit",
        ],
        instead: "this server lacks it; connect to a node that serves it",
    },
    RefusedFamily { names: &["pfdebug", "pfselftest"], instead: "use PFCOUNT, or GET for the encoded registers" },
    RefusedFamily { names: STREAMS, instead: "this server has only change streams (XREAD, XRANGE)" },
    RefusedFamily {
        names: &["fcall", "fcall_ro", "function"],
        instead: "there are no functions; use EVAL, or SCRIPT LOAD with EVALSHA",
    },
    RefusedFamily {
        names: TRANSACTIONS,
        instead: "this server has no transactions; use MSET to set the keys of one slot atomically",
    },
    RefusedFamily { names: &["sort", "sort_ro"], instead: "use a sorted set, or sort in the client" },
    RefusedFamily { names: &["move", "swapdb"], instead: "there is one database, 0; use prefixes of keys" },
    RefusedFamily {
        names: TWO_KEYS,
        instead: "this server does not move keys; read the value, write it under the new key, then DEL",
    },
    RefusedFamily {
        names: &["dump", "restore", "restore-asking", "migrate"],
        instead: "use COPY or RENAME within a slot, and `quorate copy` to move data between clusters",
    },
    RefusedFamily { names: &["substr"], instead: "use GETRANGE" },
    RefusedFamily { names: MSETNX, instead: "use SET with NX, or WATCH and MULTI for several keys of one slot" },
    RefusedFamily { names: &["lcs"], instead: "compare the values in the client" },
    RefusedFamily {
        names: &["waitaof"],
        instead: "set node.durability to sync, which acknowledges every write only once it is on the disks of a quorum",
    },
    RefusedFamily {
        names: &["save", "bgsave", "bgrewriteaof", "lastsave"],
        instead: "use `quorate backup` for a copy of the data, and node.durability for a write-ahead log",
    },
    RefusedFamily {
        names: &["replicaof", "slaveof", "psync", "sync", "replconf", "failover", "sentinel"],
        instead: "nodes replicate by quorum among the peers of their configuration file",
    },
    RefusedFamily { names: &["asking"], instead: "any node answers for every slot, also while it moves" },
    RefusedFamily { names: &["monitor", "latency"], instead: "use SLOWLOG, /metrics or `quorate top`" },
    RefusedFamily { names: &["module"], instead: "there are no modules" },
    RefusedFamily { names: &["shutdown"], instead: "use `quorate stop`, or send SIGTERM to the process" },
    RefusedFamily { names: &["lolwut"], instead: "use INFO server for the version" },
];

/// The words of an HTTP request that are not commands.
const CROSS_PROTOCOL: &[&str] = &["post", "host:"];
