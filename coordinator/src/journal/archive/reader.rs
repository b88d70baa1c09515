//! One search of the history's file, which runs beside the writer. Rows come newest first.

use std::collections::HashMap;
use std::ops::Range;
use std::path::Path;
use std::time::Instant;

use anyhow::Result;
use data_encoding::HEXLOWER;
use millrace_admin::requests::{Gap, RequestRecord};
use rusqlite::types::Value;
use rusqlite::{Connection, OpenFlags, Row, params, params_from_iter};

use super::database::format_of;
use super::details::Details;
use crate::journal::charts::Point;
use crate::journal::search::{Filter, Id, Overlap, Work};

/// SQLite's steps between two looks at the deadline.
const STEPS_PER_LOOK: i32 = 20_000;
/// The gaps of one answer.
const GAPS_MAX: u32 = 32;

const RECORD_COLUMNS: &str = "at_us, id_prefix, id, trace_id, client_request_id, (SELECT name FROM tenants WHERE tenants.id = tenant),
    model, adapter, outcome, met_slo, bottleneck, prefill, decode, miss_cause, prompt_tokens, cached_tokens, output_tokens, kv_bytes,
    retries, ttft_us, itl_us, total_us, refusal, details";
const POINT_COLUMNS: &str =
    "at_us, ttft_us, itl_us, total_us, prompt_tokens, cached_tokens, output_tokens, kv_bytes, met_slo, failed";

pub(in crate::journal) struct Reader {
    connection: Connection,
}

/// The conditions of a query, and their values in order.
#[derive(Default)]
struct Conditions {
    sql: Vec<String>,
    values: Vec<Value>,
}

/// The rows of `names` that one search has needed.
struct Names<'a> {
    connection: &'a Connection,
    known: HashMap<u32, String>,
}

impl Reader {
    /// `None` if nothing has been written yet. A query that runs past the deadline fails.
    pub(super) fn open(file: &Path, deadline: Instant) -> Result<Option<Self>> {
        if !file.exists() {
            return Ok(None);
        }
        let mut connection = Connection::open_with_flags(file, OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX)?;
        connection.progress_handler(STEPS_PER_LOOK, Some(move || Instant::now() >= deadline))?;
        Ok((format_of(&connection)? > 0).then_some(Self { connection }))
    }

    /// Adds the newest records that pass the filter, each with its key. Only a search by id gets their phases and attempts.
    pub fn records(&self, filter: &Filter, limit: usize, found: &mut Vec<(u64, RequestRecord)>) -> Result<()> {
        let mut names = Names { connection: &self.connection, known: HashMap::new() };
        self.each(RECORD_COLUMNS, &Conditions::of(filter, &self.connection)?, limit, |row| {
            let mut record = record_of(row, &mut names)?;
            if filter.id.is_none() {
                record = RequestRecord { phases: None, attempts: None, cache_miss: None, ..record };
            }
            found.push((row.get(0)?, record));
            Ok(())
        })
    }

    pub fn points(&self, filter: &Filter, mut visit: impl FnMut(Point)) -> Result<()> {
        self.each(POINT_COLUMNS, &Conditions::of(filter, &self.connection)?, usize::MAX, |row| {
            visit(Point {
                at_us: row.get(0)?,
                ttft_us: row.get(1)?,
                itl_us: row.get(2)?,
                total_us: row.get(3)?,
                prompt_tokens: row.get(4)?,
                cached_tokens: row.get(5)?,
                output_tokens: row.get(6)?,
                kv_bytes: row.get(7)?,
                met_slo: row.get(8)?,
                has_failed: row.get(9)?,
                is_open: false,
            });
            Ok(())
        })
    }

    /// Visits the requests that were open in a time, and whose last attempt had nodes.
    pub fn overlapping(&self, overlap: &Overlap, mut visit: impl FnMut(Work)) -> Result<()> {
        const COLUMNS: &str = "at_us, id, (SELECT name FROM tenants WHERE tenants.id = tenant), prefill, decode,
            max(prompt_tokens - cached_tokens, 0), output_tokens";
        let mut conditions = Conditions::default();
        conditions.add_period(&overlap.arrivals_us());
        conditions.add("at_us + total_us >= ? AND prefill IS NOT NULL", [integer(overlap.times_us.start)]);

        let mut names = Names { connection: &self.connection, known: HashMap::new() };
        self.each(COLUMNS, &conditions, usize::MAX, |row| {
            visit(Work {
                at_us: row.get(0)?,
                id: u128::from_be_bytes(row.get(1)?),
                tenant: row.get(2)?,
                prefill: names.text(row.get(3)?)?,
                decode: names.text(row.get(4)?)?,
                uncached_tokens: row.get(5)?,
                output_tokens: row.get(6)?,
            });
            Ok(())
        })
    }

    /// The newest gaps that touch a period, without the gateway's name.
    pub fn gaps(&self, period_us: &Range<u64>) -> Result<Vec<Gap>> {
        let sql = "SELECT * FROM gaps WHERE until_ms > ? AND since_ms < ? ORDER BY until_ms DESC LIMIT ?";
        let gap = |row: &Row| {
            Ok(Gap { since_ms: row.get(0)?, until_ms: row.get(1)?, records: row.get(2)?, cause: row.get(3)?, ..Gap::default() })
        };
        let values = params![period_us.start / 1000, period_us.end / 1000, GAPS_MAX];
        Ok(self.connection.prepare(sql)?.query_map(values, gap)?.collect::<Result<_, _>>()?)
    }

