//! `millctl cache`: what is cached where and what is asked for most; pins, eviction, verification.

mod record;
mod report;

use anyhow::Result;
use clap::{ArgGroup, Subcommand};
use serde_json::{Value, json};

use super::exit::Exit;
use super::output::{Ask, Change, Line};
use super::prompt::{OfModel, Prompt, PromptForm, check_size, json_or_file};
use super::table::{Cell, Column, Page, Tone, cell, column, failure, list, text, warning, wide, word};

#[derive(Subcommand, Debug)]
pub enum Cache {
    /// Show how much of a prompt each node has cached
    #[command(
        after_help = "Examples:\n  millctl cache lookup --prompt 'Once upon a time'\n  millctl cache lookup --request @body.json"
    )]
    #[command(mut_group("PromptForm", |group| group.arg("request")))]
    Lookup {
        #[command(flatten)]
        prompt: Prompt,
        /// The JSON body of a request in any API, whose miss is explained too; @FILE reads it from a file, and @- from standard input
        #[arg(long)]
        request: Option<String>,
        /// The API that --request is for [default: guessed from the body]
        #[arg(long, value_parser = ["chat", "completions", "messages", "responses"])]
        #[arg(conflicts_with_all = ["prompt", "tokens", "messages"])]
        api: Option<String>,
    },
    /// Show the hit rate, misses by cause, the hit rate at other cache sizes, and what would raise it
    #[command(
        after_help = "Examples:\n  millctl cache report --tenant acme\n  millctl cache report --period 1h --prices gpu=2.5/hour"
    )]
    Report(report::Report),
    /// Record the traffic as a trace of hashes without text, for millload
    #[command(after_help = "Example:\n  millctl cache record trace.jsonl --duration 1h")]
    Record(record::Record),
    /// Show cache usage and hits by node
    #[command(after_help = "Example:\n  millctl cache stat --watch")]
    Stat {
        #[command(flatten)]
        model: OfModel,
        #[command(flatten)]
        ask: Ask,
    },
    /// Protect a prompt's blocks from eviction, on every node that caches them now or later
    #[command(after_help = "Example:\n  millctl cache pin --prompt @agent.txt --label agent --ttl 3600")]
    Pin {
        #[command(flatten)]
        model: OfModel,
        #[command(flatten)]
        form: PromptForm,
        /// The tenant whose cache is meant [default: the default tenant]
        #[arg(long)]
        tenant: Option<String>,
        /// A label for the pin
        #[arg(long)]
        label: Option<String>,
        /// Seconds until the pin expires [default: never]
        #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..))]
        ttl: Option<u64>,
        #[command(flatten)]
        change: Change,
    },
    /// Remove a pin
    #[command(after_help = "Example:\n  millctl cache unpin 3")]
    Unpin {
        /// The pin's id
        pin: u64,
        #[command(flatten)]
        change: Change,
    },
    /// List pins and the nodes that have their blocks
    #[command(after_help = "Example:\n  millctl cache pins")]
    Pins {
        #[command(flatten)]
        model: OfModel,
        #[command(flatten)]
        ask: Ask,
    },
    /// Evict unused cached blocks: those of a prompt, of a tenant, or all
    #[command(after_help = "Example:\n  millctl cache evict --tenant acme --dry-run")]
    #[command(group(ArgGroup::new("whose").args(["prompt", "tokens", "messages", "all", "tenant"]).required(true).multiple(true)))]
    Evict {
        #[command(flatten)]
        model: OfModel,
        /// Text; @FILE reads it from a file
        #[arg(long, group = "what")]
        prompt: Option<String>,
        /// Token ids: 1,2,3
        #[arg(long, value_delimiter = ',', group = "what")]
        tokens: Option<Vec<u32>>,
        /// A chat: a JSON array of messages; @FILE reads it from a file
        #[arg(long, group = "what")]
        messages: Option<String>,
        /// Evict all unused blocks
        #[arg(long, group = "what", conflicts_with = "tenant")]
        all: bool,
        /// The tenant; without a prompt, all of its blocks are evicted
        #[arg(long)]
        tenant: Option<String>,
        /// Only on this node
        #[arg(long)]
        node: Option<String>,
        #[command(flatten)]
        change: Change,
    },
    /// Check the nodes' caches against the KV index, and idle blocks against their checksums
    #[command(after_help = "Example:\n  millctl cache verify --node decode-1")]
    Verify {
        #[command(flatten)]
        model: OfModel,
        /// Only this node
        #[arg(long)]
        node: Option<String>,
        #[command(flatten)]
        ask: Ask,
    },
    /// List the most requested prefixes
    #[command(after_help = "Example:\n  millctl cache top-prefixes --limit 10")]
    TopPrefixes {
        #[command(flatten)]
        model: OfModel,
        /// How many prefixes to list
        #[arg(long, default_value_t = 20)]
        limit: usize,
        #[command(flatten)]
        ask: Ask,
    },
}

