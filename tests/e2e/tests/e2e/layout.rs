//! The shape of the workspace, held by tests: which package may depend on which, what a dependency's line must say, and the few
//! rules of style that a program can check.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use cargo_metadata::{DependencyKind, Metadata, MetadataCommand, PackageId};
use millrace_e2e::repository;

/// The members by floor, from the lowest. A member may depend only on those of lower floors.
const FLOORS: &[&[&str]] = &[
    &[
        "millrace-types",
        "millrace-files",
        "millrace-host",
        "millrace-http-client",
        "millrace-log",
        "millrace-probes",
        "millrace-ggml",
        "millrace-c10d",
        "millrace-admin",
    ],
    &["millrace-simd"],
    &["millrace-scheduler", "millrace-cluster", "millrace-checkpoint", "millrace-net", "millrace-telemetry", "millrace-kernels"],
    &["millrace-control", "millrace-storage", "millrace-adapters", "millrace-options", "millrace-timing"],
    &["millrace-api", "millrace-model", "millrace-node", "millrace-simulator"],
    &["millrace-proxy", "millrace-node-main", "millload", "millrace-judge"],
    &["coordinator", "millctl", "prefill-node", "decode-node"],
    &["millrace-e2e", "millrace-sim", "millrace-load"],
    &["millrace-fuzz"],
];
/// Members, and what must not be compiled for them, even through others.
const WALLS: &[(&[&str], &[&str])] = &[
    // A node knows nothing of the gateway's rules or the replicated state.
    (&["prefill-node", "decode-node"], &["millrace-cluster", "millrace-control"]),
    // The gateway's side knows nothing of a node's scheduler.
    (&["coordinator", "millctl", "millrace-proxy"], &["millrace-scheduler"]),
    // Policy changes often and these seldom, so a change of policy does not recompile them.
    (&["millrace-model", "millrace-checkpoint", "millrace-net"], &["millrace-scheduler", "millrace-cluster", "millrace-control"]),
    // Telemetry and flags need no QUIC, and the transport needs neither.
    (&["millrace-telemetry", "millrace-options"], &["millrace-net"]),
    (&["millrace-net"], &["millrace-options", "millrace-telemetry"]),
];
/// Members that have LibTorch; all others must build without it.
const WITH_LIBTORCH: [&str; 5] = ["millrace-c10d", "millrace-model", "millrace-node-main", "prefill-node", "decode-node"];

/// The workspace as Cargo resolves it for this machine.
fn metadata() -> Metadata {
    let platform = format!("--filter-platform={}-unknown-linux-gnu", std::env::consts::ARCH);
    let mut command = MetadataCommand::new();
    command.manifest_path(repository().join("Cargo.toml")).other_options(vec!["--offline".into(), "--locked".into(), platform]);
    command.exec().unwrap()
}

fn name<'a>(metadata: &'a Metadata, id: &PackageId) -> &'a str {
    metadata[id].name.as_str()
}

/// Direct dependencies of a package that are part of its own build.
fn links(metadata: &Metadata, id: &PackageId) -> Vec<PackageId> {
    let node = metadata.resolve.as_ref().unwrap().nodes.iter().find(|node| node.id == *id).unwrap();
    let built = |dep: &&cargo_metadata::NodeDep| dep.dep_kinds.iter().any(|kind| kind.kind != DependencyKind::Development);
    node.deps.iter().filter(built).map(|dep| dep.pkg.clone()).collect()
}

#[test]
fn members_depend_only_on_lower_floors() {
    let metadata = metadata();
    let mut floors = BTreeMap::new();
    for (floor, members) in FLOORS.iter().enumerate() {
        floors.extend(members.iter().map(|member| (*member, floor)));
    }
    let members: BTreeSet<&str> = metadata.workspace_packages().iter().map(|package| package.name.as_str()).collect();
    assert_eq!(members, floors.keys().copied().collect(), "a new member needs its place in FLOORS");

    let mut wrong = Vec::new();
    for package in metadata.workspace_packages() {
        let own_floor = floors[package.name.as_str()];
        for dependency in &package.dependencies {
            if floors.get(dependency.name.as_str()).is_some_and(|floor| *floor >= own_floor) {
                wrong.push(format!("{} -> {}", package.name, dependency.name));
            }
        }
    }
    assert!(wrong.is_empty(), "dependencies that do not go down: {wrong:?}");
}

