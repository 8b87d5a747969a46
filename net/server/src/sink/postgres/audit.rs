//! `quorate.transitions` and `quorate.transition_gaps`. The first transition creates them, so a cluster without state machines
//! keeps its schema.

use std::borrow::Cow;

use quorate_engine::sink::{Gap, Guard, Transition};
use tokio_postgres::types::{ToSql, Type};

use super::{Error, Session, column, schema, signed, text};

const EXISTS: &str =
    concat!("SELECT ", schema::has_table!("transitions"), " AND ", schema::has_table!("transition_gaps"));
const CREATE: &str = "CREATE TABLE IF NOT EXISTS quorate.transitions (
        machine    text COLLATE \"C\" NOT NULL,
        from_state text   NOT NULL,
        to_state   text   NOT NULL,
        trigger    text   NOT NULL,
        action     text,
        input      double precision,
        at_ns      bigint NOT NULL,
        history    bigint NOT NULL,
        grp        bigint NOT NULL,
        epoch      bigint NOT NULL,
        entry      bigint NOT NULL,
        PRIMARY KEY (history, grp, epoch, entry)
    );
    CREATE TABLE IF NOT EXISTS quorate.transition_gaps (
        history         bigint  NOT NULL,
        grp             bigint  NOT NULL,
        first_entry     bigint  NOT NULL,
        last_entry      bigint  NOT NULL,
        has_transitions boolean NOT NULL,
        noticed_at      timestamptz NOT NULL DEFAULT now(),
        PRIMARY KEY (history, grp, first_entry, last_entry, has_transitions)
    )";
const PUT_TRANSITIONS: &str = "INSERT INTO quorate.transitions
        (machine, from_state, to_state, trigger, action, input, at_ns, grp, epoch, entry, history)
    SELECT *, $11 FROM unnest($1, $2, $3, $4, $5, $6, $7, $8, $9, $10) ON CONFLICT (history, grp, epoch, entry) DO NOTHING";
const PUT_GAPS: &str = "INSERT INTO quorate.transition_gaps (grp, first_entry, last_entry, has_transitions, history)
    SELECT *, $5 FROM unnest($1, $2, $3, $4) ON CONFLICT DO NOTHING";

impl Session {
    /// Writes the transitions and gaps of the batches that were accepted.
    pub(super) async fn put_audit(&self, guards: &[&Guard]) -> Result<(), Error> {
        let transitions: Vec<&Transition> = guards.iter().flat_map(|guard| guard.transitions()).collect();
        let gaps: Vec<&Gap> = guards.iter().flat_map(|guard| guard.gaps()).collect();
        if transitions.is_empty() && gaps.is_empty() {
            return Ok(());
        }
        if !self.client.query_typed_one(EXISTS, &[]).await?.get::<_, bool>(0) {
            if transitions.is_empty() && !gaps.iter().any(|gap| gap.has_transitions) {
                return Ok(());
            }
            self.client.batch_execute(&format!("{}; {CREATE}", schema::LOCK)).await?;
        }
        if !transitions.is_empty() {
            self.put_transitions(&transitions).await?;
        }
        if !gaps.is_empty() {
            let values: [(&(dyn ToSql + Sync), Type); 5] = [
                (&column(&gaps, |gap| i64::from(gap.group.0)), Type::INT8_ARRAY),
                (&column(&gaps, |gap| signed(gap.first.0)), Type::INT8_ARRAY),
                (&column(&gaps, |gap| signed(gap.last.0)), Type::INT8_ARRAY),
                (&column(&gaps, |gap| gap.has_transitions), Type::BOOL_ARRAY),
                (&self.history, Type::INT8),
            ];
            self.client.execute_typed(PUT_GAPS, &values).await?;
        }
        Ok(())
    }

    async fn put_transitions(&self, rows: &[&Transition]) -> Result<u64, Error> {
        let values: [(&(dyn ToSql + Sync), Type); 11] = [
            (&column(rows, |row| as_text(&row.machine)), Type::TEXT_ARRAY),
            (&column(rows, |row| as_text(&row.from)), Type::TEXT_ARRAY),
            (&column(rows, |row| as_text(&row.to)), Type::TEXT_ARRAY),
            (&column(rows, |row| as_text(&row.trigger)), Type::TEXT_ARRAY),
            (&column(rows, |row| row.action.as_deref().map(as_text)), Type::TEXT_ARRAY),
            (&column(rows, |row| row.input.as_ref()?.parse::<f64>().ok()), Type::FLOAT8_ARRAY),
            (&column(rows, |row| row.at_ns), Type::INT8_ARRAY),
            (&column(rows, |row| i64::from(row.group.0)), Type::INT8_ARRAY),
            (&column(rows, |row| signed(row.entry.epoch.0)), Type::INT8_ARRAY),
            (&column(rows, |row| signed(row.entry.index.0)), Type::INT8_ARRAY),
            (&self.history, Type::INT8),
        ];
        Ok(self.client.execute_typed(PUT_TRANSITIONS, &values).await?)
    }
}

/// Escapes a name that a `text` column cannot hold, because refusing it would leave a hole in the audit table.
fn as_text(name: &[u8]) -> Cow<'_, str> {
    text(name).map_or_else(|| name.escape_ascii().to_string().into(), Cow::Borrowed)
}
