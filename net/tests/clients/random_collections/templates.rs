//! Commands with holes, one to a line; `; ` separates commands that are sent together.

/// What fills each hole, separated by `|`. A filling may have holes itself.
pub(super) const FILLINGS: &[(&str, &str)] = &[
    ("set", "{t}s1|{t}s1|{t}s1|{t}s2|{t}s2|{t}s3|{any}"),
    ("zset", "{t}z1|{t}z1|{t}z1|{t}z2|{t}z2|{t}z3|{any}"),
    ("list", "{t}l1|{t}l1|{t}l1|{t}l2|{t}l2|{t}l3|{any}"),
    ("stream", "{t}x1|{t}x1|{t}x1|{t}x1|{t}x1|{t}x2|{any}"),
    ("any", "{t}s2|{t}z2|{t}l2|{t}x2|{t}text|{t}other"),
    ("member", "m0|m1|m2|m3|m4|m5|m150|m199|7|\"\"|\"\\x00\\r\\n\""),
    ("score", "0|1|1|2|3|-1|2.5|-0.25|20|1e3|inf|-inf|{wrong}"),
    ("bound", "-inf|+inf|-inf|+inf|0|(0|1|(1|2.5|(3|20|(39|{wrong}"),
    ("lex", "-|+|-|+|[m1|(m1|[m3|(m5|[m150|(|m1"),
    ("index", "0|0|1|2|-1|-1|-2|5|130|-130|400|-400|100000|-100000|{wrong}"),
    ("count", "0|1|1|2|2|3|150|-1|{wrong}"),
    ("wrong", "x|nan|\"\""),
    ("condition", "|||NX|XX|GT|LT|CH|XX CH|GT CH|XX LT|NX XX|NX GT"),
    ("scores", "|WITHSCORES"),
    ("limit", "||LIMIT 0 2|LIMIT 1 -1|LIMIT 140 150|LIMIT -1 2|LIMIT 1 0|LIMIT 1"),
    ("weights", "||WEIGHTS 2 -1|WEIGHTS 0 0.5|WEIGHTS 1|WEIGHTS 1 x"),
    ("aggregate", "||AGGREGATE MIN|AGGREGATE MAX|AGGREGATE SUM|AGGREGATE x"),
    ("extreme", "MIN|MAX|min|max|x"),
    ("end", "LEFT|RIGHT|left|right|x"),
    ("counted", "|COUNT {count}"),
    ("some", "|COUNT 1|COUNT 2|COUNT 200"),
    ("id", "0|0-1|1|1-0|1-1|2-0|5-1|8-0|70-1|200|300-0|x"),
    ("from", "-|-|{id}|({id}"),
    ("to", "+|+|{id}|({id}"),
    ("trim", "MAXLEN 3|MAXLEN = 500|MAXLEN 0|MAXLEN -1|MINID {id}|MAXLEN 2 LIMIT 1"),
    ("group", "g|g|g|h"),
    ("consumer", "ann|bob"),
    ("claim", "||JUSTID|FORCE RETRYCOUNT 1|RETRYCOUNT 7|IDLE 5|LASTID 2-0|x"),
];

/// Mixed into every section.
pub(super) const COMMON: &str = r#"
    TYPE {any}
    DEL {any}
    EXISTS {set} {zset} {list} {stream}
    GET {any}
    SET {any} v GET
    INCR {any}
    HSET {any} f v
    MGET {any} {any}
    RENAME {any} {any}
    RENAMENX {any} {any}
    COPY {any} {any}
    COPY {any} {any} REPLACE
    COPY {t}s1 {t}s2 REPLACE
    COPY {t}z1 {t}z2 REPLACE
    COPY {t}l1 {t}l2 REPLACE
    COPY {t}x1 {t}x2 REPLACE
    MSETNX {any} a {any} b
    EXPIREAT {any} 4102444800
    PERSIST {any}
    EXISTS {t}other {t}text
    EVAL "return redis.call('type', KEYS[1])" 1 {any}
    EVAL "redis.call('sadd', KEYS[1], 'new') return redis.call('incr', KEYS[2])" 2 {set} {any}
    EVAL_RO "return redis.pcall('llen', KEYS[1])" 1 {any}
"#;

/// Ends every round.
pub(super) const CONTENTS: &str = "
    SMEMBERS {t}s1
    SMEMBERS {t}s2
    SMEMBERS {t}s3
    ZRANGE {t}z1 0 -1 WITHSCORES
    ZRANGE {t}z2 0 -1 WITHSCORES
    ZRANGE {t}z3 0 -1 WITHSCORES
    ZRANGE {t}lex 0 -1
    LRANGE {t}l1 0 -1
    LRANGE {t}l2 0 -1
    LRANGE {t}l3 0 -1
    XRANGE {t}x1 - +
    XRANGE {t}x2 - +
    XPENDING {t}x1 g - + 1000
";

