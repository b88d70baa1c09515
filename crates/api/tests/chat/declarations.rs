//! A prompt names every property that a call may have, whatever its template prints of a schema.

use millrace_api::chat::{Chat, Overrides};
use serde_json::{Map, Value, json};

use crate::{model_with, question, tool};

/// Prints the tools as JSON, as most templates do.
pub const AS_JSON: &str = "{{ tools | tojson }}";
/// Follows only `type`, `properties` and `items`, as Gemma 4's template does.
pub const BY_TYPE: &str = "\
    {% macro show(s) %}{{ s.type }}{{ '?' if s.nullable }}{{ ' (' ~ s.description ~ ')' if s.description }}\
    {% if s.type == 'object' and s.properties %}{{ '{' }}{% for name, inner in s.properties | items %}\
    {{ name }}:{{ show(inner) }};{% endfor %}{{ '}' }}\
    {% elif s.type == 'array' and s['items'] %}[{{ show(s['items']) }}]{% endif %}{% endmacro %}\
    {% for t in tools or [] %}{{ t.function.name }} {{ t.function.description }} {{ show(t.function.parameters) }}|{% endfor %}";
/// Declares tools as gpt-oss's template does: an array's items are `any` if their type is long, and a listed default must be a string.
pub const AS_TYPESCRIPT: &str = "\
    {% macro show(s) %}{% if s.type == 'array' and s['items'] %}{% set inner = show(s['items']) %}\
    {{ inner if inner | length <= 20 else 'any' }}[]\
    {% elif s.type == 'object' and s.properties %}{{ '{' }}{% for name, inner in s.properties | items %}\
    {{ name }}: {{ show(inner) }},{% endfor %}{{ '}' }}{% else %}{{ s.type or 'any' }}{% endif %}\
    {{ ' // ' + s.default if s.enum and s.default }}{% endmacro %}\
    {% for t in tools or [] %}{{ '// ' + t.function.description + '\n' }}type {{ t.function.name }} = (\
    {% if t.function.parameters and t.function.parameters.properties %}_: {{ show(t.function.parameters) }}{% endif %}\
    {{ ') => any;\n\n' }}{% endfor %}";
const HARMONY_SIGNS: &str = "{# <|channel|> <|message|> #}";

/// The prompt up to the user's message.
fn declared(template: &str, tools: &[Value]) -> String {
    let model = model_with(&format!("{template}{{% for m in messages %}}{{{{ m.content }}}}{{% endfor %}}"), &[]);
    let chat = Chat { tools: tools.into(), ..question() };
    let plan = chat.plan(model.text.as_ref().unwrap(), Overrides::default()).unwrap();
    plan.prompt.strip_suffix("Level?").unwrap().to_owned()
}

fn for_harmony(tools: &[Value]) -> String {
    declared(&format!("{HARMONY_SIGNS}{AS_TYPESCRIPT}"), tools)
}

fn object(properties: Value) -> Value {
    json!({"type": "object", "properties": properties})
}

fn link(name: &str) -> Value {
    json!({"$ref": format!("#/$defs/{name}")})
}

fn with_definitions(mut schema: Value, definitions: Value) -> Value {
    schema["$defs"] = definitions;
    schema
}

/// Two uses of one nested model, as pydantic writes them.
fn shipment() -> Value {
    let parameters = object(json!({"from": link("Port"), "to": {"anyOf": [link("Port"), {"type": "null"}], "default": null}}));
    let port = json!({"type": "object", "properties": {"code": {"type": "string"}}, "required": ["code"]});
    tool("ship", with_definitions(parameters, json!({"Port": port, "Unused": object(json!({"never": {}}))})))
}

#[test]
fn a_template_that_prints_json_gets_the_clients_schema() {
    let tools = [shipment()];
    assert_eq!(declared(AS_JSON, &tools), millrace_checkpoint::python_json(&json!(tools)));
}

