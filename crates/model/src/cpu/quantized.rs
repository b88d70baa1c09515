//! Packs the weights of quantised safetensors checkpoints for the CPU kernels, with the codes and scales that the files have.

use millrace_checkpoint::{Code, QuantizedMatrix};
use millrace_simd::matrix::{GroupedSource, Matrix, Packer};
use millrace_simd::team::Team;

use crate::ModelError;

/// The columns sorted by group, if all `parts` are 4-bit weights in the same activation order. Sorted groups have a faster kernel.
pub(crate) fn shared_order(parts: &[Option<QuantizedMatrix>]) -> Option<Vec<u32>> {
    let groups = &parts.first()?.as_ref()?.groups;
    let alike =
        |part: &Option<QuantizedMatrix>| part.as_ref().is_some_and(|part| part.code == Code::Int4 && part.groups == *groups);
    if groups.is_sorted() || !parts.iter().all(alike) {
        return None;
    }
    let mut order: Vec<u32> = (0..groups.len() as u32).collect();
    order.sort_by_key(|&column| groups[column as usize]);
    Some(order)
}

/// One part, with its columns in `order` if there is one.
pub(crate) fn pack(packer: &Packer, mut part: QuantizedMatrix, order: Option<&[u32]>) -> Result<Matrix, ModelError> {
    if let Some(order) = order {
        reorder_columns(packer.team(), &mut part, order);
    }
    let QuantizedMatrix { codes, scales, zeros, groups, .. } = &part;
    let source = match part.code {
        Code::Fp8 => GroupedSource::fp8(codes, scales, groups),
        Code::Int4 => GroupedSource::int4(codes, scales, zeros, groups),
        Code::Fp4 => GroupedSource::mxfp4(codes, scales, groups),
        Code::Nvfp4 => GroupedSource::nvfp4(codes, &part.scale_codes, &part.row_scales, groups),
    };
    Ok(packer.pack_grouped(&source)?)
}

fn reorder_columns(team: &Team, part: &mut QuantizedMatrix, order: &[u32]) {
    team.chunks(&mut part.codes, order.len().div_ceil(2), 1, |_, row| {
        let nibbles = row.iter().map(|byte| [byte & 15, byte >> 4]).collect::<Vec<_>>().into_flattened();
        for (byte, pair) in row.iter_mut().zip(order.chunks(2)) {
            *byte = nibbles[pair[0] as usize] | nibbles[pair[pair.len() - 1] as usize] << 4;
        }
    });
    part.groups = order.iter().map(|&column| part.groups[column as usize]).collect();
}
