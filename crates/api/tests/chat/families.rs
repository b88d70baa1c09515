//! What is particular to a family: Gemma 4's notation, DeepSeek's DSML, tokens inside markers, and prompts.

use crate::walks::{accepted, parse, spelled_and_special};
use crate::{model_with, question, tool};
use millrace_api::chat::{Chat, Overrides, Plan, ToolChoice};
use millrace_checkpoint::Checkpoint;
use serde_json::{Value, json};

fn gemma() -> [Checkpoint; 2] {
    spelled_and_special("<|tool_call> <channel|>", "<|tool_call> <tool_call|> <|\"|> <|channel> <channel|>")
}

fn dsml() -> [Checkpoint; 2] {
    spelled_and_special("<｜DSML｜tool_calls> <think>", "｜DSML｜")
}

fn plan(model: &Checkpoint, chat: &Chat) -> Plan {
    chat.plan(model.text.as_ref().unwrap(), Overrides::default()).unwrap()
}

/// A chat with the tool `f`, whose argument `a` has this schema.
fn with_argument(schema: &Value, strict: bool, tool_choice: ToolChoice) -> Chat {
    let mut tool = tool("f", json!({"properties": {"a": schema}, "required": ["a"]}));
    tool["function"]["strict"] = strict.into();
    Chat { tools: vec![tool], tool_choice, ..question() }
}

/// The argument `a` of a call that the grammar allows.
fn argument(model: &Checkpoint, plan: &Plan, call: &str) -> Option<Value> {
    accepted(model, plan, call).map(|answer| serde_json::from_str::<Value>(&answer.calls[0].1).unwrap()["a"].take())
}

/// `'` stands for Gemma's quote.
fn gemma_call(value: &str) -> String {
    format!("<|tool_call>call:f{{a:{}}}<tool_call|>", value.replace('\'', "<|\"|>"))
}

fn dsml_call(is_string: bool, value: &str) -> String {
    format!(
        "\n\n<｜DSML｜tool_calls>\n<｜DSML｜invoke name=\"f\">\n<｜DSML｜parameter name=\"a\" string=\"{is_string}\">{value}\
         </｜DSML｜parameter>\n</｜DSML｜invoke>\n</｜DSML｜tool_calls>"
    )
}

#[test]
fn gemmas_grammar_allows_exactly_the_values_of_a_schema() {
    let number = json!({"type": "integer", "minimum": 0});
    let many: serde_json::Map<String, Value> = (0..70).map(|key| (format!("k{key}"), number.clone())).collect();
    let cases: [(Value, &str, Value, &[&str]); 12] = [
        (json!({"type": "string", "maxLength": 4}), "'\"\\\né'", json!("\"\\\né"), &["'abcde'", "\"a\"", "a"]),
        (json!({"type": "string"}), "''", json!(""), &["1"]),
        (json!({"type": "string", "pattern": r"^\d+/"}), "'12/x'", json!("12/x"), &["'x12/'"]),
        (json!({"type": "string", "pattern": "a|b$"}), "'xb'", json!("xb"), &["'bx'"]),
        (json!({"enum": ["m", 1, null, {"k": ["v"]}]}), "{k:['v']}", json!({"k": ["v"]}), &["'1'", "2"]),
        (json!({"anyOf": [{"const": "x"}, {"type": "null"}]}), "null", Value::Null, &["'y'"]),
        (
            json!({"type": "array", "items": number, "minItems": 2, "maxItems": 3}),
            "[1,2]",
            json!([1, 2]),
            &["[1]", "[1,-2]", "[1,2,3,4]"],
        ),
        (json!({}), "{größe:[1.5,{b:'c'}],d e:true}", json!({"größe": [1.5, {"b": "c"}], "d e": true}), &["{a}"]),
        (
            json!({"type": "object", "properties": {"x": number, "y:z": number}, "required": ["x"]}),
            "{'y:z':1,x:2}",
            json!({"x": 2, "y:z": 1}),
            &["{}", "{x:1,x:1}", "{x:1,w:1}"],
        ),
        (
            json!({"type": "object", "properties": {"x": number}, "additionalProperties": {"type": "boolean"}}),
            "{xx:true,x:1}",
            json!({"x": 1, "xx": true}),
            &["{x:true}", "{x :true}", "{y:1}"],
        ),
        (json!({"type": "object", "properties": many}), "{k1:1,k69:2}", json!({"k1": 1, "k69": 2}), &["{k70:1}"]),
        (json!({"type": "array", "items": {"$ref": "#/properties/a"}}), "[[],[[]]]", json!([[], [[]]]), &["[1]"]),
    ];
    for model in &gemma() {
        for (schema, good, want, bad) in &cases {
            let plan = plan(model, &with_argument(schema, true, ToolChoice::Required));
            assert_eq!(argument(model, &plan, &gemma_call(good)).as_ref(), Some(want), "{schema}");
            bad.iter().for_each(|bad| assert_eq!(argument(model, &plan, &gemma_call(bad)), None, "{schema}"));
        }
    }
}

