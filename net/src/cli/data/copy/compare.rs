//! Compares keys of the source and the target.

use std::hash::{DefaultHasher, Hash, Hasher as _};

use super::fault::Fault;
use super::reply::Bytes;
use super::server::{Request, Server};
use super::stream::Stream;
use super::transfer::{Findings, Route, Sides, missing};
use super::value::{Expiry, Head, Kind, read_heads};

/// Compares the type, expiry and content of each key.
pub(super) fn compare(sides: &mut Sides, route: Route, keys: &[Bytes]) -> Result<Findings, Fault> {
    let originals = read_heads(&mut sides.source, route.from, keys)?;
    let copies = read_heads(&mut sides.target, route.to, keys)?;
    let mut findings = Vec::with_capacity(keys.len());
    for (key, (original, copy)) in keys.iter().zip(originals.into_iter().zip(copies)) {
        findings.push(match original.and_then(|original| difference(sides, route, key, (original, copy?))) {
            Ok(found) => found.map(|found| format!("{found}; stop all writes, and copy again with --replace")),
            Err(fault) => Some(fault.of_key()?),
        });
    }
    Ok(findings)
}

/// Finds those keys of the target that the source lacks.
pub(super) fn find_extra(sides: &mut Sides, route: Route, keys: &[Bytes]) -> Result<Findings, Fault> {
    let mut findings: Findings = vec![None; keys.len()];
    let requests: Vec<Request> = keys.iter().map(|key| Request::new("EXISTS", key)).collect();
    let replies = sides.source.run(route.from, &requests)?;
    // A key that the source refuses to tell about may be extra too.
    let extra: Vec<usize> =
        (0..keys.len()).filter(|&index| !matches!(replies[index], Ok(redis::Value::Int(1)))).collect();
    let names: Vec<Bytes> = extra.iter().map(|&index| keys[index].clone()).collect();
    for (index, finding) in extra.into_iter().zip(compare(sides, route, &names)?) {
        findings[index] = finding;
    }
    Ok(findings)
}

/// Fails at the first key of the source that the target lacks.
pub(super) fn find_missing(sides: &mut Sides, route: Route, keys: &[Bytes]) -> Result<Findings, Fault> {
    let absent = missing(&mut sides.target, route.to, keys)?;
    let names: Vec<Bytes> = absent.into_iter().map(|index| keys[index].clone()).collect();
    // The comparison excuses keys that expire.
    match names.iter().zip(compare(sides, route, &names)?).find(|(_, finding)| finding.is_some()) {
        Some((key, _)) => Err(Fault::Fatal(format!(
            "the target lacks keys, such as \"{}\" of database {}; make sure that it has enough memory and that no client \
             writes to either side, and copy again with --replace",
            key.escape_ascii(),
            route.from
        ))),
        None => Ok(vec![None; keys.len()]),
    }
}

fn difference(
    sides: &mut Sides,
    route: Route,
    key: &[u8],
    heads: (Option<Head>, Option<Head>),
) -> Result<Option<&'static str>, Fault> {
    let is_expiring = |head: &Head| head.expiry.is_some_and(|expiry| expiry.left_ms() <= EXPIRY_SLACK_MS);
    let (original, copy) = match heads {
        (None, None) => return Ok(None),
        (Some(head), None) => return Ok((!is_expiring(&head)).then_some("the target lacks it")),
        (None, Some(head)) => return Ok((!is_expiring(&head)).then_some("only the target has it")),
        (Some(original), Some(copy)) => (original, copy),
    };
    if original.kind != copy.kind {
        return Ok(Some("its type differs"));
    }
    match (original.expiry.map(Expiry::left_ms), copy.expiry.map(Expiry::left_ms)) {
        (None, None) => {}
        (Some(one), Some(other)) if (one - other).abs() <= EXPIRY_SLACK_MS => {}
        _ => return Ok(Some("its expiry differs")),
    }
    let expiry = original.expiry;
    let is_equal =
        digest(&mut sides.source, route.from, key, original)? == digest(&mut sides.target, route.to, key, copy)?;
    let has_expired = expiry.is_some_and(Expiry::has_passed);
    Ok((!is_equal && !has_expired).then_some("its content differs"))
}

/// Returns a hash of each element, in an order that does not depend on the server.
fn digest(server: &mut Server, database: i64, key: &[u8], head: Head) -> Result<Vec<u64>, Fault> {
    let Head { kind, mut part, .. } = head;
    if kind == Kind::Stream {
        return digest_stream(server, database, key);
    }
    let mut hashes = Vec::new();
    loop {
        hashes.extend(part.items.chunks(kind.width()).map(|element| match element {
            // Servers print scores differently, and adding zero turns -0 into 0.
            [score, member] if kind == Kind::SortedSet => {
                let number = String::from_utf8_lossy(score).parse::<f64>();
                hash((number.map(|number| (number + 0.0).to_bits()).map_err(|_| score), member))
            }
            _ => hash(element),
        }));
        let Some(cursor) = part.next else { break };
        part = kind.fetch(server, database, key, &cursor)?;
    }
    if !matches!(kind, Kind::String | Kind::List) {
        // A scan has no order, and may repeat elements.
        hashes.sort_unstable();
        hashes.dedup();
    }
    Ok(hashes)
}

fn digest_stream(server: &mut Server, database: i64, key: &[u8]) -> Result<Vec<u64>, Fault> {
    let stream = Stream::read(server, database, key)?;
    let mut hashes = vec![hash(stream.last)];
    for group in &stream.groups {
        hashes.push(hash((&group.name, group.delivered, &group.consumers)));
        hashes
            .extend(group.pending.iter().map(|pending| hash((pending.id, &pending.consumer, pending.delivery_count))));
    }
    stream.visit_entries(server, database, key, |entries| {
        hashes.extend(entries.iter().map(hash));
        Ok(())
    })?;
    Ok(hashes)
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// A copy expires later than its original by the time that the write took.
const EXPIRY_SLACK_MS: i64 = 5000;
