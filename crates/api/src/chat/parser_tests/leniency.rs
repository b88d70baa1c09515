//! What models write beside their formats' usual form, and vLLM's parsers read too.

use super::*;

pub(super) const SAMPLES: &[(Variant, &str, &str)] = &[
    // All arguments in a wrapper.
    (
        DSML_V32,
        "<｜DSML｜function_calls><｜DSML｜invoke name=\"f\">\
         <｜DSML｜parameter name=\"arguments\" string=\"false\">{\"s\": \"owls\"}</｜DSML｜parameter>\
         </｜DSML｜invoke></｜DSML｜function_calls>",
        r#"f {"s":"owls"}"#,
    ),
    (
        DSML_V4,
        "<｜DSML｜tool_calls><｜DSML｜invoke name=\"f\">\
         <｜DSML｜parameter name=\"input\" string=\"true\">{\"n\": \"3\"}</｜DSML｜parameter>\
         </｜DSML｜invoke></｜DSML｜tool_calls>",
        r#"f {"n": 3}"#,
    ),
    (
        DSML_V4,
        "<｜DSML｜tool_calls><｜DSML｜invoke name=\"h\">\
         <｜DSML｜parameter name=\"input\" string=\"false\">{\"s\": 1}</｜DSML｜parameter>\
         </｜DSML｜invoke></｜DSML｜tool_calls>",
        r#"h {"input": {"s": 1}}"#,
    ),
    (
        DSML_V4,
        "<｜DSML｜tool_calls><｜DSML｜invoke name=\"f\">\
         <｜DSML｜parameter name=\"input\" string=\"false\">{\"z\": 1}</｜DSML｜parameter>\
         </｜DSML｜invoke></｜DSML｜tool_calls>",
        r#"f {"input": {"z": 1}}"#,
    ),
    (
        DSML_V4,
        "<｜DSML｜tool_calls><｜DSML｜invoke name=\"f\">\
         <｜DSML｜parameter name=\"input\" string=\"false\">{}</｜DSML｜parameter>\
         <｜DSML｜parameter name=\"n\" string=\"false\">1</｜DSML｜parameter>\
         </｜DSML｜invoke></｜DSML｜tool_calls>",
        r#"f {"input": {}, "n": 1}"#,
    ),
    // Python's literals.
    (
        PYTHON,
        "[f(x=('a', 'b'), y=(), z=(1,), w=((2)), v={1, (2, 3)}, e={})]",
        r#"f {"x": ["a", "b"], "y": [], "z": [1], "w": 2, "v": [1, [2, 3]], "e": {}}"#,
    ),
    (
        PYTHON,
        "[f(x={1: None, True: {'a': null}, k: 0x1F,}, from=-1_000)]",
        r#"f {"x": {"1": null, "true": {"a": null}, "k": 31}, "from": -1000}"#,
    ),
    (PYTHON, "[f(x=.5, n=+3, y=5., z=- 1e-3, w=007)]", r#"f {"x": 0.5, "n": 3, "y": 5.0, "z": -1e-3, "w": 7}"#),
    (PYTHON, "[f(s=\"\"\"a \"b\" c\n\"\"\", x='''''', y=\"\")]", r#"f {"s": "a \"b\" c\n", "x": "", "y": ""}"#),
    (PYTHON, r"[f(s='\x41\101\0\U0001F600\u00e9\a\/\d\x4\'')]", r#"f {"s": "AA\u0000😀\u00e9\u0007\\/\\d\\x4'"}"#),
    (PYTHON, "[f(s=r'\\n\\'' u\"b\" # c\n f'{{d}}' 'e\\\nf')]", r#"f {"s": "\\n\\'b{d}ef"}"#),
    (PYTHON, "[f(s='it's' n=1), other(a=1),]", r#"f {"s": "it's", "n": 1} other {"a": 1}"#),
    (PYTHON, "<|python_start|>[g(), g()]<|python_end|>", "g {} g {}"),
    (PYTHON, "[f(x=[(1, {'a': 'b'", r#"f {"x": [[1, {"a": "b"}]]}"#),
    (PYTHON, "[f(s=f'{a}')]", r#"f {"s": "{a}')] BROKEN"#),
    (PYTHON, "[f(n=1 + 2)]", r#"f {"n": 1+ 2)] BROKEN"#),
    ((Hermes, "<function_calls>"), "<function_calls>g(), other(n=1),\n</function_calls>", r#"g {} other {"n": 1}"#),
    ((Hermes, "<function_calls>"), "f(n=1)\ng()", r#"f {"n": 1} g {}"#),
    ((Hermes, "<function_calls>"), "print(n=1)", "C(print(n=1))"),
    // Gemma's commas and delimiters.
    (GEMMA, r#"<|tool_call>call:f{s:<|"|>owls<|"|>n:3}<tool_call|>"#, r#"f {"s":"owls","n":3}"#),
    (
        GEMMA,
        r#"<|tool_call>call:f{,x:[<|"|>a<|"|><|"|>b<|"|>{}2],,y:{}n:3 s:<|"|>c<|"|>}<tool_call|>"#,
        r#"f {"x":["a","b",{},2],"y":{},"n":3, "s":"c"}"#,
    ),
    (GEMMA, r#"<|tool_call>call:f{s:barn owls<|"|>}<tool_call|>"#, r#"f {"s":"barn owls"}"#),
    (
        GEMMA,
        r#"<|tool_call>call:f{n:3,s:owls, 2 of them<|"|>,x:[a<|"|>,b<|"|>]}<tool_call|>"#,
        r#"f {"n":3,"s":"owls, 2 of them","x":["a","b"]}"#,
    ),
    (GEMMA, "<|tool_call>call:f{s:f(x) < a[0]\nb,o:}<tool_call|>", r#"f {"s":"f(x) < a[0]\nb","o":""}"#),
    (GEMMA, r#"<|tool_call>call:f{x:[<|"|>a]}<tool_call|>"#, r#"f {"x":["a"]}"#),
    (GEMMA, "<|tool_call>call:f(s:g(x))<tool_call|>", r#"f {"s":"g(x)"}"#),
    (GEMMA, "<|tool_call>call:now<tool_call|><|tool_call>call:g", "now {} g {}"),
    (GEMMA, r#"<|tool_call>call:f{a[b]:c,d:{e:f:<|"|>g<|"|>,h://i:1}}<tool_call|>"#, r#"f {"a[b]":"c","d":{"e:f":"g","h://i":1}}"#),
    // A value that is long enough to stream.
    (
        GLM_47,
        "<tool_call>f<arg_key>l</arg_key><arg_value>[{'s': 'The tide is high at noon, and low at six in the evening.'}, \
         {s: 'The next day it is high at one, and low at seven.'}, {'s': 'Later', 'z': 1.5,}]</arg_value></tool_call>",
        "f {\"l\": [{\"s\": \"The tide is high at noon, and low at six in the evening.\"}, \
         {\"s\": \"The next day it is high at one, and low at seven.\"}, {\"s\": \"Later\", \"z\": 1.5}]}",
    ),
    // The schema's types.
    (
        GEMMA,
        r#"<|tool_call>call:f{s:42,n:<|"|>3<|"|>,b:TRUE,u:1.50,t:None,o:None}<tool_call|>"#,
        r#"f {"s":"42","n":3,"b":true,"u":1.50,"t":"None","o":null}"#,
    ),
    (
        GEMMA,
        r#"<|tool_call>call:f{l:[{s:1.50,z:<|"|>+2<|"|>}],o:<|"|>null<|"|>,n:<|"|>x<|"|>,x:True}<tool_call|>"#,
        r#"f {"l":[{"s":"1.50","z":2}],"o":"null","n":"x","x":true}"#,
    ),
    (
        (Qwen3Coder, ""),
        "<function=f><parameter=b>1</parameter><parameter=n>007</parameter><parameter=u>true</parameter><parameter=t>5</parameter>",
        r#"f {"b": true, "n": 7, "u": "true", "t": "5"}"#,
    ),
    ((Qwen3Coder, ""), r#"<function=f><parameter=d>{"s": 1, "z": "2"}</parameter></function>"#, r#"f {"d": {"s": "1", "z": 2}}"#),
    (
        (Llama3Json, ""),
        r#"{"name": "f", "parameters": {"n": "3", "l": "[]", "b": "false", "s": null}}"#,
        r#"f {"n": 3, "l": [], "b": false, "s": null}"#,
    ),
    ((Hermes, ""), r#"<tool_call>{"arguments": {"\u0073": true}, "name": "f"}"#, r#"f {"s":"true"}"#),
    (PYTHON, "[f(s=42, n='3')]", r#"f {"s": "42", "n": 3}"#),
    // Other spellings of tags.
    (
        MINIMAX,
        "<minimax:tool_call><invoke name='f'><parameter name='s'>a</parameter></invoke><invoke name=g></invoke></minimax:tool_call>",
        r#"f {"s": "a"} g {}"#,
    ),
    (
        MINIMAX,
        r#"Hi <invoke name=f><parameter name=s>a</ parameter >< parameter  name = "n" >1</parameter></invoke>"#,
        r#"C(Hi) f {"s": "a", "n": 1}"#,
    ),
    (
        (Qwen3Coder, ""),
        "<tool_call><function=f>with < parameter = n >1</ parameter> and <parameter=s>a</parameter></function></tool_call>",
        r#"f {"n": 1, "s": "a"}"#,
    ),
    (
        (Qwen3Coder, ""),
        "<tool_call><function=g</function></tool_call><tool_call><function=g></tool_call><tool_call><function=g>",
        "g {} g {} g {}",
    ),
    (
        (Qwen3Coder, ""),
        "Use <function=f> with <parameter=s> or <function=g>",
        "C(Use <function=f> with <parameter=s> or <function=g>)",
    ),
    (
        DSML_V4,
        "<｜DSML｜toolcalls><｜DSML｜invoke name=\"f\">\
         <｜DSML｜parameter name=\"s\" string=\"true\">a</｜DSML｜parameter>\
         </｜DSML｜invoke></｜DSML｜toolcalls>",
        r#"f {"s": "a"}"#,
    ),
    (
        DSML_V4,
        r#"<｜DSML｜tool><｜DSML｜invoke name="f"><｜DSML｜parameter  name="x"  string="true" >1</｜DSML｜parameter></｜DSML｜tool_calls>"#,
        r#"f {"x": "1"}"#,
    ),
    // Other headers, and calls without arguments.
    (
        (Mistral, ""),
        r#"[TOOL_CALLS]f{"n": 1}[TOOL_CALLS]g[ARGS][TOOL_CALLS]{"name": "g"}[TOOL_CALLS]g[ARGS]"#,
        r#"f {"n": 1} g {} g {} g {}"#,
    ),
    ((KimiK2, ""), "<|tool_calls_section_begin|><|tool_call_begin|> g:0 <|tool_call_argument_begin|><|tool_call_end|>", "g {}"),
    ((DeepSeekV31, ""), "<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>g<｜tool▁sep｜><｜tool▁call▁end｜>", "g {}"),
    ((Hermes, "<|start_of_role|>"), r#"<tool_call> [{"name": "g", "arguments": {}}, {"name": "g"}]"#, "g {} g {}"),
    ((Llama3Json, ""), r#"{"name": "other", "arguments": {"n": 1}};"#, r#"other {"n": 1}"#),
    ((ToolFormat::Harmony, ""), r#"<|channel|>commentary to=f<|constrain|>json<|message|>{"n": 1}"#, r#"f {"n": 1}"#),
    ((ToolFormat::Harmony, ""), "<|channel|>analysis to=browser.search<|message|>{}", "R({})"),
];
