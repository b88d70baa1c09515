//! Where the makers of models with MLA differ from one another, and from transformers.

use millrace_checkpoint::Checkpoint;
use millrace_checkpoint::spec::Mixer;
use serde_json::json;

use super::{changed, config_of, open};

fn latent_eps(model: &Checkpoint) -> [f64; 2] {
    match &model.spec().layers[0].mixer {
        Mixer::Mla(mla) => [mla.query_up.as_ref().unwrap().0.eps, mla.kv_norm.eps],
        Mixer::Sparse(sparse) => [sparse.query_norm.eps, sparse.kv_norm.eps],
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_glm_normalises_its_latents_with_the_epsilon_of_its_config() {
    for (name, eps) in
        [("tiny-glm-moe-dsa", 1e-5), ("tiny-glm4-moe-lite", 1e-5), ("tiny-deepseek-v3-yarn", 1e-6), ("tiny-deepseek-v32", 1e-6)]
    {
        assert_eq!(latent_eps(&changed(name, "rms_norm_eps", json!(1e-5)).unwrap()), [eps; 2], "{name}");
    }
}

/// KV that was computed with the other epsilon must not be reused.
#[test]
fn that_epsilon_is_in_the_fingerprint_where_it_changes_the_result() {
    for (eps, is_same) in [(1e-5, false), (1e-6, true)] {
        let mut glm = config_of("tiny-glm4-moe-lite");
        (glm["rms_norm_eps"], glm["mlp_layer_types"], glm["first_k_dense_replace"]) = (json!(eps), json!(null), json!(1));
        let mut deepseek = glm.clone();
        deepseek["architectures"] = json!(["DeepseekV3ForCausalLM"]);
        assert_eq!(open(&glm).unwrap().config_digest() == open(&deepseek).unwrap().config_digest(), is_same, "{eps}");
    }
}

#[test]
fn yarn_does_not_sharpen_the_scores_of_mistral_small_4() {
    let config = json!({"architectures": ["Mistral3ForConditionalGeneration"], "text_config": {"model_type": "mistral4"}});
    let model = open(&config).unwrap();
    let (spec, growth) = (model.spec(), model.config.attention.query_scale.unwrap());
    assert_eq!((spec.attention.scale, spec.ropes[0].scale, growth.beta, growth.period), (128f64.powf(-0.5), 1.0, 0.1, 8192));
    assert_eq!((spec.parameters() as f64 / 1e9).round(), 119.0);
}
