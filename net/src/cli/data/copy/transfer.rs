//! Makes keys of the target equal to those of the source.

use std::collections::HashSet;

use super::fault::Fault;
use super::reply::{self, Bytes};
use super::rows;
use super::server::{Request, Server};
use super::stream::Stream;
use super::value::{Expiry, Head, Kind, PART_LEN, read_heads};

pub(super) struct Sides {
    pub(super) source: Server,
    pub(super) target: Server,
    /// The names of the copied streams, or `None` if they are not tracked or too many.
    pub(super) streams: Option<HashSet<Bytes>>,
    /// How many keys were gone from the source when their turn came.
    pub(super) gone_count: u64,
}

impl Sides {
    /// Returns a test for the keys that either side reads through.
    pub(super) fn read_through(&self, route: Route) -> impl Fn(&[u8]) -> bool {
        let (from, to) = (self.source.prefix(route.from), self.target.prefix(route.to));
        move |key| self.source.sink().reads_through(from, key) || self.target.sink().reads_through(to, key)
    }
}

/// A database of the source, and that of the target which it is copied to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) from: i64,
    pub(super) to: i64,
}

/// For each key of a batch, what is wrong with it.
pub(super) type Findings = Vec<Option<String>>;

/// Copies or deletes each key. One that cannot be read at all stays as it is, and one that fails later is [discarded](discard).
pub(super) fn copy(sides: &mut Sides, route: Route, keys: &[Bytes]) -> Result<Findings, Fault> {
    let mut findings: Findings = vec![None; keys.len()];
    let heads = read_heads(&mut sides.source, route.from, keys)?;
    sides.source.confirm()?;
    let (may_expire_fields, has_rows) = (sides.source.may_expire_fields(), sides.target.sink().has_rows());
    let gone_count = heads.iter().filter(|head| matches!(head, Ok(None))).count();
    let is_whole = |head: &Head| {
        head.part.is_last_write() && head.kind != Kind::Stream && !(head.kind == Kind::Hash && may_expire_fields)
    };
    let (mut requests, mut hashes, mut large, mut unread) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for (index, (key, head)) in keys.iter().zip(heads).enumerate() {
        match head {
            Ok(None) => requests.push((index, Request::new("UNLINK", key))),
            Ok(Some(head)) if !is_whole(&head) => large.push((index, head)),
            Ok(Some(head)) if head.kind == Kind::String => requests.push((index, head.set(key))),
            Ok(Some(head)) if head.kind == Kind::Hash && has_rows => hashes.push((index, key.clone(), head)),
            Ok(Some(head)) => {
                requests.push((index, Request::new("UNLINK", key)));
                let expire = head.expiry.map(|expiry| Request::new("PEXPIRE", key).arg(expiry.left_ms()));
                let writes = head.kind.append(key, &head.part.items).into_iter().chain(expire);
                requests.extend(writes.map(|request| (index, request)));
            }
            Err(fault) => unread.push((index, fault.of_key()?)),
        }
    }
    sides.target.run_for_keys(route.to, requests, &mut findings)?;
    let (indexes, names, heads): (Vec<usize>, Vec<Bytes>, Vec<Head>) = hashes.into_iter().collect();
    for (index, finding) in indexes.into_iter().zip(rows::update_hashes(&mut sides.target, route.to, &names, &heads)?) {
        findings[index] = finding;
    }
    for (index, head) in large {
        let copy = if has_rows && head.kind.has_row() { copy_row } else { copy_in_parts };
        if let Err(fault) = copy(sides, route, &keys[index], head) {
            findings[index] = Some(fault.of_key()?);
        }
    }
    for (key, _) in keys.iter().zip(&findings).filter(|(_, finding)| finding.is_some()) {
        discard(&mut sides.target, route.to, key)?;
    }
    for (index, reason) in unread {
        findings[index] = Some(reason);
    }
    // Last, because a batch that fails is repeated.
    sides.gone_count += gone_count as u64;
    Ok(findings)
}

/// Deletes what a failed copy has left of a key, unless that may delete a row.
pub(super) fn discard(target: &mut Server, database: i64, key: &[u8]) -> Result<(), Fault> {
    let is_kept = target.sink().has_rows()
        && !matches!(Kind::parse(target.call(database, Request::new("TYPE", key))), Ok(Some(kind)) if !kind.has_row());
    if !is_kept {
        target.run(database, &[Request::new("UNLINK", key)])?;
    }
    Ok(())
}

/// Deletes those keys of the target that the source lacks.
pub(super) fn prune(sides: &mut Sides, route: Route, keys: &[Bytes]) -> Result<Findings, Fault> {
    let mut findings: Findings = vec![None; keys.len()];
    let extra = missing(&mut sides.source, route.from, keys)?;
    sides.source.confirm()?;
    let requests = extra.into_iter().map(|index| (index, Request::new("UNLINK", &keys[index]))).collect();
    sides.target.run_for_keys(route.to, requests, &mut findings)?;
    Ok(findings)
}

