//! Keeps ingest from reading a broker's feed again from its start, because its templates or its user have changed.
//!
//! A feed's position belongs to a reader's name and to its user, and the default name derives from the templates. So each run also
//! leaves [marks](super::marks) that all users see, under the feed's name alone. Clusters store their names, so those must never change.

use super::Setup;
use super::marks::Mark;
use super::settings::{FeedKind, default_name, default_number};

/// What a reader has found of earlier runs.
#[derive(Clone, Copy)]
pub(super) enum Past {
    /// It has a position.
    Resumed,
    New,
    /// It has none, but another default name has. Earlier releases leave no other sign of that.
    Renamed(u32),
}

impl Past {
    pub(super) fn of(has_position: bool) -> Self {
        if has_position { Self::Resumed } else { Self::New }
    }
}

/// Records that `reader` reads `feed`. Fails if it would repeat what another has applied, unless its `--source` asks for that.
pub(super) fn register(setup: &mut Setup<'_>, feed: &str, reader: &str, past: Past) -> Result<(), String> {
    let (repeats, default) = (setup.plan.is_changed_by_repeats(), default_number(reader));
    let (marks, owner) = (&mut setup.marks, format!("readers\n{feed}\n{reader}"));
    let (own_runs, all_runs) = (Mark::new(&owner, "runs"), Mark::shared(&owner, "runs"));
    let (own_count, count) = (marks.read(&own_runs)?, marks.read(&all_runs)?);
    if repeats && own_count < count {
        return Err(format!(
            "another user has read this feed as `{reader}`, and its position belongs to that user; log in as that user, or \
             choose a new --source to apply the feed from its start"
        ));
    }
    let owner = format!("readers\n{feed}");
    let (latest_mark, named_mark) = (Mark::shared(&owner, "default"), Mark::shared(&owner, "named"));
    // A count of changes above the number of the latest default name.
    let latest = marks.read(&latest_mark)?.map(|latest| (latest >> u32::BITS, low_half(latest)));
    if setup.plan.source.is_none() && count.is_none() && !matches!(past, Past::Resumed) {
        let renamed = if let Past::Renamed(number) = past { Some(number) } else { None };
        // A new MQTT session would also miss what the old one has queued.
        if let Some(other) = latest.map(|(_, number)| number).or(renamed)
            && (repeats || setup.plan.kind == FeedKind::Mqtt)
        {
            return Err(format!(
                "this feed was read with other templates, and the default --source changes with them; pass --source {} to \
                 continue where that run stopped, or a new --source to begin a second reader",
                default_name(other)
            ));
        } else if repeats && marks.has_reached(&named_mark, 0)? {
            let why =
                "this feed was read under a --source; pass that one to continue, or a new one to begin a second reader";
            return Err(why.to_owned());
        }
    }
    let count = own_count.max(count).map_or(0, |count| count.saturating_add(1));
    marks.raise(&own_runs, count)?;
    marks.raise(&all_runs, count)?;
    match (default, latest) {
        (None, _) => marks.raise(&named_mark, 0).map(drop),
        (Some(number), Some((_, latest))) if number == latest => Ok(()),
        (Some(number), _) => {
            let changes = latest.map_or(0, |(changes, _)| changes + 1);
            marks.raise(&latest_mark, changes << u32::BITS | u64::from(number)).map(drop)
        }
    }
}

fn low_half(number: u64) -> u32 {
    u32::try_from(number % (1 << u32::BITS)).expect("it is a remainder")
}
