//! `millctl serve`: `local up` with vLLM's command line and defaults, and a layout that suits the machine.

use std::path::PathBuf;

use clap::builder::ArgPredicate;
use clap::{Arg, Args};
use millrace_checkpoint::hub::ModelId;
use millrace_options::flags::ModelLen;
use millrace_types::limits::NAME_BYTES_MAX;

use super::UpArgs;

const EXAMPLE: &str = "Example:
  millctl serve HuggingFaceTB/SmolLM2-135M-Instruct
  millctl serve Qwen/Qwen3-8B --port 8000 --max-model-len 32K --tensor-parallel-size 2
  millctl serve chat=Qwen/Qwen3-8B embed=Qwen/Qwen3-Embedding-0.6B
  millctl serve model.gguf --listen 10.0.0.1";

/// The flags of `local up`, with the model as an argument and other defaults.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLE)]
#[command(
    mut_arg("model", |arg| arg.long(None).index(1).help_heading(None)),
    mut_arg("model_name", |arg| arg.hide(true)),
    mut_arg("api_key", |arg| arg.env(super::keys::KEY_VARIABLE)),
    mut_arg("http", loopback_without_key),
    mut_arg("coordinators", |arg| arg.default_value("1")),
    mut_arg("prefill", |arg| arg.default_value(None).help("Number of prefill nodes [default: for a third of the GPUs]")),
    mut_arg("decode", |arg| arg.default_value(None).help("Number of decode nodes [default: for the other GPUs, or 1]")),
    mut_arg("device", |arg| arg.default_value("auto")),
    mut_arg("dir", |arg| arg.help("Directory for certificates, logs and state [default: $XDG_STATE_HOME/millrace/serve-PORT]"))
)]
pub struct ServeArgs {
    #[command(flatten)]
    up: UpArgs,
    /// Further models, as for --serve
    #[arg(index = 2, value_name = "[NAME=]MODEL", help_heading = None)]
    others: Vec<super::more_models::ModelArg>,
    /// YAML file of flags and their values, as for vLLM; the command line takes precedence
    #[arg(long, value_name = "FILE", help_heading = "Processes")]
    config: Option<PathBuf>,
}

impl ServeArgs {
    /// As vLLM does, names the model as it was typed, and serves its full context length where that fits.
    pub fn with_defaults(self) -> UpArgs {
        let mut args = UpArgs { keeps_state: true, ..self.up };
        args.more_models.splice(..0, self.others);
        let named = args.model.to_str().filter(|_| !args.model.exists()).and_then(|text| text.split_once('='));
        if let Some((name, path)) = named.filter(|(name, _)| !name.is_empty()) {
            args.served.served_model_name.insert(0, name.into());
            args.model = path.into();
        }
        if args.first_name().is_none() {
            let id = ModelId::of_missing_path(&args.model).map(|id| id.name());
            let typed = id.or_else(|| args.model.to_str().map(str::to_owned));
            args.served.served_model_name.extend(typed.filter(|name| name.len() <= NAME_BYTES_MAX));
        }
        args.served.max_model_len.get_or_insert(ModelLen::Auto);
        args
    }
}

