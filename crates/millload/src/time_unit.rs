//! The unit of a trace's times.

use std::path::Path;

use millrace_files::warn;

/// Names of a time that state its unit, and the seconds of that unit.
pub(crate) const NAMED: [(&str, f64); 4] = [("timestamp_ms", 1e-3), ("time_ms", 1e-3), ("timestamp_s", 1.0), ("time_s", 1.0)];
/// Unix times from 1998 to 2286, in seconds. No time in one unit is such a time in another.
pub(crate) const UNIX_S: std::ops::Range<f64> = 9e8..1e10;
/// Mean gaps between requests that raise no doubt about the unit, in seconds.
const USUAL_GAP_S: std::ops::Range<f64> = 0.005..60.0;

/// The seconds of the unit of `times`. Unix times tell it by their size. Others have the unit `usual` of their format, with a warning
/// if that makes an unlikely load.
pub(crate) fn seconds(path: &Path, times: impl Iterator<Item = f64>, usual: f64) -> f64 {
    let (count, first, last) =
        times.fold((0.0, f64::MAX, f64::MIN), |(count, first, last), at| (count + 1.0, at.min(first), at.max(last)));
    if let Some(unit) =
        [1.0, 1e-3, 1e-6, 1e-9].into_iter().find(|unit| [first, last].iter().all(|at| UNIX_S.contains(&(at * unit))))
    {
        return unit;
    }
    let span_s = (last - first) * usual;
    if span_s > 0.0 && !USUAL_GAP_S.contains(&(span_s / (count - 1.0))) {
        let (unit, other) = if usual < 1.0 { ("milliseconds", "timestamp_s") } else { ("seconds", "timestamp_ms") };
        warn(
            path,
            format_args!("times are read as {unit}, so {count} requests span {span_s:.3} s; if that is wrong, name them {other}"),
        );
    }
    usual
}
