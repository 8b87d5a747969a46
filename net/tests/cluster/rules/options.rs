//! `FENCE token` and `ACK level` at the end of a write that does not take them.

use std::fs;

use super::{assert_refused, send};
use crate::daemons::{Cluster, Shape, quorate};
use crate::resp::Resp;
use crate::transactions::check;

#[test]
fn a_misplaced_option_is_refused_and_stays_data_behind_request_run() {
    let cluster = Cluster::start(&Shape::one().standalone());
    for address in [cluster.resp(1), cluster.standalone(1)] {
        let client = &mut Resp::connect(&address);
        send(client, "HSET quote bid 2");
        for line in [
            "HSET quote bid 1 FENCE 1-70",
            "hset quote bid 1 ack Coherent",
            "HSET quote bid 1 FENCE 1-70 ACK COMMIT",
            "HINCRBY quote bid 1 FENCE 1-70",
            "DEL quote FENCE 1-70",
            "DEL quote FENCE 1-70 ACK COMMIT",
            "UNLINK quote ACK SINK",
            "MSET quote 1 FENCE 1-70",
            "RPUSH jobs 17 FENCE 1-70",
            "XADD jobs * f v ACK COMMIT",
            "EVAL return(redis.call('DEL',KEYS[1])) 1 quote FENCE 1-70",
            "EVAL return(redis.call('HSET',KEYS[1],'bid',1,'FENCE','1-70')) 1 quote",
            "EVENT.ADD {quote}e * p DO HSET quote bid 1 FENCE 1-70",
        ] {
            assert_refused(client, line, "MISPLACED", "REQUEST.RUN key");
        }
        let script = "EVAL return(redis.call('REQUEST.RUN',KEYS[1],unpack(ARGV))) 1 jobs";
        check(
            client,
            &[
                ("MULTI; HSET quote bid 3; HSET quote bid 1 FENCE 1-70; EXEC", "OK -MISPLACED -EXECABORT"),
                ("HGETALL quote; EXISTS jobs", "[bid 2] 0"),
                ("REQUEST.RUN jobs DO RPUSH jobs 17 FENCE 1-70", "3"),
                ("MULTI; REQUEST.RUN jobs DO RPUSH jobs 18 ACK SINK; EXEC", "OK [6]"),
                ("EVAL return(redis.call('REQUEST.RUN',KEYS[1],'DO','RPUSH',KEYS[1],19,'ACK','SINK')) 1 jobs", "9"),
                (&format!("{script} FENCE 1-70 DO RPUSH jobs 20; {script} DO EVAL return(1) 1 jobs"), "-ERR -ERR"),
                ("REQUEST.RUN jobs DO EVAL return(ARGV[1]) 1 jobs FENCE 1-70", "FENCE"),
                ("LRANGE jobs 0 -1", "[17 FENCE 1-70 18 ACK SINK 19 ACK SINK]"),
                // These are no options: the value is malformed, the command needs the words, or it is a read.
                ("SADD words a FENCE post; SADD words b ACK later; SADD words ACK COMMIT", "3 3 1"),
                ("SMISMEMBER words a ACK COMMIT", "[1 1 1]"),
                ("XGROUP CREATE stream fence 0-0 MKSTREAM; XACK stream fence 1-0", "OK 0"),
                ("SET quote 1 ACK COMMIT; DEL quote ACK COMMIT", "OK 1"),
            ],
        );
    }
}

#[test]
fn a_copy_stores_data_that_ends_like_an_option() {
    let [source, target] = [0; 2].map(|_| Cluster::start(&Shape::one().standalone()));
    let writes = ["RPUSH l a FENCE 1-70", "HSET h a 1 fence 1-70", "XADD x 1-0 a 1 ACK commit"];
    let client = &mut Resp::connect(&source.standalone(1));
    for write in writes {
        send(client, &format!("REQUEST.RUN {} DO {write}", write.split(' ').nth(1).unwrap()));
    }
    let urls = [&source, &target].map(|cluster| format!("redis://{}", cluster.standalone(1)));
    let output = quorate().arg("copy").args(urls).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let expected = "[a FENCE 1-70] 1-70 [[1-0 [a 1 ACK commit]]]";
    check(&mut Resp::connect(&target.standalone(1)), &[("LRANGE l 0 -1; HGET h fence; XRANGE x - +", expected)]);
}

#[test]
fn ingest_refuses_an_option_in_its_template_and_stores_one_in_a_row() {
    let cluster = Cluster::start(&Shape::one());
    let file = cluster.folder().join("rows.csv");
    fs::write(&file, "name,value\nFENCE,1-70\n").unwrap();
    let ingest = |template: &str| {
        let mut command = quorate();
        command.args(["ingest", "-", "--format", "csv", "--connect", &cluster.native(1), "--command", template]);
        command.stdin(fs::File::open(&file).unwrap()).output().unwrap()
    };
    let refused = ingest("RPUSH l {name} FENCE {value}");
    assert!(
        !refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("REQUEST.RUN"),
        "{refused:?}"
    );
    let stored = ingest("RPUSH l a {name} {value}");
    assert!(stored.status.success(), "{stored:?}");
    check(&mut cluster.connect(1), &[("LRANGE l 0 -1", "[a FENCE 1-70]")]);
}
