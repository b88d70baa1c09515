//! The breakpoints that a gateway would find in a plan's chats. A plan has no template, so they come from its pieces and its classes.

use millload::kind::Kind;
use millload::plan::{Plan, Planned, Role};
use millrace_types::message::{Breakpoint, BreakpointKind};

/// The class of a session's turns that ask a new question. Turns of other classes continue a tool loop.
const QUESTION_CLASS: &str = "question";

/// The breakpoints of each request of a plan, by its number. Only turns of sessions and prompts with a system prompt have any.
pub fn of_plan(plan: &Plan) -> Vec<Vec<Breakpoint>> {
    let mut all = vec![Vec::new(); plan.requests.len()];
    for history in plan.units().iter().flat_map(|unit| histories(plan, unit)) {
        let mut previous: Option<&Planned> = None;
        let mut question = 0;
        for i in history {
            let request = &plan.requests[i as usize];
            let mut places = vec![(BreakpointKind::System, system_tokens(request))];
            if request.session.is_some() {
                let opening = opening(plan, request);
                let shared = previous.map_or(0, |previous| shared_tokens(previous, request)).min(opening);
                let is_question = plan.header.classes[usize::from(request.class)].name == QUESTION_CLASS;
                if is_question || previous.is_none() || shared < question {
                    question = opening;
                }
                places.push((BreakpointKind::Question, question));
                places.push((BreakpointKind::PreviousTurn, shared));
                places.push((BreakpointKind::Opening, opening));
            }
            places.retain(|(_, tokens)| *tokens > 0);
            places.sort_by_key(|(_, tokens)| *tokens);
            all[i as usize] = places.into_iter().map(|(kind, tokens)| Breakpoint::new(kind, tokens)).collect();
            previous = Some(request);
        }
    }
    all
}

/// The length of a request's system prompt.
pub fn system_tokens(request: &Planned) -> u32 {
    request.prompt.iter().take_while(|piece| piece.role == Role::System).map(|piece| piece.tokens).sum()
}

/// Groups a session's requests by the history that they continue.
fn histories(plan: &Plan, unit: &[u32]) -> Vec<Vec<u32>> {
    let kind = |i: u32| Kind::of(plan, &plan.requests[i as usize]);
    let mut histories: Vec<Vec<u32>> = Vec::new();
    for &i in unit {
        match histories.iter_mut().find(|history| kind(history[0]).shares_history(kind(i))) {
            Some(history) => history.push(i),
            None => histories.push(vec![i]),
        }
    }
    histories
}

/// The tokens that the next turn can repeat. A trace's last block has an id of its own unless it is whole, like a template's opening.
fn opening(plan: &Plan, request: &Planned) -> u32 {
    let tokens = request.prompt_tokens() as u32;
    let block_tokens = plan.header.block_tokens;
    match &request.prompt[..] {
        [.., whole, last] if whole.role == Role::User && whole.tokens == block_tokens && last.tokens < block_tokens => {
            tokens - last.tokens
        }
        _ => tokens,
    }
}

/// The tokens that a turn shares with the one before it, and with the answer to that.
fn shared_tokens(previous: &Planned, request: &Planned) -> u32 {
    let shared = previous.prompt.iter().zip(&request.prompt).take_while(|(before, now)| before == now).count();
    let answer = request.prompt.get(shared).filter(|piece| shared == previous.prompt.len() && piece.role == Role::Answer);
    request.prompt[..shared].iter().chain(answer).map(|piece| piece.tokens).sum()
}

#[cfg(test)]
mod tests {
    use millload::workload::Workload;

    use super::*;

    #[test]
    fn a_question_stays_a_breakpoint_until_the_next_one() {
        let rows = [
            ("first", 40, "1,2,3"),
            ("tool", 70, "1,2,4,5,6"),
            ("tool", 96, "1,2,4,5,7,8"),
            ("question", 100, "1,2,9,10,11,12,13"),
        ];
        let row = |(cls, tokens, ids)| {
            format!(r#"{{"timestamp":0,"input_length":{tokens},"output_length":1,"hash_ids":[{ids}],"session":1,"cls":"{cls}"}}"#)
        };
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("trace.jsonl");
        std::fs::write(&path, rows.map(row).join("\n")).unwrap();
        let workload: Workload = format!("trace {} --trace-block 16 --by-session", path.display()).parse().unwrap();
        let describe = |breakpoints: &Vec<Breakpoint>| {
            Vec::from_iter(breakpoints.iter().map(|point| format!("{} {}", point.kind().as_str(), point.tokens))).join(", ")
        };
        let expected = [
            "question 32, opening 32",
            "question 32, previous_turn 32, opening 64",
            "question 32, previous_turn 64, opening 96",
            "previous_turn 32, question 96, opening 96",
        ];
        assert_eq!(Vec::from_iter(of_plan(&workload.plan().unwrap()).iter().map(describe)), expected);
    }
}
