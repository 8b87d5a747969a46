//! A limit order book with price-time priority, a position limit per account, and orders that expire.
//!
//! | input | reply |
//! |---|---|
//! | `BUY account price quantity [expiry]`, `SELL ...` | `ID NANOSECONDS ACCEPTED`, and `ORDER:PRICE:QUANTITY` for each fill |
//! | `CANCEL account order` | `ID NANOSECONDS CANCELLED` |
//! | `OPEN account` | `ID NANOSECONDS OPENED`: only the calling user may use this new account |
//! | `WATCH account` | `ID NANOSECONDS WATCHING`: the end of the lease `KEY:session:ACCOUNT` cancels its orders, and refuses more until the next `WATCH` |
//! | `PUBLISH` | `ID NANOSECONDS PUBLISHING`: from now on, each change of a price level is an event in `KEY:levels` |
//! | any, if refused | `ID NANOSECONDS REJECTED reason` |
//! | the query `POSITION account` | what it has bought less what it has sold |
//! | the query `DEPTH [count]` | `SIDE:PRICE:QUANTITY` for the best levels of each side, by default 1,000 |
//!
//! The book numbers its inputs, and that number is the id of the order. If its key has a hash tag, it appends each fill to
//! the stream `KEY:fills`: the ids of the `buy` and `sell` orders, the `price` and the `quantity`.
//!
//! An `expiry` is a time to live in milliseconds. From 2^40 on it is a Unix time in milliseconds instead, such as that of the close.
//!
//! A level has the `side`, the `price` and the `quantity` that now rests there. A late consumer queries `DEPTH` with the positions of
//! the streams, and follows the levels from there.
//!
//! Times are wall time. Version 2 had no maps, `PUBLISH` or Unix times, and was limited to 32 MiB. Version 1 also used the age of the
//! book as its time, and had no stream, `OPEN` or `WATCH`.

use core::fmt::NumBuffer;
use std::collections::btree_map::Entry;
use std::io::Write as _;
use std::ops::RangeInclusive;
use std::time::Duration;

use quorate::machine::{Context, Machine, Map, MapField, OutputStream, RestoreError};
use serde::{Deserialize, Serialize};

/// No account may exceed this position, long or short, even if all its orders are filled.
const POSITION_LIMIT: i64 = 1000;
/// How far a consumer may fall behind.
const EVENTS_KEPT: u64 = 100_000;
/// An expiry from this on is a Unix time.
const UNIX_EXPIRY_MIN: Duration = Duration::from_millis(1 << 40);
/// The end of a session cancels so many orders in one log entry.
const CANCELLED_AT_ONCE: usize = 128;
/// The timer that goes on with that has this id plus the account. Those of orders are lower.
const SESSION_TIMER: u64 = 1 << 63;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Book {
    last_id: u64,
    orders: Map<u64, Order>,
    /// The resting orders of each side, best first.
    queues: [Map<(i64, u64), ()>; 2],
    accounts: Map<u32, Account>,
    /// A snapshot of version 2 has it after the fields of version 1.
    #[serde(skip)]
    access: Access,
    /// A snapshot of version 3 has it last.
    #[serde(skip)]
    is_publishing: bool,
    /// The resting orders by account. Below version 3, `restore` rebuilds it.
    #[serde(skip)]
    by_account: Map<(u32, u64), ()>,
    /// The resting quantity of each side, by rank. Below version 3, `restore` rebuilds it.
    #[serde(skip)]
    levels: [Map<i64, u64>; 2],
    /// For version 2, in which `restore` rebuilds it. Maps need none.
    #[serde(skip)]
    digest: Digest,
}

#[derive(Default, Serialize, Deserialize)]
struct Access {
    /// Anybody may use an account that is not here.
    owners: Map<u32, String>,
    /// The accounts whose lease has ended.
    disconnected: Map<u32, ()>,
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
    const VERSIONS: RangeInclusive<u32> = 1..=3;

    fn create(_version: u32) -> Self {
        Self::default()
    }

    fn output_streams(version: u32, key: &[u8]) -> Vec<OutputStream> {
        let count = if has_stream(version, key) { version as usize - 1 } else { 0 };
        let names = [&b":fills"[..], b":levels"].into_iter().take(count);
        names.map(|name| OutputStream::new([key, name].concat(), EVENTS_KEPT)).collect()
    }

