//! One page that shows a run: no script, no font, nothing fetched. Plots first, tables below.

use std::fmt::Write;

use millrace_files::units::duration;

use super::super::figures::PERCENTILES;
use super::super::record::{Outcome, Record};
use super::super::served::Served;
use super::super::sessions::Sessions;
use super::super::summary::{About, Phases, Summary, Validity, good};
use super::super::tenants::Tenants;
use super::super::transfers::Transfers;
use super::svg::{Plot, Scale, Series, bars, escape};
use super::text::{TIMES, cells, percent, verdict};
use super::{Report, Results};

/// Windows of the plots over time.
const WINDOWS: usize = 60;
const TILES_IN_ROW_MAX: usize = 5;

const STYLE: &str = "
:root{--ink:#1d2733;--soft:#66727f;--line:#e3e7eb;--card:#fff;--back:#f4f6f8;--c0:#2667c9;--c1:#e0762f;--c2:#2c9a6b;--c3:#9a5bc4;--c4:#0f8a9d;--c5:#d1a413;--c6:#c2527f;--c7:#b9c2cc;--bad:#c4392f}
@media(prefers-color-scheme:dark){:root{--ink:#e6ebf0;--soft:#93a0ad;--line:#2c3640;--card:#1a222a;--back:#12181e;--c0:#6ea5f5;--c1:#f0985c;--c2:#5cc596;--c3:#c08ee6;--c4:#4fc3d4;--c5:#e6c34d;--c6:#e58aad;--c7:#4b5866;--bad:#ef7468}}
*{box-sizing:border-box}body{margin:0;background:var(--back);color:var(--ink);font:15px/1.5 system-ui,sans-serif}
main{max-width:1380px;margin:0 auto;padding:28px 20px 60px}h1{font-size:24px;margin:0 0 2px}h2{font-size:15px;margin:0 0 8px}
p{margin:0 0 10px;overflow-wrap:anywhere;color:var(--soft)}.grid{display:grid;grid-template-columns:repeat(auto-fit,minmax(min(100%,520px),1fr));gap:16px;margin-top:16px}
.card{background:var(--card);border:1px solid var(--line);border-radius:10px;padding:14px 16px;min-width:0;overflow-x:auto}.wide{grid-column:1/-1}
.tiles{display:grid;grid-template-columns:repeat(var(--columns),1fr);gap:12px;margin-top:16px}@media(max-width:700px){.tiles{grid-template-columns:1fr 1fr}.tile:last-child:nth-child(odd){grid-column:1/-1}}
.tile{background:var(--card);border:1px solid var(--line);border-radius:10px;padding:10px 14px}
.tile b{display:block;font-size:23px;font-variant-numeric:tabular-nums}.tile span{color:var(--soft);font-size:13px}
.verdict{display:inline-block;margin:8px 0;padding:3px 12px;border-radius:15px;background:var(--c2);color:#fff;font-weight:600}.verdict.bad{background:var(--bad)}.verdict.soft{background:var(--soft)}
.verdict.simulated{display:block;position:sticky;top:0;z-index:1;padding:8px 14px;border-radius:6px;background:#f5c542;color:#1d2733}
pre{white-space:pre-wrap;overflow-wrap:anywhere;font-size:13px}
table{border-collapse:collapse;width:100%;font-variant-numeric:tabular-nums}th,td{padding:4px 8px;text-align:right;border-bottom:1px solid var(--line)}th:first-child,td:first-child{text-align:left}th{color:var(--soft);font-weight:600}
@media(max-width:700px){tr:first-child{display:none}tr{display:grid;grid-template-columns:repeat(3,minmax(0,1fr));gap:4px 8px;padding:8px 0;border-bottom:1px solid var(--line)}
td{padding:0;border:0;text-align:left;overflow-wrap:anywhere}td:first-child{grid-column:1/-1;font-weight:600}td:before{content:attr(data-label);display:block;font-size:12px;font-weight:400;color:var(--soft)}}
.legend{display:flex;flex-wrap:wrap;gap:0 14px;font-size:12px;color:var(--soft)}.legend i{display:inline-block;width:10px;height:10px;margin-right:4px;border-radius:2px}
.bar{display:grid;grid-template-columns:1fr auto;gap:0 8px;margin:8px 0;font-size:13px}.bar div{grid-column:1/-1;display:flex;height:20px}
.plot{display:block;width:calc(100% - 72px);margin-left:58px}svg{overflow:visible}svg text{fill:var(--ink);font:11px system-ui,sans-serif}svg .tick{fill:var(--soft)}svg .mark{fill:var(--bad)}
svg .grid{stroke:var(--line)}svg .axis{stroke:var(--soft)}svg .limit{stroke:var(--bad);stroke-dasharray:4 3}
svg polyline{fill:none;stroke-width:1.8;vector-effect:non-scaling-stroke}circle{opacity:.6}
";

/// The page.
pub(crate) fn render(Report { results, served, sessions, transfers, tenants }: &Report<'_>) -> String {
    let (summary, records) = (&results.summary, counted(results));
    let about = &summary.about;
    let workload = crate::describe::workload(&about.workload);
    let kind = workload.split([':', ',']).next().unwrap_or_default();
    let title = if about.label.is_empty() { format!("Load test: {kind}") } else { about.label.clone() };
    let mut out = document_head(&title);
    let server = if is_simulated(summary) { String::new() } else { format!(" at {}", escape(&about.url)) };
    let class = match summary.validity {
        _ if is_simulated(summary) => "simulated",
        Validity::Invalid(_) => "bad",
        Validity::Closed => "soft",
        Validity::Valid => "",
    };
    let _ = write!(
        out,
        "<h1>{}</h1><p>{} · {} · speed {} · {}{server} · plan {}</p>",
        escape(&title),
        escape(&workload),
        escape(&about.arrivals),
        about.speed,
        escape(&about.model),
        about.plan
    );
    let _ = write!(out, "<div class=\"verdict {class}\">{}</div>", escape(&verdict(summary)));
    tiles(&mut out, summary, transfers.as_ref());
    out.push_str("<div class=\"grid\">");
    card(&mut out, "Time to first token", "Of each request, from its scheduled send time.", &scatter(summary, &records));
    card(
        &mut out,
        "TTFT distribution",
        "Cumulative share of requests. A gap between the curves is time spent waiting in the client.",
        &curves(&records),
    );
    card(&mut out, "Inter-token latency", "Cumulative share of the intervals between two chunks.", &gap_curve(&records));
    card(&mut out, "Load over time", "Scheduled, completed and in-flight requests.", &load(&records));
    if summary.phases.is_some() {
        let note = match is_simulated(summary) {
            true => "Means of the simulated times.",
            false => {
                "Means, measured by the client, the proxy, the gateway and the nodes. Other is the time that none of them saw."
            }
        };
        card(&mut out, "TTFT breakdown", note, &phases(summary));
    }
    if summary.reuse.is_some() {
        card(
            &mut out,
            "Prefix cache hit rate",
            "Of this run, and predicted for one unlimited cache and for one of the cluster's size.",
            &reuse(summary),
        );
    }
    out.extend(tenants.as_ref().map(Tenants::html));
    out.extend(transfers.as_ref().map(Transfers::html));
    out.extend(sessions.as_ref().map(Sessions::html));
    out.extend(served.as_ref().map(Served::html));
    tables(&mut out, summary);
    out.push_str("</div></main></body></html>\n");
    out
}

/// Everything before the first heading of a page.
#[must_use]
pub fn document_head(title: &str) -> String {
    format!(
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\"><meta name=\"viewport\" content=\"width=device-width,initial-scale=1\"><title>{}</title><style>{STYLE}</style></head><body><main>",
        escape(title)
    )
}

/// A box with a heading, a sentence and a plot.
pub fn card(out: &mut String, title: &str, note: &str, content: &str) {
    let _ = write!(out, "<section class=\"card\"><h2>{}</h2><p>{}</p>{content}</section>", escape(title), escape(note));
}

fn is_simulated(summary: &Summary) -> bool {
    summary.about.url == About::SIMULATED
}

fn counted(results: &Results) -> Vec<&Record> {
    results.records.iter().filter(|record| results.summary.about.counts(record)).collect()
}

fn tiles(out: &mut String, summary: &Summary, transfers: Option<&Transfers>) {
    let time = |name: &str| {
        let dist = summary.times.get(name)?;
        Some(dist.p50().map_or((dist.mean, "mean"), |p50| (p50, "median")))
    };
    let mut tiles = Vec::new();
    for (name, title) in [("ttft", "TTFT"), ("tpot", "TPOT"), ("e2e", "E2E")] {
        if let Some((value, what)) = time(name) {
            tiles.push((duration(value), format!("{title}, {what}")));
        }
    }
    tiles.push((format!("{:.1}", summary.output_tokens_per_s), "output tokens/s".into()));
    tiles.push((format!("{:.2}", summary.requests_per_s), "completed requests/s".into()));
    if summary.about.has_slo() {
        let (good, n) = summary.attained();
        tiles.push((percent(good as f64 / n as f64), "of requests met their SLO".into()));
    }
    if let Some(reuse) = &summary.reuse {
        tiles.push((percent(reuse.measured), format!("cache hit rate; {} possible", percent(reuse.infinite))));
    }
    tiles.extend(transfers.map(Transfers::tile));
    let failed = summary.counted - summary.ok;
    let unfinished = summary.errors.get(&Outcome::Unfinished.word());
    let unfinished = unfinished.map(|n| format!("; {n} more interrupted")).unwrap_or_default();
    tiles.push((failed.to_string(), format!("failed, of {} requests{unfinished}", summary.counted)));

    // Rows of equal length, so that no tile stands alone.
    let columns = tiles.len().div_ceil(tiles.len().div_ceil(TILES_IN_ROW_MAX));
    let _ = write!(out, "<div class=\"tiles\" style=\"--columns:{columns}\">");
    for (value, name) in tiles {
        let _ = write!(out, "<div class=\"tile\"><b>{}</b><span>{}</span></div>", escape(&value), escape(&name));
    }
    out.push_str("</div>");
}

fn marks(summary: &Summary) -> Vec<(f64, String)> {
    summary.faults.iter().map(|fault| (fault.at_s, fault.act.clone())).collect()
}

fn scatter(summary: &Summary, records: &[&Record]) -> String {
    let about = &summary.about;
    let place = |record: &&&Record| (record.due_ns as f64 / 1e9, record.ttft_ms().unwrap_or_else(|| record.e2e_ms()));
    let is_good = |record: &&&Record| good(record, &about.slo(record.class));
    let of = |name: &str, wanted: &dyn Fn(&&&Record) -> bool| Series {
        name: name.into(),
        points: records.iter().filter(|record| wanted(record)).map(|record| place(&record)).collect(),
        dots: true,
    };
    let (good, bad) = if summary.about.has_slo() { ("met the SLO", "missed or failed") } else { ("completed", "failed") };
    let series = vec![of(good, &is_good), of(bad, &|record| !is_good(record))];
    let limits = about.slo.ttft_ms.or(about.classes.first().and_then(|class| class.slo.ttft_ms));
    let limits = limits.map(|limit| (limit, duration(limit))).into_iter().collect();
    Plot { x: "scheduled send time, s", y: "TTFT, ms", scale: Scale::Log, series, marks: marks(summary), limits }.draw()
}

/// The share of values that are at most x.
fn cumulative(name: &str, values: impl Iterator<Item = f64>) -> Series {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let n = values.len().max(1) as f64;
    let points = values.into_iter().zip(1u32..).map(|(value, rank)| (value, f64::from(rank) / n * 100.0)).collect();
    Series { name: name.into(), points, dots: false }
}

fn curves(records: &[&Record]) -> String {
    let series = vec![
        cumulative("from scheduled time", records.iter().filter_map(|record| record.ttft_ms())),
        cumulative("from send", records.iter().filter_map(|record| record.ttft_sent_ms())),
    ];
    Plot { x: "TTFT, ms", y: "requests, %", scale: Scale::Linear, series, marks: vec![], limits: vec![] }.draw()
}

fn gap_curve(records: &[&Record]) -> String {
    let gaps = records.iter().flat_map(|record| record.gaps_us.iter().map(|gap| f64::from(*gap) / 1e3));
    let mut series = cumulative("ITL", gaps);
    // The slowest thousandth would squeeze all others to the left; the table has the maximum.
    let kept = series.points.len() - series.points.len() / 1000;
    series.points.truncate(kept);
    Plot { x: "ms", y: "intervals, %", scale: Scale::Linear, series: vec![series], marks: vec![], limits: vec![] }.draw()
}

fn load(records: &[&Record]) -> String {
    let end_s = records.iter().map(|record| record.end_ns).max().unwrap_or(1) as f64 / 1e9;
    let width = end_s / WINDOWS as f64;
    let window = |at_ns: u64| ((at_ns as f64 / 1e9 / width) as usize).min(WINDOWS - 1);
    let (mut due, mut ended, mut open) = ([0u32; WINDOWS], [0u32; WINDOWS], [0u32; WINDOWS]);
    for record in records {
        due[window(record.due_ns)] += 1;
        ended[window(record.end_ns)] += u32::from(record.ok());
        let middle = |at: usize| ((at as f64 + 0.5) * width * 1e9) as u64;
        (window(record.due_ns)..=window(record.end_ns))
            .filter(|at| record.due_ns <= middle(*at) && middle(*at) < record.end_ns)
            .for_each(|at| open[at] += 1);
    }
    let line = |name: &str, counts: &[u32], per: f64| {
        let points = (0..WINDOWS).map(|at| ((at as f64 + 0.5) * width, f64::from(counts[at]) / per)).collect();
        Series { name: name.into(), points, dots: false }
    };
    let series = vec![line("scheduled/s", &due, width), line("completed/s", &ended, width), line("in flight", &open, 1.0)];
    Plot { x: "s", y: "requests", scale: Scale::Linear, series, marks: vec![], limits: vec![] }.draw()
}

fn phases(summary: &Summary) -> String {
    let Some((all, slow)) = &summary.phases else { return String::new() };
    let row = |name: &str, p: &Phases| (name.to_owned(), p.parts().map(|(_, ms)| ms).to_vec());
    let rows = [row("all requests", all), row("slowest 10 %", slow)];
    let note =
        format!("<p>Unexplained: {} of all, {} of the slowest 10 %.</p>", percent(all.unexplained), percent(slow.unexplained));
    bars(&all.parts().map(|(name, _)| name), &rows, "ms") + &note
}

fn reuse(summary: &Summary) -> String {
    let Some(reuse) = &summary.reuse else { return String::new() };
    let row = |name: String, share: f64| (name, vec![share * 100.0]);
    let origin = if is_simulated(summary) { "simulated" } else { "measured" };
    let mut rows = vec![row(origin.into(), reuse.measured), row("unlimited cache".into(), reuse.infinite)];
    rows.extend(reuse.lru.map(|lru| row(format!("LRU, {} blocks", summary.about.cache_blocks.unwrap_or(0)), lru)));
    bars(&["share of prompt tokens"], &rows, "%")
}

/// A box with a table, or nothing without rows. On a phone each cell shows its column's title.
pub fn table(out: &mut String, title: &str, head: &[&str], rows: &[Vec<String>]) {
    if rows.is_empty() {
        return;
    }
    let _ = write!(out, "<section class=\"card wide\"><h2>{}</h2><table><tr>", escape(title));
    for cell in head {
        let _ = write!(out, "<th>{}</th>", escape(cell));
    }
    for row in rows {
        out.push_str("</tr><tr>");
        for (title, cell) in head.iter().zip(row) {
            let _ = write!(out, "<td data-label=\"{}\">{}</td>", escape(title), escape(cell));
        }
    }
    out.push_str("</tr></table></section>");
}

fn tables(out: &mut String, summary: &Summary) {
    let head: Vec<&str> =
        ["milliseconds", "n", "mean"].into_iter().chain(PERCENTILES.map(|(name, _)| name)).chain(["max"]).collect();
    let times = TIMES.iter().filter_map(|(name, title)| {
        let mut row = vec![(*title).to_owned()];
        row.extend(cells(summary.times.get(*name)?));
        Some(row)
    });
    table(out, "Latency; a percentile is omitted if fewer than ten samples lie above it", &head, &times.collect::<Vec<_>>());
    let goodput = summary.goodput.iter().filter(|_| summary.about.has_slo()).map(|g| {
        let limits = [("ttft", g.slo.ttft_ms), ("tpot", g.slo.tpot_ms), ("e2e", g.slo.e2e_ms), ("gap", g.slo.gap_ms)];
        let limits = limits
            .iter()
            .filter_map(|(name, limit)| Some(format!("{name} {}", duration((*limit)?))))
            .collect::<Vec<_>>()
            .join(", ");
        let limits = if limits.is_empty() { "completes".to_owned() } else { limits };
        let interval = format!("{} … {}", percent(g.interval.0), percent(g.interval.1));
        vec![g.class.clone(), limits, g.n.to_string(), g.good.to_string(), percent(g.share), interval, format!("{:.2}", g.per_s)]
    });
    table(
        out,
        "Goodput",
        &["class", "SLO", "requests", "met SLO", "attainment", "95 % interval", "goodput/s"],
        &goodput.collect::<Vec<_>>(),
    );
    let errors = summary.errors.iter().map(|(kind, n)| vec![kind.clone(), n.to_string()]);
    table(out, "Failed or interrupted requests", &["kind", "requests"], &errors.collect::<Vec<_>>());
    let faults = summary.faults.iter().map(|f| {
        let done = f.error.clone().unwrap_or_else(|| "done".into());
        vec![
            format!("{:.1} s", f.at_s),
            f.act.clone(),
            done,
            f.failed.to_string(),
            f.bad.to_string(),
            if summary.about.has_slo() { format!("{:.2} s", f.recovery_s) } else { "no SLO".into() },
        ]
    });
    table(
        out,
        "Injected faults",
        &["at", "fault", "result", "failed", "missed SLO", "recovered after"],
        &faults.collect::<Vec<_>>(),
    );
    if let Some(g) = &summary.golden {
        let row = vec![g.same.to_string(), g.different.to_string(), g.incomparable.to_string(), super::text::numbers(&g.named)];
        table(out, "Outputs compared with the golden run", &["equal", "different", "not compared", "which differ"], &[row]);
    }
}