#[test]
fn references_and_optional_objects_are_inlined_only_in_tools_that_lose_a_name() {
    let optional = json!({"anyOf": [{"type": "string"}, {"type": "null"}]});
    let whole = object(json!({"note": optional, "unit": link("Unit"), "at": object(json!({"depth": {"type": "number"}}))}));
    let whole = tool("level", with_definitions(whole, json!({"Unit": {"type": "string"}})));
    assert_eq!(
        declared(BY_TYPE, &[whole, shipment()]),
        "level  object{note:;unit:;at:object{depth:number;};}|ship  object{from:object{code:string;};to:object?{code:string;};}|"
    );
}

#[test]
fn other_ways_to_nest_an_object_are_inlined() {
    let port = object(json!({"code": {"type": "string"}}));
    for (schema, want) in [
        (json!({"allOf": [port, object(json!({"berth": {"type": "integer"}}))]}), "object{code:string;berth:integer;}"),
        (json!({"type": ["object", "null"], "properties": port["properties"]}), "object?{code:string;}"),
        (json!({"properties": port["properties"]}), "object{code:string;}"),
        (json!({"type": "array", "items": {"oneOf": [{"type": "null"}, link("Port")]}}), "array[object?{code:string;}]"),
        (json!({"$ref": "#/$defs/Port", "description": "Home"}), "object (Home){code:string;}"),
        (json!({"$ref": "port.json"}), "object{code:string;}"),
    ] {
        let mut named = port.clone();
        named["$id"] = "port.json".into();
        let parameters = with_definitions(object(json!({"a": schema})), json!({"Port": named}));
        assert_eq!(declared(BY_TYPE, &[tool("f", parameters)]), format!("f  object{{a:{want};}}|"));
    }
    let by_reference = with_definitions(link("Port"), json!({"Port": port}));
    assert_eq!(declared(BY_TYPE, &[tool("f", by_reference)]), "f  object{code:string;}|");
}

#[test]
fn a_name_elsewhere_in_the_prompt_does_not_hide_its_loss() {
    let parameters = object(json!({"code": {"type": "string"}, "port": link("Port")}));
    let parameters = with_definitions(parameters, json!({"Port": object(json!({"code": {"type": "integer"}}))}));
    assert_eq!(declared(BY_TYPE, &[tool("f", parameters)]), "f  object{code:string;port:object{code:integer;};}|");
}

#[test]
fn a_recursive_schema_is_shown_once() {
    let node = object(json!({"label": {"type": "string"}, "children": {"type": "array", "items": link("Node")}}));
    let parameters = with_definitions(object(json!({"tree": link("Node"), "next": {"$ref": "#"}})), json!({"Node": node}));
    assert_eq!(
        declared(BY_TYPE, &[tool("f", parameters)]),
        "f  object{tree:object{label:string;children:array[object (Same structure as in `tree`.)];};\
         next:object (Same structure as the arguments.);}|"
    );
}

#[test]
fn what_a_template_cannot_show_is_in_the_description() {
    let parent = json!({"anyOf": [object(json!({"page": {}})), object(json!({"table": {}}))]});
    let mut union = tool("f", object(json!({"title": {"type": "string"}, "parent": parent})));
    union["function"]["description"] = "Adds a page.".into();
    let parent = millrace_checkpoint::python_json(&parent);
    assert_eq!(
        declared(BY_TYPE, &[union]),
        format!("f Adds a page.\nJSON schema of `parent`: {parent} object{{title:string;parent:;}}|")
    );

    // The first template of Gemma 4 takes such a property for a keyword.
    let skipping = BY_TYPE.replace("| items %}", "| items if name != 'type' %}");
    assert_eq!(
        declared(&skipping, &[tool("f", object(json!({"id": {"type": "string"}, "type": {"type": "integer"}})))]),
        "f JSON schema of `type`: {\"type\": \"integer\"} object{id:string;}|"
    );
}

#[test]
fn references_cannot_blow_a_prompt_up() {
    for (count, uses) in [(8, 8), (60, 2), (500, 1)] {
        let level = |at: usize| object((0..uses).map(|key| (format!("n{at}_{key}_"), link(&(at + 1).to_string()))).collect());
        let definitions: Map<String, Value> = (0..count).map(|at| (at.to_string(), level(at))).collect();
        let tools = [tool("f", with_definitions(object(json!({"top": link("0")})), definitions.into()))];

        for prompt in [declared(BY_TYPE, &tools), for_harmony(&tools)] {
            assert!(prompt.len() < 8 * tools[0].to_string().len(), "{count} levels give {} bytes", prompt.len());
            for at in 0..count {
                assert!(prompt.contains(&format!("n{at}_{}_", uses - 1)), "level {at} of {count}");
            }
        }
    }
}

