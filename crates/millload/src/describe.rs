//! A plan's workload in words.
//!
//! The text in a plan's header is part of its digest, which pairs the results of different releases. So that text keeps its form, and is
//! translated when it is shown.

/// Stored forms, and their words.
const PHRASES: [(&str, &str); 10] = [
    ("Shape { systems: ", "system prompts "),
    (", system: ", ", system prompt tokens "),
    (", turns: ", ", turns "),
    (", prompt: ", ", input tokens per turn "),
    (", output: ", ", output tokens "),
    (", think_ms: ", ", ms between turns "),
    (", prompt ", ", input tokens "),
    (", own ", ", input tokens "),
    (", output Range", ", output tokens Range"),
    (", output LogNormal", ", output tokens LogNormal"),
];

/// The words for the `workload` of a plan's header.
pub(crate) fn workload(stored: &str) -> String {
    if stored.starts_with("trace ") {
        return trace(stored).unwrap_or_else(|| stored.to_owned());
    }
    if !stored.contains("Range(") && !stored.contains("LogNormal {") {
        return stored.to_owned();
    }
    let text = PHRASES.iter().fold(stored.replacen(", prefix ", ", prefix tokens ", 1), |text, (from, to)| text.replace(from, to));
    let text =
        replace_pairs(&text, ["Range(", ", ", ")"], |low, high| if low == high { low.into() } else { format!("{low} to {high}") });
    let text = replace_pairs(&text, ["LogNormal { median: ", ", sigma: ", " }"], |median, sigma| {
        format!("{} (median; log-normal, sigma {sigma})", median.trim_end_matches(".0"))
    });
    text.trim_end_matches(" }").replacen(", ", ": ", 1)
}

/// A factor such as `1/32` or `2`.
pub(crate) fn factor(scale: f64) -> String {
    let rounded = |value: f64| (value * 1000.0).round() / 1000.0;
    if scale > 0.0 && scale < 1.0 && rounded(1.0 / scale).fract() == 0.0 {
        format!("1/{}", rounded(1.0 / scale))
    } else {
        rounded(scale).to_string()
    }
}

fn trace(stored: &str) -> Option<String> {
    let (name, blocks) = stored.rsplit_once(", ")?;
    let (sent, recorded) = blocks.split_once(" tokens for each block of ")?;
    let scale = sent.parse::<f64>().ok()? / recorded.parse::<f64>().ok()?;
    Some(if sent == recorded { name.to_owned() } else { format!("{name}, prompt lengths scaled by {}", factor(scale)) })
}

/// Replaces each `open` A `between` B `close` by the words for A and B.
fn replace_pairs(text: &str, [open, between, close]: [&str; 3], words: impl Fn(&str, &str) -> String) -> String {
    let mut pieces = text.split(open);
    let first = pieces.next().unwrap_or_default().to_owned();
    let replaced = |piece: &str| {
        let (pair, rest) = piece.split_once(close)?;
        pair.split_once(between).map(|(a, b)| words(a, b) + rest)
    };
    pieces.fold(first, |out, piece| out + &replaced(piece).unwrap_or_else(|| format!("{open}{piece}")))
}

#[cfg(test)]
mod tests {
    use crate::workload::Workload;

    #[test]
    fn every_workload_is_described_in_words() {
        for (arguments, want) in [
            ("random --prompt 512 --output ~30:0.8", "random: input tokens 512, output tokens 30 (median; log-normal, sigma 0.8)"),
            (
                "prefix --groups 3 --zipf 1 --prefix 64..96 --prompt 8 --output 4",
                "prefix: 3 groups, Zipf 1, prefix tokens 64 to 96, input tokens 8, output tokens 4",
            ),
            (
                "agents --turns 3 --prompt 8..9 --output 4 --think-ms ~20:0.5",
                "agents: system prompts 4, system prompt tokens 1024, turns 3, input tokens per turn 8 to 9, output tokens 4, \
                 ms between turns 20 (median; log-normal, sigma 0.5)",
            ),
        ] {
            let plan = format!("{arguments} --requests 2").parse::<Workload>().unwrap().plan().unwrap();
            assert_eq!(super::workload(&plan.header.workload), want);
        }
        assert_eq!(super::workload("trace a, b, 16 tokens for each block of 512"), "trace a, b, prompt lengths scaled by 1/32");
        assert_eq!(super::workload("trace a, 512 tokens for each block of 512"), "trace a");
    }
}