pub(super) const SETS: &str = r#"
    SADD {set} {member}
    SADD {set} {member} {member} {member}
    SADD {set}
    SREM {set} {member} {member}
    SCARD {set}
    SISMEMBER {set} {member}
    SMISMEMBER {set} {member} {member}
    SMEMBERS {set}
    SMOVE {set} {set} {member}
    SINTER {set} {set}
    SUNION {set} {set} {set}
    SDIFF {set} {set}
    SINTERSTORE {set} {set} {set}
    SUNIONSTORE {set} {set} {set}
    SDIFFSTORE {set} {set} {set}
    SINTERCARD 2 {set} {set}
    SINTERCARD 2 {set} {set} LIMIT {count}
    SINTERCARD 0 {set}
    SINTERCARD 3 {set} {set}
    SPOP {t}s3 10000
    SPOP {set} 0
    SPOP {set} -1
    SRANDMEMBER {set} 10000
    SRANDMEMBER {set} 0
    SRANDMEMBER {set} {wrong}
    MULTI; SADD {SET} {member}; SMOVE {SET} {set} {member}; SCARD {SET}; EXEC
    EVAL "return {redis.call('srem', KEYS[1], ARGV[1]), redis.call('scard', KEYS[1])}" 1 {set} {member}
"#;

pub(super) const SORTED_SETS: &str = r#"
    ZADD {zset} {score} {member} {score} {member}
    ZADD {zset} {condition} {score} {member} {score} {member}
    ZADD {zset} {condition} INCR {score} {member}
    ZADD {zset} INCR 1 a 2 b
    ZADD {zset} 1 a 2
    ZADD {t}lex 0 {member} 0 {member}
    ZINCRBY {zset} {score} {member}
    ZREM {zset} {member} {member}
    ZCARD {zset}
    ZSCORE {zset} {member}
    ZMSCORE {zset} {member} {member}
    ZRANK {zset} {member}
    ZREVRANK {zset} {member}
    ZCOUNT {zset} {bound} {bound}
    ZLEXCOUNT {t}lex {lex} {lex}
    ZRANGE {zset} {index} {index} {scores}
    ZRANGE {zset} {index} {index} REV {scores}
    ZRANGE {zset} 0 1 LIMIT 0 1
    ZRANGE {zset} {bound} {bound} BYSCORE {limit} {scores}
    ZRANGE {zset} {bound} {bound} BYSCORE REV {scores} {limit}
    ZRANGE {t}lex {lex} {lex} BYLEX {limit} {scores}
    ZRANGE {t}lex {lex} {lex} BYLEX REV {limit}
    ZREVRANGE {zset} {index} {index} {scores}
    ZRANGEBYSCORE {zset} {bound} {bound} {scores} {limit}
    ZREVRANGEBYSCORE {zset} {bound} {bound} {scores} {limit}
    ZRANGEBYLEX {t}lex {lex} {lex} {limit}
    ZREVRANGEBYLEX {t}lex {lex} {lex} {limit}
    ZRANGESTORE {zset} {zset} {index} {index}
    ZRANGESTORE {t}z3 {zset} {bound} {bound} BYSCORE {limit}
    ZREMRANGEBYRANK {zset} {index} {index}
    ZREMRANGEBYSCORE {zset} {bound} {bound}
    ZREMRANGEBYLEX {t}lex {lex} {lex}
    ZPOPMIN {zset}
    ZPOPMAX {zset}
    ZPOPMIN {zset} {count}
    ZPOPMAX {zset} {count}
    ZMPOP 2 {zset} {zset} {extreme} {counted}
    ZRANDMEMBER {zset} 10000
    ZUNION 2 {zset} {zset} {weights} {aggregate} {scores}
    ZINTER 2 {zset} {zset} {weights} {aggregate} {scores}
    ZDIFF 2 {zset} {zset} {scores}
    ZUNION 0 {zset}
    ZUNIONSTORE {zset} 2 {zset} {set} {weights} {aggregate}
    ZINTERSTORE {t}z3 2 {zset} {zset} {weights} {aggregate}
    ZDIFFSTORE {t}z3 2 {zset} {set}
    ZINTERCARD 2 {zset} {zset} LIMIT {count}
    ZADD {ZSET} 1 {member}; BZPOPMIN {zset} {ZSET} 0
    ZADD {ZSET} 1 {member}; BZPOPMAX {zset} {ZSET} 0
    ZADD {ZSET} 1 {member}; BZMPOP 0 2 {zset} {ZSET} {extreme} {counted}
    MULTI; BZPOPMIN {zset} 0; BZMPOP 0 1 {zset} MAX; EXEC
    EVAL "return redis.call('zrange', KEYS[1], 0, 3, 'withscores')" 1 {zset}
    EVAL "return {redis.call('zincrby', KEYS[1], 0.5, ARGV[1]), redis.call('zpopmin', KEYS[1])}" 1 {zset} {member}
