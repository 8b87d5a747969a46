//! The families of commands on replicated data.

pub(super) mod automata;
#[cfg(test)]
pub(super) mod example;
pub(super) mod feed;
pub(super) mod keys;
pub(super) mod leases;
pub(super) mod requests;
pub(super) mod run;
pub(super) mod waitlist;

use super::Checked;
use crate::protocol::resp::Args;
use crate::server::access::Denial;
use crate::server::access::needs::{Check, Need, Right};

/// Checks a subscription to changes of the keys in `args`.
fn check_watched(args: Args<'_>, check: Check<'_>) -> Result<Checked, Denial> {
    args.iter().skip(1).try_for_each(|key| check(Need::Key(key, Right::Read))).map(|()| Checked::Fully)
}