    fn maps(version: u32) -> &'static [MapField<Self>] {
        if version < 3 {
            return &[];
        }
        &[
            |book| &mut book.orders,
            |book| &mut book.queues[0],
            |book| &mut book.queues[1],
            |book| &mut book.accounts,
            |book| &mut book.by_account,
            |book| &mut book.levels[0],
            |book| &mut book.levels[1],
            |book| &mut book.access.owners,
            |book| &mut book.access.disconnected,
        ]
    }

    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        self.last_id += 1;
        let version = context.version();
        let time = if version == 1 { context.now() } else { context.wall_time() };
        let _ = write!(reply, "{} {}", self.last_id, time.as_nanos());
        let outcome = match parse(input) {
            Some((_, [Some(account), ..])) if !self.may_use(context.user(), account) => Err("owner"),
            Some((b"BUY", numbers)) => self.place(context, Side::Buy, numbers, reply),
            Some((b"SELL", numbers)) => self.place(context, Side::Sell, numbers, reply),
            Some((b"CANCEL", [Some(account), Some(id), None, None])) => self.cancel(context, account, id, reply),
            Some((b"OPEN", [Some(account), None, ..])) if version >= 2 => self.open(context.user(), account, reply),
            Some((b"WATCH", [Some(account), None, ..])) if version >= 2 => self.watch(context, account, reply),
            Some((b"PUBLISH", [None, ..])) if version >= 3 && has_stream(version, context.key()) => {
                self.is_publishing = true;
                reply.extend(b" PUBLISHING");
                Ok(())
            }
            _ => Err("syntax"),
        };
        if let Err(reason) = outcome {
            let _ = write!(reply, " REJECTED {reason}");
        }
    }

    fn on_timer(&mut self, context: &mut Context<'_>, id: u64) {
        if let Some(account) = id.checked_sub(SESSION_TIMER).and_then(|account| u32::try_from(account).ok()) {
            // `MACHINE.LOAD` keeps the timers, also those of the sessions and orders that it removes.
            if self.access.disconnected.contains_key(&account) {
                self.cancel_all(context, account);
            }
        } else {
            self.withdraw(context, id);
        }
    }

    fn on_lease_end(&mut self, context: &mut Context<'_>, name: &[u8]) {
        let account = String::from_utf8_lossy(name).rsplit(':').next().and_then(|number| number.parse().ok());
        let account: u32 = account.expect("`watch` has named the lease");
        self.cancel_all(context, account);
        if self.access.disconnected.insert(account, ()).is_none() {
            self.digest.add(Item::Disconnected(account), 1);
        }
    }

    fn query(&self, input: &[u8], reply: &mut Vec<u8>) {
        let _ = match parse(input) {
            Some((b"POSITION", [Some(account), None, ..])) => {
                let account = u32::try_from(account).ok().and_then(|account| self.accounts.get(&account));
                write!(reply, "{}", account.map_or(0, |account| account.position))
            }
            Some((b"DEPTH", [count, None, ..])) => {
                let count = usize::try_from(count.unwrap_or(1_000)).unwrap_or(usize::MAX);
                let levels = |side: Side| self.levels[side as usize].iter().take(count).map(move |it| (side, it));
                let mut levels = levels(Side::Buy).chain(levels(Side::Sell));
                levels.try_for_each(|(side, (rank, quantity))| {
                    write!(reply, "{}:{}:{quantity} ", side.name(), rank.abs())
                })
            }
            _ => write!(reply, "REJECTED syntax"),
        };
    }

    fn snapshot(&self, version: u32, out: &mut Vec<u8>) {
        *out = postcard::to_vec(self).expect("a book is plain data");
        if version >= 2 {
            out.extend(postcard::to_vec(&self.access).expect("a book is plain data"));
        }
        out.extend((version >= 3).then_some(u8::from(self.is_publishing)));
    }

    fn restore(version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        let (mut book, rest) = postcard::take_from_bytes::<Self>(snapshot)?;
        match version {
            1 => {}
            2 => book.access = postcard::from_bytes(rest)?,
            _ => (book.access, book.is_publishing) = postcard::from_bytes(rest)?,
        }
        // From version 3, the maps are empty here and get their items from the node.
        let Self { orders, accounts, access, by_account, levels, digest, .. } = &mut book;
        for (id, order) in orders.iter() {
            by_account.insert((order.account, *id), ());
            *levels[order.side as usize].entry(order.rank()).or_default() += u64::from(order.quantity);
        }
        orders.iter().for_each(|(id, order)| digest.add(Item::Order(*id, *order), order.quantity.into()));
        accounts.iter().for_each(|(id, account)| digest.add(Item::Position(*id), account.position));
        access.owners.iter().for_each(|(id, user)| digest.add(Item::Owner(*id, user), 1));
        access.disconnected.keys().for_each(|id| digest.add(Item::Disconnected(*id), 1));
        Ok(book)
    }

    fn state_digest(&self, version: u32) -> Option<u64> {
        (version == 2).then_some(self.digest.0 ^ self.last_id)
    }

    fn used_bytes(&self) -> usize {
        80 * self.orders.len() + 48 * self.accounts.len() + 128 * self.access.owners.len()
    }

    fn bytes_max(version: u32) -> usize {
        match version {
            1 => 16 << 20,
            2 => 32 << 20,
            // The node's memory is the limit.
            _ => usize::MAX,
        }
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
        if self.access.disconnected.contains_key(&account) {
            return Err("disconnected");
        }
        let expiry = numbers[3].map(Duration::from_millis);
        let unix_expiry = expiry.filter(|time| context.version() >= 3 && *time >= UNIX_EXPIRY_MIN);
        if unix_expiry.is_some_and(|time| time <= context.wall_time()) {
            return Err("expired");
        }
        let mut exposure = self.accounts.get(&account).copied().unwrap_or_default();
        exposure.open[side as usize] += i64::from(quantity);
        if side.sign() * exposure.position + exposure.open[side as usize] > POSITION_LIMIT {
            return Err("limit");
        }
        let (id, order) = (self.last_id, Order { side, account, price, quantity });
        self.accounts.insert(account, exposure);
        self.orders.insert(id, order);
        self.queues[side as usize].insert((order.rank(), id), ());
        self.by_account.insert((account, id), ());
        *self.levels[side as usize].entry(order.rank()).or_default() += u64::from(quantity);
        self.digest.add(Item::Order(id, order), quantity.into());
        match expiry {
            Some(ttl) if context.version() == 1 => context.set_timer(id, ttl),
            Some(ttl) => context.set_timer_at(id, unix_expiry.unwrap_or(context.wall_time() + ttl)),
            None => {}
        }
        reply.extend(b" ACCEPTED");
        // The book was not crossed before, so the new order is one of every pair.
        while let [Some(&(bid, buyer)), Some(&(ask, seller))] = self.queues.each_ref().map(|it| it.keys().next())
            && -bid >= ask
        {
            let [(resting_id, resting), new] = [buyer.min(seller), buyer.max(seller)].map(|id| (id, self.orders[&id]));
            if self.access.disconnected.contains_key(&resting.account) {
                // Its session has ended, and `cancel_all` has yet to reach it.
                self.withdraw(context, resting_id);
                continue;
            }
            let (price, quantity) = (resting.price, resting.quantity.min(new.1.quantity));
            let _ = write!(reply, " {resting_id}:{price}:{quantity}");
            if has_stream(context.version(), context.key()) {
                append_fill(context, [buyer, seller], price, quantity);
            }
            let level = self.fill(context, (resting_id, resting), quantity);
            self.publish_level(context, resting, level);
            self.fill(context, new, quantity);
        }
        // The level of the new order is published once, at the end.
        if self.is_publishing && self.orders.contains_key(&id) {
            self.publish_level(context, order, self.levels[side as usize][&order.rank()]);
        }
        Ok(())
    }

    /// From version 3, it spreads the work over log entries, so that a large session delays no other order.
    fn cancel_all(&mut self, context: &mut Context<'_>, account: u32) {
        for _ in 0..if context.version() >= 3 { CANCELLED_AT_ONCE } else { usize::MAX } {
            let Some(id) = self.first_order_of(account) else { return };
            self.withdraw(context, id).expect("the order rests");
        }
        context.defer(SESSION_TIMER + u64::from(account));
    }

    fn first_order_of(&self, account: u32) -> Option<u64> {
        self.by_account.range((account, 0)..=(account, u64::MAX)).next().map(|((_, id), ())| *id)
    }

    /// Publishes the quantity that now rests at the level of an order.
    fn publish_level(&self, context: &mut Context<'_>, order: Order, quantity: u64) {
        if !self.is_publishing {
            return;
        }
        let mut texts = (NumBuffer::new(), NumBuffer::new());
        let fields = [
            (&b"side"[..], order.side.name().as_bytes()),
            (b"price", order.price.format_into(&mut texts.0).as_bytes()),
            (b"quantity", quantity.format_into(&mut texts.1).as_bytes()),
        ];
        context.append(1, &fields);
    }

    fn cancel(&mut self, context: &mut Context<'_>, account: u64, id: u64, reply: &mut Vec<u8>) -> Outcome {
        self.orders.get(&id).filter(|order| u64::from(order.account) == account).ok_or("unknown")?;
        self.withdraw(context, id);
        reply.extend(b" CANCELLED");
        Ok(())
    }

    fn open(&mut self, user: Option<&str>, account: u64, reply: &mut Vec<u8>) -> Outcome {
        let (user, account) = (user.ok_or("anonymous")?, u32::try_from(account).map_err(|_| "syntax")?);
        if self.accounts.contains_key(&account) {
            return Err("exists");
        }
        self.accounts.insert(account, Account::default());
        self.access.owners.insert(account, user.to_owned());
        self.digest.add(Item::Owner(account, user), 1);
        reply.extend(b" OPENED");
        Ok(())
    }

    fn watch(&mut self, context: &mut Context<'_>, account: u64, reply: &mut Vec<u8>) -> Outcome {
        let account = u32::try_from(account).map_err(|_| "syntax")?;
        if self.access.disconnected.contains_key(&account) && self.first_order_of(account).is_some() {
            // A loaded state has no timer that would go on with that.
            context.defer(SESSION_TIMER + u64::from(account));
            return Err("cancelling");
        }
        let lease = [context.key(), format!(":session:{account}").as_bytes()].concat();
        context.watch_lease(&lease).map_err(|_| "lease")?;
        self.accounts.entry(account).or_default();
        if self.access.disconnected.remove(&account).is_some() {
            self.digest.add(Item::Disconnected(account), -1);
        }
        reply.extend(b" WATCHING");
        Ok(())
    }

    fn may_use(&self, user: Option<&str>, account: u64) -> bool {
        let owner = u32::try_from(account).ok().and_then(|account| self.access.owners.get(&account));
        owner.is_none_or(|owner| user == Some(owner.as_str()))
    }

    /// Removes an order, if it rests.
    fn withdraw(&mut self, context: &mut Context<'_>, id: u64) -> Option<Order> {
        let order = self.orders.remove(&id)?;
        let level = self.reduce(context, (id, order), order.quantity, 0);
        self.publish_level(context, order, level);
        Some(order)
    }

    /// Trades `quantity` of a resting order. Returns what is left of its level.
    fn fill(&mut self, context: &mut Context<'_>, (id, order): (u64, Order), quantity: u32) -> u64 {
        let left = Order { quantity: order.quantity - quantity, ..order };
        let before = if left.quantity == 0 { self.orders.remove(&id) } else { self.orders.insert(id, left) };
        before.expect("the order rests");
        let bought = order.side.sign() * i64::from(quantity);
        self.digest.add(Item::Position(order.account), bought);
        self.reduce(context, (id, order), quantity, bought)
    }

    /// Takes `quantity` of an order off its account, its level and the indexes. Returns what is left of the level.
    fn reduce(&mut self, context: &mut Context<'_>, (id, order): (u64, Order), quantity: u32, bought: i64) -> u64 {
        let account = self.accounts.entry(order.account).or_default();
        account.open[order.side as usize] -= i64::from(quantity);
        account.position += bought;
        self.digest.add(Item::Order(id, order), -i64::from(quantity));
        if quantity == order.quantity {
            self.by_account.remove(&(order.account, id));
            self.queues[order.side as usize].remove(&(order.rank(), id));
            context.cancel_timer(id);
        }
        let Entry::Occupied(mut level) = self.levels[order.side as usize].entry(order.rank()) else { return 0 };
        *level.get_mut() -= u64::from(quantity);
        if *level.get() == 0 { level.remove() } else { *level.get() }
    }
}

