//! `millctl cache`: what is cached where and what is asked for most; pins, eviction, verification.

mod record;
mod report;

use anyhow::Result;
use clap::{ArgGroup, Subcommand};
use millrace_admin::Request;
use millrace_admin::cache::{
    CacheRequest, CacheStat, CachedPrefix, Comparison, Evicted, Lookup, NodeCache, NodeEviction, NodeVerification, Prefix,
    StorageFault, Tier, TopPrefixes, Verification,
};
use millrace_admin::pins::{Holding, Pin, PinList, Pinned, Unpinned};
use millrace_admin::prompt::ApiRefusal;
use millrace_admin::sessions::Sessions;

use super::exit::Exit;
use super::output::{Ask, Change, Line};
use super::prompt::{OfModel, Prompt, PromptForm, within_limit};
use super::table::{Cell, Field, Page, Tone, cell, joined, optional, or_dash, problem, size, unwanted, variant, word};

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
        Cache::Stat { model, ask } => ask.show(Request::CacheStat { model: model.model }, stat).await,
        Cache::Lookup { prompt, request: None, .. } => prompt.ask.show(prompt.request(Request::CacheLookup)?, lookup).await,
        Cache::Lookup { prompt, request: Some(body), api } => {
            let page = if api.is_some() { lookup } else { lookup_with_assumed_api };
            prompt.ask.show(prompt.request_of_body(&body, api, Request::CacheLookupRequest)?, page).await
        }
        Cache::Report(args) => report::run(args).await,
        Cache::Record(args) => record::run(args).await,
        Cache::Pin { model, form, tenant, label, ttl, change } => {
            let pin = CacheRequest::Pin { prompt: form.read(tenant, model.model)?, label, ttl_s: ttl };
            change.apply("pin the blocks of the prompt", within_limit(Request::Cache(pin))?, pinned).await
        }
        Cache::Unpin { pin, change } => {
            change.apply(&format!("take pin {pin} back"), Request::Cache(CacheRequest::Unpin { pin }), unpinned).await
        }
        Cache::Pins { model, ask } => ask.show(Request::Cache(CacheRequest::Pins { model: model.model }), pins).await,
        // A dry run asks the nodes too: they count what they would drop.
        Cache::Evict { model, prompt, tokens, messages, all, tenant, node, change } => {
            let prompt = PromptForm { prompt, tokens, messages }.read(tenant, model.model)?;
            let request = within_limit(Request::Cache(CacheRequest::Evict { prompt, all, node, dry_run: change.dry_run }))?;
            let answer: Evicted = Line::ask_once(&change.which, &request).await?;
            change.shape.print(&answer, &evicted(&answer))?;

            let silent = Vec::from_iter(answer.nodes.iter().filter(|node| node.error.is_some()).map(|node| node.name.as_str()));
            if silent.is_empty() { Ok(()) } else { Err(Exit::Degraded.error(format!("not applied on {}", silent.join(", ")))) }
        }
        Cache::Verify { model, node, ask } => {
            let request = Request::Cache(CacheRequest::Verify { model: model.model, node });
            let found = ask.show_of(async |line: &mut Line| line.ask(&request).await, verified).await?;
            // One that was too busy to look says nothing against its cache.
            let sick = found.nodes.iter().any(|node| !node.clean && node.error.is_none());
            match found.clean {
                true => Ok(()),
                false if sick => Err(Exit::Degraded.error("cache verification found errors")),
                false => Err(Exit::Degraded.error("not every node could be verified")),
            }
        }
        Cache::TopPrefixes { model, limit, ask } => {
            let request = CacheRequest::TopPrefixes { model: model.model, limit: Some(limit), own: false };
            ask.show(Request::Cache(request), top_prefixes).await
        }
    }
}

