//! `millctl serve`: `local up` with vLLM's command line and defaults, and a layout that suits the machine.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::Args;
use millrace_checkpoint::hub::ModelId;
use millrace_core::cluster::NAME_BYTES_MAX;
use millrace_net::flags::ModelLen;
use serde_json::{Map, Value};

use super::UpArgs;

const EXAMPLE: &str = "Example:
  millctl serve HuggingFaceTB/SmolLM2-135M-Instruct
  millctl serve Qwen/Qwen3-8B --port 8000 --max-model-len 32K --served-model-name qwen --tensor-parallel-size 2
  millctl serve model.gguf --listen 10.0.0.1";

/// The flags of `local up`, with the model as an argument and other defaults.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLE)]
#[command(
    mut_arg("model", |arg| arg.long(None).index(1).help_heading(None)),
    mut_arg("model_name", |arg| arg.hide(true)),
    mut_arg("api_key", |arg| arg.env(super::keys::KEY_VARIABLE)),
    mut_arg("http", |arg| arg.default_value("0.0.0.0:8000")),
    mut_arg("coordinators", |arg| arg.default_value("1")),
    mut_arg("prefill", |arg| arg.default_value(None).help("Number of prefill nodes [default: for a third of the GPUs]")),
    mut_arg("decode", |arg| arg.default_value(None).help("Number of decode nodes [default: for the other GPUs, or 1]")),
    mut_arg("device", |arg| arg.default_value("auto")),
    mut_arg("wait", |arg| arg.default_value("3600"))
)]
pub struct ServeArgs {
    #[command(flatten)]
    up: UpArgs,
    /// YAML file of flags and their values, as for vLLM; the command line takes precedence
    #[arg(long, value_name = "FILE", help_heading = "Processes")]
    config: Option<PathBuf>,
}

impl ServeArgs {
    /// As vLLM does, names the model as it was typed, and serves its full context length where that fits.
    pub fn with_defaults(self) -> UpArgs {
        let mut args = self.up;
        if args.first_name().is_none() {
            let id = ModelId::of_missing_path(&args.model).map(|id| id.repository);
            let typed = id.or_else(|| args.model.to_str().map(str::to_owned));
            args.served.served_model_name.extend(typed.filter(|name| name.len() <= NAME_BYTES_MAX));
        }
        args.served.max_model_len.get_or_insert(ModelLen::Auto);
        args
    }
}

/// Adds the flags of `serve --config FILE` to a command line.
pub fn expand_config(mut words: Vec<OsString>) -> Result<Vec<OsString>> {
    let Some(path) = config_path(&words) else { return Ok(words) };
    let text = millrace_files::text::read(Path::new(&path)).context("--config")?;
    let config: Option<Map<String, Value>> = yaml_serde::from_str(&text).with_context(|| format!("--config {path}"))?;
    let names_model = words.get(2).is_some_and(|word| !word.as_encoded_bytes().starts_with(b"-"));
    let given: Vec<String> = words.iter().filter_map(|word| Some(word.to_str()?.split('=').next()?.replace('_', "-"))).collect();
    let mut added = Vec::new();
    for (key, value) in config.unwrap_or_default() {
        let name = key.replace('_', "-");
        if !(given.contains(&format!("--{name}")) || name == "model" && names_model) {
            let flags = words_of(&name, &value).with_context(|| format!("--config {path}: {key}"))?;
            // A list would take the model's name for one of its values.
            let at = if name == "model" { 0 } else { added.len() };
            added.splice(at..at, flags.into_iter().map(OsString::from));
        }
    }
    let at = 2 + usize::from(names_model);
    words.splice(at..at, added);
    Ok(words)
}

fn config_path(words: &[OsString]) -> Option<String> {
    let mut words = words.iter().skip(1).map(|word| word.to_string_lossy());
    words.next().filter(|command| command == "serve")?;
    let flag = words.find(|word| word == "--config" || word.starts_with("--config="))?;
    flag.strip_prefix("--config=").map(str::to_owned).or_else(|| words.next().map(Into::into))
}

