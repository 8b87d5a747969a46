//! An example of each command that names a key or record, and the reason for each exception from a rule.
//!
//! `@` stands for a hash tag and `#` for the name of its lease. `NEW` is data that the command stores. A row is listed by its
//! name, or by a beginning of that which ends in `.` or `|`.

use crate::collections::examples as collections;

/// Commands, and why a rule does not hold for them.
pub(super) type Exceptions = &'static [(&'static str, &'static str)];

pub(super) fn is_listed(exceptions: Exceptions, row: &str) -> bool {
    let mut names = exceptions.iter().flat_map(|(names, _)| names.split_whitespace());
    names.any(|name| row == name || (name.ends_with(['.', '|']) && row.starts_with(name)))
}

pub(super) fn all() -> impl Iterator<Item = &'static str> {
    collections::all()
        .map(|(line, _)| line)
        .chain(EXAMPLES.split(['\n', ';']).map(str::trim).filter(|it| !it.is_empty()))
}

/// Iterates over the commands that create what an example names.
pub(super) fn fixture() -> impl Iterator<Item = &'static str> {
    collections::FIXTURE.split("; ").chain(FIXTURE.trim().split("; "))
}

const FIXTURE: &str = "SET @n 1; SET @expiring v EX 9000; SET @cached v; HSET @h f 1; SM.DEFINE @m DEFINITION; \
    WAITLIST.SUBMIT @w r p NEED 2 OF writer,b,c DELEGATED; EVENT.CONFIG @e SOURCES web IDLE 3600000 HOLD 3600000; \
    EVENT.ADD @e 1000 p ID one SOURCE web; VV.PUT @v 1 W COMMIT; VV.DELTA @counter 1 W COMMIT; \
    MACHINE.CALL @book book PUBLISH; MACHINE.CALL @frozen book PUBLISH; MACHINE.FREEZE @frozen; LEASE.GRANT # ann EX 600";

/// The reads that show what is under a name other than a key.
pub(super) fn reads_of(name: &str) -> &'static [&'static str] {
    match name {
        "@m" => &["SM.INFO _"],
        "@w" => &["WAITLIST.GET _ r", "WAITLIST.GET _ r2"],
        "@e" => &["EVENT.CONFIG _", "EVENT.PENDING _", "EVENT.WATERMARK _"],
        "@v" | "@counter" => &["VV.GET _", "VV.POLICY _"],
        "@book" | "@frozen" => &["MACHINE.INFO _", "MACHINE.DUMP _ REPLAY"],
        "#" => &["LEASE.TTL _"],
        "@h" => &["HGETALL _"],
        _ => &["PEXPIRETIME _"],
    }
}

const EXAMPLES: &str = "
    GET @text; GETRANGE @text 0 1; MGET @text @n; STRLEN @text
    SET @text NEW; SETEX @text 9000 NEW; PSETEX @text 9000000 NEW; SETNX @new NEW; MSET @text NEW @new v; GETSET @text NEW
    APPEND @text NEW; SETRANGE @text 1 NEW; GETDEL @text; GETEX @text EX 9000; DELEX @text IFEQ v; DELIFEQ @text v
    INCR @n; INCRBY @n 2; INCRBYFLOAT @n 0.5; DECR @n; DECRBY @n 2
    EXISTS @text; TOUCH @text; TYPE @text; TTL @expiring; PTTL @expiring; EXPIRETIME @expiring; PEXPIRETIME @expiring
    OBJECT ENCODING @text; OBJECT REFCOUNT @text; MEMORY USAGE @text
    DEL @text @n; UNLINK @text @n; PERSIST @expiring
    EXPIRE @text 9000; PEXPIRE @text 9000000; EXPIREAT @text 4000000000; PEXPIREAT @text 4000000000000
    HEXISTS @h f; HGET @h f; HGETALL @h; HKEYS @h; HLEN @h; HMGET @h f; HRANDFIELD @h; HSCAN @h 0; HSTRLEN @h f; HVALS @h
    HSET @h g NEW; HMSET @h g NEW; HSETNX @h g NEW; HINCRBY @h f 2; HINCRBYFLOAT @h f 0.5; HDEL @h f
    QUORUM.GET @text; QUORUM.SET @text NEW; CACHE.PEEK @text; CACHE.EVICT @cached; COHERENCE CHECK @text
    REQUEST.RUN @text DO SET @text NEW; REQUEST.SESSION @text; REQUEST.STATUS @text 1-2-x; REQUEST.CLOSE @text 1-2-x
    SM.STATE @m; SM.INFO @m; SM.HISTORY @m; SM.APPLY @m go; SM.DELETE @m; SM.DEFINE @m REDEFINITION
    WAITLIST.GET @w r; WAITLIST.WHY @w r; WAITLIST.AWAIT @w r PX 1
    WAITLIST.SUBMIT @w r2 NEW NEED 1; WAITLIST.CONFIRM @w r writer; WAITLIST.CANCEL @w r
    EVENT.READ @e 0; EVENT.LATE @e 0; EVENT.PENDING @e; EVENT.WHY @e one
    EVENT.ADD @e 1001 NEW SOURCE web; EVENT.CONFIG @e LATE SIDE; EVENT.WATERMARK @e 2000 SOURCE web; EVENT.DROP @e
    VV.GET @v; VV.COMPARE @v 1 0; VV.PUT @v NEW; VV.DEL @v; VV.DELTA @counter 1; VV.POLICY @v LWW
    MACHINE.INFO @book; MACHINE.DUMP @book; MACHINE.QUERY @book book DEPTH
    MACHINE.CALL @book book ORDER; MACHINE.DEL @book; MACHINE.FREEZE @book; MACHINE.RESUME @frozen
    MACHINE.JOURNAL @book @new MAXLEN 9; MACHINE.LOAD @frozen PART 0 99999 NEW
    LEASE.TTL #; LEASE.GRANT # ann EX 700; LEASE.PROTECT # ON; LEASE.KEEPALIVE # FENCE TOKEN
    LEASE.TRANSFER # TO bob FENCE TOKEN; LEASE.RELEASE # FENCE TOKEN
