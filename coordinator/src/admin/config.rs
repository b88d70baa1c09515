//! The cluster's settings, for operators.

use std::collections::BTreeMap;

use millrace_admin::Error;
use millrace_admin::config::{self, Changes, ConfigRequest, SettingChange, Settings};
use millrace_cluster::cluster::{Change, Config, Kind, PolicyAnswer, PolicyCommand, SETTINGS, Spec};
use serde_json::Value;

use super::{Admin, encode, refusal};

impl Admin {
    pub(super) async fn settings(&self, request: ConfigRequest) -> Result<String, Error> {
        match request {
            ConfigRequest::Get { key } => Ok(encode(&get(self.proposer.cluster.read().config(), key.as_deref())?)),
            ConfigRequest::Set { set, if_version, dry_run } => Ok(encode(&self.set(parse(&set)?, if_version, dry_run).await?)),
        }
    }

    async fn set(&self, set: Vec<(String, Option<u64>)>, if_version: Option<u64>, dry_run: bool) -> Result<Changes, Error> {
        let planned = {
            let cluster = self.proposer.cluster.read();
            let config = cluster.config();
            // What can be seen to be wrong here need not go through the log; a version that is behind may only be ours.
            let seen = if_version.filter(|version| *version <= config.version());
            let changes = config.plan(seen, &set).map_err(|error| refusal(&error))?;
            changed(config.version(), true, &changes)
        };
        if dry_run {
            return Ok(planned);
        }
        match self.change(PolicyCommand::SetConfig { if_version, set }).await? {
            PolicyAnswer::Config { version, changes } => Ok(changed(version, false, &changes)),
            other => Err(Error::failed(format!("unexpected response {other:?}"))),
        }
    }
}

fn row(spec: &Spec, value: u64) -> config::Setting {
    config::Setting {
        key: spec.key.to_owned(),
        value: shown(spec, value),
        default: shown(spec, spec.default),
        changed: value != spec.default,
        min: spec.min,
        max: spec.max,
        unit: spec.kind.as_str().to_owned(),
        doc: spec.doc.to_owned(),
    }
}

fn parse(set: &BTreeMap<String, Option<String>>) -> Result<Vec<(String, Option<u64>)>, Error> {
    let one = |(key, text): (&String, &Option<String>)| {
        let spec = spec(key)?;
        let value = text.as_ref().map(|text| spec.parse(text)).transpose();
        Ok((key.clone(), value.map_err(Error::usage)?))
    };
    set.iter().map(one).collect()
}

fn spec(key: &str) -> Result<&'static Spec, Error> {
    Spec::of(key).ok_or_else(|| Error::not_found(format!("no setting {key:?}; there are {}", Spec::keys().join(", "))))
}

fn get(config: &Config, key: Option<&str>) -> Result<Settings, Error> {
    let only = key.map(spec).transpose()?;
    let wanted = SETTINGS.iter().filter(|spec| only.is_none_or(|only| only.key == spec.key));
    Ok(Settings { version: config.version(), settings: wanted.map(|spec| row(spec, config.get(spec.setting))).collect() })
}

fn changed(version: u64, dry_run: bool, changes: &[Change]) -> Changes {
    let one = |change: &Change| {
        let show = |value| Spec::of(&change.key).map_or(Value::Null, |spec| shown(spec, value));
        SettingChange { key: change.key.clone(), old: show(change.old), new: show(change.new) }
    };
    Changes { version, dry_run, changes: changes.iter().map(one).collect() }
}

fn shown(spec: &Spec, value: u64) -> Value {
    if spec.kind == Kind::Bool { Value::Bool(value != 0) } else { Value::from(value) }
}

#[cfg(test)]
mod tests {
    use millrace_admin::ErrorKind;

    use super::*;

    #[test]
    fn settings_are_shown_with_what_they_mean() {
        let mut config = Config::default();
        config.set(None, &[("auth.required".into(), Some(1))]).unwrap();
        let all = get(&config, None).unwrap();
        assert_eq!((all.settings.len(), all.version), (SETTINGS.len(), 1));
        let one = get(&config, Some("auth.required")).unwrap();
        let auth = &one.settings[0];
        assert_eq!((&auth.value, &auth.default, auth.changed), (&Value::Bool(true), &Value::Bool(false), true));
        assert!(
            get(&config, Some("x")).is_err_and(|error| error.kind == ErrorKind::NotFound && error.message.contains("slo.ttft_ms"))
        );
    }

    #[test]
    fn values_are_read_by_their_kind() {
        let set = |key: &str, text: Option<&str>| parse(&BTreeMap::from([(key.to_owned(), text.map(str::to_owned))]));
        assert_eq!(set("slo.ttft_ms", Some("250")).unwrap(), [("slo.ttft_ms".into(), Some(250))]);
        assert_eq!(set("auth.required", None).unwrap(), [("auth.required".into(), None)]);
        assert!(set("slo.ttft_ms", Some("fast")).is_err_and(|error| error.kind == ErrorKind::Usage));
    }
}
