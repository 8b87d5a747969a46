//! The tables `transitions` and `transition_gaps` of a `redb` file. Each value is a JSON object with the columns of the
//! PostgreSQL table of that name. The first transition creates them.

use std::borrow::Cow;
use std::path::Path;

use quorate_engine::sink::Guard;
use redb::{
    ReadOnlyDatabase, ReadableDatabase as _, ReadableTable as _, TableDefinition, TableError, TableHandle as _,
    WriteTransaction,
};
use serde_json::json;

/// History, group, and then epoch and entry, or the first and last entry of a gap.
type Audit = TableDefinition<'static, (u64, u32, u64, u64), &'static str>;

const TRANSITIONS: Audit = TableDefinition::new("transitions");
const GAPS: Audit = TableDefinition::new("transition_gaps");

/// Writes the transitions and gaps of a batch that was accepted.
pub(super) fn write(transaction: &WriteTransaction, history: u64, guard: &Guard) -> Result<(), redb::Error> {
    let is_needed = guard.transitions().next().is_some() || guard.gaps().any(|gap| gap.has_transitions);
    let exists = || transaction.list_tables().map(|mut tables| tables.any(|table| table.name() == GAPS.name()));
    if !is_needed && (guard.gaps().next().is_none() || !exists()?) {
        return Ok(());
    }
    let (mut transitions, mut gaps) = (transaction.open_table(TRANSITIONS)?, transaction.open_table(GAPS)?);
    for it in guard.transitions() {
        let (group, epoch, entry) = (it.group.0, it.entry.epoch.0, it.entry.index.0);
        let row = json!({
            "machine": as_text(&it.machine), "from_state": as_text(&it.from), "to_state": as_text(&it.to),
            "trigger": as_text(&it.trigger), "action": it.action.as_deref().map(as_text),
            "input": it.input.as_ref().and_then(|input| input.parse::<f64>().ok()), "at_ns": it.at_ns,
            "history": history.cast_signed(), "grp": group, "epoch": epoch, "entry": entry,
        });
        transitions.insert((history, group, epoch, entry), &*row.to_string())?;
    }
    for gap in guard.gaps() {
        let (group, first, last) = (gap.group.0, gap.first.0, gap.last.0);
        let row = json!({
            "history": history.cast_signed(), "grp": group, "first_entry": first, "last_entry": last,
            "has_transitions": gap.has_transitions,
        });
        // Two successors report a gap of their source, each by its own machines.
        if gap.has_transitions || gaps.get((history, group, first, last))?.is_none() {
            gaps.insert((history, group, first, last), &*row.to_string())?;
        }
    }
    Ok(())
}

/// Passes each transition of a file that no node has open to `visit`, and then each gap.
///
/// # Errors
/// The file cannot be read, or `visit` fails.
pub fn read_audit(path: &Path, mut visit: impl FnMut(&str) -> std::io::Result<()>) -> Result<(), redb::Error> {
    visit_rows(path, &mut visit)
}

fn visit_rows(path: &Path, visit: &mut dyn FnMut(&str) -> std::io::Result<()>) -> Result<(), redb::Error> {
    let file = ReadOnlyDatabase::open(path)?;
    let transaction = file.begin_read()?;
    for table in [TRANSITIONS, GAPS] {
        let table = match transaction.open_table(table) {
            Err(TableError::TableDoesNotExist(_)) => continue,
            table => table?,
        };
        for row in table.iter()? {
            visit(row?.1.value())?;
        }
    }
    Ok(())
}

fn as_text(name: &[u8]) -> Cow<'_, str> {
    str::from_utf8(name).map_or_else(|_| name.escape_ascii().to_string().into(), Cow::Borrowed)
}