pub async fn run(command: Cache) -> Result<()> {
    match command {
        Cache::Stat { model, ask } => ask.show(model.select(json!({"q": "cache_stat"})), stat).await,
        Cache::Lookup { prompt, request: None, .. } => prompt.ask.show(prompt.query("cache_lookup")?, lookup).await,
        Cache::Lookup { prompt, request: Some(request), api } => lookup_request(&prompt, &request, api.as_deref()).await,
        Cache::Report(args) => report::run(args).await,
        Cache::Record(args) => record::run(args).await,
        Cache::Pin { model, form, tenant, label, ttl, change } => {
            let mut query = json!({"q": "cache", "op": "pin", "tenant": tenant, "label": label, "ttl_s": ttl});
            form.write(&mut query)?;
            change.apply("pin the blocks of the prompt", model.select(query), pinned).await
        }
        Cache::Unpin { pin, change } => {
            change.apply(&format!("take pin {pin} back"), json!({"q": "cache", "op": "unpin", "pin": pin}), pinned).await
        }
        Cache::Pins { model, ask } => ask.show(model.select(json!({"q": "cache", "op": "pins"})), pins).await,
        // A dry run asks the nodes too: they count what they would drop.
        Cache::Evict { model, prompt, tokens, messages, all, tenant, node, change } => {
            let dry_run = change.dry_run;
            let mut query = json!({"q": "cache", "op": "evict", "all": all, "tenant": tenant, "node": node, "dry_run": dry_run});
            PromptForm { prompt, tokens, messages }.write(&mut query)?;
            let query = model.select(query);
            let answer = Line::with(&change.which, async |line| line.ask(&query).await).await?;
            change.shape.print(&answer, &evicted(&answer))?;
            let silent = list(&answer["nodes"]).iter().filter(|node| !node["error"].is_null());
            let silent: Vec<String> = silent.map(|node| text(&node["name"])).collect();
            if silent.is_empty() { Ok(()) } else { Err(Exit::Degraded.error(format!("not applied on {}", silent.join(", ")))) }
        }
        Cache::Verify { model, node, ask } => {
            let query = model.select(json!({"q": "cache", "op": "verify", "node": node}));
            let found = ask.show_of(async |line: &mut Line| line.ask(&query).await, verified).await?;
            // One that was too busy to look says nothing against its cache.
            let sick = list(&found["nodes"]).iter().any(|node| node["clean"] != true && node["error"].is_null());
            match found["clean"] == true {
                true => Ok(()),
                false if sick => Err(Exit::Degraded.error("cache verification found errors")),
                false => Err(Exit::Degraded.error("not every node could be verified")),
            }
        }
        Cache::TopPrefixes { model, limit, ask } => {
            ask.show(model.select(json!({"q": "cache", "op": "top_prefixes", "limit": limit})), top_prefixes).await
        }
    }
}

async fn lookup_request(prompt: &Prompt, request: &str, api: Option<&str>) -> Result<()> {
    let mut query = prompt.query("cache_lookup_request")?;
    query["request"] = json!(json_or_file(request)?);
    query["api"] = json!(api);
    check_size(&query)?;
    let question = async |line: &mut Line| {
        let found = line.ask(&query).await?;
        if api.is_some() && found["api"].is_null() {
            return Err(Exit::Failed.error("--api: this coordinator is too old to apply it; upgrade the cluster"));
        }
        Ok(found)
    };
    let page = |found: &Value| if api.is_some() { lookup(found) } else { with_assumed_api(lookup(found), found) };
    prompt.ask.show_of(question, page).await.map(drop)
}

pub(super) fn with_assumed_api(mut page: Page, found: &Value) -> Page {
    if let Some(api) = found["api"].as_str() {
        page = page.line(format_args!("assumed the {api} API; --api names another"));
    }
    let refused = &found["refused"];
    if refused.is_object() {
        page = page.line(format_args!("the {} API refuses this body: {}", text(&refused["api"]), text(&refused["message"])));
    }
    page
}

const INDEXED: &[Column] = &[
    column("NODE", "name"),
    column("BLOCKS", "blocks"),
    column("SEQ", "seq"),
    column("REFUSED", "refused").by(warning),
    wide("DIGEST", "digest"),
    wide("MODEL", "model"),
];