"#;

pub(super) const LISTS: &str = r#"
    LPUSH {list} {member} {member}
    RPUSH {list} {member} {member} {member}
    LPUSHX {list} {member}
    RPUSHX {list} {member} {member}
    LPOP {list}
    RPOP {list}
    LPOP {list} {count}
    RPOP {list} {count}
    LLEN {list}
    LINDEX {list} {index}
    LRANGE {list} {index} {index}
    LSET {list} {index} {member}
    LINSERT {list} BEFORE {member} {member}
    LINSERT {list} after {member} {member}
    LINSERT {list} x {member} {member}
    LREM {list} {index} {member}
    LTRIM {list} {index} {index}
    LPOS {list} {member}
    LPOS {list} {member} RANK {index} {counted}
    LPOS {list} {member} {counted} MAXLEN {count}
    LMOVE {list} {list} {end} {end}
    RPOPLPUSH {list} {list}
    LMPOP 2 {list} {list} {end} {counted}
    LMPOP 0 {list} LEFT
    RPUSH {LIST} {member}; BLPOP {list} {LIST} 0
    RPUSH {LIST} {member}; BRPOP {list} {LIST} 0
    RPUSH {LIST} {member}; BLMOVE {LIST} {list} {end} {end} 0
    RPUSH {LIST} {member}; BRPOPLPUSH {LIST} {list} 0
    RPUSH {LIST} {member}; BLMPOP 0 2 {list} {LIST} {end} {counted}
    MULTI; BLPOP {list} 0; BLMOVE {list} {list} LEFT RIGHT 0; BLMPOP 0 1 {list} LEFT; LLEN {list}; EXEC
    EVAL "return {redis.call('rpoplpush', KEYS[1], KEYS[2]), redis.call('lrange', KEYS[2], 0, 2)}" 2 {list} {list}
"#;

/// Consumers are created first: Redis 7.0 creates one only when it gets an entry, and later versions always do.
pub(super) const STREAMS: &str = r#"
    XADD {stream} {step}-0 f {member}
    XADD {stream} {step}-* f {member} g {member}
    XADD {stream} {id} f v
    XADD {stream} NOMKSTREAM {step} f v
    XADD {stream} {trim} {step}-1 f v
    XADD {stream} {step}-1 f v g
    XLEN {stream}
    XRANGE {stream} {from} {to} {counted}
    XREVRANGE {stream} {to} {from} {counted}
    XDEL {stream} {id} {id}
    XTRIM {stream} {trim}
    XSETID {t}x2 9000-{step}
    XSETID {stream} {wrong}
    XREAD {some} STREAMS {stream} {stream} {id} {id}
    XREAD STREAMS {stream} $
    XGROUP CREATE {stream} {group} {id}
    XGROUP CREATE {stream} {group} $ MKSTREAM
    XGROUP SETID {stream} {group} {id}
    XGROUP DESTROY {stream} h
    XGROUP DELCONSUMER {stream} {group} {consumer}
    XGROUP CREATECONSUMER {STREAM} {GROUP} ann; XREADGROUP GROUP {GROUP} ann {some} STREAMS {STREAM} >
    XGROUP CREATECONSUMER {STREAM} {GROUP} bob; XREADGROUP GROUP {GROUP} bob {some} STREAMS {STREAM} >
    XGROUP CREATECONSUMER {STREAM} {GROUP} bob; XREADGROUP GROUP {GROUP} bob COUNT 1 NOACK STREAMS {STREAM} >
    XGROUP CREATECONSUMER {STREAM} {GROUP} ann; XREADGROUP GROUP {GROUP} ann {some} STREAMS {STREAM} {id}
    XGROUP CREATECONSUMER {STREAM} {GROUP} bob; XCLAIM {STREAM} {GROUP} bob 0 {id} {id} {claim}
    XGROUP CREATECONSUMER {STREAM} {GROUP} bob; XCLAIM {STREAM} {GROUP} bob 3600000 {id}
    XGROUP CREATECONSUMER {STREAM} {GROUP} ann; XAUTOCLAIM {STREAM} {GROUP} ann 0 {from} {counted}
    XGROUP CREATECONSUMER {STREAM} {GROUP} bob; XAUTOCLAIM {STREAM} {GROUP} bob 0 {from} JUSTID
    XACK {stream} {group} {id} {id}
    XPENDING {stream} {group}
    XPENDING {stream} {group} {from} {to} {count}
    XPENDING {stream} {group} IDLE 0 - + 10 {consumer}
    XINFO STREAM {stream}
    XINFO GROUPS {stream}
    XINFO CONSUMERS {stream} {group}
    MULTI; XADD {STREAM} {step}-2 f v; XREAD BLOCK 0 STREAMS {STREAM} $; XLEN {STREAM}; EXEC
    EVAL "return redis.call('xrevrange', KEYS[1], '+', '-', 'count', 2)" 1 {stream}
"#;