#[test]
fn gemmas_grammar_enforces_the_keywords_that_json_grammars_do() {
    let [_, model] = gemma();
    for (schema, good, bad) in [
        (json!({"type": "string", "format": "date"}), "2027-01-02", "'x'"),
        (json!({"type": "string", "pattern": "^a|^b"}), "bx", "'xb'"),
        (json!({"type": "string", "pattern": "^(?!a)"}), "x", "'ax'"),
        (json!({"oneOf": [{"type": "string"}, {"type": "null"}]}), "x", "1"),
        (json!({"allOf": [{"type": "string"}, {"minLength": 1}]}), "x", "''"),
    ] {
        let plan = plan(&model, &with_argument(&schema, true, ToolChoice::Required));
        assert_eq!(argument(&model, &plan, &gemma_call(&format!("'{good}'"))), Some(json!(good)), "{schema}");
        assert_eq!(argument(&model, &plan, &gemma_call(bad)), None, "{schema}");
    }
}

#[test]
fn large_schemas_give_gemma_a_small_grammar_or_a_refusal() {
    let [_, model] = gemma();
    let planned = |schema: &Value, strict| {
        with_argument(schema, strict, ToolChoice::Required).plan(model.text.as_ref().unwrap(), Overrides::default())
    };
    let doubling = (0..50).fold(json!({"type": "null"}), |inner, _| json!({"type": ["array", "array"], "items": inner}));
    let link = |at: usize| json!({"$ref": format!("#/properties/a/$defs/{at}")});
    let links = (0..200).map(|at| (at.to_string(), json!({"anyOf": [link(at + 1), link(at + 1)]})));
    let chain = json!({"$ref": link(0)["$ref"], "$defs": Value::from_iter(links.chain([("200".into(), json!({"type": "null"}))]))});
    for schema in [doubling, chain, json!({"type": "array", "maxItems": 1 << 24}), json!({"type": "string", "maxLength": u64::MAX})]
    {
        let grammar = planned(&schema, false).unwrap().grammar.unwrap();
        assert!(grammar.len() < 20_000, "{}", grammar.len());
        model.grammars().unwrap().compile(&grammar).unwrap();
    }
    let wide = json!({"type": "object", "properties": Value::from_iter((0..1501).map(|key| (key.to_string(), json!({}))))});
    assert!(planned(&wide, true).unwrap_err().message.contains("1500"));
    assert!(planned(&wide, false).unwrap().grammar.unwrap().len() < 20_000);
}

#[test]
fn a_dsml_argument_of_several_types_has_both_forms() {
    let cases = [
        (json!({"type": ["string", "null"]}), [Some(json!("null")), Some(Value::Null)]),
        (json!({}), [Some(json!("null")), Some(Value::Null)]),
        (json!({"enum": ["null", null]}), [Some(json!("null")), Some(Value::Null)]),
        (json!({"type": "string"}), [Some(json!("null")), None]),
        (json!({"type": ["integer", "null"]}), [None, Some(Value::Null)]),
    ];
    for model in &dsml() {
        for (schema, want) in &cases {
            let plan = plan(model, &with_argument(schema, true, ToolChoice::Required));
            assert_eq!(&[true, false].map(|is_string| argument(model, &plan, &dsml_call(is_string, "null"))), want, "{schema}");
        }
    }
}

#[test]
fn strict_calls_follow_text_and_reasoning() {
    let chat = with_argument(&json!({"type": "integer"}), true, ToolChoice::Auto);
    let families = [
        (gemma(), ("<|channel>thought\n", "<channel|>"), ["1", "x"].map(gemma_call)),
        (dsml(), ("<think>", "</think>"), ["1", "x"].map(|value| dsml_call(false, value))),
    ];
    for (models, (open, close), [good, bad]) in &families {
        for model in models {
            let plan = plan(model, &chat);
            assert_eq!(accepted(model, &plan, "1 < 2").unwrap().content, "1 < 2");
            for (before, reasoning, content) in
                [(String::new(), "", ""), (format!("{open}a < b{close}So <"), "a < b", "So <"), (format!("{open}hm"), "hm", "")]
            {
                let answer = accepted(model, &plan, &format!("{before}{good}")).expect(&before);
                assert_eq!((&*answer.reasoning, &*answer.content, answer.calls.len()), (reasoning, content, 1), "{before}");
                assert!(accepted(model, &plan, &format!("{before}{bad}")).is_none(), "{before}");
            }
        }
    }
}