/// What the index holds.
fn stat(index: &Value) -> Page {
    let head = [("blocks", "blocks"), ("copies", "holders"), ("log index", "applied")];
    let head = head.map(|(what, field)| cell(format_args!("{what} {}", text(&index[field]))));
    let mut page = Page::new().cells(head).objects("node", "name", INDEXED, &index["nodes"]);
    if index["hits"].is_object() {
        let hits = ["memory", "disk", "shared", "peer"].map(|tier| format!("{tier} {}", text(&index["hits"][tier])));
        page = page.line(format_args!("hit tokens:   {}", hits.join("   ")));
    }
    page = super::sessions::add_lines(page, index);
    let tiers: Vec<Value> = list(&index["nodes"]).iter().flat_map(tiers).collect();
    if !tiers.is_empty() {
        page = page.table(TIERS, &tiers);
    }
    let faults: Vec<Value> = list(&index["nodes"]).iter().flat_map(faults).collect();
    if faults.is_empty() { page } else { page.table(FAULTS, &faults) }
}

const FAULTS: &[Column] = &[
    column("NODE", "name"),
    column("TIER", "tier"),
    column("FAULT", "kind").by(warning),
    column("BLOCKS", "blocks"),
    column("AGE S", "age_s"),
    column("PATH", "path"),
    wide("ERROR", "error"),
];

/// A row for each of a node's lost drives and damaged files.
fn faults(node: &Value) -> impl Iterator<Item = Value> {
    list(&node["storage_faults"]).iter().map(|fault| {
        let mut row = fault.clone();
        row["name"] = node["name"].clone();
        row
    })
}

const TIERS: &[Column] = &[
    column("NODE", "name"),
    column("TIER", "tier"),
    column("STATE", "up").by(|up| word(if *up == true { "up" } else { "down" }, *up == true)),
    column("BLOCKS", "blocks"),
    column("USED", "bytes").by(size),
    column("SIZE", "bytes_max").by(size),
    column("RETAINED", "retained_blocks"),
    column("HIT TOKENS", "hit_tokens"),
    column("DROPPED", "dropped_blocks").by(warning),
    column("DAMAGED", "damaged_blocks").by(warning),
    wide("READ", "read_bytes").by(size),
    column("WRITTEN", "written_bytes").by(size),
    column("DWPD", "drive_writes_per_day"),
    column("ERROR", "error"),
];

/// A row for each of a node's storage tiers.
fn tiers(node: &Value) -> impl Iterator<Item = Value> {
    ["disk", "shared"].into_iter().filter(|tier| node[tier].is_object()).map(|tier| {
        let mut row = node[tier].clone();
        (row["name"], row["tier"], row["hit_tokens"]) = (node["name"].clone(), json!(tier), node["hits"][tier].clone());
        row
    })
}

fn size(bytes: &Value) -> Cell {
    cell(bytesize::ByteSize(bytes.as_u64().unwrap_or(0)))
}

const SHARES: &[Column] =
    &[column("NODE", "name"), column("BLOCKS", "cached_blocks"), column("TOKENS", "cached_tokens"), column("PREFIX", "share")];

/// How much of a prompt is where.
fn lookup(found: &Value) -> Page {
    let count = |value: &Value| value.as_u64().unwrap_or(0);
    let (tokens, mut nodes) = (count(&found["prompt_tokens"]), list(&found["nodes"]).to_vec());
    let longest = nodes.iter().map(|node| count(&node["cached_tokens"])).max().unwrap_or(0);
    for node in &mut nodes {
        let share = count(&node["cached_tokens"]) as f64 * 100.0 / tokens.max(1) as f64;
        node["share"] = json!(format!("{share:.1} %"));
    }
    let (blocks, block_tokens) = (text(&found["blocks"]), text(&found["block_tokens"]));
    let head = format!("tokens {tokens}   blocks {blocks} of {block_tokens} tokens   longest cached prefix {longest} tokens");
    let holders = nodes.iter().filter(|node| count(&node["cached_blocks"]) > 0);
    let page = Page::new().line(head).table(SHARES, &nodes).named("node", "name", holders);
    found["cache_miss"]["explanation"].as_str().into_iter().fold(page, Page::line)
}

fn pinned(answer: &Value) -> Page {
    let (pin, blocks, page) = (text(&answer["pin"]), text(&answer["blocks"]), Page::new().named("pin", "pin", [answer]));
    match answer["pinned"] == true {
        true => page.line(format_args!("pin {pin}   blocks {blocks}   now on {}", places(&answer["nodes"]))),
        false => page.line(format_args!("pin {pin} is removed")),
    }
}

fn places(nodes: &Value) -> String {
    let places = list(nodes).iter().map(|node| format!("{}:{}", text(&node["name"]), text(&node["blocks"])));
    let places = places.collect::<Vec<_>>().join(" ");
    if places.is_empty() { "no node".into() } else { places }
}

