//! The sales of the shop demo, read or generated, and the order in which their events arrive.

use std::path::{Path, PathBuf};

use anyhow::Context as _;

use crate::cli::data::replay_options::warn;
use crate::connectors::feed::time::TimeUnit;
use crate::connectors::feed::{Dialect, FeedError, Random, Table};

pub(super) const SOURCES: [&str; 3] = ["orders", "promotions", "coupons"];

const SECOND: u64 = 1_000_000_000;
const MINUTE: u64 = 60 * SECOND;
/// An earlier time is probably a spreadsheet's day number.
const YEAR_1980: u64 = 315_532_800 * SECOND;
const COLUMNS: [&str; 4] = ["transaction_timestamp", "sales_value", "retail_disc", "coupon_disc"];

/// Amounts are cents.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sale {
    ts: u64,
    pub(super) price: i64,
    /// Announced a minute before the order, so event time puts it first.
    promotion: i64,
    /// Scanned just after the order, which therefore names it as a dependency.
    coupon: i64,
}

pub(super) struct Event {
    pub(super) ts: u64,
    pub(super) source: &'static str,
    pub(super) id: String,
    pub(super) payload: String,
    pub(super) after: Option<String>,
    /// Of an order.
    pub(super) price: Option<i64>,
}

impl Sale {
    /// At 10:01.
    pub(super) const EXAMPLE: Self = Self { ts: 601 * MINUTE, price: 10_000, promotion: 2000, coupon: 0 };

    pub(super) fn paid(&self) -> i64 {
        self.price - self.promotion - self.coupon
    }

    /// Returns the order, and its discounts if it has any.
    fn events(&self, number: usize) -> [Option<Event>; 3] {
        let discount = |source, kind, ts, cents| {
            let (id, payload) = (format!("{kind}:{number}"), format!("discount {number} {cents}"));
            (cents != 0).then_some(Event { ts, source, id, payload, after: None, price: None })
        };
        let promotion = discount(SOURCES[1], "promo", self.ts - MINUTE, self.promotion);
        let coupon = discount(SOURCES[2], "coupon", self.ts + SECOND, self.coupon);
        let (id, payload) = (format!("order:{number}"), format!("order {number} {}", self.price));
        let after = coupon.as_ref().map(|coupon| coupon.id.clone());
        [
            Some(Event { ts: self.ts, source: SOURCES[0], id, payload, after, price: Some(self.price) }),
            promotion,
            coupon,
        ]
    }
}

pub(super) fn example_arrivals() -> Vec<Event> {
    Sale::EXAMPLE.events(0).into_iter().flatten().collect()
}

/// Returns the events of `sales`, which are sorted by time. Each source keeps its order; discounts are up to 90 s late.
pub(super) fn arrivals(sales: &[Sale], seed: u64) -> Vec<Event> {
    let (mut random, mut latest, mut events) = (Random::new(seed), [0; 3], Vec::new());
    for (number, sale) in sales.iter().enumerate() {
        for (event, latest) in sale.events(number).into_iter().zip(&mut latest) {
            let Some(event) = event else { continue };
            let delay = if event.price.is_some() { 0 } else { random.below(90 * SECOND) };
            *latest = (event.ts + delay).max(*latest);
            events.push((*latest, event));
        }
    }
    events.sort_by_key(|(arrival, _)| *arrival);
    events.into_iter().map(|(_, event)| event).collect()
}

pub(super) fn generate(count: u32, seed: u64) -> Vec<Sale> {
    let (mut random, mut ts) = (Random::new(seed), Sale::EXAMPLE.ts);
    let sale = |_| {
        ts += random.below(20 * SECOND);
        let price = 100 + random.below(9900).cast_signed();
        let (promotion, coupon) = (i64::from(random.below(2) == 0) * price / 5, i64::from(random.below(20) == 0) * 50);
        Sale { ts, price, promotion, coupon }
    };
    (0..count).map(sale).collect()
}

/// Reads the transactions of dunnhumby's Complete Journey. `sales_value` is the price less `retail_disc`.
pub(super) fn read(path: &Path, dialect: &Dialect) -> anyhow::Result<Vec<Sale>> {
    let mut table = Table::open(&transactions_in(path)?, &COLUMNS, dialect)?;
    let [time, value, promotion, coupon] = COLUMNS.map(|name| table.column(name));
    let (time, value, promotion, coupon) = (time?, value?, promotion?, coupon?);
    let (mut sales, now) = (Vec::new(), quorate_client::clock::wall_clock_ns());
    while table.advance()? {
        let ts = TimeUnit::Unknown.read(table.text(time)?.as_bytes()).and_then(|ns| u64::try_from(ns).ok());
        let ts = ts.filter(|ts| (YEAR_1980..now).contains(ts));
        let ts = ts.ok_or_else(|| table.invalid(time, "a past time like 2017-05-01 10:01:00"))?;
        // Some editions give discounts as negative numbers.
        let (promotion, coupon) = (cents(&mut table, promotion)?.abs(), cents(&mut table, coupon)?.abs());
        sales.push(Sale { ts, price: cents(&mut table, value)? + promotion, promotion, coupon });
    }
    anyhow::ensure!(!sales.is_empty(), "{}: no sales below the header", table.place());
    warn(table.take_warnings());
    sales.sort_by_key(|sale| sale.ts);
    Ok(sales)
}

#[expect(clippy::cast_possible_truncation, reason = "the range is checked")]
fn cents(table: &mut Table, column: usize) -> Result<i64, FeedError> {
    let dollars = table.number(column)?;
    if dollars.abs() < 1e7 {
        Ok((dollars * 100.0).round() as i64)
    } else {
        Err(table.invalid(column, "an amount below 10 million"))
    }
}

/// Returns `path`, or the one `transactions*` file in that folder.
fn transactions_in(path: &Path) -> anyhow::Result<PathBuf> {
    if !path.is_dir() {
        return Ok(path.to_owned());
    }
    let entries = std::fs::read_dir(path).with_context(|| format!("cannot list {}", path.display()))?;
    let found: Vec<_> =
        entries.flatten().filter(|entry| entry.file_name().as_encoded_bytes().starts_with(b"transactions")).collect();
    let [file] = &found[..] else {
        anyhow::bail!("{} has {} files named transactions*; give one of them to --file", path.display(), found.len());
    };
    Ok(file.path())
}