#[test]
fn gemma_answers_in_an_open_turn() {
    let model = model_with("{# <|tool_call> <channel|> #}{{ messages[0].content }}", &["<|channel>", "<channel|>"]);
    let tokens = model.text.as_ref().unwrap().encode_bare("a<channel|>b").unwrap();
    for (rendered, prompt, reasoning) in [
        ("<|turn>model\n<|channel>thought\n<channel|>", "<|turn>model\n<|channel>thought\n<channel|>", ""),
        ("<tool_response|><|channel>thought\n", "<tool_response|><|channel>thought\n", "a"),
        ("Wait.<turn|>\n", "Wait.<turn|>\n<|turn>model\n", ""),
        ("Wait.<turn|>\n<|channel>thought\n", "Wait.<turn|>\n<|turn>model\n<|channel>thought\n", "a"),
    ] {
        let plan = plan(&model, &Chat { messages: json!([{"role": "user", "content": rendered}]), ..Chat::default() });
        assert_eq!((&*plan.prompt, &*parse(&model, &plan, &tokens).reasoning), (prompt, reasoning));
    }
}

#[test]
fn tools_go_where_the_templates_of_smollm3_and_olmo_3_think_take_them() {
    let prompt =
        |template: &str| plan(&model_with(template, &[]), &Chat { tools: vec![tool("f", Value::Null)], ..question() }).prompt;
    let each = "{% for m in messages %}[{{ m.content }}]{% endfor %}";
    let smollm = format!("{{% if xml_tools %}}<tools>{{{{ xml_tools[0].function.name }}}}</tools>{{% endif %}}{each}");
    assert_eq!(prompt(&smollm), "<tools>f</tools>[Level?]");
    assert!(prompt(&format!("{{# xml_tools #}}{each}")).starts_with("[You can call these functions"));
    let olmo = prompt(&format!("{{# <function_calls> #}}{{{{ messages[0].functions or '<functions></functions>' }}}}{each}"));
    assert!(olmo.starts_with("[{\"type\": \"function\"") && olmo.contains("<function_calls>FUNCTION_NAME("), "{olmo}");
}

#[test]
fn lfm2_calls_are_parsed_and_reach_a_template_that_shows_only_content() {
    let call = "<|tool_call_start|>[f(a=\"b\")]<|tool_call_end|>";
    let template = "{% if tools %}List of tools: [{{ tools | tojson }}]{% endif %}\
        {% for m in messages %}({{ m.role }}:{{ m.content }}){% endfor %}";
    let model = model_with(template, &["<|tool_call_start|>", "<|tool_call_end|>"]);
    let messages = json!([
        {"role": "user", "content": "Level?"},
        {"role": "assistant", "tool_calls": [{"id": "1", "type": "function", "function": {"name": "f", "arguments": "{\"a\": \"b\"}"}}]},
        {"role": "tool", "tool_call_id": "1", "content": "3"},
    ]);
    let plan = plan(&model, &Chat { messages, ..with_argument(&json!({"type": "string"}), false, ToolChoice::Auto) });
    assert!(plan.prompt.ends_with(&format!("(user:Level?)(assistant:{call})(tool:3)")), "{}", plan.prompt);
    let tokens = model.text.as_ref().unwrap().encode_bare("<|tool_call_start|>[f(a='x'), f(a='y')]<|tool_call_end|>Wait.").unwrap();
    let answer = parse(&model, &plan, &tokens);
    let arguments: Vec<Value> = answer.calls.iter().map(|(_, json)| serde_json::from_str(json).unwrap()).collect();
    assert_eq!((&*answer.content, arguments), ("Wait.", vec![json!({"a": "x"}), json!({"a": "y"})]));
}

#[test]
fn forced_calls_of_glm_4_7_and_later_have_no_line_feeds() {
    let call = "<tool_call>f<arg_key>a</arg_key><arg_value>1</arg_value></tool_call>";
    for model in &spelled_and_special("<arg_key></arg_key><arg_value>", "<tool_call> </tool_call> <arg_key> </arg_value>") {
        let plan = plan(model, &with_argument(&json!({"type": "string"}), false, ToolChoice::Required));
        assert_eq!(argument(model, &plan, &call.repeat(2)), Some(json!("1")));
    }
}
