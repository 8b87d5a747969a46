use std::process::ExitCode;
use std::time::Duration;

use quorate::machine::{Context, Machine, Machines, OutputStream, RestoreError};
use serde::{Deserialize, Serialize};

/// An input is a bid. The auction closes a minute after the highest one.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Auction {
    highest: u64,
    is_closed: bool,
}

impl Machine for Auction {
    const NAME: &'static str = "auction";

    fn create(_version: u32) -> Self {
        Self::default()
    }

    fn output_streams(_version: u32, key: &[u8]) -> Vec<OutputStream> {
        vec![OutputStream::new([key, b":events"].concat(), 10_000)]
    }

    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        let bid: u64 = String::from_utf8_lossy(input).parse().unwrap_or(0);
        if self.is_closed || bid <= self.highest {
            return reply.extend(b"REJECTED");
        }
        self.highest = bid;
        let user = context.user().unwrap_or_default();
        context.append(0, &[(b"bid", bid.to_string().as_bytes()), (b"user", user.as_bytes())]);
        context.set_timer_at(0, context.wall_time() + Duration::from_secs(60));
        reply.extend(b"ACCEPTED");
    }

    fn on_timer(&mut self, context: &mut Context<'_>, _id: u64) {
        self.is_closed = true;
        context.append(0, &[(b"sold", self.highest.to_string().as_bytes())]);
    }

    fn query(&self, _input: &[u8], reply: &mut Vec<u8>) {
        reply.extend(self.highest.to_string().bytes());
    }

    fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
        *out = postcard::to_vec(self).expect("plain data");
    }

    fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        Ok(postcard::from_bytes(snapshot)?)
    }

    fn used_bytes(&self) -> usize {
        size_of::<Self>()
    }
}

fn main() -> ExitCode {
    quorate::cli::run_with(Machines::default().with::<Auction>(), std::env::args_os()).into()
}

#[test]
fn the_auction_is_deterministic() {
    let bid = |random: u64| (random % 1000).to_string().into_bytes();
    assert_eq!(quorate_engine::testing::machine::check::<Auction>(0..1, bid), Ok(()));
}
