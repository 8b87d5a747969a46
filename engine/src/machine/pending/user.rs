//! Which [users](crate::machine::caller) may respond for a party, or cancel a request.
//!
//! | Terms | Encoding | A named user responds | `default` responds |
//! |---|---|---|---|
//! | Plain | | As itself, if the response is [marked](response_mark) | As anyone |
//! | Authenticated | One more item, which is empty | As itself | Not at all |
//! | Delegated | One more byte | As anyone | As anyone |
//!
//! Older releases store that byte and ignore it, so a gateway can ask for delegation before the upgrade is finalized.
//! A response has its user as one more item, which is not stored.
//!
//! From feature version 7, a named user's submission or cancellation has a [digest of that user](sender_of) in its `number`. Such a
//! user cancels only its own requests, and delegated ones.

use core::num::NonZeroU32;

use super::{PendingVerb, Said, Terms};
use crate::base::feature::UpgradeStage;
use crate::machine::command::{Command, Op, items, push_item};
use crate::machine::leases::lease::shown;
use crate::machine::legacy::{OWN_NAME, Rules};
use crate::machine::scope::Scope;

const TERMS_LEN: usize = 8;
const SAID_LEN: usize = 5;
const DELEGATED: u8 = b'd';
/// The upper half of a `number` whose lower half is the digest of a user.
const HAS_SENDER: i64 = 0x7573_6572;

impl Terms<'_> {
    /// As [`encode`](Self::encode), for a request that accepts a party's response only from the user of that name.
    pub fn encode_authenticated(&self, out: &mut Vec<u8>) {
        self.encode(out);
        push_item(out, b"");
    }

    /// Whether valid terms were [encoded as authenticated](Self::encode_authenticated).
    #[must_use]
    pub fn is_authenticated(value: &[u8]) -> bool {
        items(value).nth(TERMS_LEN).is_some()
    }

    /// As [`encode`](Self::encode), for a request that accepts a party's response from any user.
    pub fn encode_delegated(&self, out: &mut Vec<u8>) {
        self.encode(out);
        out.push(DELEGATED);
    }

    /// Whether valid terms were [encoded as delegated](Self::encode_delegated).
    #[must_use]
    pub fn is_delegated(value: &[u8]) -> bool {
        let items_bytes: usize = items(value).map(|item| size_of::<u32>() + item.len()).sum();
        value[items_bytes..] == [DELEGATED]
    }
}

/// Returns the `time` of a named user's response. It is no part of the request digest, so a retry may have another.
pub(in crate::machine) fn response_mark(upgrade: UpgradeStage) -> i64 {
    if upgrade == UpgradeStage::Finalized { OWN_NAME } else { 0 }
}

/// Whether a response names its user and has the mark of feature version 7.
pub(super) fn is_marked(write: &Command<'_>) -> bool {
    Rules::of(write).requires_own_name() && user_of(write).is_some()
}

/// Returns the user that a write to the waiting list names.
pub(in crate::machine) fn user_of<'a>(write: &Command<'a>) -> Option<&'a str> {
    str::from_utf8(items(response_in(write)?).nth(SAID_LEN)?).ok()
}

/// Returns the value of a response as sent by `user`; `None` for any other write to the waiting list.
pub(in crate::machine) fn value_for(write: &Command<'_>, user: Option<&str>) -> Option<Vec<u8>> {
    let mut value = Vec::new();
    // A client's value may end in an incomplete item, which would swallow the user.
    Said::read(response_in(write)?)?.encode(&mut value);
    if let Some(user) = user {
        push_item(&mut value, user.as_bytes());
    }
    Some(value)
}

/// Returns why the sender of a response may not speak for its party under these encoded terms.
pub(super) fn refuse(terms: &[u8], write: &Command<'_>, said: &Said<'_>) -> Option<String> {
    if user_of(write).map(str::as_bytes) == Some(said.by) {
        return None;
    }
    let (id, by) = (shown(said.id), shown(said.by));
    if Terms::is_authenticated(terms) {
        return Some(format!("NOPERM the parties of {id} are authenticated; log in as the named user {by}"));
    }
    (is_marked(write) && !Terms::is_delegated(terms)).then(|| {
        format!(
            "NOPERM a user may respond to {id} only under its own name; log in as {by}, or submit requests as DELEGATED"
        )
    })
}

/// Returns the `number` of a submission or cancellation as sent by a named user, once the upgrade is finalized.
#[inline]
pub(in crate::machine) fn sender_mark(write: &Command<'_>, user: Option<&str>, upgrade: UpgradeStage) -> Option<i64> {
    (takes_sender(write) && user.is_some() && upgrade == UpgradeStage::Finalized)
        .then(|| (HAS_SENDER << u32::BITS) | i64::from(Scope::of(user).short().get()))
}

/// Returns the digest of the named user that has sent a submission or cancellation.
#[inline]
pub(in crate::machine) fn sender_of(write: &Command<'_>) -> Option<NonZeroU32> {
    let digest = u32::try_from(write.number ^ (HAS_SENDER << u32::BITS)).ok();
    digest.filter(|_| takes_sender(write)).and_then(NonZeroU32::new)
}

/// Whether the sender of a cancellation may end a request with these encoded terms.
pub(super) fn may_cancel(terms: &[u8], submitter: Option<NonZeroU32>, write: &Command<'_>) -> bool {
    sender_of(write).is_none_or(|sender| Some(sender) == submitter) || Terms::is_delegated(terms)
}

#[inline]
fn takes_sender(write: &Command<'_>) -> bool {
    write.op == Op::Pending && matches!(PendingVerb::of(write), Some(PendingVerb::Submit | PendingVerb::Cancel))
}

fn response_in<'a>(write: &Command<'a>) -> Option<&'a [u8]> {
    (PendingVerb::of(write) == Some(PendingVerb::Confirm)).then_some(write.value)
}
