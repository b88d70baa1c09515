//! Adds records to the history's file, and keeps it within its limits.

use std::collections::HashMap;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use millrace_admin::requests::Gap;
use rusqlite::{Connection, ErrorCode, OptionalExtension, params};
use tracing::warn;

use super::Entry;
use super::details::Details;

/// The `user_version` that `schema.sql` sets.
pub(super) const FORMAT: u32 = 1;
/// The history leaves this much of its file system to the Raft log, or a twentieth if that is less.
const RESERVE_BYTES: u64 = 512 << 20;
/// Deletions in one write, beyond twice its new records. A lowered limit is thus reached without a long pause.
const DELETIONS_MAX: u64 = 20_000;
const CACHED_NAMES_MAX: usize = 4096;
const GAPS_MAX: u32 = 1024;

const INSERT: &str = "INSERT OR IGNORE INTO records VALUES
    (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)";

#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub bytes_max: u64,
    pub ttl: Duration,
}

pub(super) struct Database {
    file: PathBuf,
    connection: Connection,
    limits: Limits,
    /// Rows of `names`. They may be of a transaction that has failed, so the database is opened anew after any error.
    names: HashMap<String, u32>,
}

impl Database {
    /// Creates the file if there is none. A damaged one is set aside, and the history before `now_us` becomes a gap.
    pub fn open(file: &Path, limits: Limits, now_us: u64) -> Result<Self> {
        let connection = match connect(file) {
            Err(error) if is_damage(&error) => {
                set_aside(file)?;
                connect(file)?
            }
            connected => connected?,
        };
        let is_new: bool = connection.query_row("SELECT NOT EXISTS (SELECT 1 FROM names)", [], |row| row.get(0))?;
        let database = Self { file: file.to_owned(), connection, limits, names: HashMap::new() };

        if is_new && file.with_extension("damaged").exists() {
            let since_ms = (now_us / 1000).saturating_sub(limits.ttl.as_millis() as u64);
            database.add_gap(&Gap { since_ms, until_ms: now_us / 1000, cause: "the file was damaged".into(), ..Gap::default() })?;
        }
        Ok(database)
    }

    /// Adds records and a gap, and deletes what is over the limits, all in one transaction.
    pub fn write(&mut self, entries: impl Iterator<Item = Entry>, gap: Option<&Gap>, now_us: u64) -> Result<()> {
        let space = rustix::fs::statvfs(&self.file)?;
        let reserve_bytes = RESERVE_BYTES.min(space.f_blocks * space.f_frsize / 20);
        ensure!(space.f_bavail * space.f_frsize >= reserve_bytes, "the disk is nearly full, and the rest is left to the Raft log");
        if self.names.len() > CACHED_NAMES_MAX {
            self.names.clear();
        }

        self.connection.execute_batch("BEGIN IMMEDIATE")?;
        let mut added = 0;
        for entry in entries {
            self.insert(&entry)?;
            added += 1;
        }
        if let Some(gap) = gap {
            self.add_gap(gap)?;
        }

        let deletions_max = DELETIONS_MAX + 2 * added;
        self.delete_old(now_us, deletions_max)?;
        self.fit_size(deletions_max)?;
        Ok(self.connection.execute_batch("COMMIT")?)
    }

    fn insert(&mut self, Entry { at_us, owner, has_failed, is_troubled, record }: &Entry) -> Result<()> {
        let (id_prefix, digits) = record.id.split_at(record.id.len().saturating_sub(32));
        let id = u128::from_str_radix(digits, 16)?.to_be_bytes();
        let trace_id = Some(u128::from_str_radix(&record.trace_id, 16)?.to_be_bytes()).filter(|trace_id| *trace_id != id);
        let tenant = self.tenant(&record.tenant, owner.map(|owner| owner.0.cast_signed()))?;
        let details = postcard::to_vec(&Details::of(record, &mut |name| self.name(name))?)?;

        let (id_prefix, outcome) = (self.name(id_prefix)?, self.name(&record.outcome)?);
        let mut optional = |name: &Option<String>| name.as_deref().map(|name| self.name(name)).transpose();
        let (model, adapter) = (optional(&record.model)?, optional(&record.adapter)?);
        let (prefill, decode) = (optional(&record.prefill)?, optional(&record.decode)?);
        let (bottleneck, miss_cause) = (optional(&record.bottleneck)?, optional(&record.miss_cause)?);
        let gateway_wait_us: u64 = record.waits.iter().map(|wait| wait.duration_us).sum();

        self.connection.prepare_cached(INSERT)?.execute(params![
            at_us,
            id_prefix,
            id,
            trace_id,
            record.client_request_id,
            tenant,
            model,
            adapter,
            outcome,
            has_failed,
            is_troubled,
            record.met_slo,
            bottleneck,
            prefill,
            decode,
            miss_cause,
            record.prompt_tokens,
            record.cached_tokens,
            record.output_tokens,
            record.kv_bytes,
            record.retries,
            gateway_wait_us,
            record.ttft_us,
            record.itl_us,
            record.total_us,
            record.refusal,
            details,
        ])?;
        Ok(())
    }

