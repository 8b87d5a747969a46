//! Intended differences from Redis.

use crate::listeners::Listener;

/// One line of the table whose reply is not that of Redis.
#[derive(Debug)]
pub(super) struct Difference {
    /// The line, without its mark.
    pub(super) line: &'static str,
    /// The start of our reply.
    ours: &'static str,
    /// Why that is better, or as good.
    pub(super) why: &'static str,
}

impl Difference {
    pub(super) fn is_met_by(&self, ours: &[u8]) -> bool {
        ours.starts_with(self.ours.as_bytes())
    }
}

const fn row(line: &'static str, ours: &'static str, why: &'static str) -> Difference {
    Difference { line, ours, why }
}

/// Iterates over the intended differences of a listener.
pub(super) fn on(listener: Listener) -> impl Iterator<Item = &'static Difference> {
    let absent = if listener == Listener::Base { LACKS_CLUSTER } else { IS_A_CLUSTER };
    DIFFERENCES.iter().filter(move |difference| difference.why != absent)
}

const DIFFERENCES: &[Difference] = &[
    // Slots.
    row("CLUSTER KEYSLOT 123456789", ":12739\r\n", IS_A_CLUSTER),
    row("CLUSTER KEYSLOT {a}b", ":15495\r\n", IS_A_CLUSTER),
    row("MSET a 1 b 2", "-CROSSSLOT Keys in request don't hash to the same slot\r\n", IS_A_CLUSTER),
    row("RENAME k k2", "-CROSSSLOT ", IS_A_CLUSTER),
    row("COPY k k3", "-CROSSSLOT ", IS_A_CLUSTER),
    row("SUNION a b", "-CROSSSLOT ", IS_A_CLUSTER),
    row("EVAL \"return 1\" 2 a b", "-CROSSSLOT ", IS_A_CLUSTER),
    row("SELECT 1", "-ERR DB index is out of range\r\n", IS_A_CLUSTER),
    row("READONLY", "+OK\r\n", IS_A_CLUSTER),
    row("READWRITE", "+OK\r\n", IS_A_CLUSTER),
    row("ASKING", "-ERR ASKING is not supported: any node answers", IS_A_CLUSTER),
    row("CLUSTER", "-ERR This instance has cluster support disabled\r\n", LACKS_CLUSTER),
    row("CLUSTER KEYSLOT", "-ERR This instance has cluster support disabled\r\n", LACKS_CLUSTER),
    row("SCAN -1", "-ERR invalid cursor\r\n", "Redis takes it for 2^64 - 1, which it never gives out"),
    // Limits.
    row("SETBIT b 80000000 1", "-LIMIT ERR value of 10000001 bytes is larger than the limit of ", NAMES_ITS_LIMIT),
    row("SETRANGE r 536870912 x", "-LIMIT ERR value of 536870913 bytes is larger than the limit of ", NAMES_ITS_LIMIT),
    row(
        "SETRANGE r 9223372036854775807 x",
        "-LIMIT ERR value of 9223372036854775808 bytes is larger than ",
        NAMES_ITS_LIMIT,
    ),
    row("XTRIM {c}x MAXLEN ~ 1", ":1\r\n", "trimming is exact, because page boundaries differ between replicas"),
    // Decimal fractions.
    row("INCRBYFLOAT f 1e-5", "$10\r\n3000.00001\r\n", SAME_ON_EVERY_PROCESSOR),
    row("INCRBYFLOAT f 0.1", "$10\r\n3000.10001\r\n", SAME_ON_EVERY_PROCESSOR),
    row("INCRBYFLOAT f 0.2", "$10\r\n3000.30001\r\n", SAME_ON_EVERY_PROCESSOR),
    row("INCRBYFLOAT f 1.000000000000000005", "$20\r\n4.000000000000000005\r\n", SAME_ON_EVERY_PROCESSOR),
    row("GET f", "$20\r\n4.000000000000000005\r\n", SAME_ON_EVERY_PROCESSOR),
    row("INCRBYFLOAT f 0.000000001", "$18\r\n123456789.12345679\r\n", SAME_ON_EVERY_PROCESSOR),
    row("HINCRBYFLOAT hc f -0.1", "$6\r\n1001.4\r\n", SAME_ON_EVERY_PROCESSOR),
    row("HGET hc f", "$6\r\n1001.4\r\n", SAME_ON_EVERY_PROCESSOR),
    row("INCRBYFLOAT f 0x10", "-ERR value is not a valid float\r\n", "numbers are decimal, as they are for INCRBY"),
    // Arguments.
    row("INCRBYFLOAT wh x", "-ERR value is not a valid float\r\n", CHECKED_BEFORE_THE_LOG),
    row("GETEX nothing EX 0", "-ERR invalid expire time in 'getex' command\r\n", CHECKED_BEFORE_THE_LOG),
    row("GETEX wh EX 0", "-ERR invalid expire time in 'getex' command\r\n", CHECKED_BEFORE_THE_LOG),
    // Unsupported commands.
    row("GEOADD g 1 1 m", "-ERR GEOADD is not supported: ", REFUSED_WITH_ADVICE),
    row("SUBSTR k2 0 3", "-ERR SUBSTR is not supported: use GETRANGE\r\n", REFUSED_WITH_ADVICE),
];

/// Only on the base port.
const IS_A_CLUSTER: &str = "keys live in slots of several nodes, and this redis-server is alone";
/// Only on the standalone listener.
const LACKS_CLUSTER: &str = "the command is refused before its arguments are counted";
const NAMES_ITS_LIMIT: &str = "the limit is ours, and the error names it and its setting";
const SAME_ON_EVERY_PROCESSOR: &str = "sums are exact decimals, so that replicas on different processors \
    agree; Redis uses the long double of its own processor and prints 17 digits";
const CHECKED_BEFORE_THE_LOG: &str = "arguments are validated before the key is looked up";
const REFUSED_WITH_ADVICE: &str = "it does not exist here";