#[test]
fn tools_beyond_the_bound_of_a_request_are_described() {
    let mut large = shipment();
    large["function"]["name"] = "large".into();
    large["function"]["parameters"]["title"] = "a".repeat(128 << 10).into();
    let schema = millrace_checkpoint::python_json(&large["function"]["parameters"]);

    let want = format!("{}large JSON schema of the arguments: {schema} object{{from:;to:;}}|", declared(BY_TYPE, &[shipment()]));
    assert_eq!(declared(BY_TYPE, &[shipment(), large]), want);
}

/// The second declaration is what openai-harmony 0.0.8 writes.
#[test]
fn gpt_oss_gets_a_tool_that_loses_names_as_its_renderer_writes_it() {
    let mut reading = object(json!({
        "station": {"type": "string", "description": "Its code", "examples": ["BGO"]},
        "unit": {"type": "string", "enum": ["m", "ft"], "default": "m"},
        "height": {"type": ["number", "null"], "title": "Height"},
    }));
    reading["required"] = json!(["station"]);
    let mut parameters = object(json!({
        "readings": {"type": "array", "items": reading, "description": "Newest first"},
        "source": {"type": "object", "description": "Who measured", "properties": {"name": {"type": "string", "default": "me"}}},
        "when": {"oneOf": [{"type": "string", "description": "A date"}, {"type": "integer", "default": 0}]},
        "tags": {"type": "array"},
    }));
    parameters["required"] = json!(["readings"]);
    let mut record = tool("record", parameters);
    record["function"]["description"] = "Stores readings.\nAll or none.".into();
    let short = tool("plot", object(json!({"points": {"type": "array", "items": object(json!({"x": {"type": "number"}}))}})));

    let plot = "// \ntype plot = (_: {points: {x: number,}[],}) => any;\n\n";
    let want = r#"// Stores readings.
// All or none.
type record = (_: {
// Newest first
readings: {
    // Its code
    // Examples:
    // - "BGO"
    station: string,
    unit?: "m" | "ft", // default: m
    // Height
    //
    height?: number | null,
    }[],
// Who measured
source?:     // Who measured
{
    name?: string, // default: "me"
    },
when?:
 | string // A date
 | number // default: 0
,
tags?: Array<any>,
}) => any;

"#;
    assert_eq!(for_harmony(&[short, record]), [plot, want].concat());
}

#[test]
fn gpt_oss_is_also_shown_what_its_renderer_drops() {
    let port = "{\n    code: string,\n    }";
    let want = format!("type ship = (_: {{\nfrom?: {port},\nto?: {port} | null, // default: null\n}}) => any;\n\n");
    assert_eq!(for_harmony(&[shipment()]), want);

    let options = json!({"anyOf": [object(json!({"page": {"const": 1}})), {"type": "string"}]});
    let by_key = json!({"type": "object", "additionalProperties": object(json!({"size": {}}))});
    let prompt = for_harmony(&[tool("f", object(json!({"parents": {"type": "array", "items": options}, "files": by_key})))]);
    assert!(prompt.contains("parents?: Array<\n     | {\n       page?: 1,\n       }\n     | string\n    >,\n"), "{prompt}");
    assert!(prompt.starts_with("// JSON schema of `files`: {") && prompt.contains("\"size\""), "{prompt}");
}

#[test]
fn gpt_oss_gets_a_tool_that_its_template_fails_on() {
    let tools = [tool("f", object(json!({"level": {"type": "integer", "enum": [1, 2], "default": 1}}))), tool("now", Value::Null)];
    assert_eq!(for_harmony(&tools), "type f = (_: {\nlevel?: number, // default: 1\n}) => any;\n\ntype now = () => any;\n\n");
}