";

/// Commands that show the names of any keys or records. Each finds something of a fixture.
pub(super) const LISTINGS: [&str; 11] = [
    "KEYS *",
    "SCAN 0 COUNT 100000",
    "RANDOMKEY",
    "SM LIST",
    "EVENT LIST",
    "VV LIST",
    "MACHINE LIST",
    "LEASE LIST",
    "WAITLIST LIST",
    "FEED.READ SNAPSHOT",
    "LOG READ 0 FROM 1 COUNT 1000",
];

/// Commands that change all keys.
pub(super) const FLUSHES: [&str; 2] = ["FLUSHDB", "FLUSHALL"];

/// Rows that have no example. Only the permission for the command itself applies to them.
pub(super) const WITHOUT_EXAMPLE: Exceptions = &[
    (
        "auth client| echo hello ping quit readonly readwrite reset select wait lease.use request.id",
        "they concern the connection",
    ),
    ("multi exec discard watch unwatch", "the examples run within them"),
    (
        "publish spublish subscribe ssubscribe psubscribe unsubscribe sunsubscribe punsubscribe pubsub| lease.watch sm.watch",
        "they store nothing, and need permissions for channels",
    ),
    (
        "acl| cluster| command| config| core| dbsize info latency| log|digest log|status machine|activate machine|retire \
         machine|status node.stop node| partition| quorum| role script| sentinel| sink| slowlog| time upgrade|",
        "they concern nodes and groups, and name no key",
    ),
    ("core.del core.get core.set core.watch", "the consistent core has keys of its own, outside of the groups"),
    ("sm|share sm|shared sm|unshare", "a shared definition belongs to no key, and a machine keeps its copy"),
    (
        "backup.hold backup.keys backup.read backup.release vv|conflicts vv|sync",
        "they are an operator's, and change no key",
    ),
    ("lease|keepalive", "it names a holder, and only extends the leases that it has"),
];

/// Writes that need no fencing token. One that they present must still be current.
pub(super) const OPTIONAL_TOKEN: Exceptions = &[
    ("waitlist.", "the parties of a request do not hold the lease"),
    ("machine.freeze machine.resume machine.journal", "an operator supervises an instance without changing its state"),
];

/// Writes to which leases do not apply.
pub(super) const UNLEASED: Exceptions = &[
    ("lease.", "they check their own tokens"),
    ("vv.", "any replica accepts them, without the leader that knows the leases"),
    ("request.session request.close", "they change no data"),
];

/// Writes that end no watch.
pub(super) const UNWATCHED: Exceptions =
    &[("xack xautoclaim xclaim xgroup| xreadgroup xsetid", "as in Valkey, they change no entry of a stream")];

/// Commands on names that `WATCH` refuses.
pub(super) const UNWATCHABLE: Exceptions = &[("vv.", "any replica accepts their writes")];

/// Writes whose effect no read of their names shows.
pub(super) const INVISIBLE: Exceptions = &[
    ("request.session request.close", "they concern request ids"),
    ("lease.keepalive", "only the time that is left changes"),
];

/// Commands that need no permission for their key.
pub(super) const KEY_ONLY_ROUTES: Exceptions = &[("vv.compare", "it looks only at the vectors that it is given")];

/// Writes that a full node may refuse although they lack the flag `denyoom`.
pub(super) const MAY_GROW: Exceptions = &[
    ("rename renamenx smove", "Valkey has no flag on them, but the new name may need more room"),
    ("eval evalsha", "as in Valkey, that depends on what the script calls"),
];
