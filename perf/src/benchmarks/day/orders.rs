//! The inputs of a day.

/// An account may have 1,000 lots open, so each gets half as many resting orders.
const ORDERS_PER_ACCOUNT: u32 = 500;

/// Returns an offer that never trades.
pub(super) fn resting(number: u32) -> String {
    format!("SELL {} {} 1", 10 + number / ORDERS_PER_ACCOUNT, 200 + number % 1_000)
}

/// Returns a bid that never trades, and expires at this Unix time.
pub(super) fn expiring(number: u32, unix_ms: u128) -> String {
    format!("BUY {} {} 1 {unix_ms}", 10 + number / ORDERS_PER_ACCOUNT, 1 + number % 90)
}

/// Returns orders without end that leave the book at its size. Two thirds trade with each other. The others rest anywhere in it,
/// and expire after 100 ms.
pub(super) fn flow() -> impl Iterator<Item = String> + Send {
    let mut rng = fastrand::Rng::with_seed(1);
    let cycle = [Some("SELL 1"), Some("BUY 2"), None, Some("SELL 2"), Some("BUY 1"), None].into_iter().cycle();
    cycle.map(move |trade| match trade {
        Some(side) => format!("{side} 100 1"),
        None => format!("SELL {} {} 1 100", rng.u32(10..10_000), rng.u32(200..1_200)),
    })
}
