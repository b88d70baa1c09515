//! The file with the reports that the log may lack: a length of four bytes before each one's log entry.

use std::fs;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::{Context, Result, bail};
use millrace_cluster::cluster::Entry;
use millrace_cluster::cluster::usage::Report;

pub(super) const FILE: &str = "unreported-usage";

pub(super) fn read(file: &Path) -> Result<Vec<Report>> {
    let bytes = match fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        bytes => bytes?,
    };

    let mut reports = Vec::new();
    let mut rest = bytes.as_slice();
    while !rest.is_empty() {
        let (length, after) = rest.split_first_chunk().context("it is cut")?;
        let (entry, after) = after.split_at_checked(u32::from_le_bytes(*length) as usize).context("it is cut")?;
        let Entry::Usage(report) = Entry::decode(entry)? else { bail!("it has another kind of entry") };
        reports.push(report);
        rest = after;
    }
    Ok(reports)
}

/// Replaces the file whole. No report leaves no file.
pub(super) fn write(file: &Path, reports: &[Report]) -> Result<()> {
    if reports.is_empty() {
        return fs::remove_file(file).or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error.into()) });
    }

    let new = file.with_extension("new");
    let mut out = fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
    for report in reports {
        let entry = Entry::Usage(report.clone()).encode();
        out.write_all(&(entry.len() as u32).to_le_bytes())?;
        out.write_all(&entry)?;
    }
    out.sync_all()?;
    fs::rename(&new, file)?;
    Ok(fs::File::open(file.parent().context("the file is in a directory")?)?.sync_all()?)
}

/// Keeps a file that cannot be read from being overwritten.
pub(super) fn set_aside(file: &Path) {
    let _ = fs::rename(file, file.with_extension("damaged"));
}

#[cfg(test)]
mod tests {
    use millrace_cluster::cluster::usage::{Account, Amounts};

    use super::*;

    #[test]
    fn reports_come_back_whole_or_not_at_all() {
        let scratch = tempfile::tempdir().unwrap();
        let file = scratch.path().join(FILE);
        let rows = vec![(Account { tenant: "acme".into(), ..Account::default() }, Amounts::default())];
        let reports = [Report { rows, ..Report::default() }, Report::default()];
        write(&file, &reports).unwrap();
        assert_eq!(read(&file).unwrap(), reports);

        let bytes = fs::read(&file).unwrap();
        fs::write(&file, &bytes[..bytes.len() - 1]).unwrap();
        assert!(read(&file).is_err());
        write(&file, &[]).unwrap();
        assert!(!file.exists() && read(&file).unwrap().is_empty());
    }
}
