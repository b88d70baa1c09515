//! Numbers as spreadsheets format them. The table chooses between the readings of `1,234`.

/// The finite value of `text` with a decimal point, and with a decimal comma.
pub(crate) fn readings(text: &str) -> [Option<f64>; 2] {
    [parse(text, '.'), parse(text, ',')]
}

fn parse(text: &str, decimal: char) -> Option<f64> {
    let separator = |c: char| c != decimal && matches!(c, ',' | '.' | ' ' | '\'' | '’' | '_' | '\u{a0}' | '\u{2009}' | '\u{202f}');
    let (whole, fraction) = text.split_once(decimal).unwrap_or((text, ""));
    if let Some((first, rest)) = whole.trim_start_matches(['+', '-']).split_once(separator) {
        let digits = |group: &str| group.bytes().all(|byte| byte.is_ascii_digit());
        let leading = (1..=3).contains(&first.len()) && digits(first) && !first.starts_with('0');
        if !leading || !rest.split(separator).all(|group| group.len() == 3 && digits(group)) {
            return None;
        }
    }
    let plain: String = text.chars().filter(|c| !separator(*c)).map(|c| if c == decimal { '.' } else { c }).collect();
    plain.parse().ok().filter(|value: &f64| value.is_finite() && !fraction.contains(separator))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thousands_separators_need_groups_of_three() {
        assert_eq!(readings("1,234"), [Some(1234.0), Some(1.234)]);
        assert_eq!(readings("1.234,5"), [None, Some(1234.5)]);
        assert_eq!(readings("0,125"), [None, Some(0.125)]);
        assert_eq!(readings("1\u{a0}234"), [Some(1234.0); 2]);
        assert_eq!(readings("3.7E2"), [Some(370.0), None]);
        for text in ["", "NaN", "inf", "1e999", "1,2,3", "12 34", "16.11.2023"] {
            assert_eq!(readings(text), [None; 2], "{text}");
        }
    }
}
