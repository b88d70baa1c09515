//! The chat templates of DeepSeek-V3.2 and DeepSeek-V4, whose repositories define the prompt in Python (`encoding/`) and not in Jinja.
//!
//! They write the bytes of those encoders, with the tools after the leading system message. The variables are those that vLLM takes.
//! Where an encoder would refuse a chat or leave the assistant's turn unopened, they still write a prompt that the model can answer.

/// The capitals are replaced by what the version has.
const SHARED: &str = r#"{%- macro calls_of(message) %}
  {%- if message.tool_calls %}
    {{- '\n\n<｜DSML｜%BLOCK%>\n' }}
    {%- for call in message.tool_calls %}
      {{- '<｜DSML｜invoke name="' + call.function.name + '">\n' }}
      {%- for key, value in call.function.arguments | items %}
        {{- '<｜DSML｜parameter name="' + key + '" string="' + ('true">' + value if value is string else 'false">' + value | tojson) }}
        {{- '</｜DSML｜parameter>' + ('' if loop.last else '\n') }}
      {%- endfor %}
      {{- '\n</｜DSML｜invoke>\n' }}
    {%- endfor %}
    {{- '</｜DSML｜%BLOCK%>' }}
  {%- endif %}
{%- endmacro %}
{%- macro example(name) %}
<｜DSML｜%BLOCK%>
<｜DSML｜invoke name="${{ name }}">
<｜DSML｜parameter name="$PARAMETER_NAME" string="true|false">$PARAMETER_VALUE</｜DSML｜parameter>
...
</｜DSML｜invoke>
<｜DSML｜invoke name="${{ name }}2">
...
</｜DSML｜invoke>
</｜DSML｜%BLOCK%>
{%- endmacro %}
{%- macro schemas() %}{{ tools | map(attribute='function') | map('tojson') | join('\n') }}{% endmacro %}
{%- set leading = 1 if messages[0].role == 'system' else 0 %}
{%- set chat = messages[leading:] %}
{%- set turn = namespace(last_input=-1, opening='') %}
{{- '<｜begin▁of▁sentence｜>' }}
"#;

/// Reasoning is shown after the last user message. `turn.opening` waits for system messages, which must not stand in the model's turn.
const V32: &str = r#"{%- set thinks = thinking or enable_thinking %}
{{- '' + messages[0].content if leading }}
{%- if tools %}
{{- '\n\n' }}## Tools

You have access to a set of tools you can use to answer the user's question.
You can invoke functions by writing a "<｜DSML｜function_calls>" block like the following as part of your reply to the user:
{{ example('FUNCTION_NAME') }}

String and scalar parameters should be specified as is without any escaping or quotes, while lists and objects should use JSON format. The "string" attribute should be set to "true" for string type parameters and "false" for other types (numbers, booleans, arrays, objects).

If the thinking_mode is enabled, then after function results you should strongly consider outputting a thinking block. Here is an example:

<｜DSML｜function_calls>
...
</｜DSML｜function_calls>

<function_results>
...
</function_results>

<think>...thinking about results</think>

Here are the functions available in JSONSchema format:
<functions>
{{ schemas() }}
</functions>
{% endif %}
{%- for message in chat %}
  {%- if message.role == 'user' %}{% set turn.last_input = loop.index0 %}{% endif %}
{%- endfor %}
{%- for message in chat %}
  {%- set reasons = thinks and loop.index0 > turn.last_input %}
  {%- if turn.opening and message.role != 'system' %}
    {{- turn.opening + ('<think>' if reasons else '</think>') }}
    {%- set turn.opening = '' %}
  {%- endif %}
  {%- if message.role == 'system' %}
    {{- ('\n\n' if turn.opening else '') + message.content }}
  {%- elif message.role == 'user' %}
    {{- '<｜User｜>' + message.content }}
    {%- set turn.opening = '<｜Assistant｜>' %}
  {%- elif message.role == 'tool' %}
    {{- '\n\n<function_results>' if loop.first or loop.previtem.role != 'tool' }}
    {{- '\n<result>' + message.content + '</result>' }}
    {%- if loop.last or loop.nextitem.role != 'tool' %}
      {{- '\n</function_results>' }}
      {%- set turn.opening = '\n\n' %}
    {%- endif %}
  {%- elif message.role == 'assistant' %}
    {{- (message.reasoning or '') + '</think>' if reasons }}
    {{- message.content + calls_of(message) + '<｜end▁of▁sentence｜>' }}
  {%- endif %}
{%- endfor %}
{{- (turn.opening or '<｜Assistant｜>') + ('<think>' if thinks else '</think>') if add_generation_prompt }}"#;