/// The names of a package and of all that is compiled for it.
fn closure<'a>(metadata: &'a Metadata, id: &PackageId) -> BTreeSet<&'a str> {
    let (mut seen, mut open) = (BTreeSet::new(), vec![id.clone()]);
    while let Some(id) = open.pop() {
        if seen.insert(id.clone()) {
            open.extend(links(metadata, &id));
        }
    }
    seen.iter().map(|id| name(metadata, id)).collect()
}

#[test]
fn no_member_reaches_past_a_wall() {
    let metadata = metadata();
    for (members, forbidden) in WALLS {
        for member in *members {
            let package = metadata.workspace_packages().into_iter().find(|package| package.name.as_str() == *member).unwrap();
            let compiled = closure(&metadata, &package.id);
            let reached = Vec::from_iter(forbidden.iter().filter(|name| compiled.contains(**name)));
            assert!(reached.is_empty(), "{member} depends on {reached:?}");
        }
    }
}

#[test]
fn libtorch_is_reached_only_through_the_model() {
    let metadata = metadata();
    for package in metadata.workspace_packages() {
        let torch = closure(&metadata, &package.id).into_iter().find(|name| ["tch", "torch-sys"].contains(name));
        let with = WITH_LIBTORCH.contains(&package.name.as_str());
        assert_eq!(torch.is_some(), with, "{} and LibTorch", package.name);
    }
}

#[test]
fn every_direct_dependency_has_one_version_and_a_reason() {
    let metadata = metadata();
    let mut versions: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for package in metadata.workspace_packages() {
        let node = metadata.resolve.as_ref().unwrap().nodes.iter().find(|node| node.id == package.id).unwrap();
        for dep in &node.deps {
            versions.entry(name(&metadata, &dep.pkg)).or_default().insert(metadata[&dep.pkg].version.to_string());
        }
    }
    // Version 1 only encodes, and 0.23 builds the tokenizer.
    versions.retain(|name, versions| versions.len() > if *name == "tokenizers" { 2 } else { 1 });
    assert!(versions.is_empty(), "more than one version: {versions:?}");
    let manifest = std::fs::read_to_string(repository().join("Cargo.toml")).unwrap();
    let section = manifest.split("[workspace.dependencies]").nth(1).unwrap().split("\n[").next().unwrap();
    let ours = |line: &&str| line.contains("path = ");
    let lines = section.lines().filter(|line| line.contains('=') && !line.starts_with('#') && !ours(line));
    let silent: Vec<&str> = lines.filter(|line| line.split_once('#').is_none_or(|(_, reason)| reason.trim().is_empty())).collect();
    assert!(silent.is_empty(), "dependencies without a reason: {silent:#?}");
}

#[test]
fn members_take_every_dependency_from_the_workspace() {
    for package in metadata().workspace_packages() {
        let text = std::fs::read_to_string(&package.manifest_path).unwrap();
        for table in text.split("\n[").filter(|table| table.split(']').next().unwrap().ends_with("dependencies")) {
            let lines = table.lines().skip(1).filter(|line| line.contains('=') && !line.starts_with('#'));
            for line in lines {
                assert!(line.contains("workspace = true"), "{}: {line}", package.name);
            }
        }
    }
}

