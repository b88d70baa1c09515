//! A batch's output file. A later run keeps its answers, and removes its errors and a row that was cut off.

use std::collections::HashMap;
use std::fs::{self, File, TryLockError};
use std::io::{BufRead, BufReader, BufWriter, Seek, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use millrace_api::batch::{Request, Row};
use millrace_files::{escape, overwrite};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::exit::Exit;

/// What every row begins with.
const ROW_START: &[u8] = br#"{"id":"batch_req_"#;

/// What a later run reads of a row.
#[derive(Deserialize)]
struct Written {
    id: String,
    custom_id: Value,
    error: Option<IgnoredAny>,
}

pub(super) struct Output {
    path: PathBuf,
    file: File,
    /// The id of each earlier answer, by its `custom_id` as JSON.
    answered: HashMap<String, String>,
}

impl Output {
    /// Changes nothing in a file that is not the output of a batch. A pipe or terminal is only written.
    pub fn open(path: &Path, input: &Path) -> Result<Self> {
        overwrite::check(path, &[input]).map_err(|error| Exit::Usage.error(error))?;

        let is_file = path.is_file() || !path.exists();
        let file = crate::private::options()
            .read(is_file)
            .append(true)
            .create(true)
            .open(path)
            .with_context(|| path.display().to_string())?;
        let mut output = Self { path: path.into(), file, answered: HashMap::new() };
        if is_file {
            output.resume().with_context(|| path.display().to_string())?;
        }
        Ok(output)
    }

    pub(crate) fn has_answer(&self, request: &Request) -> Result<bool> {
        let Some(id) = self.answered.get(&request.custom_id.to_string()) else { return Ok(false) };
        if *id != request.id {
            let Request { line, custom_id, .. } = request;
            let message = format!("line {line}: {} answers another request with the custom_id {custom_id}", self.path.display());
            return Err(Exit::Conflict.hinted(message, "name another output file, or delete that row"));
        }
        Ok(true)
    }

    pub fn append(&mut self, row: &Row) -> Result<()> {
        let mut line = escape::json(&serde_json::to_string(row)?).into_bytes();
        assert!(line.starts_with(ROW_START), "a row that is cut off can be recognised");
        line.push(b'\n');
        self.file.write_all(&line).with_context(|| format!("writing {}", self.path.display()))
    }

    pub fn sync(&self) -> Result<()> {
        if self.file.metadata()?.is_file() {
            self.file.sync_all().with_context(|| format!("writing {}", self.path.display()))?;
        }
        Ok(())
    }

    fn resume(&mut self) -> Result<()> {
        lock(&self.file)?;
        let size = self.file.metadata()?.len();
        let mut kept = Vec::new();
        let mut read_bytes = 0;
        for line in BufReader::new(&self.file).split(b'\n') {
            let line = line?;
            read_bytes += line.len() as u64 + 1;
            // After a power loss, the end of a file can be zeros.
            let is_cut_off = read_bytes > size && line.iter().zip(ROW_START).all(|(byte, start)| byte == start || *byte == 0);
            let answer = match serde_json::from_slice::<Written>(&line) {
                Ok(row) if row.id.starts_with("batch_req_") => Some(row).filter(|row| row.error.is_none()),
                _ if is_cut_off || line.trim_ascii().is_empty() => None,
                _ => bail!("line {} is not a row of `millctl run-batch`; name another output file", kept.len() + 1),
            };
            kept.push(answer.is_some());
            if let Some(row) = answer {
                self.answered.insert(row.custom_id.to_string(), row.id);
            }
        }

        if read_bytes > size || kept.contains(&false) {
            self.rewrite(&kept)?;
        }
        if !self.answered.is_empty() {
            eprintln!("resuming: {} has {} answers", self.path.display(), self.answered.len());
        }
        Ok(())
    }

    /// Atomically replaces the file by its lines that are `kept`.
    fn rewrite(&mut self, kept: &[bool]) -> Result<()> {
        let path = self.path.canonicalize()?;
        let temporary = path.with_added_extension("resuming");
        let file = crate::private::create(&temporary)?;
        file.set_permissions(self.file.metadata()?.permissions())?;
        lock(&file)?;

        self.file.rewind()?;
        let mut writer = BufWriter::new(file);
        for (line, _) in BufReader::new(&self.file).split(b'\n').zip(kept).filter(|(_, is_kept)| **is_kept) {
            writer.write_all(&line?)?;
            writer.write_all(b"\n")?;
        }

        let file = writer.into_inner()?;
        file.sync_all()?;
        fs::rename(temporary, path)?;
        self.file = file;
        Ok(())
    }
}

/// A file system without locks is used all the same.
fn lock(file: &File) -> Result<()> {
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => Err(Exit::Conflict.error("another `millctl run-batch` writes this file")),
        _ => Ok(()),
    }
}