/// Tool results are part of the user's turn, and a chat with tools keeps all its reasoning. The efforts are those of V4-Flash-0731.
const V4: &str = r#"{%- macro text_of(message) %}
  {{- message.content if message.content is string else message.content | map(attribute='text') | join('\n\n') }}
{%- endmacro %}
{%- set thinks = (thinking or enable_thinking or thinking is undefined and enable_thinking is undefined) and reasoning_effort != 'none' %}
{%- set keeps_reasoning = tools or drop_thinking is defined and not drop_thinking %}
{%- if thinks and reasoning_effort == 'max' %}
Reasoning Effort: Beyond maximum — exhaustive, relentless, and uncompromising.
You MUST reason with the utmost depth and rigor, leaving absolutely nothing to chance: exhaustively decompose the problem into its most fundamental components, trace every causal chain to its root, and resolve the underlying cause rather than any surface symptom.
Do not stop reasoning until you have independently verified the solution from multiple angles and are certain that no assumption remains unchecked and no error remains undiscovered.

{% elif thinks and reasoning_effort in ['high', 'xhigh'] %}
Reasoning Effort: Absolute maximum with no shortcuts permitted.
You MUST be very thorough in your thinking and comprehensively decompose the problem to resolve the root cause, rigorously stress-testing your logic against all potential paths, edge cases, and adversarial scenarios.
Explicitly write out your entire deliberation process, documenting every intermediate step, considered alternative, and rejected hypothesis to ensure absolutely no assumption is left unchecked.

{% endif %}
{{- text_of(messages[0]) if leading }}
{%- if tools %}
{{- '\n\n' }}## Tools

You have access to a set of tools to help answer the user's question. You can invoke tools by writing a "<｜DSML｜tool_calls>" block like the following:

{{ example('TOOL_NAME') }}

String parameters should be specified as is and set `string="true"`. For all other types (numbers, booleans, arrays, objects), pass the value in JSON format and set `string="false"`.

If thinking_mode is enabled (triggered by <think>), you MUST output your complete reasoning inside <think>...</think> BEFORE any tool calls or final response.

Otherwise, output directly after </think> with tool calls or final response.

### Available Tool Schemas

{{ schemas() }}

You MUST strictly follow the above defined tool name and parameter schemas to invoke tool calls.
{% endif %}
{%- set inputs = ['user', 'tool'] %}
{%- for message in chat %}
  {%- if message.role in inputs %}{% set turn.last_input = loop.index0 %}{% endif %}
{%- endfor %}
{%- for message in chat %}
  {%- set before = ('system' if leading or tools else none) if loop.first else loop.previtem.role %}
  {%- if message.role == 'system' %}
    {{- text_of(message) }}
  {%- elif message.role in inputs %}
    {{- '\n\n' if before in inputs else '<｜User｜>' }}
    {{- '<tool_result>' + text_of(message) + '</tool_result>' if message.role == 'tool' else text_of(message) }}
  {%- elif message.role == 'assistant' %}
    {%- set reasons = thinks and (keeps_reasoning or loop.index0 > turn.last_input) %}
    {{- '<｜Assistant｜>' + ('<think>' if reasons else '</think>') if before and before != 'assistant' }}
    {{- (message.reasoning or '') + '</think>' if reasons }}
    {{- text_of(message) + calls_of(message) + '<｜end▁of▁sentence｜>' }}
  {%- endif %}
{%- endfor %}
{{- '<｜Assistant｜>' + ('<think>' if thinks else '</think>') if add_generation_prompt }}"#;

/// The template for a `model_type`, if one is built in.
pub(crate) fn of_model_type(model_type: &str) -> Option<String> {
    let (block, rest) = match model_type {
        "deepseek_v32" => ("function_calls", V32),
        "deepseek_v4" => ("tool_calls", V4),
        _ => return None,
    };
    Some(SHARED.replace("%BLOCK%", block) + rest)
}
