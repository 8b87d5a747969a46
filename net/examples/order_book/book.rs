//! A limit order book with price-time priority, a position limit per account, and orders that expire.
//!
//! | input | reply |
//! |---|---|
//! | `BUY account price quantity [ttl_ms]`, `SELL ...` | `ID NANOSECONDS ACCEPTED`, and `ORDER:PRICE:QUANTITY` for each fill |
//! | `CANCEL account order` | `ID NANOSECONDS CANCELLED` |
//! | either, if refused | `ID NANOSECONDS REJECTED reason` |
//! | the query `POSITION account` | what it has bought less what it has sold |
//!
//! The book numbers its inputs, and that number is the id of the order.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::time::Duration;

use quorate::machine::{Context, Machine, RestoreError};
use serde::{Deserialize, Serialize};

/// No account may exceed this position, long or short, even if all its orders are filled.
const POSITION_LIMIT: i64 = 1000;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Book {
    last_id: u64,
    orders: BTreeMap<u64, Order>,
    /// The resting orders of each side, best first.
    queues: [BTreeSet<(i64, u64)>; 2],
    accounts: BTreeMap<u32, Account>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Side {
    Buy,
    Sell,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Order {
    side: Side,
    account: u32,
    price: u32,
    quantity: u32,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Account {
    position: i64,
    /// The unfilled quantity of each side.
    open: [i64; 2],
}

impl Machine for Book {
    const NAME: &'static str = "book";

    fn create(_version: u32) -> Self {
        Self::default()
    }

    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        self.last_id += 1;
        let _ = write!(reply, "{} {}", self.last_id, context.now().as_nanos());
        let outcome = match parse(input) {
            Some((b"BUY", numbers)) => self.place(context, Side::Buy, numbers, reply),
            Some((b"SELL", numbers)) => self.place(context, Side::Sell, numbers, reply),
            Some((b"CANCEL", [Some(account), Some(id), None, None])) => self.cancel(context, account, id, reply),
            _ => Err("syntax"),
        };
        if let Err(reason) = outcome {
            let _ = write!(reply, " REJECTED {reason}");
        }
    }

    fn on_timer(&mut self, context: &mut Context<'_>, id: u64) {
        self.reduce(context, id, self.orders[&id].quantity);
    }

    fn query(&self, input: &[u8], reply: &mut Vec<u8>) {
        let _ = match parse(input) {
            Some((b"POSITION", [Some(account), None, ..])) => {
                let account = u32::try_from(account).ok().and_then(|account| self.accounts.get(&account));
                write!(reply, "{}", account.map_or(0, |account| account.position))
            }
            _ => write!(reply, "REJECTED syntax"),
        };
    }

    fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
        *out = postcard::to_allocvec(self).expect("a book is plain data");
    }

    fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        Ok(postcard::from_bytes(snapshot)?)
    }

    fn used_bytes(&self) -> usize {
        80 * self.orders.len() + 48 * self.accounts.len()
    }

    /// A full book still takes cancellations.
    fn growth(_version: u32, input: &[u8]) -> usize {
        if input.starts_with(b"CANCEL") { 0 } else { 256 }
    }
}

impl Book {
    fn place(&mut self, context: &mut Context<'_>, side: Side, numbers: Numbers, reply: &mut Vec<u8>) -> Outcome {
        let [account, price, quantity, _] = numbers.map(|number| u32::try_from(number?).ok());
        let (Some(account), Some(price), Some(quantity @ 1..)) = (account, price, quantity) else {
            return Err("syntax");
        };
        let mut exposure = self.accounts.get(&account).copied().unwrap_or_default();
        exposure.open[side as usize] += i64::from(quantity);
        if side.sign() * exposure.position + exposure.open[side as usize] > POSITION_LIMIT {
            return Err("limit");
        }
        let (id, order) = (self.last_id, Order { side, account, price, quantity });
        self.accounts.insert(account, exposure);
        self.orders.insert(id, order);
        self.queues[side as usize].insert((order.rank(), id));
        if let Some(ttl_ms) = numbers[3] {
            context.set_timer(id, Duration::from_millis(ttl_ms));
        }
        reply.extend(b" ACCEPTED");
        // The book was not crossed before, so the new order is one of every pair.
        while let [Some(&(bid, buyer)), Some(&(ask, seller))] = self.queues.each_ref().map(BTreeSet::first)
            && -bid >= ask
        {
            let resting = buyer.min(seller);
            let quantity = self.orders[&buyer].quantity.min(self.orders[&seller].quantity);
            let _ = write!(reply, " {resting}:{}:{quantity}", self.orders[&resting].price);
            for id in [buyer, seller] {
                let Order { side, account, .. } = self.reduce(context, id, quantity);
                self.accounts.entry(account).or_default().position += side.sign() * i64::from(quantity);
            }
        }
        Ok(())
    }

    fn cancel(&mut self, context: &mut Context<'_>, account: u64, id: u64, reply: &mut Vec<u8>) -> Outcome {
        let order = self.orders.get(&id).filter(|order| u64::from(order.account) == account).ok_or("unknown")?;
        self.reduce(context, id, order.quantity);
        reply.extend(b" CANCELLED");
        Ok(())
    }

    /// Takes `quantity` off a resting order, and removes the order if nothing is left.
    fn reduce(&mut self, context: &mut Context<'_>, id: u64, quantity: u32) -> Order {
        let resting = self.orders.get_mut(&id).expect("the order rests");
        resting.quantity -= quantity;
        let order = *resting;
        self.accounts.entry(order.account).or_default().open[order.side as usize] -= i64::from(quantity);
        if order.quantity == 0 {
            self.orders.remove(&id);
            self.queues[order.side as usize].remove(&(order.rank(), id));
            context.cancel_timer(id);
        }
        order
    }
}

impl Side {
    fn sign(self) -> i64 {
        match self {
            Self::Buy => 1,
            Self::Sell => -1,
        }
    }
}

impl Order {
    /// A better price has a lower rank.
    fn rank(&self) -> i64 {
        -self.side.sign() * i64::from(self.price)
    }
}

type Numbers = [Option<u64>; 4];
type Outcome = Result<(), &'static str>;

/// Splits an input into a word and up to four numbers.
fn parse(input: &[u8]) -> Option<(&[u8], Numbers)> {
    let mut words = str::from_utf8(input).ok()?.split(' ');
    let (word, mut numbers) = (words.next()?, [None; 4]);
    for (at, number) in words.enumerate() {
        *numbers.get_mut(at)? = Some(number.parse().ok()?);
    }
    Some((word.as_bytes(), numbers))
}
