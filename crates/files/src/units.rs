//! Quantities as people read them.

/// A time that is given in milliseconds, such as `0.42 ms`, `8.3 ms`, `310 ms`, `57.7 s` or `12.5 min`. It is `–` if not finite.
#[must_use]
pub fn duration(ms: f64) -> String {
    match ms.abs() {
        0.0 => "0 ms".to_owned(),
        ..0.995 => format!("{ms:.2} ms"),
        ..9.95 => format!("{ms:.1} ms"),
        ..999.5 => format!("{ms:.0} ms"),
        ..599_950.0 => format!("{:.1} s", ms / 1e3),
        ..f64::INFINITY => format!("{:.1} min", ms / 60e3),
        _ => "–".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_has_the_unit_of_its_rounded_value() {
        let shown = [0.0, 0.42, 8.31, 9.96, 310.2, 999.6, 57_731.0, 750_000.0, f64::NAN, f64::INFINITY].map(duration);
        assert_eq!(shown, ["0 ms", "0.42 ms", "8.3 ms", "10 ms", "310 ms", "1.0 s", "57.7 s", "12.5 min", "–", "–"]);
    }
}