/// All Rust files of the repository, from its root.
pub fn sources() -> Vec<(PathBuf, String)> {
    let (root, mut open, mut files) = (repository(), vec![repository()], Vec::new());
    while let Some(folder) = open.pop() {
        for path in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
            let hidden = path.file_name().unwrap().to_string_lossy().starts_with('.');
            // Cargo marks a target directory that it created, whatever its name.
            let built = path == root.join("target") || path.join("CACHEDIR.TAG").exists();
            if path.is_dir() && !hidden && !built {
                open.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                files.push((path.strip_prefix(&root).unwrap().to_owned(), std::fs::read_to_string(&path).unwrap()));
            }
        }
    }
    assert!(files.len() > 50, "only {} files found", files.len());
    files
}

/// A line without its comment. Good enough for what is looked for here: `//` in a text only hides what follows it.
pub fn code(line: &str) -> &str {
    line.split("//").next().unwrap()
}

/// Each of a node's storage objects may use only those before it, so no call comes back to one that is under way.
#[test]
fn the_storage_objects_of_a_node_do_not_name_it_or_a_later_one() {
    let layers = [("geometry", "Geometry"), ("stores", "Stores"), ("loads", "Loader"), ("serving", "FetchServer"), ("", "Node")];
    let files = sources();
    for (at, (module, _)) in layers.iter().enumerate().take(layers.len() - 1) {
        let folder = Path::new("crates/scheduler/src/node").join(module);
        let own = Vec::from_iter(files.iter().filter(|(path, _)| path.with_extension("").starts_with(&folder)));
        assert!(!own.is_empty(), "{module} has no file");
        for (path, text) in own {
            let words = BTreeSet::from_iter(text.lines().flat_map(|line| code(line).split(|c: char| !c.is_alphanumeric())));
            for (_, later) in &layers[at + 1..] {
                assert!(!words.contains(later), "{} names {later}", path.display());
            }
        }
    }
}

/// A measuring tool must not share its faults with what it measures.
#[test]
fn the_load_generators_library_uses_no_cluster_code() {
    let (library, planner) = (Path::new("crates/millload/src"), Path::new("crates/millload/src/planner"));
    let crates = ["checkpoint", "cluster", "control", "options", "scheduler", "simulator", "timing", "types"]
        .map(|name| format!("millrace_{name}::"));
    for (path, text) in sources().into_iter().filter(|(path, _)| path.starts_with(library) && !path.starts_with(planner)) {
        // `main.rs` is the program, which has the planner too.
        if !path.ends_with("main.rs") {
            assert!(!crates.iter().any(|name| text.contains(name)), "{}", path.display());
            assert!(!text.contains("mod planner"), "{}", path.display());
        }
    }
}