impl Side {
    fn name(self) -> &'static str {
        ["BUY", "SELL"][self as usize]
    }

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

/// The sum of each item's hash times its amount, so that a change costs the same in a book of any size.
#[derive(Default)]
struct Digest(u64);

enum Item<'a> {
    Order(u64, Order),
    Position(u32),
    Owner(u32, &'a str),
    Disconnected(u32),
}

impl Digest {
    fn add(&mut self, item: Item<'_>, amount: i64) {
        // Not the standard library's hasher, which may differ between builds.
        let mix = |hash: u64, word: u64| (hash ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(29);
        let words: [u64; 4] = match item {
            Item::Order(id, order) => [1 + order.side as u64, order.account.into(), id, order.price.into()],
            Item::Position(account) => [3, account.into(), 0, 0],
            Item::Owner(account, user) => [4, account.into(), user.bytes().map(u64::from).fold(0, mix), 0],
            Item::Disconnected(account) => [5, account.into(), 0, 0],
        };
        self.0 = self.0.wrapping_add(words.into_iter().fold(0, mix).wrapping_mul(amount.cast_unsigned()));
    }
}

/// Only a hash tag puts `KEY:fills` into the slot of the book.
fn has_stream(version: u32, key: &[u8]) -> bool {
    let from_brace = key.iter().skip_while(|byte| **byte != b'{');
    version >= 2 && from_brace.skip(1).position(|byte| *byte == b'}').is_some_and(|length| length > 0)
}

fn append_fill(context: &mut Context<'_>, [buyer, seller]: [u64; 2], price: u32, quantity: u32) {
    let mut texts = (NumBuffer::new(), NumBuffer::new(), NumBuffer::new(), NumBuffer::new());
    let fields = [
        (&b"buy"[..], buyer.format_into(&mut texts.0).as_bytes()),
        (b"sell", seller.format_into(&mut texts.1).as_bytes()),
        (b"price", price.format_into(&mut texts.2).as_bytes()),
        (b"quantity", quantity.format_into(&mut texts.3).as_bytes()),
    ];
    context.append(0, &fields);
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
