//! Which of a model's weights each module of an adapter changes, and whether their shapes agree.

use std::collections::BTreeMap;

use super::base::LoraBase;
use super::modules::Module;
use super::{LoraAdapter, Result};
use crate::families::Stacked;
use crate::names;
use crate::weights::Order;

/// The part of a module that changes one weight.
#[derive(Clone, Copy)]
pub(super) struct Target<'a> {
    pub(super) module: &'a Module,
    /// Of the weight's rows.
    pub(super) order: Order,
    /// Among the module's experts.
    pub(super) expert: usize,
    /// The module's output at which the weight begins: transformers fuses an expert's gate and up projections.
    pub(super) first_row: usize,
    /// `A` spans the outputs and `B` the inputs.
    pub(super) is_transposed: bool,
}

/// By the weights' canonical names.
type Targets<'a> = Vec<(String, Target<'a>)>;

impl LoraAdapter {
    pub(super) fn targets(&self, base: &LoraBase) -> Result<BTreeMap<String, Target<'_>>> {
        let mut all = BTreeMap::new();
        for module in &self.modules {
            let targets = if module.is_stacked { self.of_experts(module, base)? } else { self.of_one(module, base)? };
            // Training on text leaves the adapters of a vision tower as they began, with one matrix at zero.
            if targets.is_empty() && !module.read(&self.file)?.iter().any(|matrix| matrix.iter().all(|number| *number == 0.0)) {
                let reason = "is not in this model, or cannot be adapted; those that can are the token embeddings, the LM head, \
                    routers, and the projections of attention, MLPs and experts";
                return Err(module.refusal(&self.file, reason));
            }
            if base.shares_experts && targets.iter().any(|(name, _)| name.contains(".experts.")) {
                return Err(module.refusal(&self.file, "adapts routed experts, which does not work with --data-parallel-size"));
            }
            if targets.into_iter().any(|(name, target)| all.insert(name, target).is_some()) {
                return Err(module.refusal(&self.file, "is there twice"));
            }
        }
        Ok(all)
    }

    fn of_one<'a>(&self, module: &'a Module, base: &LoraBase) -> Result<Targets<'a>> {
        let (name, order) = canonical(base, module, &module.name);
        let Some(expected) = base.shapes.get(&name) else { return Ok(Vec::new()) };
        let found = [module.b.shape[0], module.a.shape[1]];
        if found != *expected {
            return Err(self.misfit(module, &found, expected));
        }
        Ok(vec![(name, Target { module, order, expert: 0, first_row: 0, is_transposed: false })])
    }

    fn of_experts<'a>(&self, module: &'a Module, base: &LoraBase) -> Result<Targets<'a>> {
        let (experts, parameter) = module.name.rsplit_once('.').expect("it is named for its parameter");
        let (first, order) = canonical(base, module, &format!("{experts}.0.down_proj"));
        let prefix = first.strip_suffix(".0.down_proj.weight").unwrap_or(&first);
        let name = |expert: usize, projection: &str| format!("{prefix}.{expert}.{projection}.weight");
        let projections: &[&str] = if parameter == "down_proj" { &[parameter] } else { &["gate_up_proj", "gate_proj", "up_proj"] };
        let parts: Vec<_> = projections.iter().filter_map(|part| Some((*part, *base.shapes.get(&name(0, part))?))).collect();
        let (Some(&(_, [rows, inputs])), Some(shape)) = (parts.first(), &base.config.experts) else { return Ok(Vec::new()) };
        let (outputs, sides) = (rows * parts.len(), [module.b.shape[0], module.a.shape[1]]);
        let is_transposed = if outputs == inputs { self.transposes_experts(base) } else { sides == [inputs, outputs] };
        let (found, expected) = ([module.experts(), sides[0], sides[1]], [shape.count, outputs, inputs]);
        if found != expected && !(is_transposed && found == [shape.count, inputs, outputs]) {
            return Err(self.misfit(module, &found, &expected));
        }
        let target = |index: usize| {
            let (expert, part) = (index / parts.len(), index % parts.len());
            (name(expert, parts[part].0), Target { module, order, expert, first_row: part * rows, is_transposed })
        };
        Ok((0..shape.count * parts.len()).map(target).collect())
    }

    /// For square projections, whose shapes do not tell. Before 0.19, PEFT took every parameter for `[experts, in, out]`. It now
    /// takes it for `[experts, out, in]`, unless the model says otherwise, as gpt-oss does and Llama 4 does not.
    fn transposes_experts(&self, base: &LoraBase) -> bool {
        match base.config.architecture.family().stacked {
            Stacked::TransposedFused => false,
            Stacked::Transposed => !self.is_before_peft_0_19,
            _ => self.is_before_peft_0_19,
        }
    }

    fn misfit(&self, module: &Module, found: &[usize], expected: &[usize]) -> crate::CheckpointError {
        let question = "was it trained for another model, or with added tokens?";
        module.refusal(&self.file, &format!("adapts a weight of {found:?}, but the model's is {expected:?}; {question}"))
    }
}

/// The canonical name of the weight of the PyTorch module `name`, and the order of its rows.
fn canonical(base: &LoraBase, module: &Module, name: &str) -> (String, Order) {
    let mut all = names::in_directory(&base.config, format!("{name}.weight"), module.b.clone());
    all.pop().map_or((String::new(), Order::Canonical), |(name, slot)| (name, slot.order))
}
