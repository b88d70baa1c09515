//! `millctl docs`: prints a page of the manual. Error messages name pages this way, because an installation has no checkout.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;

use super::exit::Exit;
use super::output::write_out;

/// Where `deploy/dist.py` puts the pages, relative to this program's directory.
const PACKAGED: &str = "../share/doc/docs";
/// The pages of a program that runs from its build directory.
const CHECKOUT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs");
/// The table of contents.
const CONTENTS: &str = "SUMMARY";

#[derive(Args, Clone, Debug)]
#[command(after_help = "Example:\n  millctl docs\n  millctl docs from-vllm | less\n  millctl docs design/routing")]
pub struct DocsArgs {
    /// The page's file, with or without `.md` [default: the table of contents]
    page: Option<String>,
}

pub fn run(args: &DocsArgs) -> Result<()> {
    let program = std::env::current_exe().context("finding this program's own file")?;
    write_out(&read_page(&find_manual(&program)?, args.page.as_deref().unwrap_or(CONTENTS))?).map(drop)
}

fn find_manual(program: &Path) -> Result<PathBuf> {
    let packaged = program.with_file_name(PACKAGED);
    let missing = format!("the manual is not installed: {} is missing", packaged.display());
    [packaged, PathBuf::from(CHECKOUT)].into_iter().find(|dir| dir.is_dir()).ok_or_else(|| Exit::NotFound.error(missing))
}

fn read_page(manual: &Path, page: &str) -> Result<String> {
    let name = page.trim_start_matches("docs/").trim_end_matches(".md");
    let path = manual.join(format!("{name}.md"));
    if !path.is_file() {
        return Err(Exit::NotFound.hinted(format!("the manual has no page {page:?}"), "`millctl docs` lists the pages"));
    }
    std::fs::read_to_string(&path).with_context(|| path.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cli;

    #[test]
    fn a_refused_flag_names_a_page_that_a_checkout_has() {
        let words = ["millctl", "serve", "m", "--cpu-offload-gb", "4"].map(std::ffi::OsString::from).to_vec();
        let error = millrace_options::flags::try_parse_from::<Cli>(words).unwrap_err().to_string();
        let page = error.split_once("`millctl docs ").unwrap().1.split_once('`').unwrap().0;
        let manual = find_manual(Path::new("/nonexistent/bin/millctl")).unwrap();
        assert!(read_page(&manual, page).unwrap().contains("--cpu-offload-gb"));
        assert!(read_page(&manual, CONTENTS).unwrap().contains(&format!("({page}.md)")));
    }

    #[test]
    fn a_page_is_named_with_or_without_its_path_and_an_unknown_one_is_not_found() {
        let manual = Path::new(CHECKOUT);
        assert_eq!(read_page(manual, "docs/design/routing.md").unwrap(), read_page(manual, "design/routing").unwrap());
        assert_eq!(Exit::of(&read_page(manual, "absent").unwrap_err()), Exit::NotFound);
    }
}