    fn each(&self, columns: &str, conditions: &Conditions, limit: usize, mut visit: impl FnMut(&Row) -> Result<()>) -> Result<()> {
        let limit = i64::try_from(limit).unwrap_or(i64::MAX);
        let sql = format!("SELECT {columns} FROM records WHERE {} ORDER BY at_us DESC LIMIT {limit}", conditions.sql.join(" AND "));
        let mut statement = self.connection.prepare(&sql)?;
        let mut rows = statement.query(params_from_iter(&conditions.values))?;
        while let Some(row) = rows.next()? {
            visit(row)?;
        }
        Ok(())
    }
}

impl Conditions {
    fn of(filter: &Filter, connection: &Connection) -> Result<Self> {
        let mut conditions = Self::default();
        match &filter.id {
            Some(id) => conditions.add_id(id),
            None => conditions.add_period(&filter.period_us),
        }

        if let Some(tenant) = &filter.tenant {
            let mut select = connection.prepare("SELECT id FROM tenants WHERE name = ? AND coalesce(owner = ?, true)")?;
            let owner = tenant.owner.map(|owner| owner.0.cast_signed());
            let ids: Vec<Value> = select.query_map(params![tenant.name, owner], |row| row.get(0))?.collect::<Result<_, _>>()?;

            // The unary plus keeps SQLite from the tenant's index. With several tenants it would sort all their records in memory.
            let column = if filter.id.is_none() && ids.len() == 1 { "tenant" } else { "+tenant" };
            let sql =
                if ids.len() == 1 { format!("{column} = ?") } else { format!("{column} IN ({})", vec!["?"; ids.len()].join(",")) };
            conditions.add(&sql, ids);
        }
        if let Some(model) = &filter.model {
            conditions.add("model = (SELECT id FROM names WHERE name = ?)", [model.clone().into()]);
        }
        if filter.is_troubled {
            conditions.add("troubled", []);
        }
        if filter.slower_than_us > 0 {
            conditions.add("total_us >= ?", [integer(filter.slower_than_us)]);
        }
        Ok(conditions)
    }

    fn add_id(&mut self, id: &Id) {
        let whole = id.number.map(|number| number.to_be_bytes().to_vec());
        let end = id.number.map(|number| number as u32).or(id.short).map(|end| end.to_be_bytes().to_vec());
        let values: [Value; 5] = [end.clone().into(), whole.clone().into(), end.into(), whole.into(), id.client.clone().into()];
        let sql = "at_us IN (
            SELECT at_us FROM records WHERE substr(id, 13) = ? AND coalesce(id = ?, true)
            UNION ALL SELECT at_us FROM records WHERE trace_id IS NOT NULL AND substr(trace_id, 13) = ? AND trace_id = ?
            UNION ALL SELECT at_us FROM records WHERE client_request_id = ?)";
        self.add(sql, values);
    }

    fn add_period(&mut self, period_us: &Range<u64>) {
        self.add("at_us >= ? AND at_us < ?", [integer(period_us.start), integer(period_us.end)]);
    }

    fn add(&mut self, sql: &str, values: impl IntoIterator<Item = Value>) {
        self.sql.push(sql.to_owned());
        self.values.extend(values);
    }
}

impl Names<'_> {
    fn text(&mut self, id: u32) -> Result<String> {
        if let Some(name) = self.known.get(&id) {
            return Ok(name.clone());
        }
        let name: String =
            self.connection.prepare_cached("SELECT name FROM names WHERE id = ?")?.query_row([id], |row| row.get(0))?;
        self.known.insert(id, name.clone());
        Ok(name)
    }

    fn optional(&mut self, id: Option<u32>) -> Result<Option<String>> {
        id.map(|id| self.text(id)).transpose()
    }
}

/// Reads [`RECORD_COLUMNS`].
fn record_of(row: &Row, names: &mut Names) -> Result<RequestRecord> {
    let id: Vec<u8> = row.get(2)?;
    let trace_id: Option<Vec<u8>> = row.get(3)?;
    let mut record = RequestRecord {
        at_ms: row.get::<_, u64>(0)? / 1000,
        id: names.text(row.get(1)?)? + &HEXLOWER.encode(&id),
        trace_id: HEXLOWER.encode(trace_id.as_ref().unwrap_or(&id)),
        client_request_id: row.get(4)?,
        tenant: row.get(5)?,
        model: names.optional(row.get(6)?)?,
        adapter: names.optional(row.get(7)?)?,
        outcome: names.text(row.get(8)?)?,
        met_slo: row.get(9)?,
        bottleneck: names.optional(row.get(10)?)?,
        prefill: names.optional(row.get(11)?)?,
        decode: names.optional(row.get(12)?)?,
        miss_cause: names.optional(row.get(13)?)?,
        prompt_tokens: row.get(14)?,
        cached_tokens: row.get(15)?,
        output_tokens: row.get(16)?,
        kv_bytes: row.get(17)?,
        retries: row.get(18)?,
        ttft_us: row.get(19)?,
        itl_us: row.get(20)?,
        total_us: row.get(21)?,
        refusal: row.get(22)?,
        ..RequestRecord::default()
    };
    let details: Details = postcard::from_bytes(row.get_ref(23)?.as_blob()?)?;
    details.fill(&mut record, &mut |id| names.text(id))?;
    Ok(record)
}

fn integer(number: u64) -> Value {
    Value::Integer(i64::try_from(number).unwrap_or(i64::MAX))
}
