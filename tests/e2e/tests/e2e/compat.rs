//! Product code does not call the wrappers in `compat.rs`, which keep released Rust items working.
//!
//! The compiler resolves the names: under clippy every `compat` module is deprecated, and `make check` fails on a warning. These tests
//! make sure that no module escapes that rule and that no product code silences it.

use std::path::Path;

use crate::layout::{code, sources};

const MARK: &str = "#[cfg_attr(clippy, deprecated";

fn is_test_or_compat(path: &Path) -> bool {
    let names = path.iter().map(|name| name.to_str().unwrap().trim_end_matches(".rs"));
    names.into_iter().any(|name| ["tests", "examples", "compat"].contains(&name) || name.ends_with("_tests"))
}

/// Lines of code, without comments and empty lines.
fn lines(text: &str) -> Vec<&str> {
    text.lines().map(|line| code(line).trim()).filter(|line| !line.is_empty()).collect()
}

/// The lines before the unit tests.
fn product_lines(text: &str) -> Vec<&str> {
    lines(text).into_iter().take_while(|line| *line != "mod tests {").collect()
}

fn unmarked_modules(text: &str) -> usize {
    let lines = lines(text);
    let is_marked =
        |at: usize| lines[..at].iter().rev().take_while(|line| line.starts_with("#[")).any(|line| line.starts_with(MARK));
    (0..lines.len()).filter(|&at| lines[at].ends_with("mod compat;") && !is_marked(at)).count()
}

/// The lines after an `allow(deprecated)` that covers more than a re-export or tests.
fn silenced(text: &str) -> Vec<&str> {
    let lines = lines(text);
    let allows = |line: &str| line.contains("deprecated") && ["allow(", "expect("].iter().any(|level| line.contains(level));
    let covered = |at: usize| lines[at + 1..].iter().copied().find(|line| !line.starts_with("#[")).unwrap_or_default();
    let is_exempt = |at: usize| {
        let is_re_export_or_test = covered(at).starts_with("pub use ") || covered(at).starts_with("mod tests");
        lines[at].contains("cfg_attr(test,") || lines[at].starts_with("#[") && is_re_export_or_test
    };
    (0..product_lines(text).len()).filter(|&at| allows(lines[at]) && !is_exempt(at)).map(covered).collect()
}

#[test]
fn every_compat_module_is_deprecated_under_clippy() {
    assert_eq!(unmarked_modules("mod batch;\npub mod compat;"), 1);
    assert_eq!(unmarked_modules(&format!("{MARK})]\nmod compat;")), 0);
    let product = sources().into_iter().filter(|(path, _)| !is_test_or_compat(path));
    let declaring: Vec<_> = product.filter(|(_, text)| text.contains("mod compat;")).collect();
    assert!(!declaring.is_empty(), "no compat module was found");
    let wrong: Vec<_> = declaring.iter().filter(|(_, text)| unmarked_modules(text) > 0).map(|(path, _)| path).collect();
    assert!(wrong.is_empty(), "`mod compat` needs `{MARK} = ..)]`: {wrong:#?}");
}

#[test]
fn product_code_allows_deprecated_items_only_to_re_export_them() {
    assert_eq!(silenced("#[allow(deprecated)]\nfn run() {}"), ["fn run() {}"]);
    assert_eq!(silenced("#![allow(dead_code, deprecated)]\npub use a::b;"), ["pub use a::b;"]);
    assert!(silenced("#![cfg_attr(test, allow(deprecated))]\n#[allow(deprecated)]\npub use compat::run;").is_empty());
    let mut wrong = Vec::new();
    for (path, text) in sources().into_iter().filter(|(path, _)| !is_test_or_compat(path)) {
        wrong.extend(silenced(&text).into_iter().map(|line| format!("{}: {line}", path.display())));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// `Engine::step` names these types, so they cannot be deprecated. Only the engines, which must implement that method, import them.
#[test]
fn only_engines_import_the_released_step_types() {
    let imports = |text: &str| {
        let text = product_lines(text).concat();
        let mut imports = text.split(';').filter_map(|statement| Some(statement.split_once("engine::")?.1));
        imports.any(|names| names.split(['{', ',', ' ', '}']).any(|name| ["Row", "Step", "Sampled"].contains(&name)))
    };
    let found = sources().into_iter().filter(|(path, text)| !is_test_or_compat(path) && imports(text));
    let mut found: Vec<_> = found.map(|(path, _)| path).collect();
    found.sort();
    assert_eq!(found, ["crates/model/src/checksum.rs", "crates/model/src/engine.rs"].map(Path::new));
}
