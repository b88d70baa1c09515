//! The all-reduces of the ranks that share a stage's layers: through shared memory between the CPU ranks of one host, else through c10d.

use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;
use std::sync::Arc;

use millrace_c10d::Group;
use millrace_kernels::SharedAllReduce;
use parking_lot::Mutex;
use tch::{TchError, Tensor};

use super::fate::Fate;
use crate::ModelError;
use crate::backend::Collective;

/// Room for the path of the shared memory, which has a process id and a file descriptor.
const PATH_BYTES: usize = 64;

#[derive(Clone)]
pub(super) struct TensorGroup {
    group: &'static Group,
    /// How values in host memory are summed.
    method: Method,
}

#[derive(Clone)]
enum Method {
    Ring,
    /// A ring adds three or more parts in an order that depends on their place in the batch. This adds them in rank order.
    AllGather,
    /// Also in rank order.
    SharedMemory(Arc<Mutex<SharedAllReduce>>, Arc<Fate>),
}

impl TensorGroup {
    pub(super) fn new(group: &'static Group, batch_invariant: bool) -> Self {
        Self { group, method: if batch_invariant && group.size() > 2 { Method::AllGather } else { Method::Ring } }
    }

    /// For CPU ranks. All members of `group` must call it.
    pub(super) fn on_one_host(group: &'static Group, fate: &Arc<Fate>) -> Result<Self, ModelError> {
        let failed = |error| ModelError::other(format!("sharing memory for all-reduces: {error}"));
        let created = (group.rank() == 0).then(|| SharedAllReduce::new(group.size())).transpose().map_err(failed)?;
        let mut path = created.as_ref().map(|own| own.path().into_os_string().into_vec()).unwrap_or_default();
        path.resize(PATH_BYTES, 0);
        let paths = Vec::<u8>::try_from(group.all_gather(&Tensor::f_from_slice(&path)?).map_err(torch)?.f_view([-1])?)?;
        let path = Path::new(OsStr::from_bytes(paths.split(|byte| *byte == 0).next().unwrap_or_default()));
        let own = created.map_or_else(|| SharedAllReduce::open(path, group.rank(), group.size()), Ok).map_err(failed)?;
        Ok(Self { group, method: Method::SharedMemory(Arc::new(Mutex::new(own)), fate.clone()) })
    }

    fn sum_in_rank_order(&self, values: &mut [f32]) -> Result<(), ModelError> {
        let all = self.group.all_gather(&Tensor::f_from_slice(values)?).map_err(torch)?;
        let parts = Vec::<f32>::try_from(all.f_view([-1])?)?;
        values.fill(0.0);
        parts.chunks_exact(values.len()).for_each(|part| values.iter_mut().zip(part).for_each(|(sum, value)| *sum += value));
        Ok(())
    }
}

impl Collective for TensorGroup {
    fn all_reduce(&self, tensor: &Tensor) -> Result<(), ModelError> {
        self.group.all_reduce(tensor).map_err(torch)
    }

    fn all_reduce_f32(&self, values: &mut [f32]) -> Result<(), ModelError> {
        match &self.method {
            Method::SharedMemory(own, fate) => {
                own.lock().sum(values, &|| fate.cause().is_some()).map_err(|error| ModelError::other(error.to_string()))
            }
            Method::AllGather if !values.is_empty() => self.sum_in_rank_order(values),
            Method::AllGather | Method::Ring => self.group.all_reduce_f32(values).map_err(torch),
        }
    }
}

pub(super) fn torch(error: millrace_c10d::Error) -> ModelError {
    TchError::Torch(error.to_string()).into()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn shared_memory_and_batch_invariant_groups_add_in_rank_order() {
        // Any other order of the three parts gives 1 in some place.
        let parts = [[1.0, 1e9, 0.5], [1e9, 1.0, 2.0], [-1e9, -1e9, 4.0]];
        let run = |group: Group| {
            let group = &*Box::leak(Box::new(group));
            let methods = [TensorGroup::new(group, true), TensorGroup::on_one_host(group, &Fate::new(Duration::ZERO)).unwrap()];
            methods.map(|own| {
                let mut values = parts[group.rank()];
                own.all_reduce_f32(&mut []).and_then(|()| own.all_reduce_f32(&mut values)).map(|()| values).unwrap()
            })
        };
        std::thread::scope(|scope| {
            let ranks: Vec<_> = Group::local(3).unwrap().into_iter().map(|group| scope.spawn(move || run(group))).collect();
            ranks.into_iter().for_each(|rank| assert_eq!(rank.join().unwrap(), [[0.0, 0.0, 6.5]; 2]));
        });
    }
}
