//! Which GGUF files of a repository a quantization such as `Q4_K_M` names. A model is one file, or several whose names end in
//! `-00001-of-00003.gguf` and so on.

use std::path::{Path, PathBuf};

use super::{HubError, HubErrorKind, Result, is_plain};

const FIRST_PART: &str = "-00001-of-";
/// Repositories keep split models in a directory for each quantization.
const DEPTH_MAX: usize = 3;

/// The GGUF models among a repository's files, each by the name of its first file.
pub(super) struct GgufModels(Vec<String>);

impl GgufModels {
    /// Leaves out vision projectors, and names that are not safe in a path.
    pub(super) fn among<'a>(names: impl Iterator<Item = &'a str>) -> Self {
        let is_model = |name: &&str| {
            let is_first = split(name).is_none_or(|(_, part, _)| part == 1);
            name.ends_with(".gguf") && is_first && name.split('/').all(is_plain) && !name.to_ascii_lowercase().contains("mmproj")
        };
        let mut names: Vec<String> = names.filter(is_model).map(str::to_owned).collect();
        names.sort();
        Self(names)
    }

    /// Those of which `dir` has all files.
    pub(super) fn in_directory(dir: &Path) -> Self {
        let mut models = Self::among(files_below(dir).iter().filter_map(|path| path.strip_prefix(dir).ok()?.to_str()));
        models.0.retain(|first| parts(first).iter().all(|part| dir.join(part).exists()));
        models
    }

    pub(super) fn names(&self) -> &[String] {
        &self.0
    }

    /// Of `x-Q4_K_M.gguf` and `x-UD-Q4_K_M.gguf`, `Q4_K_M` names the first.
    pub(super) fn select(&self, quantization: &str) -> Result<&str> {
        let mut found: Vec<(&str, &str)> =
            self.0.iter().filter_map(|name| Some((before_quantization(name, quantization)?, name.as_str()))).collect();
        found.sort_by_key(|(prefix, _)| prefix.len());
        let is_variant = |plain: &str, other: &str| other.len() > plain.len() && other.starts_with(plain);
        let message = match found.as_slice() {
            [(plain, name), others @ ..] if others.iter().all(|(other, _)| is_variant(plain, other)) => return Ok(name),
            [] if self.0.is_empty() => "the repository has no GGUF file".into(),
            [] => format!("the repository has no GGUF file for {quantization}; it has {}", self.labels()),
            all => {
                let stems: Vec<&str> = all.iter().map(|(_, name)| stem(name)).collect();
                format!("{quantization} names several GGUF files; give one of {} after the colon", stems.join(", "))
            }
        };
        Err(HubError::new(HubErrorKind::NotFound, message))
    }

    /// The shortest quantization that selects `name`.
    pub(super) fn label<'a>(&self, name: &'a str) -> &'a str {
        let stem = stem(name);
        let mut endings = stem.rmatch_indices(['-', '.']).map(|(at, _)| &stem[at + 1..]);
        endings.find(|ending| self.select(ending).is_ok_and(|found| found == name)).unwrap_or(stem)
    }

    pub(super) fn labels(&self) -> String {
        self.0.iter().map(|name| self.label(name)).collect::<Vec<_>>().join(", ")
    }
}

/// All files of the model that begins with `first`.
pub(super) fn parts(first: &str) -> Vec<String> {
    match split(first) {
        Some((whole, _, count)) => (1..=count.max(1)).map(|part| format!("{whole}-{part:05}-of-{count:05}.gguf")).collect(),
        None => vec![first.into()],
    }
}

/// What precedes `quantization` in the name of a model that has it, in any case.
pub(super) fn before_quantization<'a>(name: &'a str, quantization: &str) -> Option<&'a str> {
    let (whole, wanted) = (stem(name), stem(quantization));
    let (prefix, ending) = whole.split_at_checked(whole.len().checked_sub(wanted.len())?)?;
    (ending.eq_ignore_ascii_case(wanted) && (prefix.is_empty() || prefix.ends_with(['-', '.', '_']))).then_some(prefix)
}

/// Files and links, but none in a linked directory.
pub(super) fn files_below(dir: &Path) -> Vec<PathBuf> {
    let (mut files, mut open) = (Vec::new(), vec![(dir.to_owned(), 1)]);
    while let Some((dir, depth)) = open.pop() {
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            match entry.file_type() {
                Ok(kind) if kind.is_dir() => open.extend((depth < DEPTH_MAX).then(|| (entry.path(), depth + 1))),
                _ => files.push(entry.path()),
            }
        }
    }
    files
}

/// Without the directory, the part's number and the ending.
pub(super) fn stem(name: &str) -> &str {
    let name = split(name).map_or_else(|| name.strip_suffix(".gguf").unwrap_or(name), |(whole, ..)| whole);
    name.rsplit('/').next().unwrap_or(name)
}

/// The name before the numbers, the part, and the count of parts.
fn split(name: &str) -> Option<(&str, u32, u32)> {
    let name = name.strip_suffix(".gguf")?;
    let (whole, numbers) = name.split_at_checked(name.len().checked_sub(FIRST_PART.len() + 5)?)?;
    let (part, count) = numbers.strip_prefix('-')?.split_once("-of-")?;
    Some((whole, part.parse().ok()?, count.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quantization_selects_one_model_or_lists_the_choices() {
        let names = "README.md m-Q4_K.gguf m-Q4_K_M.gguf m-UD-Q4_K_M.gguf m-BF16.gguf mmproj-F16.gguf m.f16.gguf a-Q2.gguf b-Q2.gguf \
                     Q8_0/m-Q8_0-00001-of-00002.gguf Q8_0/m-Q8_0-00002-of-00002.gguf ../m-Q5.gguf";
        let models = GgufModels::among(names.split_whitespace());
        let select = |quantization| models.select(quantization).map_or_else(|error| error.to_string(), str::to_owned);
        assert_eq!(["q4_k", "Q4_K_M", "UD-Q4_K_M"].map(select), ["m-Q4_K.gguf", "m-Q4_K_M.gguf", "m-UD-Q4_K_M.gguf"]);
        assert_eq!(["F16", "a-Q2.gguf"].map(select), ["m.f16.gguf", "a-Q2.gguf"]);
        assert_eq!(parts(&select("Q8_0")), ["Q8_0/m-Q8_0-00001-of-00002.gguf", "Q8_0/m-Q8_0-00002-of-00002.gguf"]);
        assert!(select("Q2").contains("several GGUF files; give one of a-Q2, b-Q2"));
        assert!(select("Q5").ends_with("it has Q8_0, a-Q2, b-Q2, BF16, Q4_K, Q4_K_M, UD-Q4_K_M, f16"), "{}", select("Q5"));
    }
}
