//! The flags that each launcher's `-h` shows beside the common node flags. See [`millrace_options::with_summary`].

const MODEL: (&str, &str) = ("model", "Model directory, GGUF file or Hugging Face id (ORG/NAME[:QUANTIZATION])");
const SERVED_MODEL_NAME: (&str, &str) = ("served-model-name", "The name that clients use for the model");
const API_KEY: (&str, &str) = ("api-key", "Require one of these API keys");
const LISTEN: (&str, &str) = ("listen", "Let other machines join at this address of this machine");
const DEVICE: (&str, &str) = ("device", "`auto`, `cpu`, or GPUs such as cuda:0,cuda:1");

pub const SERVE: &[(&str, &str)] = &[
    MODEL,
    SERVED_MODEL_NAME,
    ("host", "Host of the API [default: 127.0.0.1, or 0.0.0.0 with an API key]"),
    ("port", "Port of the API [default: 8000]"),
    API_KEY,
    ("prefill", "Number of prefill nodes [default: for a third of the GPUs]"),
    ("decode", "Number of decode nodes [default: for the other GPUs, or 1]"),
    LISTEN,
    DEVICE,
    ("config", "YAML file of flags and their values, as for vLLM"),
];

pub(crate) const UP: &[(&str, &str)] = &[
    MODEL,
    SERVED_MODEL_NAME,
    ("http", "Address of the API"),
    ("coordinators", "Number of replicas"),
    ("prefill", "Number of prefill nodes"),
    ("decode", "Number of decode nodes"),
    LISTEN,
    ("dir", "Directory for certificates, logs and state"),
    DEVICE,
];

pub(crate) const JOIN: &[(&str, &str)] = &[
    ("address", "The first machine's --listen address; needed only the first time"),
    ("token", "The token that the first machine printed"),
    ("role", "The node's role"),
    ("name", "The node's name, unique in the cluster"),
    ("model", "This machine's copy of the model [default: it is fetched]"),
    ("listen", "The address of this machine that other nodes reach"),
    ("dir", "Directory for the node's key, certificate and log"),
    DEVICE,
];
