//! LoRA in tensors. The adapters of a pass are stacked along their ranks, and each token masks out all ranks but its own adapter's.
//!
//! A projection then takes the same four launches however many adapters a batch has. The stack is a second copy of their weights, and
//! is made again only when a pass needs an adapter that it lacks.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tch::{Device, Kind, Tensor};

use crate::backend::Row;
use crate::cuda::plan;
use crate::cuda::weights::Linear;
use crate::lora::Store;
use crate::{ModelError, tensors};

/// The owner of tokens without an adapter.
const BASE: i64 = -1;

/// `A`, `[rank, in]`, and `B`, `[rank, outputs]`, by the matmul's key and the first output. The lock makes them `Sync`.
type Weights = Mutex<Vec<((u64, i64), [Tensor; 2])>>;

/// The loaded adapters, and those of the pass that is being computed.
pub(crate) struct Lora {
    pub(crate) store: Arc<Store<Weights>>,
    /// The adapters in `stacks`. An owner is an index into this.
    stacked: Vec<Weak<Weights>>,
    stacks: HashMap<u64, Vec<Stack>>,
    /// `[tokens, 1]`: each token's owner. `None` in a pass without adapters.
    owners: Option<Tensor>,
    tail_owners: Option<Tensor>,
    device: Device,
}

/// One projection's deltas of all stacked adapters.
struct Stack {
    first_output: i64,
    down: Tensor,
    up: Tensor,
    /// `[ranks]`.
    owners: Tensor,
}

impl Lora {
    pub(super) fn new(kind: Kind, device: Device) -> Self {
        let store = Store::new(move |deltas| {
            let mut weights = Vec::new();
            for delta in deltas {
                let delta = delta?;
                let matrix = |numbers: &[f32]| {
                    tensors::from_f32(numbers, &[delta.rank as i64, (numbers.len() / delta.rank) as i64], kind, device)
                };
                weights.push(((delta.key, delta.first_output as i64), [matrix(&delta.down)?, matrix(&delta.up)?]));
            }
            Ok(Mutex::new(weights))
        });
        Self { store, stacked: Vec::new(), stacks: HashMap::new(), owners: None, tail_owners: None, device }
    }

    /// Before a pass over `rows`, whose last layer may keep only `tail`. Without adapters it launches and uploads nothing.
    pub(super) fn begin(&mut self, rows: &[Row], tail: &[Row]) -> Result<(), ModelError> {
        let mut wanted: Vec<Arc<Weights>> = self.store.runs(rows)?.into_iter().map(|run| run.weights).collect();
        if !wanted.iter().all(|weights| self.owner(weights).is_some()) {
            wanted.extend(self.stacked.iter().filter_map(Weak::upgrade));
            wanted.sort_by_key(Arc::as_ptr);
            wanted.dedup_by(|a, b| Arc::ptr_eq(a, b));
            self.stack(&wanted)?;
        }
        (self.owners, self.tail_owners) = (self.owners_of(rows)?, self.owners_of(tail)?);
        Ok(())
    }

    pub(super) fn keep_tail(&mut self) {
        self.owners = self.tail_owners.take();
    }

    /// [`Linear::apply`], with each token's adapter. `x` has all tokens of the pass.
    pub(super) fn apply(&self, linear: &Linear, x: &Tensor) -> Result<Tensor, ModelError> {
        let out = linear.apply(x)?;
        let (Some(owners), Some(stacks)) = (&self.owners, self.stacks.get(&linear.key)) else { return Ok(out) };
        for stack in stacks {
            // Not a product with zero, which would pass another adapter's overflow on.
            let middle = x.f_linear::<Tensor>(&stack.down, None)?.f_masked_fill_(&owners.f_ne_tensor(&stack.owners)?, 0.0)?;
            let _ = out.f_narrow(1, stack.first_output, stack.up.size()[1])?.f_addmm_(&middle, &stack.up)?;
        }
        Ok(out)
    }

    fn owner(&self, weights: &Arc<Weights>) -> Option<usize> {
        self.stacked.iter().position(|stacked| stacked.as_ptr() == Arc::as_ptr(weights))
    }

    fn owners_of(&self, rows: &[Row]) -> Result<Option<Tensor>, ModelError> {
        let runs = self.store.runs(rows)?;
        if runs.is_empty() {
            return Ok(None);
        }
        let mut owners = vec![BASE; rows.iter().map(|row| row.tokens.len()).sum()];
        runs.into_iter().for_each(|run| owners[run.tokens].fill(self.owner(&run.weights).expect("it was stacked") as i64));
        Ok(Some(plan::whole(&owners, self.device)?.f_unsqueeze(1)?))
    }

    fn stack(&mut self, adapters: &[Arc<Weights>]) -> Result<(), ModelError> {
        // The old stack goes first, so that there are never two.
        (self.stacked, self.stacks) = (Vec::new(), HashMap::new());
        let mut parts = BTreeMap::<(u64, i64), [Vec<Tensor>; 3]>::new();
        for (owner, weights) in adapters.iter().enumerate() {
            let owner = Tensor::f_full([1], owner as i64, (Kind::Int64, self.device))?;
            for (place, [down, up]) in weights.lock().iter() {
                let own = [down.shallow_clone(), up.shallow_clone(), owner.f_expand([down.size()[0]], false)?];
                parts.entry(*place).or_default().iter_mut().zip(own).for_each(|(all, own)| all.push(own));
            }
        }
        for ((key, first_output), parts) in parts {
            let [down, up, owners] = parts.map(|part| Tensor::f_cat(&part, 0));
            self.stacks.entry(key).or_default().push(Stack { first_output, down: down?, up: up?, owners: owners? });
        }
        self.stacked = adapters.iter().map(Arc::downgrade).collect();
        Ok(())
    }
}
