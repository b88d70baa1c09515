//! Which of a cluster's models a joining machine serves.

use std::path::Path;

use anyhow::Result;
use millrace_admin::models::AddedModel;
use millrace_checkpoint::hub::Requirements;

use super::JoinArgs;
use super::wire::{Granted, Welcome};
use crate::exit::Exit;
use crate::local::more_models::SharedModel;
use crate::model::served::Upload;

/// The model that the flags name, if the cluster does not serve it yet.
pub(super) fn new_model(args: &JoinArgs, granted: &Granted) -> Result<Option<Upload>> {
    let Some((name, named)) = args.served_model_name.as_ref().zip(args.model.as_ref()) else { return Ok(None) };
    let mut served = granted.other_models.iter().map(|model| &model.settings).chain([&granted.welcome.settings]);
    if served.any(|settings| settings.name() == name) {
        return Ok(None);
    }

    let path = args.nodes.hub.fetch("--model", named, &Requirements::default())?;
    Upload::of(AddedModel { name: name.clone(), ..AddedModel::default() }, named, &path).map(Some)
}

/// The welcome for the model that the flags name, else for the one of the `former` welcome, else for the first.
pub(super) fn choose(args: &JoinArgs, granted: Granted, former: Option<&Welcome>) -> Result<Welcome> {
    let Granted { welcome, other_models: mut models, .. } = granted;
    models.insert(0, SharedModel { model: welcome.model.clone(), settings: welcome.settings.clone() });
    let names = Vec::from_iter(models.iter().map(|model| model.settings.name())).join(", ");
    let named = |name: &str| models.iter().find(|model| model.settings.name() == name);

    let chosen = match (&args.served_model_name, &args.model) {
        (Some(name), _) => {
            let unknown =
                || Exit::NotFound.hinted(format!("the cluster serves {names}, and not {name}"), "to add it, give --model too");
            named(name).ok_or_else(unknown)?
        }
        (None, Some(path)) if models.len() > 1 => match path.to_str().and_then(named) {
            Some(model) => model,
            None => of_files(args, &models, path)?.ok_or_else(|| {
                let message = format!("--model {} does not fit exactly one of the cluster's models: {names}", path.display());
                Exit::Usage.hinted(message, "name it with --served-model-name")
            })?,
        },
        _ => former.and_then(|former| named(former.settings.name())).unwrap_or(&models[0]),
    };
    Ok(Welcome { model: chosen.model.clone(), settings: chosen.settings.clone(), ..welcome })
}

/// The model with these files, else the only one with their config.
fn of_files<'a>(args: &JoinArgs, models: &'a [SharedModel], named: &Path) -> Result<Option<&'a SharedModel>> {
    let path = args.nodes.hub.fetch("--model", named, &Requirements::default())?;
    let source = crate::local::model::source(named, &path);
    let mut fitting: Vec<_> = models.iter().filter(|model| model.model == source).collect();
    if fitting.is_empty() {
        fitting.extend(models.iter().filter(|model| model.settings.has_config_of(&path)));
    }
    Ok(fitting.pop().filter(|_| fitting.is_empty()))
}