/// Returns the positions of the keys that a server says it lacks.
pub(super) fn missing(server: &mut Server, database: i64, keys: &[Bytes]) -> Result<Vec<usize>, Fault> {
    let requests: Vec<Request> = keys.iter().map(|key| Request::new("EXISTS", key)).collect();
    let replies = server.run(database, &requests)?.into_iter().enumerate();
    Ok(replies.filter(|(_, reply)| matches!(reply, Ok(redis::Value::Int(0)))).map(|(index, _)| index).collect())
}

/// Copies a large string or hash to a target that has [rows].
fn copy_row(sides: &mut Sides, route: Route, key: &[u8], head: Head) -> Result<(), Fault> {
    let Sides { source, target, .. } = sides;
    let head = head.complete(source, route.from, key)?;
    source.confirm()?;
    if head.kind == Kind::String {
        return target.call(route.to, head.set(key)).map(drop);
    }
    if source.may_expire_fields() && !field_expiries(source, route.from, key, &head.part.items)?.is_empty() {
        return Err(Fault::Key("Quorate has no expiry of fields; remove it with HPERSIST".to_owned()));
    }
    let (len, expiry) = (head.part.items.iter().step_by(2).collect::<HashSet<_>>().len(), head.expiry);
    if let Some(reason) = rows::update_hashes(target, route.to, &[key.to_vec()], &[head])?.pop().flatten() {
        return Err(Fault::Key(reason));
    }
    if Kind::Hash.read_len(target, route.to, key)? < len && !expiry.is_some_and(Expiry::has_passed) {
        return Err(Fault::truncated());
    }
    Ok(())
}

fn copy_in_parts(sides: &mut Sides, route: Route, key: &[u8], head: Head) -> Result<(), Fault> {
    let Sides { source, target, streams, .. } = sides;
    let Head { kind, expiry, mut part } = head;
    if let Some(cursor) = part.next.take_if(|_| kind == Kind::String) {
        // The head of a long string is empty, and most have only one part.
        part = kind.fetch(source, route.from, key, &cursor)?;
        if part.items.is_empty() {
            return Err(Fault::changed());
        }
    }
    if part.next.is_some() || kind == Kind::Stream {
        // The earlier keys of the batch may have taken long.
        source.confirm()?;
    }
    target.call(route.to, Request::new("UNLINK", key))?;
    let (mut len, mut expiring) = (0, Vec::new());
    if kind == Kind::Stream {
        streams.take_if(|names| {
            names.insert(key.to_vec());
            names.len() > STREAMS_MAX
        });
        let stream = Stream::read(source, route.from, key)?;
        len = stream.copy(key, (&mut *source, route.from), (&mut *target, route.to))?;
    }
    loop {
        let mut requests = kind.append(key, &part.items);
        let append_count = requests.len();
        if kind == Kind::Hash && source.may_expire_fields() {
            for (field, left_ms) in field_expiries(source, route.from, key, &part.items)? {
                requests.push(Request::new("HPEXPIRE", key).arg(left_ms.max(1)).arg("FIELDS").arg("1").arg(field));
                expiring.push(Expiry::after_ms(left_ms));
            }
        }
        let replies = target.run(route.to, &requests)?.into_iter().collect::<Result<Vec<_>, _>>()?;
        len += match kind {
            Kind::String => part.items.iter().map(Vec::len).sum::<usize>(),
            Kind::List => part.items.len(),
            // A scan may repeat elements, but the replies count only the new ones.
            _ => replies[..append_count].iter().map(reply::count).sum::<Result<usize, _>>()?,
        };
        let Some(cursor) = part.next else { break };
        part = kind.fetch(source, route.from, key, &cursor)?;
    }
    let kept = kind.read_len(target, route.to, key)?;
    if kept + expiring.iter().filter(|expiry| expiry.has_passed()).count() < len {
        return Err(Fault::truncated());
    }
    if let Some(expiry) = expiry {
        target.call(route.to, Request::new("PEXPIRE", key).arg(expiry.left_ms()))?;
    }
    Ok(())
}

/// Returns the fields among `items` that expire, each with its time to live in milliseconds.
fn field_expiries(server: &mut Server, database: i64, key: &[u8], items: &[Bytes]) -> Result<Vec<(Bytes, i64)>, Fault> {
    let mut expiries = Vec::new();
    for pairs in items.chunks(2 * PART_LEN) {
        let fields: Vec<Bytes> = pairs.iter().step_by(2).cloned().collect();
        let request = Request::new("HPTTL", key).arg("FIELDS").arg(fields.len()).arg(&fields);
        for (field, left) in fields.into_iter().zip(reply::list(server.call(database, request)?)?) {
            match reply::integer(&left)? {
                -1 => {}
                // A field that has just expired gets -2.
                left_ms => expiries.push((field, left_ms)),
            }
        }
    }
    Ok(expiries)
}

/// With more streams, the cut-over copies everything again.
const STREAMS_MAX: usize = 1_000_000;
