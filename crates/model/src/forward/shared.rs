//! A decoder whose routed experts are divided between data-parallel ranks. `ranks::rounds` says when it computes.

use millrace_c10d::Group;
use tch::{Device, Tensor};

use super::Decoder;
use crate::ModelError;
use crate::backend::exchange::{Exchange, ExpertGroup, GraphOffer, Round};
use crate::backend::weights::{Bytes, FeedForward};
use crate::backend::{Backend, Row};

/// A [`Decoder`] of either backend, as a part of a data-parallel group.
pub(crate) trait SharedExperts {
    /// Before its first pass. `group` has one member of each data-parallel rank.
    fn share(&mut self, group: &'static Group, device: Device) -> Result<(), ModelError>;

    /// See [`Backend::offer_graph`].
    fn offer_graph(&self, rows: &[Row]) -> Option<GraphOffer>;

    /// The tokens that its layers compute for `rows`.
    fn tokens(&self, rows: &[Row]) -> usize;

    /// Comes before each pass, and before [`Self::serve`].
    fn set_round(&mut self, round: &Round);

    /// In place of a pass: computes its experts for the other ranks, and nothing else.
    fn serve(&mut self) -> Result<(), ModelError>;

    /// Since the last call: the tokens of each layer's busiest device over those of its mean one. It waits for the device.
    fn take_imbalance(&self) -> Result<Option<f64>, ModelError>;

    /// Of its routed experts.
    fn expert_bytes(&self) -> usize;
}

impl<B: Backend> SharedExperts for Decoder<B> {
    fn share(&mut self, group: &'static Group, device: Device) -> Result<(), ModelError> {
        let group = self.expert_group.insert(ExpertGroup::new(group));
        for layer in &mut self.model.layers {
            if let FeedForward::Moe(moe) = &mut layer.mlp {
                moe.exchange = Some(Exchange::new(group, moe.shape.count, device)?);
            }
        }
        Ok(())
    }

    fn offer_graph(&self, rows: &[Row]) -> Option<GraphOffer> {
        let versions = self.long_rope.map(|rope| rope.versions(rows));
        self.backend.offer_graph(versions.as_deref().unwrap_or(rows), &self.model)
    }

    fn tokens(&self, rows: &[Row]) -> usize {
        let versions = self.long_rope.map(|rope| rope.versions(rows));
        versions.as_deref().unwrap_or(rows).iter().map(|row| row.tokens.len()).sum()
    }

    fn set_round(&mut self, round: &Round) {
        self.expert_group.iter().for_each(|group| group.set_round(round));
        self.backend.set_graph_size(round.graph);
    }

    fn serve(&mut self) -> Result<(), ModelError> {
        let _no_grad = tch::no_grad_guard();
        self.model.mixtures().try_for_each(|moe| self.backend.serve_experts(moe))
    }

    fn take_imbalance(&self) -> Result<Option<f64>, ModelError> {
        let loads = self.model.mixtures().flat_map(|moe| &moe.exchange).map(Exchange::take_load).collect::<Result<Vec<_>, _>>()?;
        let all = crate::tensors::to_f32(&Tensor::f_cat(&loads, 0)?)?;
        let (parallel, mut rest, mut busiest) = (self.placement.rank.parallel, &all[..], 0.0);
        for count in loads.iter().map(Tensor::numel) {
            busiest += parallel.expert_shares(count).map(|share| rest[share].iter().sum()).fold(0.0, f32::max);
            rest = &rest[count..];
        }
        let mean = all.iter().sum::<f32>() / parallel.world() as f32;
        Ok((mean > 0.0).then(|| f64::from(busiest / mean)))
    }

    fn expert_bytes(&self) -> usize {
        self.model.mixtures().map(|moe| moe.experts.bytes()).sum()
    }
}
