//! One example of each command, with its reply. `@` stands for a hash tag.

/// What the keys hold before an example runs.
pub(crate) const FIXTURE: &str = "SADD @s a b; SADD @s2 b; ZADD @z 1 a 2 b; ZADD @z2 5 b; RPUSH @l a b; SET @text v; \
    XADD @x 1-0 f a; XADD @x 2-0 f b; XGROUP CREATE @x g 0; XREADGROUP GROUP g ann COUNT 1 STREAMS @x >";

/// The keys of the fixture, and one that is missing.
pub(super) const KEYS: [&str; 8] = ["@s", "@s2", "@z", "@z2", "@l", "@text", "@x", "@new"];

/// What `EVALSHA` and `EVALSHA_RO` run.
pub(crate) const SCRIPTS: [&str; 2] =
    ["return(redis.call('rpush',KEYS[1],ARGV[1]))", "return(redis.call('llen',KEYS[1]))"];

/// Returns each command and its reply, of which `...` leaves out the end. `NEW` is data that the command stores.
pub(crate) fn all() -> impl Iterator<Item = (&'static str, &'static str)> {
    EXAMPLES.trim().lines().map(|line| line.trim().split_once(" => ").expect("a command and its reply"))
}

const EXAMPLES: &str = "
    SADD @s NEW => 1
    SCARD @s => 2
    SDIFF @s @s2 => [a]
    SDIFFSTORE @new @s @s2 => 1
    SINTER @s @s2 => [b]
    SINTERCARD 2 @s @s2 => 1
    SINTERSTORE @new @s @s2 => 1
    SISMEMBER @s a => 1
    SMEMBERS @s2 => [b]
    SMISMEMBER @s a c => [1 0]
    SMOVE @s @s2 a => 1
    SPOP @s2 => b
    SRANDMEMBER @s2 => b
    SREM @s a => 1
    SSCAN @s2 0 => [0 [b]]
    SUNION @s2 @new => [b]
    SUNIONSTORE @new @s @s2 => 2
    BZMPOP 0.01 1 @z MAX => [@z [[b 2]]]
    BZPOPMAX @z 0.01 => [@z b 2]
    BZPOPMIN @z 0.01 => [@z a 1]
    ZADD @z 3 NEW => 1
    ZCARD @z => 2
    ZCOUNT @z 2 3 => 1
    ZDIFF 2 @z @z2 => [a]
    ZDIFFSTORE @new 2 @z @z2 => 1
    ZINCRBY @z 2 NEW => 2
    ZINTER 2 @z @z2 WITHSCORES => [b 7]
    ZINTERCARD 2 @z @z2 => 1
    ZINTERSTORE @new 2 @z @z2 => 1
    ZLEXCOUNT @z2 - + => 1
    ZMPOP 1 @z MIN => [@z [[a 1]]]
    ZMSCORE @z a c => [1 nil]
    ZPOPMAX @z => [b 2]
    ZPOPMIN @z => [a 1]
    ZRANDMEMBER @z2 => b
    ZRANGE @z 0 -1 => [a b]
    ZRANGEBYLEX @z2 - + => [b]
    ZRANGEBYSCORE @z 2 3 => [b]
    ZRANGESTORE @new @z 0 0 => 1
    ZRANK @z b WITHSCORE => [1 2]
    ZREM @z a => 1
    ZREMRANGEBYLEX @z2 - + => 1
    ZREMRANGEBYRANK @z 0 0 => 1
    ZREMRANGEBYSCORE @z 2 3 => 1
    ZREVRANGE @z 0 -1 => [b a]
    ZREVRANGEBYLEX @z2 + - => [b]
    ZREVRANGEBYSCORE @z 3 0 => [b a]
    ZREVRANK @z b => 0
    ZSCAN @z2 0 => [0 [b 5]]
    ZSCORE @z b => 2
    ZUNION 2 @z @z2 => [a b]
    ZUNIONSTORE @new 2 @z @z2 => 2
    BLMOVE @l @new LEFT RIGHT 0.01 => a
    BLMPOP 0.01 1 @l LEFT => [@l [a]]
    BLPOP @l 0.01 => [@l a]
    BRPOP @l 0.01 => [@l b]
    BRPOPLPUSH @l @new 0.01 => b
    LINDEX @l 1 => b
    LINSERT @l BEFORE b NEW => 3
    LLEN @l => 2
    LMOVE @l @new LEFT RIGHT => a
    LMPOP 1 @l RIGHT => [@l [b]]
    LPOP @l => a
    LPOS @l b => 1
    LPUSH @l NEW => 3
    LPUSHX @l NEW => 3
    LRANGE @l 0 -1 => [a b]
    LREM @l 0 a => 1
    LSET @l 0 NEW => OK
    LTRIM @l 0 0 => OK
    RPOP @l => b
    RPOPLPUSH @l @new => b
    RPUSH @l NEW => 3
    RPUSHX @l NEW => 3
    XACK @x g 1-0 => 1
    XADD @x 3-0 f NEW => 3-0
    XAUTOCLAIM @x g bob 0 - => [0-0 [[1-0 [f a]]] []]
    XCLAIM @x g bob 0 1-0 => [[1-0 [f a]]]
    XDEL @x 2-0 => 1
    XGROUP CREATE @x NEW $ => OK
    XGROUP CREATECONSUMER @x g NEW => 1
    XGROUP DELCONSUMER @x g ann => 1
    XGROUP DESTROY @x g => 1
    XGROUP SETID @x g $ => OK
    XINFO CONSUMERS @x g => [[name ann pending 1 idle ...
    XINFO GROUPS @x => [[name g consumers 1 pending 1 last-delivered-id 1-0 entries-read 1 lag 1]]
    XINFO STREAM @x => [length 2 ...
    XLEN @x => 2
    XPENDING @x g => [1 1-0 1-0 [[ann 1]]]
    XRANGE @x 2 + => [[2-0 [f b]]]
    XREAD STREAMS @x 1-0 => [[@x [[2-0 [f b]]]]]
    XREADGROUP GROUP g bob STREAMS @x > => [[@x [[2-0 [f b]]]]]
    XREVRANGE @x + - COUNT 1 => [[2-0 [f b]]]
    XSETID @x 9-0 => OK
    XTRIM @x MAXLEN 1 => 1
    BITCOUNT @text => 5
    BITFIELD @text INCRBY u8 0 1 => [119]
    BITFIELD_RO @text GET u8 0 => [118]
    BITOP OR @new @text => 1
    BITPOS @text 1 => 1
    GETBIT @text 1 => 1
    SETBIT @text 7 1 => 0
    PFADD @new a => 1
    PFCOUNT @new => 0
    PFMERGE @new => OK
    COPY @x @new => 1
    MSETNX @new NEW => 1
    RENAME @z @new => OK
    RENAMENX @text @new => 1
    EVAL return(redis.call('rpush',KEYS[1],ARGV[1])) 1 @l NEW => 3
    EVAL_RO return(redis.call('llen',KEYS[1])) 1 @l => 2
    EVALSHA 2ec7bb4485970a5fd016b59bd7ea530aea448d8f 1 @l NEW => 3
    EVALSHA_RO d4cf5d86012f0a7ef89bfa503a3e675174ba1492 1 @l => 2
";
