//! Requests whose parties must respond as their own [users](crate::machine::caller).
//!
//! Such terms have one more item, which is empty. A response has its user as one more item, which is not stored.

use super::{PendingVerb, Said, Terms};
use crate::machine::command::{Command, items, push_item};
use crate::machine::leases::lease::shown;

const TERMS_LEN: usize = 8;
const SAID_LEN: usize = 5;

impl Terms<'_> {
    /// As [`encode`](Self::encode), for a request that accepts a party's response only from the user of that name. It needs
    /// feature version 5.
    pub fn encode_authenticated(&self, out: &mut Vec<u8>) {
        self.encode(out);
        push_item(out, b"");
    }

    /// Whether valid terms were [encoded as authenticated](Self::encode_authenticated).
    #[must_use]
    pub fn is_authenticated(value: &[u8]) -> bool {
        items(value).nth(TERMS_LEN).is_some()
    }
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
    (Terms::is_authenticated(terms) && user_of(write).map(str::as_bytes) != Some(said.by)).then(|| {
        format!(
            "NOPERM the parties of {} are authenticated; log in as the named user {}",
            shown(said.id),
            shown(said.by)
        )
    })
}

fn response_in<'a>(write: &Command<'a>) -> Option<&'a [u8]> {
    (PendingVerb::of(write) == Some(PendingVerb::Confirm)).then_some(write.value)
}
