//! What causes each event. Each function checks that its event has happened, and returns how long that took.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use quorate::cli::resp_client::Reply;

use super::data::{KEYS, LOADED_KEYS, SMALL_VALUE, SORTED_SET, STREAM, Stage, TAG, Template, item, items};
use super::servers::poll;
use super::{feed, sleep_until};
use crate::benchmarks::workloads::generator::OK;
use crate::benchmarks::workloads::target::TIMEOUT;
use crate::clients::resp::encode;
use crate::systems::nodes::CORE_NODES;

/// The source of a script, and what it returns.
type Script = (&'static str, i64);

pub(super) const LOOP: Script = ("local s=0 for i=1,3000000 do s=s+i end return s", 4_500_001_500_000);
pub(super) const SORT: Script =
    ("local t,x={},1 for i=1,100000 do x=(x*16807)%2147483647 t[i]=x end table.sort(t) return t[1]", 8_383);
pub(super) const CJSON: Script = (
    "local t={} for i=1,100 do t[i]={id=i,px=i*1.5,sym='S'..i} end \
     local n=0 for i=1,100 do n=n+#cjson.decode(cjson.encode(t)) end return n",
    10_000,
);
pub(super) const CALLS: Script = ("for i=1,20000 do redis.call('INCR',KEYS[1]) end return 1", 1);

pub(super) fn run_script(stage: &mut Stage, (source, result): Script) -> Result<Duration> {
    timed(|| {
        let reply = stage.servers.leader().ask(&[b"EVAL", source.as_bytes(), b"1", TAG.as_bytes()])?;
        ensure!(reply == Reply::Int(result), "the script has returned {reply:?} instead of {result}");
        Ok(())
    })
}

/// Returns the median of three runs, which leaves out the compilation.
pub(super) fn time_script(stage: &mut Stage, script: Script) -> Result<Duration> {
    let mut times = (0..3).map(|_| run_script(stage, script)).collect::<Result<Vec<_>>>()?;
    times.sort_unstable();
    Ok(times[1])
}

pub(super) fn read_ranges(stage: &mut Stage) -> Result<Duration> {
    let count = stage.size(20_000);
    let request = encode(&["ZRANGE", SORTED_SET, "0", &(count - 1).to_string()]);
    let members = Template::new(&[], &["member:########"], count).numbered(0).to_vec();
    let members = String::from_utf8(members)?;
    paced(stage, Duration::from_millis(200), |stage| stage.exchange(&request, &members))
}

pub(super) fn remove_half(stage: &mut Stage) -> Result<Duration> {
    let count = stage.members / 2;
    stage.members -= count;
    timed(|| stage.expect(&format!("ZREMRANGEBYRANK {SORTED_SET} -{count} -1"), count))
}

pub(super) fn delete_sorted_set(stage: &mut Stage) -> Result<Duration> {
    stage.members = 0;
    timed(|| stage.expect(&format!("DEL {SORTED_SET}"), 1))
}

/// Reads the whole stream, a thousand entries at a time.
pub(super) fn catch_up(stage: &mut Stage) -> Result<Duration> {
    let line = |first, len| format!("XRANGE {STREAM} 1-1{first:08} + COUNT {len}");
    timed(|| stage.read_entries(0..stage.entries, "", line))
}

pub(super) fn claim(stage: &mut Stage) -> Result<Duration> {
    let count = stage.size(10_000);
    stage.pending -= count;
    timed(|| {
        let reply = stage.servers.ask(&format!("XAUTOCLAIM {STREAM} group other 0 0 COUNT {count}"))?;
        let claimed = items(item(&reply, 1)?)?.len();
        ensure!(claimed == count as usize, "{claimed} of {count} entries were claimed");
        Ok(())
    })
}

pub(super) fn delete_consumer(stage: &mut Stage) -> Result<Duration> {
    let count = std::mem::take(&mut stage.pending);
    timed(|| stage.expect(&format!("XGROUP DELCONSUMER {STREAM} group reader"), count))
}

pub(super) fn trim(stage: &mut Stage) -> Result<Duration> {
    let count = std::mem::take(&mut stage.entries);
    timed(|| stage.expect(&format!("XTRIM {STREAM} MAXLEN 0"), count))
}

pub(super) fn monitor(stage: &mut Stage) -> Result<Duration> {
    paced(stage, Duration::from_millis(100), |stage| {
        stage.servers.ask("INFO")?;
        stage.servers.nodes().map_or(Ok(()), |nodes| nodes.metrics(1).map(drop))
    })
}

/// Opens the connections in one burst, and waits for a `PING` on each.
pub(super) fn connect(stage: &mut Stage) -> Result<Duration> {
    let (address, ping) = (stage.servers.address(), encode(&["PING"]));
    timed(|| {
        for _ in 0..stage.size(900) {
            let mut client = TcpStream::connect(&address)?;
            client.write_all(&ping)?;
            stage.clients.push(client);
        }
        stage.clients.iter_mut().try_for_each(|client| {
            let mut reply = *b"_______";
            client.set_read_timeout(Some(TIMEOUT))?;
            client.read_exact(&mut reply)?;
            ensure!(reply == *b"+PONG\r\n", "PING has returned {}", reply.escape_ascii());
            Ok(())
        })
    })
}

pub(super) fn transact(stage: &mut Stage) -> Result<Duration> {
    let count = stage.size(100_000);
    let (mut requests, mut set) = (encode(&["MULTI"]), Template::new(&[], &["SET", &tagged(), SMALL_VALUE], 1));
    (0..count).for_each(|number| requests.extend_from_slice(set.numbered(number)));
    requests.extend(encode(&["EXEC"]));
    let replies = format!("{OK}{}*{count}\r\n{}", "+QUEUED\r\n".repeat(count as usize), OK.repeat(count as usize));
    timed(|| stage.exchange(&requests, &replies))
}

/// Sends one `MSET` in one slot, since a value has at most 1 MiB by default.
pub(super) fn write_large(stage: &mut Stage) -> Result<Duration> {
    let value = "v".repeat(stage.size(1_000_000) as usize);
    let mut request = Template::new(&["MSET"], &[&tagged(), &value], 15);
    timed(|| stage.exchange(request.numbered(0), OK))
}

pub(super) fn await_expiry(stage: &mut Stage) -> Result<Duration> {
    timed(|| poll("the expiry", || Ok(stage.servers.info("stats", "expired_keys")? >= stage.expired_count)))
}

pub(super) fn load(stage: &mut Stage) -> Result<Duration> {
    timed(|| stage.load_keys(stage.size(LOADED_KEYS), 256))
}

pub(super) fn unlink(stage: &mut Stage) -> Result<Duration> {
    timed(|| stage.unlink_keys(stage.size(KEYS)))
}

/// Lists a thousandth of the keys, with a pattern that no index helps with.
pub(super) fn list_keys(stage: &mut Stage) -> Result<Duration> {
    timed(|| {
        let count = items(&stage.servers.ask("KEYS *y:*999")?)?.len();
        ensure!(count == stage.keys as usize / 1_000, "KEYS has returned {count} keys");
        Ok(())
    })
}

/// Splits the group of a key, and waits until a successor accepts a write.
pub(super) fn split(stage: &mut Stage) -> Result<Duration> {
    let line = format!("PARTITION OF {TAG} JSON");
    let source = stage.servers.ask_json(&line)?["group"].take();
    timed(|| {
        stage.servers.ask(&format!("PARTITION SPLIT {source}"))?;
        poll("the split", || Ok(stage.servers.ask_json(&line)?["group"] != source))?;
        stage.servers.ask(&format!("SET {TAG} 0")).map(drop)
    })
}

pub(super) fn lose_follower(stage: &mut Stage) -> Result<()> {
    stage.fill_keys()?;
    if stage.absent.is_none() {
        stage.absent = Some(stage.servers.lose_follower()?);
        // A virtual machine returns the freed memory to its host after two seconds, which stalls all its CPUs.
        sleep(stage.window_min.min(Duration::from_secs(1)) * 5 / 2);
    }
    Ok(())
}

pub(super) fn rejoin(stage: &mut Stage) -> Result<Duration> {
    let absent = stage.absent.take().context("no follower is absent")?;
    timed(|| stage.servers.regain_follower(absent))
}

pub(super) fn flush(stage: &mut Stage) -> Result<Duration> {
    stage.keys = 0;
    let duration = timed(|| stage.servers.ask("FLUSHALL ASYNC").map(drop))?;
    stage.expect("EXISTS key:00000000", 0)?;
    let size = stage.servers.ask("DBSIZE")?;
    ensure!(matches!(size, Reply::Int(count) if count <= feed::KEYS.into()), "{size:?} keys are left");
    Ok(duration)
}

/// Grows the write-ahead logs to where they are replaced, while some large keys hold that off.
///
/// No command orders a checkpoint. A node begins one when its log exceeds 64 MiB and twice its data, so removing those keys
/// begins one on all nodes at once.
pub(super) fn approach_checkpoint(stage: &mut Stage) -> Result<()> {
    /// A file grows by this much in advance.
    const STEP_BYTES: u64 = 8 << 20;
    const VALUE_BYTES: u32 = 1 << 19;
    stage.keep_keys(LOADED_KEYS)?;
    if stage.servers.nodes().is_none() {
        return stage.servers.await_rewrite();
    }
    let lengths = |stage: &Stage| -> Result<(u64, u64)> {
        let lengths = logs(stage)?.into_iter().map(|log| log.1);
        Ok(lengths.fold((u64::MAX, 0), |(least, most), len| (least.min(len), most.max(len))))
    };
    // The figure is brought up to date several times a second.
    sleep(Duration::from_millis(300));
    let limit = (64 << 20) + 2 * stage.servers.info("memory", "used_memory")?;
    let (least, most) = lengths(stage)?;
    stage.ballast_len = u32::try_from(((most - least) / 2 + 2 * STEP_BYTES) / u64::from(VALUE_BYTES))?;
    stage.old_logs = logs(stage)?.into_iter().map(|log| log.0).collect();
    let value = "v".repeat(VALUE_BYTES as usize);
    let write = |numbers| stage.repeat(&["SET", "ballast:########", &value], OK, numbers, 8);
    write(0..stage.ballast_len)?;
    loop {
        let is_same = logs(stage)?.iter().map(|log| &log.0).eq(&stage.old_logs);
        ensure!(is_same, "a checkpoint has begun too early");
        if lengths(stage)?.0 > limit + STEP_BYTES + STEP_BYTES / 2 {
            return Ok(());
        }
        write(0..8)?;
    }
}

pub(super) fn checkpoint(stage: &mut Stage) -> Result<Duration> {
    timed(|| {
        if stage.servers.nodes().is_none() {
            stage.servers.ask("BGREWRITEAOF")?;
            return stage.servers.await_rewrite();
        }
        let mut request = Template::new(&["DEL"], &["ballast:########"], stage.ballast_len);
        stage.exchange(request.numbered(0), &format!(":{}\r\n", stage.ballast_len))?;
        poll("the checkpoint", || Ok(logs(stage)?.iter().all(|log| !stage.old_logs.contains(&log.0))))
    })
}

/// Returns the path and length of each file of all write-ahead logs.
fn logs(stage: &Stage) -> Result<Vec<(String, u64)>> {
    let nodes = stage.servers.nodes().context("only Quorate has these")?;
    let files = (1..=CORE_NODES).map(|id| nodes.wal_files(id)).collect::<Result<Vec<_>>>()?;
    Ok(files.into_iter().flatten().map(|(path, len)| (path.display().to_string(), len)).collect())
}

/// Repeats a request at an interval throughout the window, and returns the sum of its times.
fn paced(stage: &mut Stage, interval: Duration, request: impl Fn(&mut Stage) -> Result<()>) -> Result<Duration> {
    let (began, window) = (Instant::now(), stage.window_min);
    let offsets = (0..).map(|index| interval * index).take_while(|offset| *offset < window);
    let run = |offset: Duration| {
        sleep_until(began + offset);
        timed(|| request(stage))
    };
    offsets.map(run).sum()
}

pub(super) fn timed(work: impl FnOnce() -> Result<()>) -> Result<Duration> {
    let began = Instant::now();
    work().map(|()| began.elapsed())
}

fn tagged() -> String {
    format!("{TAG}:########")
}