/// Where the wall clock may be read, and what for. Nothing else may: leases, elections, deadlines and retries run on monotonic time, so
/// that a clock that jumps changes nothing.
const WALL_CLOCKS: &[(&str, &str)] = &[
    ("coordinator/src/http/respond.rs", "the `created` field of an answer"),
    ("crates/proxy/src/lib.rs", "the same"),
    ("crates/checkpoint/src/mapping.rs", "whether a file is too new for its timestamp to tell of a change"),
    ("coordinator/src/dispatch.rs", "when a decision was made, for operators"),
    ("coordinator/src/admin/health.rs", "how far the clocks are apart, for operators"),
    ("crates/node/src/serve/probes.rs", "the same"),
    ("crates/millctl/src/doctor.rs", "the same"),
    ("crates/millctl/src/doctor/checks.rs", "the same, and the validity of certificates"),
    ("crates/millctl/src/certs.rs", "the validity of certificates"),
    ("crates/millctl/src/certs/rotate.rs", "the same"),
    ("crates/millctl/src/local/place.rs", "the same"),
    ("crates/millctl/src/local/watcher.rs", "the same"),
    ("crates/millctl/src/local/join/token.rs", "the expiry of join tokens, which must outlive the process"),
    ("crates/millctl/src/local/join/server.rs", "the same, in its tests"),
    ("crates/millctl/src/dates.rs", "dates on the screen"),
    ("crates/millctl/src/running.rs", "which cluster of this user is the newest"),
    ("crates/millload/src/command/execute.rs", "the start time of a load test"),
    ("crates/checkpoint/src/strftime.rs", "the date that a chat template asks for"),
    ("crates/node/src/serve/storage/files.rs", "the age of KV records, which must outlive the process"),
    ("crates/node/src/serve/storage/tests.rs", "the same, in its tests"),
    ("crates/storage/src/file_system.rs", "the same; the driver gets the time from its file system"),
    ("crates/storage/src/directory.rs", "the same"),
    ("crates/storage/src/directory/clock.rs", "the same"),
    ("crates/storage/src/directory/layered.rs", "the same"),
    ("crates/storage/src/directory/legacy.rs", "the same"),
    ("crates/storage/src/directory/listing.rs", "the same"),
    ("crates/storage/src/report.rs", "the same"),
    ("crates/storage/src/sweep.rs", "the same"),
    ("coordinator/src/http/stored/objects.rs", "the age of stored responses, which must outlive the process"),
    ("coordinator/src/http/stored/retention.rs", "the same"),
    ("coordinator/src/http/stored/tests.rs", "the same, in its tests"),
    ("coordinator/src/accounting.rs", "the day on which usage is counted"),
    ("crates/millload/src/trace.rs", "it only parses the dates of a log"),
    ("crates/net/src/pki.rs", "the validity of certificates"),
    ("crates/net/src/endpoint.rs", "the same"),
    ("crates/net/src/renew.rs", "the same"),
    ("crates/telemetry/src/trace.rs", "the timestamps of spans"),
];

#[test]
fn no_decision_reads_the_wall_clock() {
    let clocks =
        [concat!("System", "Time"), concat!("UNIX_", "EPOCH"), concat!("CLOCK_", "REALTIME"), "chrono::", "time::OffsetDateTime"];
    let reads = |(path, text): (PathBuf, String)| {
        let found = text.lines().any(|line| clocks.iter().any(|clock| code(line).contains(clock)));
        (found && !path.starts_with("tests")).then_some(path)
    };
    let found: BTreeSet<PathBuf> = sources().into_iter().filter_map(reads).collect();
    let allowed: BTreeSet<PathBuf> = WALL_CLOCKS.iter().map(|(path, _)| PathBuf::from(path)).collect();
    assert_eq!(found, allowed, "who reads the wall clock, and who may");
}

/// Whether a line opens a block, function, impl, trait or extern block that the compiler does not check.
fn is_unsafe(line: &str) -> bool {
    let word = concat!("uns", "afe");
    let code = code(line);
    let opens = ["{", "fn ", "impl ", "trait ", "extern "];
    code.match_indices(word).any(|(at, _)| {
        let rest = code[at + word.len()..].trim_start();
        !code[..at].ends_with('"') && (rest.is_empty() || opens.iter().any(|next| rest.starts_with(next)))
    })
}

/// Whether a line has an `ignore` attribute, plain or in `cfg_attr`, that gives no reason.
fn ignores_without_reason(line: &str) -> bool {
    let line: String = code(line).split_whitespace().collect();
    let bare = ["[ignore]", ",ignore)", ",ignore,", "ignore=\"\""];
    line.starts_with("#[") && bare.iter().any(|form| line.contains(form))
}