fn words_of(name: &str, value: &Value) -> Result<Vec<String>> {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    Ok(match value {
        _ if name == "config" => bail!("a configuration file cannot name another"),
        Value::Bool(true) => vec![format!("--{name}")],
        // These are on unless they are turned off, which is then refused.
        Value::Bool(false) if matches!(name, "enable-prefix-caching" | "enable-chunked-prefill") => vec![format!("--no-{name}")],
        Value::Bool(false) | Value::Null => Vec::new(),
        Value::Array(items) if items.is_empty() => Vec::new(),
        Value::Array(items) => [format!("--{name}")].into_iter().chain(items.iter().map(text)).collect(),
        value => vec![format!("--{name}={}", text(value))],
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cli;

    fn serve(line: &str) -> Result<UpArgs> {
        let words = "millctl serve".split(' ').chain(line.split(' ')).map(OsString::from).collect();
        let (cli, _) = millrace_net::flags::try_parse_from::<Cli>(expand_config(words)?)?;
        let crate::Command::Serve(args) = cli.command else { bail!("another command") };
        Ok(args.with_defaults())
    }

    #[test]
    fn the_defaults_are_those_of_vllm() {
        let args = serve("org/name@v2").unwrap();
        assert_eq!((args.address().to_string(), args.first_name().unwrap().as_str()), ("0.0.0.0:8000".into(), "org/name"));
        let args = serve("--model ./m --host localhost --port 1 --port 2").unwrap();
        assert_eq!((args.address().to_string(), args.first_name().unwrap().as_str()), ("127.0.0.1:2".into(), "./m"));
    }

    #[test]
    fn the_layout_fills_the_devices() {
        let gpus = |count| (0..count).map(|gpu| format!("cuda:{gpu}")).collect::<Vec<_>>().join(",");
        for (devices, more, layout) in [
            ("cpu".into(), "-tp 1", (0, 1)),
            ("cpu".into(), "-tp 2,1", (1, 1)),
            ("cpu".into(), "-dp 3", (0, 3)),
            (gpus(1), "-tp 1", (0, 1)),
            (gpus(2), "-tp 1", (0, 2)),
            (gpus(8), "-tp 1", (2, 6)),
            (gpus(8), "-tp 2", (1, 3)),
            (gpus(8), "-tp 4 -pp 2", (0, 1)),
            (gpus(8), "-tp 2,4", (1, 1)),
            (gpus(8), "--prefill 5", (5, 3)),
            (gpus(8), "--data_parallel_size 8", (0, 8)),
        ] {
            assert_eq!(serve(&format!("m --device {devices} {more}")).unwrap().layout(), layout, "{devices} {more}");
        }
    }

    #[test]
    fn a_config_file_gives_what_the_command_line_does_not() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let with = |text: &str, line: &str| {
            std::fs::write(&file, text).unwrap();
            serve(format!("{line} --config {}", file.path().display()).trim())
        };
        let text = "served_model_name: [a, b]\nmodel: m\nport: 1\nmax-model-len: 8K\ntrust-remote-code: true\nenable-lora: false\n";
        let args = with(text, "").unwrap();
        assert_eq!((args.model.to_str(), args.port, args.served.tokens_max()), (Some("m"), Some(1), Some(8192)));
        assert_eq!(args.served.served_model_name, ["a", "b"]);
        let args = with(text, "other --port 2 --served-model-name c").unwrap();
        assert_eq!((args.model.to_str(), args.port, args.served.served_model_name), (Some("other"), Some(2), vec!["c".into()]));
        assert!(with("enable_prefix_caching: false", "m").unwrap_err().to_string().contains("--no-enable-prefix-caching"));
        assert!(format!("{:#}", with("- a", "m").unwrap_err()).contains("--config"));
    }
}