/// The API takes all addresses only if a key protects it.
fn loopback_without_key(http: Arg) -> Arg {
    let with_key = ["api_key", "api_key_file"].map(|key| (key, ArgPredicate::IsPresent, "0.0.0.0:8000"));
    let help = "Address of the API; port 0 picks a free port. With an API key, the default host is 0.0.0.0";
    http.default_value("127.0.0.1:8000").default_value_ifs(with_key).help(help)
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use anyhow::{Result, bail};

    use super::*;

    fn serve(line: &str) -> Result<UpArgs> {
        let words = "millctl serve".split(' ').chain(line.split(' ')).map(OsString::from).collect();
        let (cli, _) = crate::local::config_file::parse(words)?;
        let crate::Command::Serve(args) = cli.command else { bail!("another command") };
        Ok(args.with_defaults())
    }

    #[test]
    fn the_defaults_are_those_of_vllm() {
        let args = serve("org/name@v2").unwrap();
        assert_eq!((args.address().to_string(), args.first_name().unwrap().as_str()), ("127.0.0.1:8000".into(), "org/name"));
        let args = serve("--model ./m --host localhost --port 1 --port 2").unwrap();
        assert_eq!((args.address().to_string(), args.first_name().unwrap().as_str()), ("127.0.0.1:2".into(), "./m"));
    }

    #[test]
    fn only_a_key_or_a_host_opens_the_api_to_the_network() {
        for (flags, address) in [
            ("--port 1", "127.0.0.1:1"),
            ("--admin-key-file keys", "127.0.0.1:8000"),
            ("--listen 192.0.2.1", "127.0.0.1:8000"),
            ("--host 0.0.0.0", "0.0.0.0:8000"),
            ("--api-key secret", "0.0.0.0:8000"),
            ("--api-key-file keys --port 1", "0.0.0.0:1"),
            ("--api-key secret --host 127.0.0.1", "127.0.0.1:8000"),
        ] {
            assert_eq!(serve(&format!("m {flags}")).unwrap().address().to_string(), address, "{flags}");
        }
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
        let caches = |line| !with("enable_prefix_caching: false", line).unwrap().api.defaults.no_enable_prefix_caching;
        assert_eq!((caches("m"), caches("m --enable-prefix-caching")), (false, true));
        assert!(format!("{:#}", with("- a", "m").unwrap_err()).contains("--config"));
    }

    #[test]
    fn yaml_words_are_booleans_where_one_is_meant_and_errors_name_the_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let with = |text: &str, line: &str| {
            std::fs::write(&file, text).unwrap();
            serve(&format!("{line} --config {}", file.path().display()))
        };
        let text = "trust-remote-code: yes\nenforce-eager: no\nno-restart: On\nenable-prefix-caching: OFF\nserved-model-name: no\n\
                    default_chat_template_kwargs: {enable_thinking: no, effort: 'off'}\nhf_overrides.rope_theta: 5\n";
        let args = with(text, "m").unwrap();
        assert_eq!((args.nodes.no_restart, args.first_name().unwrap().as_str()), (true, "no"));
        let kwargs = r#"--default-chat-template-kwargs={"enable_thinking":false,"effort":"off"}"#;
        assert_eq!(args.api.defaults.flags().collect::<Vec<_>>(), ["--no-enable-prefix-caching", kwargs]);
        assert_eq!(args.hf_overrides.unwrap().to_string(), r#"{"rope_theta":5}"#);
        let origin = |keys: &str| format!("{} sets {keys}", file.path().display());
        let error = with("port: high\nhost: localhost\ntool_server: demo", "m").unwrap_err().to_string();
        assert!(error.contains(&origin("port, tool_server.")), "{error}");
        let error = with("enforce-eager: maybe", "m").unwrap_err().to_string();
        assert!(error.contains(&format!("{}: enforce-eager: expected true or false", file.path().display())), "{error}");
        assert!(!with("port: 1", "m --tool-server demo").unwrap_err().to_string().contains(&origin("")));
    }

    #[test]
    fn a_config_file_keeps_the_spelling_of_text_and_its_errors_show_no_key() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let with = |text: &str| {
            std::fs::write(&file, text).unwrap();
            serve(&format!("m --config {}", file.path().display()))
        };
        let args = with("served-model-name: [007, 1_0, on, \"it's 'no'\"]\nno-restart: 'yes'").unwrap();
        assert_eq!(args.served.served_model_name, ["007", "1_0", "on", "it's 'no'"]);
        assert!(args.nodes.no_restart);
        with("# only a comment").unwrap();

        for text in ["api-key: secret\nport: [1", "api-key: secret\napi-key: secret2"] {
            let error = with(text).unwrap_err().to_string();
            assert!(error.contains("line ") && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn lines_like_those_of_vllms_recipes_are_taken() {
        for line in [
            r#"--tokenizer-mode deepseek_v4 --block-size 256 --kernel-config.enable_flashinfer_autotune=False -sc {"method":"mtp"}"#,
            "--tokenizer_mode mistral --config_format mistral --load_format mistral --no-enable-prefix-caching --seed 42",
            "--mamba-ssm-cache-dtype float32 --reasoning-parser-plugin parser.py --reasoning-parser nano_v3 --quantization modelopt",
            "--chat-template-content-format=string --speculative-config.method mtp --speculative-config.num_speculative_tokens 1",
            r#"-sc {"method":"qwen3_5_mtp","num_speculative_tokens":2,"enforce_eager":true,"moe_backend":"triton"}"#,
            r#"-sc {"model":"o/e","method":"eagle3","draft_tensor_parallel_size":1,"attention_backend":"FLASH_ATTN"}"#,
            r#"-sc {"method":"dspark","num_speculative_tokens":7,"draft_sample_method":"probabilistic"}"#,
            "--generation-config vllm --default-chat-template-kwargs.thinking true --no-disable-hybrid-kv-cache-manager -q fp8",
            "--tensor-parallel 2 --max-num-seqs 10240 --max-num-batched-tokens 128K --kv-cache-memory-bytes 8G --dtype half",
        ] {
            serve(&format!("m {line}")).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
        let args = serve("m --limit-mm-per-prompt.image 4 --limit-mm-per-prompt.video 0").unwrap();
        assert_eq!(args.api.limit_mm_per_prompt, Some(4));
    }

    #[test]
    fn an_empty_security_setting_is_refused_and_false_turns_a_switch_off() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let with = |text: &str| {
            std::fs::write(&file, text).unwrap();
            let words = ["millctl", "serve", "m", "--config", file.path().to_str().unwrap()];
            crate::local::config_file::parse(words.map(OsString::from).to_vec())
        };
        let names =
            "api-key api_key api-key-file admin-key-file tls-cert tls-key ssl-certfile ssl_keyfile api-kye API_KEY apikey auth";
        for name in names.split(' ') {
            for value in ["", "null", "~", "false", "''", "[]", "[null]", "[a, '']"] {
                let error = with(&format!("{name}: {value}")).unwrap_err().to_string();
                assert!(error.contains(name), "{name}: {value}: {error}");
            }
        }
        let (cli, notes) = with("async-scheduling: false\nsanitize-control-tokens: false\nseed:\nenforce-eager: false").unwrap();
        let crate::Command::Serve(args) = cli.command else { panic!("another command") };
        assert!(!args.up.api.sanitizes());
        assert!(format!("{args:?}").contains("--no-async-scheduling"), "{args:?}");
        assert!(matches!(&notes[..], [note] if note.contains("seed is ignored")), "{notes:?}");
        assert!(serve(&format!("m --config {0} --config {0}", file.path().display())).is_err());
    }
}