/// Says which API a coordinator has guessed for a body, and which one it has tried before.
pub(super) fn with_assumed_api(mut page: Page, api: Option<&str>, refused: Option<ApiRefusal>) -> Page {
    if let Some(api) = api {
        page = page.line(format_args!("assumed the {api} API; --api names another"));
    }
    if let Some(ApiRefusal { api, message }) = refused {
        page = page.line(format_args!("the {api} API refuses this body: {message}"));
    }
    page
}

const INDEXED: &[Field<NodeCache>] = &[
    Field::new("NODE", |node| cell(&node.name)),
    Field::new("BLOCKS", |node| cell(node.blocks)),
    Field::new("SEQ", |node| cell(node.seq)),
    Field::new("REFUSED", |node| unwanted(node.refused)),
    Field::wide("DIGEST", |node| cell(&node.digest)),
    Field::wide("MODEL", |node| cell(&node.model)),
];

/// What the index holds.
fn stat(CacheStat { blocks, holders, applied, hits, sessions, nodes, .. }: &CacheStat) -> Page {
    let head = [format!("blocks {blocks}"), format!("copies {holders}"), format!("log index {applied}")];
    let page = Page::new().cells(head.map(cell)).rows(INDEXED, nodes).with_names("node", nodes.iter().map(|node| &node.name)).line(
        format_args!("hit tokens:   memory {}   disk {}   shared {}   peer {}", hits.memory, hits.disk, hits.shared, hits.peer),
    );

    let sessions = Vec::from_iter(sessions.iter().map(|set| Sessions { working_set: set.clone(), ..Sessions::default() }));
    let page = super::sessions::add_lines(page, &sessions);
    add_faults(add_tiers(page, nodes), nodes)
}

/// Adds a row for each storage tier of each node.
fn add_tiers(page: Page, nodes: &[NodeCache]) -> Page {
    struct Row<'a> {
        node: &'a str,
        name: &'a str,
        tier: &'a Tier,
        hit_tokens: u64,
    }
    let fields: &[Field<Row>] = &[
        Field::new("NODE", |row| cell(row.node)),
        Field::new("TIER", |row| cell(row.name)),
        Field::new("STATE", |row| word(if row.tier.up { "up" } else { "down" }, row.tier.up)),
        Field::new("BLOCKS", |row| cell(row.tier.blocks)),
        Field::new("USED", |row| size(row.tier.bytes)),
        Field::new("SIZE", |row| size(row.tier.bytes_max)),
        Field::new("RETAINED", |row| cell(row.tier.retained_blocks)),
        Field::new("HIT TOKENS", |row| cell(row.hit_tokens)),
        Field::new("DROPPED", |row| unwanted(row.tier.dropped_blocks)),
        Field::new("DAMAGED", |row| unwanted(row.tier.damaged_blocks)),
        Field::wide("READ", |row| size(row.tier.read_bytes)),
        Field::new("WRITTEN", |row| size(row.tier.written_bytes)),
        Field::new("DWPD", |row| optional(row.tier.drive_writes_per_day.flatten().map(|writes| format!("{writes:?}")))),
        Field::new("ERROR", |row| optional(row.tier.error.as_ref())),
    ];

    let mut rows = Vec::new();
    for node in nodes {
        rows.extend(node.tiers().map(|(name, tier, hit_tokens)| Row { node: &node.name, name, tier, hit_tokens }));
    }
    if rows.is_empty() { page } else { page.rows(fields, &rows) }
}

/// Adds a row for each lost drive and each damaged file.
fn add_faults(page: Page, nodes: &[NodeCache]) -> Page {
    let fields: &[Field<(&NodeCache, &StorageFault)>] = &[
        Field::new("NODE", |(node, _)| cell(&node.name)),
        Field::new("TIER", |(_, fault)| cell(&fault.tier)),
        Field::new("FAULT", |(_, fault)| cell(&fault.kind).tone(Tone::Warn)),
        Field::new("BLOCKS", |(_, fault)| cell(fault.blocks)),
        Field::new("AGE S", |(_, fault)| cell(fault.age_s)),
        Field::new("PATH", |(_, fault)| cell(&fault.path)),
        Field::wide("ERROR", |(_, fault)| optional(fault.error.as_ref())),
    ];
    let rows = Vec::from_iter(nodes.iter().flat_map(|node| node.storage_faults.iter().map(move |fault| (node, fault))));
    if rows.is_empty() { page } else { page.rows(fields, &rows) }
}

