//! The chat template of a model that has only `tekken.json`. Mistral defines these prompts in its `mistral-common` library, by the
//! tokenizer's version, and not in Jinja.

/// The capitals are replaced by what the version has. Templates are searched for the tool call markers, so no other version's may remain.
const TEMPLATE: &str = r#"{{- '<s>' }}
{%- set turn = namespace(first=none, last=none) %}
{%- for message in messages %}
  {%- if message.role == 'user' and (loop.first or loop.previtem.role != 'user') %}
    {%- set turn.first = loop.index0 if turn.first is none else turn.first %}
    {%- set turn.last = loop.index0 %}
  {%- endif %}
{%- endfor %}
{%- for message in messages %}
  {%- if message.role == 'system' %}
    {{- %SYSTEM% }}
  {%- elif message.role == 'user' %}
    {%- if tools and loop.index0 == %TOOLS_AT% %}
      {{- '[AVAILABLE_TOOLS][' }}
      {%- for tool in tools %}
        {%- set f = tool.function %}
        {{- '{"type": "function", "function": {"name": ' + f.name | tojson + ', "description": ' + (f.description or '') | tojson }}
        {{- ', "parameters": ' + (f.parameters or {}) | tojson + '}}' + ('' if loop.last else ', ') }}
      {%- endfor %}
      {{- '][/AVAILABLE_TOOLS]' }}
    {%- endif %}
    {{- '[INST]' if loop.first or loop.previtem.role != 'user' else '\n\n' }}
    {%- if %SYSTEM_IN_USER% and loop.index0 == turn.last %}
      {%- for system in messages if system.role == 'system' %}{{ system.content + '\n\n' }}{% endfor %}
    {%- endif %}
    {{- message.content + ('[/INST]' if loop.last or loop.nextitem.role != 'user' else '') }}
  {%- elif message.role == 'assistant' %}
    {{- message.content.rstrip(' ') }}
    {%- for call in message.tool_calls %}
      {%- set name, arguments = call.function.name, call.function.arguments | tojson %}
      {{- %CALL% }}
    {%- endfor %}
    {{- '</s>' }}
  {%- elif message.role == 'tool' %}
    {{- '[TOOL_RESULTS]' + %RESULT% + '[/TOOL_RESULTS]' }}
  {%- endif %}
{%- endfor %}"#;

const LISTED_CALL: &str = r#"('[TOOL_CALLS][' if loop.first else ', ') + '{"name": ' + name | tojson + ', "arguments": ' + arguments
    + ', "id": ' + call.id | tojson + '}' + (']' if loop.last else '')"#;
const RESULT_WITH_ID: &str = "message.tool_call_id + '[TOOL_CONTENT]' + message.content";

/// The template for a tokenizer version, or why there is none.
pub(crate) fn of_version(version: &str) -> Result<String, String> {
    let (call, result) = match version {
        "v3" => (LISTED_CALL, r#"{"content": message.content, "call_id": message.tool_call_id} | tojson"#),
        "v7" => (LISTED_CALL, RESULT_WITH_ID),
        "v11" => ("'[TOOL_CALLS]' + name + '[CALL_ID]' + call.id + '[ARGS]' + arguments", RESULT_WITH_ID),
        "v13" => ("'[TOOL_CALLS]' + name + '[ARGS]' + arguments", "message.content"),
        _ => {
            return Err(format!(
                "the directory has no chat template, and none is built in for version {version:.20} of tekken.json"
            ));
        }
    };
    let parts = [
        ("%CALL%", call),
        ("%RESULT%", result),
        ("%SYSTEM%", if version == "v3" { "''" } else { "'[SYSTEM_PROMPT]' + message.content + '[/SYSTEM_PROMPT]'" }),
        ("%SYSTEM_IN_USER%", if version == "v3" { "true" } else { "false" }),
        ("%TOOLS_AT%", if version == "v13" { "turn.first" } else { "turn.last" }),
    ];
    Ok(parts.into_iter().fold(TEMPLATE.into(), |template: String, (name, part)| template.replace(name, part)))
}