#[test]
fn an_ignored_test_needs_a_reason() {
    for line in ["#[ignore]", "  #[ignore] // slow", r#"#[ignore = " "]"#, "#[cfg_attr(unix, ignore)]"] {
        assert!(ignores_without_reason(line), "{line}");
    }
    for line in [r#"#[ignore = "needs a GPU"]"#, r#"#[cfg_attr(unix, ignore = "needs a GPU")]"#, "#[arg(long, ignore_case = true)]"]
    {
        assert!(!ignores_without_reason(line), "{line}");
    }
}

/// To save build time, binaries have `test = false` and `make test` runs no doctests. A test in either place would never run.
#[test]
fn no_test_is_where_it_would_not_run() {
    let (metadata, sources, root) = (metadata(), sources(), repository());
    for target in metadata.workspace_packages().iter().flat_map(|package| &package.targets) {
        let main = target.src_path.canonicalize().unwrap();
        let has_tests = std::fs::read_to_string(&main).unwrap().contains("#[cfg(test)]");
        assert!(target.test || !has_tests, "{} has tests: set `test = true`", main.display());
        if target.is_lib() {
            for (path, text) in sources.iter().filter(|(path, _)| root.join(path).starts_with(main.parent().unwrap())) {
                assert!(!has_doctest(text), "{} has a doctest: make it a unit test", path.display());
            }
        }
    }
}

#[test]
fn every_cluster_module_has_a_test_that_ci_runs() {
    let listed = |flags: &[&str]| -> BTreeSet<String> {
        let output = std::process::Command::new(std::env::current_exe().unwrap()).arg("--list").args(flags).output().unwrap();
        String::from_utf8(output.stdout).unwrap().lines().filter_map(|line| line.strip_prefix("e2e::")).map(String::from).collect()
    };
    let ignored = listed(&["--ignored"]);

    let mut modules = BTreeMap::<String, bool>::new();
    for test in listed(&[]) {
        let is_marked = test.contains("::quick::") || test.contains("::ci_");
        *modules.entry(test.split("::").next().unwrap().into()).or_default() |= is_marked && !ignored.contains(&test);
    }
    assert!(modules.contains_key("lora"), "the tests were not listed");
    modules.retain(|_, is_covered| !*is_covered);
    assert!(modules.is_empty(), "begin the name of a test with `ci_` in each of {:?}", modules.keys());
}

fn has_doctest(text: &str) -> bool {
    let fences = text.lines().map(str::trim).filter_map(|line| line.strip_prefix("/// ```").or(line.strip_prefix("//! ```")));
    fences.step_by(2).any(|tags| tags.split(',').any(|tag| ["", "rust", "no_run", "should_panic", "compile_fail"].contains(&tag)))
}

#[test]
fn files_say_what_they_are_and_finish_what_they_begin() {
    let unfinished = [concat!("to", "do!("), concat!("unimpl", "emented!(")];
    let mut wrong = Vec::new();
    for (path, text) in sources() {
        // The one file that others include cannot have inner documentation.
        let opening = if path == Path::new("deploy/libtorch_rpath.rs") { "// " } else { "//!" };
        if !text.starts_with(opening) {
            wrong.push(format!("{}: does not begin by saying what it is", path.display()));
        }
        for (number, line) in text.lines().enumerate() {
            if unfinished.iter().any(|mark| code(line).contains(mark)) || ignores_without_reason(line) {
                wrong.push(format!("{}:{}: {}", path.display(), number + 1, line.trim()));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn code_that_the_compiler_does_not_check_is_in_the_kernels_in_c10d_and_where_memory_is_managed() {
    let allowed = [
        "crates/checkpoint/src/mapping.rs",
        "crates/host/src/allocator.rs",
        "crates/net/src/ring.rs",
        "crates/api/src/listen/liveness.rs",
    ]
    .map(Path::new);
    let mut found = Vec::new();
    for (path, text) in sources().into_iter().filter(|(path, _)| !path.starts_with("kernels") && !path.starts_with("crates/c10d")) {
        let lines = text.lines().enumerate().filter(|(_, line)| is_unsafe(line));
        found.extend(lines.map(|(number, line)| (path.clone(), format!("{}: {}", number + 1, line.trim()))));
    }
    let elsewhere: Vec<_> = found.iter().filter(|(path, _)| !allowed.contains(&path.as_path())).collect();
    assert!(elsewhere.is_empty(), "{elsewhere:#?}");
    assert_eq!(
        found.len(),
        6,
        "to map a file, to give its pages back, to trim the heap, to write and read a ring, and to read TCP_INFO: {found:#?}"
    );
}