/// How much of a prompt is where.
fn lookup(Lookup { prompt_tokens, block_tokens, blocks, nodes, cache_miss, .. }: &Lookup) -> Page {
    let fields: &[Field<(&CachedPrefix, f64)>] = &[
        Field::new("NODE", |(node, _)| cell(&node.name)),
        Field::new("BLOCKS", |(node, _)| cell(node.cached_blocks)),
        Field::new("TOKENS", |(node, _)| cell(node.cached_tokens)),
        Field::new("PREFIX", |(_, percent)| cell(format_args!("{percent:.1} %"))),
    ];
    let rows = Vec::from_iter(nodes.iter().map(|node| (node, node.cached_tokens as f64 * 100.0 / (*prompt_tokens).max(1) as f64)));

    let longest = nodes.iter().map(|node| node.cached_tokens).max().unwrap_or(0);
    let head =
        format!("tokens {prompt_tokens}   blocks {blocks} of {block_tokens} tokens   longest cached prefix {longest} tokens");
    let holders = nodes.iter().filter(|node| node.cached_blocks > 0).map(|node| &node.name);
    let page = Page::new().line(head).rows(fields, &rows).with_names("node", holders);
    match cache_miss {
        Some(miss) => page.line(&miss.explanation),
        None => page,
    }
}

fn lookup_with_assumed_api(found: &Lookup) -> Page {
    with_assumed_api(lookup(found), found.api.as_deref(), found.refused.clone().flatten())
}

fn pinned(Pinned { pin, blocks, nodes, .. }: &Pinned) -> Page {
    Page::new().line(format_args!("pin {pin}   blocks {blocks}   now on {}", places(nodes))).with_names("pin", [pin])
}

fn unpinned(Unpinned { pin, .. }: &Unpinned) -> Page {
    Page::new().line(format_args!("pin {pin} is removed")).with_names("pin", [pin])
}

fn places(nodes: &[Holding]) -> String {
    let places = Vec::from_iter(nodes.iter().map(|node| format!("{}:{}", or_dash(node.name.as_ref()), node.blocks)));
    if places.is_empty() { "no node".into() } else { places.join(" ") }
}

const PINS: &[Field<Pin>] = &[
    Field::new("PIN", |pin| cell(pin.pin)),
    Field::new("TENANT", |pin| cell(&pin.tenant)),
    Field::new("LABEL", |pin| cell(&pin.label)),
    Field::new("BLOCKS", |pin| cell(pin.blocks)),
    Field::new("ENDS IN S", |pin| optional(pin.ends_in_s)),
    Field::new("HELD", |pin| cell(places(&pin.nodes))),
    Field::wide("MODEL", |pin| optional(pin.model.as_ref())),
];

fn pins(PinList { pins }: &PinList) -> Page {
    Page::new().rows(PINS, pins).with_names("pin", pins.iter().map(|pin| pin.pin))
}

const EVICTED: &[Field<NodeEviction>] = &[
    Field::new("NODE", |node| cell(&node.name)),
    Field::new("DROPPED", |node| optional(node.dropped)),
    Field::new("KEPT", |node| optional(node.kept)),
    Field::new("PINNED", |node| optional(node.pinned)),
    Field::new("ERROR", |node| problem(node.error.as_deref(), Tone::Warn)),
];

fn evicted(Evicted { dry_run, dropped, nodes, not_recorded }: &Evicted) -> Page {
    let verb = if *dry_run { "would drop" } else { "dropped" };
    let page = Page::new().line(format_args!("{verb} {dropped} blocks"));
    let page = page.rows(EVICTED, nodes).with_names("node", nodes.iter().map(|node| &node.name));
    match not_recorded {
        Some(reason) => page.line(format_args!("nodes that are down will miss this eviction: {reason}")),
        None => page,
    }
}

