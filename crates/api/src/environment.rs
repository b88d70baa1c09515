//! Environment variables that look like a security setting and that no server reads. Ignoring one would leave the API open.

use anyhow::{Result, bail};

/// Clients read these, so they may be set for another program.
const FOR_CLIENTS: [&str; 2] = ["MILLRACE_API_KEY", "VLLM_API_KEY"];
/// Names without their prefix and underscores.
const KEY_NAMES: [&str; 7] = ["APIKEY", "APIKEYS", "APIKEYFILE", "APIKEYSFILE", "KEY", "AUTHREQUIRED", "REQUIREAPIKEY"];
const TLS_NAMES: [&str; 8] = ["TLSCERT", "TLSKEY", "TLSCERTFILE", "TLSKEYFILE", "SSLCERT", "SSLKEY", "SSLCERTFILE", "SSLKEYFILE"];

/// Call it with what the command line has turned on. Returns notes for the user.
///
/// # Errors
/// A variable asks for what is off.
pub fn check(has_keys: bool, has_tls: bool) -> Result<Vec<String>> {
    let mut notes = Vec::new();
    for name in names() {
        match flag_for(&name, has_keys, has_tls) {
            Some(flag) if FOR_CLIENTS.contains(&&*name) => {
                notes.push(format!("note: {name} does not make this server ask for a key; {flag} does"))
            }
            Some(flag) => bail!("the variable {name} is not read, so it would protect nothing; unset it, or use {flag}"),
            None => {}
        }
    }
    Ok(notes)
}

/// The variables that [`check`] may refuse. A launcher that has called it keeps them from its children, which see other flags.
pub fn names() -> impl Iterator<Item = String> {
    std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()).filter(|name| flag_for(name, false, false).is_some())
}

fn flag_for(variable: &str, has_keys: bool, has_tls: bool) -> Option<&'static str> {
    let plain = variable.to_ascii_uppercase().replace(['_', '-'], "");
    let name = plain.strip_prefix("MILLRACE").or_else(|| plain.strip_prefix("VLLM"))?;
    let keys = (!has_keys && KEY_NAMES.contains(&name)).then_some("--api-key-file");
    keys.or((!has_tls && TLS_NAMES.contains(&name)).then_some("--tls-cert and --tls-key"))
}