const PINS: &[Column] = &[
    column("PIN", "pin"),
    column("TENANT", "tenant"),
    column("LABEL", "label"),
    column("BLOCKS", "blocks"),
    column("ENDS IN S", "ends_in_s"),
    column("HELD", "nodes").by(|nodes| cell(places(nodes))),
    wide("MODEL", "model"),
];

fn pins(answer: &Value) -> Page {
    Page::new().objects("pin", "pin", PINS, &answer["pins"])
}

const EVICTED: &[Column] = &[
    column("NODE", "name"),
    column("DROPPED", "dropped"),
    column("KEPT", "kept"),
    column("PINNED", "pinned"),
    column("ERROR", "error").by(warning),
];

fn evicted(answer: &Value) -> Page {
    let verb = if answer["dry_run"] == true { "would drop" } else { "dropped" };
    let head = format!("{verb} {} blocks", text(&answer["dropped"]));
    let page = Page::new().line(head).objects("node", "name", EVICTED, &answer["nodes"]);
    match answer["not_recorded"].as_str() {
        Some(reason) => page.line(format_args!("nodes that are down will miss this eviction: {reason}")),
        None => page,
    }
}

const VERIFIED: &[Column] = &[
    column("NODE", "name"),
    column("BLOCKS", "blocks"),
    column("INDEX", "names").by(|names| cell(text(names)).tone(if names == "differ" { Tone::Bad } else { Tone::Plain })),
    column("SOUND", "sound"),
    column("FIRST SEEN", "recorded"),
    column("IN USE", "busy"),
    column("DAMAGED", "damaged").by(failure),
    column("ERROR", "error").by(warning),
];

fn verified(answer: &Value) -> Page {
    let verdict = if answer["clean"] == true { "nothing is wrong" } else { "NOT CLEAN" };
    let nodes = list(&answer["nodes"]);
    let sick = nodes.iter().filter(|node| node["clean"] != true);
    Page::new().line(verdict).table(VERIFIED, nodes).named("node", "name", sick)
}

const PREFIXES: &[Column] = &[
    column("COUNT", "count"),
    wide("MAX OVERCOUNT", "error"),
    column("TENANT", "tenant"),
    column("BLOCKS", "blocks"),
    column("TOKENS", "tokens"),
    column("NODES", "holders"),
    wide("LAST BLOCK", "prefix"),
    wide("MODEL", "model"),
];

fn top_prefixes(answer: &Value) -> Page {
    let head =
        format!("recent requests on {} gateway{}", text(&answer["gateways"]), if answer["gateways"] == 1 { "" } else { "s" });
    Page::new().line(head).objects("prefix", "prefix", PREFIXES, &answer["prefixes"])
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(subcommand)]
        command: Cache,
    }

    #[test]
    fn eviction_says_what_goes() {
        let parse = |line: &str| Command::try_parse_from(line.split(' '));
        for right in ["x evict --all", "x evict --tenant a", "x evict --tenant a --tokens 1,2", "x evict --prompt p --node n"] {
            assert!(parse(right).is_ok(), "{right}");
        }
        for wrong in [
            "x evict",
            "x evict --all --tenant a",
            "x evict --all --prompt p",
            "x evict --node n",
            "x pin",
            "x pin --tokens 1 --ttl 0",
        ] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn answers_read_as_tables() {
        let answer =
            json!({"dry_run": true, "dropped": 7, "nodes": [{"name": "a", "dropped": 7}, {"name": "b", "error": "silent"}]});
        let text = evicted(&answer).render(false, false);
        assert!(text.starts_with("would drop 7 blocks\n") && text.ends_with("b           -     -       -  silent\n"), "{text}");
        let answer = json!({"clean": false, "nodes": [{"name": "a", "clean": false, "names": "differ"}]});
        assert_eq!(verified(&answer).names, ["node/a"]);
        let answer = json!({"pins": [{"pin": 1, "nodes": [{"name": "a", "blocks": 2}]}]});
        assert!(pins(&answer).render(false, false).contains("a:2"));
    }

    #[test]
    fn a_lookup_reads_as_a_table_and_names_the_holders() {
        let found = json!({"prompt_tokens": 40, "blocks": 2, "block_tokens": 16,
            "nodes": [{"name": "decode-1", "cached_blocks": 1, "cached_tokens": 16}, {"name": "decode-2", "cached_blocks": 0}]});
        let page = lookup(&found);
        let text = page.render(false, false);
        assert!(text.starts_with("tokens 40   blocks 2 of 16 tokens   longest cached prefix 16 tokens\n"), "{text}");
        assert!(text.contains("\ndecode-1       1      16  40.0 %\n"), "{text}");
        assert_eq!(page.names, ["node/decode-1"]);
    }
}