    fn name(&mut self, name: &str) -> Result<u32> {
        if let Some(id) = self.names.get(name) {
            return Ok(*id);
        }
        let sql = "INSERT INTO names (name) VALUES (?) ON CONFLICT DO UPDATE SET name = name RETURNING id";
        let id = self.connection.prepare_cached(sql)?.query_row([name], |row| row.get(0))?;
        self.names.insert(name.to_owned(), id);
        Ok(id)
    }

    fn tenant(&self, name: &str, owner: Option<i64>) -> Result<i64> {
        let mut select = self.connection.prepare_cached("SELECT id FROM tenants WHERE name = ? AND owner IS ?")?;
        if let Some(id) = select.query_row(params![name, owner], |row| row.get(0)).optional()? {
            return Ok(id);
        }
        self.connection.execute("INSERT INTO tenants (name, owner) VALUES (?, ?)", params![name, owner])?;
        Ok(self.connection.last_insert_rowid())
    }

    fn add_gap(&self, gap: &Gap) -> Result<()> {
        let values = params![gap.since_ms, gap.until_ms, gap.records, gap.cause];
        self.connection.execute("INSERT INTO gaps VALUES (?, ?, ?, ?)", values)?;
        self.connection.execute("DELETE FROM gaps WHERE rowid <= last_insert_rowid() - ?", [GAPS_MAX])?;
        Ok(())
    }

    fn delete_old(&self, now_us: u64, deletions_max: u64) -> Result<()> {
        let oldest_us = now_us.saturating_sub(self.limits.ttl.as_micros() as u64);
        let sql = "DELETE FROM records WHERE at_us IN (SELECT at_us FROM records WHERE at_us < ? LIMIT ?)";
        self.connection.prepare_cached(sql)?.execute([oldest_us, deletions_max])?;
        self.connection.prepare_cached("DELETE FROM gaps WHERE until_ms < ?")?.execute([oldest_us / 1000])?;
        Ok(())
    }

    /// Deletes the oldest records of the tenant that has the most, so that a flood pushes out only its own.
    fn fit_size(&self, deletions_max: u64) -> Result<()> {
        const OLDEST_OF_LARGEST: &str = "DELETE FROM records WHERE at_us IN (SELECT at_us FROM records
            WHERE tenant = (SELECT id FROM tenants ORDER BY bytes DESC LIMIT 1) ORDER BY at_us LIMIT ?)";
        let pragma = |name: &str| self.connection.pragma_query_value(None, name, |row| row.get::<_, u64>(0));
        let pages_max = self.limits.bytes_max / pragma("page_size")?;
        let step = (pages_max / 16).clamp(16, 256);

        let mut deleted = 0;
        while deleted < deletions_max && pragma("page_count")? - pragma("freelist_count")? > pages_max {
            match self.connection.prepare_cached(OLDEST_OF_LARGEST)?.execute([step])? {
                0 => break,
                count => deleted += count as u64,
            }
        }

        let excess_pages = pragma("page_count")?.saturating_sub(pages_max);
        if excess_pages > 0 {
            self.connection.pragma(None, "incremental_vacuum", excess_pages, |_| Ok(()))?;
        }
        Ok(())
    }
}

/// Whether SQLite cannot read its own file.
pub(super) fn is_damage(error: &anyhow::Error) -> bool {
    let code = error.downcast_ref::<rusqlite::Error>().and_then(rusqlite::Error::sqlite_error_code);
    matches!(code, Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase))
}

/// Keeps a damaged file for `sqlite3 .recover`, in place of any earlier one.
pub(super) fn set_aside(file: &Path) -> Result<()> {
    let kept = file.with_extension("damaged");
    warn!(file = %file.display(), kept = %kept.display(), "the request history is damaged, and begins anew");
    for ending in ["sqlite-wal", "sqlite-shm"] {
        let _ = std::fs::remove_file(file.with_extension(ending));
    }
    Ok(std::fs::rename(file, kept)?)
}

/// The format of an open file, which is 0 before it has tables.
pub(super) fn format_of(connection: &Connection) -> Result<u32> {
    let format = connection.pragma_query_value(None, "user_version", |row| row.get(0))?;
    ensure!(format <= FORMAT, "a later release wrote the history, in format {format}");
    Ok(format)
}

fn connect(file: &Path) -> Result<Connection> {
    // SQLite gives its other files the mode of this one. Closing a file would drop this process's locks on it, so only a new one is opened.
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(file.parent().context("the file is in a directory")?)?;
    if !file.exists() {
        std::fs::File::options().write(true).create_new(true).mode(0o600).open(file)?;
    }

    let connection = Connection::open(file)?;
    let is_empty = format_of(&connection)? == 0;
    connection.execute_batch(
        "PRAGMA auto_vacuum = INCREMENTAL; PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL;
         PRAGMA journal_size_limit = 8388608; PRAGMA temp_store = MEMORY",
    )?;
    if is_empty {
        connection.execute_batch(&format!("BEGIN; {} COMMIT", include_str!("schema.sql")))?;
    }
    Ok(connection)
}
