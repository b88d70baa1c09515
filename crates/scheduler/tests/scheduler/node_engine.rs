//! When a node gives its engine up: not for requests whose logits are not finite, but when its own prompt fails too.

use millrace_scheduler::node::{Node, NodeInput, NodeOutput, NodeSetup};
use millrace_types::engine::{EngineError, LOGITS_NOT_FINITE, StepInput, StepOutput};
use millrace_types::ids::LinkNo;
use millrace_types::ids::{ReplicaId, Time};
use millrace_types::layout::{KvDtype, KvLayout, KvParts};
use millrace_types::message::{Assignment, FailKind, Frame, Join, ModelIdentity, Role};

use crate::batch_common::{BLOCK, config, steady};
use crate::batch_io::execute;

const REQUESTS: usize = 100;
const BAD_TOKEN: u32 = 9;

/// Sends requests with the bad token, one after another. Returns how they failed, and why the node ended if it did.
fn run(engine: impl Fn(&StepInput) -> Result<StepOutput, EngineError>) -> (Vec<(FailKind, String)>, Option<String>) {
    let (parts, dtype) = (KvParts::KeysValues, KvDtype::F32);
    let layout = KvLayout { layers: 1, parts, kv_heads: 1, head_dim: 8, block_tokens: BLOCK as u16, dtype };
    let model = ModelIdentity { name: "m".into(), weights: [1; 32], tokenizer: [2; 32], layout };
    let join = Join { name: "d".into(), role: Role::Decode, address: "d".into(), instance: 1, pid: 1, model, slots: 8 };
    let mut setup = NodeSetup::new(join, config(8));
    setup.checks_engine = true;
    let (mut node, mut failures) = (Node::from_setup(setup), Vec::new());
    node.feed(Time(1), NodeInput::UplinkUp(ReplicaId(1), LinkNo(1)));
    for request in 0..REQUESTS as u128 {
        let frame = Frame::Assignment(Assignment::new(steady(request, vec![BAD_TOKEN], 4)));
        node.feed(Time(1), NodeInput::Frame(LinkNo(1), Box::new(frame)));
        node.feed(Time(1), NodeInput::Turn);
        while let Some(output) = node.poll_output() {
            match output {
                NodeOutput::Step(step) => {
                    node.feed(Time(1), NodeInput::Stepped { result: engine(&step), elapsed_us: 1 });
                    // The next request is there before the node's own prompt has had a step.
                    if request % 8 != 3 {
                        node.feed(Time(1), NodeInput::Turn);
                    }
                }
                NodeOutput::Send(_, Frame::Failed(failed)) => failures.push((failed.kind, failed.detail)),
                NodeOutput::EngineBroken(why) => return (failures, Some(why)),
                _ => {}
            }
        }
        node.check();
    }
    (failures, None)
}

fn has_bad_token(step: &StepInput) -> bool {
    step.rows.iter().any(|row| row.tokens.contains(&BAD_TOKEN))
}

#[test]
fn logits_that_are_not_finite_fail_their_request_for_good_and_not_the_node() {
    let (failures, end) = run(|step| Ok(if has_bad_token(step) { StepOutput::for_step(step) } else { execute(step) }));
    assert_eq!((failures, end), (vec![(FailKind::BadTicket, LOGITS_NOT_FINITE.to_owned()); REQUESTS], None));
}

#[test]
fn an_input_that_fails_whole_steps_does_not_end_the_node() {
    let (failures, end) = run(|step| if has_bad_token(step) { Err(EngineError("no".into())) } else { Ok(execute(step)) });
    assert_eq!((failures.len(), end), (REQUESTS, None));
}

#[test]
fn an_engine_that_fails_the_nodes_own_prompt_too_is_given_up() {
    let (failures, end) = run(|step| Ok(StepOutput::for_step(step)));
    assert_eq!((failures.len(), end.as_deref()), (4, Some(LOGITS_NOT_FINITE)));
    assert_eq!(run(|_| Err(EngineError("no".into()))).1.as_deref(), Some("engine: no"));
}