const VERIFIED: &[Field<NodeVerification>] = &[
    Field::new("NODE", |node| cell(&node.name)),
    Field::new("BLOCKS", |node| optional(node.blocks)),
    Field::new("INDEX", |node| bad_if(cell(variant(&node.names)), node.names == Some(Comparison::Differ))),
    Field::new("SOUND", |node| optional(node.sound)),
    Field::new("FIRST SEEN", |node| optional(node.recorded)),
    Field::new("IN USE", |node| optional(node.busy)),
    Field::new("DAMAGED", |node| bad_if(optional(node.damaged), node.damaged.is_some_and(|blocks| blocks > 0))),
    Field::new("ERROR", |node| problem(node.error.as_deref(), Tone::Warn)),
];

fn bad_if(cell: Cell, is_bad: bool) -> Cell {
    if is_bad { cell.tone(Tone::Bad) } else { cell }
}

fn verified(Verification { clean, nodes }: &Verification) -> Page {
    let verdict = if *clean { "nothing is wrong" } else { "NOT CLEAN" };
    let sick = nodes.iter().filter(|node| !node.clean).map(|node| &node.name);
    Page::new().line(verdict).rows(VERIFIED, nodes).with_names("node", sick)
}

const PREFIXES: &[Field<Prefix>] = &[
    Field::new("COUNT", |prefix| cell(prefix.count)),
    Field::wide("MAX OVERCOUNT", |prefix| cell(prefix.error)),
    Field::new("TENANT", |prefix| cell(&prefix.tenant)),
    Field::new("BLOCKS", |prefix| cell(prefix.blocks)),
    Field::new("TOKENS", |prefix| cell(prefix.tokens)),
    Field::new("NODES", |prefix| cell(joined(&prefix.holders))),
    Field::wide("LAST BLOCK", |prefix| cell(&prefix.prefix)),
    Field::wide("MODEL", |prefix| cell(&prefix.model)),
];

fn top_prefixes(TopPrefixes { gateways, prefixes }: &TopPrefixes) -> Page {
    let head = format!("recent requests on {gateways} gateway{}", if *gateways == 1 { "" } else { "s" });
    Page::new().line(head).rows(PREFIXES, prefixes).with_names("prefix", prefixes.iter().map(|prefix| &prefix.prefix))
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::{from_value, json};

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
        let text = evicted(&from_value(answer).unwrap()).render(false, false);
        assert!(text.starts_with("would drop 7 blocks\n") && text.ends_with("b           -     -       -  silent\n"), "{text}");
        let answer = json!({"clean": false, "nodes": [{"name": "a", "clean": false, "names": "differ"}]});
        assert_eq!(verified(&from_value(answer).unwrap()).names, ["node/a"]);
        let answer = json!({"pins": [{"pin": 1, "nodes": [{"name": "a", "blocks": 2}]}]});
        assert!(pins(&from_value(answer).unwrap()).render(false, false).contains("a:2"));
    }

    #[test]
    fn a_lookup_reads_as_a_table_and_names_the_holders() {
        let found = json!({"prompt_tokens": 40, "blocks": 2, "block_tokens": 16,
            "nodes": [{"name": "decode-1", "cached_blocks": 1, "cached_tokens": 16}, {"name": "decode-2", "cached_blocks": 0}]});
        let page = lookup(&from_value(found).unwrap());
        let text = page.render(false, false);
        assert!(text.starts_with("tokens 40   blocks 2 of 16 tokens   longest cached prefix 16 tokens\n"), "{text}");
        assert!(text.contains("\ndecode-1       1      16  40.0 %\n"), "{text}");
        assert_eq!(page.names, ["node/decode-1"]);
    }
}
