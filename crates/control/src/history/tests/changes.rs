//! Only tokens that an earlier prompt had count as changed, and all of those do.

use super::*;

fn second(first: &Chat, second: &Chat) -> Explanation {
    let mut history = History::default();
    first.run(&mut history);
    second.run(&mut history)
}

/// Checks that the changed tokens are the `shared` ones, less at most `slack`.
#[track_caller]
fn assert_changed(explanation: &Explanation, part: Part, shared: u32, slack: u32) {
    assert_eq!(explanation.change.map(|change| change.part), Some(part), "{}", told(explanation));
    assert!((shared - slack..=shared + 1).contains(&explanation.tokens_of(Cause::Changed)), "{} of {shared}", told(explanation));
}

#[test]
fn an_edit_has_its_part_and_costs_only_what_follows_it() {
    let first = Chat::of(&[1, 2, 3]);
    assert_changed(&second(&first, &Chat { system: text(5, 160), ..Chat::of(&[1, 2, 3, 4]) }), Part::System, 480, 16);
    assert_changed(&second(&first, &Chat { salt: "s", ..first.clone() }), Part::Salt, 640, 0);
    assert_changed(&second(&first, &Chat::of(&[2, 3, 4, 5]).hitting(160)), Part::Message(0), 320, 16);
    let edited = second(&first, &Chat::of(&[1, 8, 3, 4]).hitting(320));
    assert_changed(&edited, Part::Message(1), 160, 16);
    assert_eq!(edited.change.unwrap().same_tokens, 320);
}

#[test]
fn another_question_is_no_change() {
    assert_eq!(told(&second(&Chat::of(&[1, 2, 3]), &Chat::of(&[1, 2, 9]).hitting(480))), "new 165");
    assert_eq!(told(&second(&Chat::of(&[1, 2, 3]), &Chat::of(&[7]).hitting(160))), "new 165");
    let greeting = |system: u32| Chat { system: text(system, 300), messages: vec![text(1, 40)], ..Chat::of(&[]) };
    assert_eq!(told(&second(&greeting(5), &greeting(6))), "new 345");
}

#[test]
fn a_branch_whose_hit_ends_early_is_no_change() {
    let parent = Chat { system: text(0, 20_000), ..Chat::of(&[1]) };
    let branch = Chat { system: text(0, 10_200), ..Chat::of(&[2]) }.hitting(9_728);
    let explanation = second(&parent, &branch);
    assert_eq!((explanation.tokens_of(Cause::Changed), explanation.spans[0].reason.cause), (0, Cause::Unknown));
}

#[test]
fn a_file_that_another_conversation_has_read_is_no_change() {
    let mut history = History::default();
    Chat::of(&[1, 2, 50, 51, 52]).run(&mut history);
    Chat::of(&[7]).hitting(160).run(&mut history);
    assert_eq!(told(&Chat::of(&[7, 8, 50, 51, 52]).hitting(320).run(&mut history)), "new 645");
}

#[test]
fn text_behind_a_changing_start_is_found_at_any_length_and_place() {
    for (seed, (before, shared)) in
        [(0, 770), (0, 100_000), (15_008, 85_000), (480, 3_000)].into_iter().cycle().take(12).enumerate()
    {
        let seed = 100 * seed as u32;
        let chat = |request: u32| {
            let system = [text(seed + 10, before), text(seed + request, 3 + 9 * request), text(seed + 11, shared)].concat();
            Chat { system, ..Chat::of(&[seed + 20 + request]) }
        };
        let explanation = second(&chat(1), &chat(2).hitting(before));
        assert_changed(&explanation, Part::System, shared, 16.max((before + shared) / 50));
        assert_eq!(explanation.change.unwrap().same_tokens, before);
    }
}

/// The tenant's key decides where the first anchor falls.
#[test]
fn a_change_in_the_first_block_leaves_no_doubt_under_any_key() {
    for tenant in 0..=u8::MAX {
        let changed_tokens = 1 + u32::from(tenant) % 15;
        let system = |request: u32| [text(request, changed_tokens), text(9, 770)].concat();
        let chat = |request: u32| Chat { tenant, system: system(request), ..Chat::of(&[request + 20]) };
        let explanation = second(&chat(1), &chat(2));
        assert_changed(&explanation, Part::System, 770, 16);
        assert_eq!(explanation.tokens_of(Cause::Unknown), 0, "{}", told(&explanation));
    }
}

#[test]
fn a_change_after_a_long_hit_leaves_no_doubt_and_would_not_hit_itself() {
    for tenant in 0..32 {
        let system = |request: u32| [text(8, 15_008), text(request, 40), text(9, 3_000)].concat();
        let chat = |request: u32| Chat { tenant, system: system(request), ..Chat::of(&[request + 20]) };
        let explanation = second(&chat(1), &chat(2).hitting(15_008));
        let would_hit = explanation.reusable_tokens_without_change();
        assert!((17_400..=18_008).contains(&would_hit), "{would_hit}: {}", told(&explanation));
        assert_eq!(would_hit, 15_008 + explanation.tokens_of(Cause::Changed));
        assert_eq!(explanation.tokens_of(Cause::Unknown), 0, "{}", told(&explanation));
    }
}

#[test]
fn a_time_that_another_application_has_sent_too_is_still_a_change() {
    for time_tokens in [16, 40, 200] {
        let chat = |time: u32, application: u32| {
            let system = [text(time, time_tokens), text(application, 3_000)].concat();
            Chat { system, ..Chat::of(&[100 * time + application]) }
        };
        let mut history = History::default();
        chat(1, 10).run(&mut history);
        assert_eq!(chat(2, 11).run(&mut history).cause(), Cause::New);
        let explanation = chat(2, 10).hitting(time_tokens / 16 * 16).run(&mut history);
        assert_changed(&explanation, Part::System, 3_000, 64);
    }
}

#[test]
fn text_after_a_long_start_of_another_prompt_is_no_change() {
    let chat =
        |start: u32, rest: u32| Chat { system: [text(start, 1_024), text(rest, 8_000)].concat(), ..Chat::of(&[start + rest]) };
    let mut history = History::default();
    chat(100, 10).run(&mut history);
    chat(200, 11).run(&mut history);
    assert_eq!(chat(200, 10).hitting(1_024).run(&mut history).tokens_of(Cause::Changed), 0);
}

#[test]
fn text_that_repeats_one_sentence_is_found_too() {
    let chat = |request: u32| Chat { system: [text(request, 9), text(9, 7).repeat(110)].concat(), ..Chat::of(&[request + 20]) };
    assert_changed(&second(&chat(1), &chat(2)), Part::System, 770, 16);
}

#[test]
fn text_is_never_compared_across_tenants_or_salts() {
    let chat = |request: u32| Chat { system: [text(request, 9), text(9, 770)].concat(), ..Chat::of(&[request + 20]) };
    assert_eq!(told(&second(&chat(1), &Chat { tenant: 1, ..chat(2) })), "new 944");
    assert_eq!(told(&second(&chat(1), &Chat { salt: "s", ..chat(2) })), "new 944");
}

#[test]
fn a_turn_of_a_long_history_has_few_anchors() {
    let mut history = History::default();
    let chat = Chat { system: text(0, 100_000), ..Chat::of(&[1]) };
    let anchors = |history: &mut History| {
        let (spec, mut summary, _) = chat.read();
        summary.find_anchors(&spec, history.start(0, &summary));
        summary.anchors.keys(0).count()
    };
    assert!((800..1400).contains(&anchors(&mut history)));
    chat.run(&mut history);
    assert!(anchors(&mut history) < 12);
}
