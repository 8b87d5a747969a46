//! `WAITLIST.*`.

use std::borrow::Cow;

use quorate_engine::machine::command::{Command, Op, items};
use quorate_engine::machine::pending::{PendingVerb, Said, Terms};

use crate::cpu::commands::{Family, LogArgs, text};

pub(crate) static FAMILY: Family = Family { log_args: show, ..Family::of(&[]) };

fn show<'a>(command: &Command<'a>) -> Option<LogArgs<'a>> {
    let key = Cow::Borrowed(command.key);
    let (mut args, fields) = match PendingVerb::of(command).filter(|_| command.op == Op::Pending)? {
        PendingVerb::Submit => {
            let terms = Terms::read(command.value)?;
            let mut args = vec![text("WAITLIST.SUBMIT"), key, terms.id.into(), terms.payload.into()];
            args.extend([text("NEED"), text(terms.need)]);
            for (option, names) in [("OF", terms.parties), ("MUST", terms.must), ("MATCH", terms.matching)] {
                if !names.is_empty() {
                    args.extend([text(option), Cow::Owned(items(names).collect::<Vec<_>>().join(&b','))]);
                }
            }
            if command.time > 0 {
                args.extend([text("PX"), text(command.time / 1_000_000)]);
            }
            args.extend([text("KEEP"), text(terms.keep.min(i64::MAX.cast_unsigned()) / 1_000_000)]);
            args.extend(Terms::is_authenticated(command.value).then(|| text("AUTHENTICATED")));
            args.extend(Terms::is_delegated(command.value).then(|| text("DELEGATED")));
            (args, terms.fields)
        }
        PendingVerb::Confirm => {
            let said = Said::read(command.value)?;
            let mut args = vec![text("WAITLIST.CONFIRM"), key, said.id.into(), said.by.into()];
            args.extend(said.refusal.into_iter().flat_map(|reason| [text("REJECT"), reason.into()]));
            (args, said.fields)
        }
        PendingVerb::Cancel => return Some(vec![text("WAITLIST.CANCEL"), key, command.value.into()]),
        PendingVerb::End => return None,
    };
    for (number, item) in items(fields).enumerate() {
        args.extend((number % 2 == 0).then(|| text("FIELD")));
        args.push(item.into());
    }
    Some(args)
}
