"""Every field of the OpenAI SDK's requests is applied, refused by name, or has no effect on what the model sees.

When a newer SDK adds a field, make the adapter apply or refuse it, and then add it to a table here.
"""

from __future__ import annotations

from typing import Literal

import openai
import pytest
from conftest import MODEL
from openai.types import CompletionCreateParams, EmbeddingCreateParams
from openai.types.beta import response_create_params as beta_create
from openai.types.beta.responses import input_token_count_params as beta_count
from openai.types.chat import CompletionCreateParams as ChatCreateParams
from openai.types.responses import InputTokenCountParams, ResponseCreateParams
from sdk_fields import Table, expand, problems
from typing_extensions import TypedDict

QUESTION = {"role": "user", "content": "Level?"}
SAMPLING = "{model,temperature,top_p,stream}"
BREAKPOINT = "prompt_cache_breakpoint.{mode,ttl}"
CACHING = ["prompt_cache_{key,retention}", "prompt_cache_options.{mode,ttl}"]
ACCOUNTING = "{user,safety_identifier,metadata,service_tier,stream_options.include_obfuscation}"
FUNCTION = {"type": "function", "name": "level"}


def after_question(message):
    return {"messages": [QUESTION, message, QUESTION]}


def with_item(**item):
    return {"input": [QUESTION, item]}


# For each refused path, the fields of a request that has it. The error must hold the path's last name.
COMPLETIONS_REFUSED = {"suffix": {"suffix": "end"}, "best_of": {"best_of": 2}}
COMPLETIONS = Table(
    applied=[
        SAMPLING,
        "{prompt,echo,n,seed,stop,max_tokens,logprobs,logit_bias,frequency_penalty,presence_penalty}",
        "stream_options.include_usage",
    ],
    refused=list(COMPLETIONS_REFUSED),
    no_effect=["user", "stream_options.include_obfuscation"],
)

EMBEDDINGS = Table(applied=["{model,input,dimensions,encoding_format}"], no_effect=["user"])

CHAT_REFUSED = {
    "audio": {"audio": {"voice": "alloy", "format": "wav"}},
    "modalities": {"modalities": ["text", "audio"]},
    "moderation": {"moderation": {"model": "any"}},
    "web_search_options": {"web_search_options": {}},
    "functions": {"functions": [{"name": "level"}]},
    "function_call": {"function_call": {"name": "level"}},
    "tools[custom]": {"tools": [{"type": "custom", "custom": {"name": "level"}}]},
    "tool_choice[custom]": {"tool_choice": {"type": "custom", "custom": {"name": "level"}}},
    "messages[assistant].audio": after_question({"role": "assistant", "audio": {"id": "audio_1"}}),
    "messages[assistant].tool_calls[custom]": after_question(
        {"role": "assistant", "tool_calls": [{"type": "custom", "id": "1", "custom": {"name": "level", "input": "a"}}]}
    ),
    "messages[user].content[input_audio]": {"messages": [{"role": "user", "content": [{"type": "input_audio"}]}]},
}
CHAT = Table(
    applied=[
        SAMPLING,
        *CACHING,
        "{n,seed,stop,max_tokens,max_completion_tokens,logprobs,top_logprobs,logit_bias}",
        "{frequency_penalty,presence_penalty,parallel_tool_calls,reasoning_effort,verbosity}",
        "stream_options.include_usage",
        "messages[{system,developer,user,assistant,tool}].content[text].text",
        "messages[{system,developer,user,assistant,tool}].content[text]." + BREAKPOINT,
        # The chat template gets a name, and decides whether to show it.
        "messages[{system,developer,user,assistant,function}].name",
        "messages[user].content[image_url].image_url.{url,detail}",
        "messages[user].content[file].file.{file_data,file_id,filename}",
        "messages[user].content[{image_url,file}]." + BREAKPOINT,
        "messages[assistant].{refusal,content[refusal].refusal,tool_calls[function].id}",
        "messages[assistant].{function_call,tool_calls[function].function}.{name,arguments}",
        "messages[tool].tool_call_id",
        "messages[function].content",
        "tools[function].function.{name,description,parameters,strict}",
        "tool_choice[function].function.name",
        "tool_choice[allowed_tools].allowed_tools.{mode,tools}",
        "response_format[{text,json_object}]",
        "response_format[json_schema].json_schema.{schema,description}",
    ],
    refused=list(CHAT_REFUSED),
    # A prediction only saves time, and a schema is always enforced or checked.
    no_effect=[ACCOUNTING, "store", "prediction", "response_format[json_schema].json_schema.{name,strict}"],
)

# Beside a tool that the model can call, these are left out of the prompt and of the response's `tools`.
HOSTED_TOOLS = expand(
    [
        "{apply_patch,clock,code_interpreter,computer,computer_use_preview,file_search,image_generation,local_shell}",
        "{mcp,programmatic_tool_calling,shell,video_read}",
        "web_search{,_2025_08_26,_preview,_preview_2025_03_11}",
    ]
)
HOSTED_CHOICES = expand(
    [
        "{apply_patch,code_interpreter,computer,computer_use,computer_use_preview,file_search,image_generation}",
        "{mcp,programmatic_tool_calling,shell,web_search_preview,web_search_preview_2025_03_11}",
    ]
)
REFUSED_ITEMS = expand(
    [
        "{apply_patch,clock,computer,local_shell,multi_agent,shell,video_metadata,video_read}_call{,_output}",
        "{configuration_update,current_time_reminder,reasoning_deadline}",
        "{mcp_approval_request,mcp_approval_response,program,program_output}",
    ]
)
CALL_ITEMS = expand(["{function,custom_tool}_call{,_output}"])
RESPONSES_REFUSED = {
    "moderation": {"moderation": {"model": "any"}},
    "personality": {"personality": "friendly"},
    "prompt": {"prompt": {"id": "pmpt_1"}},
    "context_management.type": {"context_management": [{"type": "summary"}]},
    "multi_agent.enabled": {"multi_agent": {"enabled": True}},
    "reasoning.mode": {"reasoning": {"mode": "pro"}},
    "reasoning.experimental.persistent": {"reasoning": {"experimental": {"persistent": {"deadline": "24h"}}}},
    **{f"tools[{kind}]": {"tools": [{"type": kind}]} for kind in HOSTED_TOOLS},
    **{
        f"tools[{kind}].allowed_callers": {"tools": [{**FUNCTION, "type": kind, "allowed_callers": ["programmatic"]}]}
        for kind in ("function", "custom")
    },
    **{f"tool_choice[{kind}]": {"tools": [FUNCTION], "tool_choice": {"type": kind}} for kind in HOSTED_CHOICES},
    **{f"input[{kind}]": with_item(type=kind) for kind in REFUSED_ITEMS},
    **{f"input[{kind}].caller[program]": with_item(type=kind, caller={"type": "program"}) for kind in CALL_ITEMS},
    **{
        f"input[message].content[{kind}]": with_item(role="user", content=[{"type": kind}])
        for kind in ("input_audio", "input_video_reference")
    },
    "input[message].content[input_file].file_url": with_item(
        role="user", content=[{"type": "input_file", "file_url": "https://files.invalid/a.txt"}]
    ),
}
RESPONSES = Table(
    applied=[
        SAMPLING,
        *CACHING,
        "prompt_cache_options.{prewarm,comparison_response_id}",
        "{instructions,previous_response_id,store,include,max_output_tokens,top_logprobs,truncation}",
        "{parallel_tool_calls,background,conversation.id,context_management.compact_threshold}",
        "reasoning.{effort,context}",
        "text.{verbosity,format[text],format[json_object],format[json_schema].schema,format[json_schema].description}",
        "tools[{function,custom}].{name,description,defer_loading,async}",
        "tools[function].{parameters,strict,output_schema}",
        "tools[custom].format{[text],[grammar].syntax,[grammar].definition}",
        "tools[namespace].{name,description}",
        "tools[tool_search].{description,parameters,execution}",
        "tool_choice[{function,custom}].name",
        "tool_choice[allowed_tools].{mode,tools}",
        "input[message].role",
        "input[message].content{[input_text].text,[output_text].text,[refusal].refusal}",
        # An image that has only a `file_id` is refused.
        "input[message].content[input_image].{image_url,detail,file_id}",
        "input[message].content[input_file].{file_data,file_id,filename}",
        "input[message].content[{input_text,input_image,input_file}]." + BREAKPOINT,
        "input{[compaction].encrypted_content,[compaction_trigger]}",
        "input[agent_message].content[encrypted_content].encrypted_content",
        "input[reasoning].{content[reasoning_text],summary[summary_text]}.text",
        "input[function_call].{call_id,name,namespace,arguments}",
        "input[custom_tool_call].{call_id,name,namespace,input}",
        "input[tool_search_call].{call_id,arguments}",
        "input[{function_call_output,custom_tool_call_output,tool_search_output}].call_id",
        "input[additional_tools].role",
        "input[item_reference].id",
    ],
    as_text=["input[{code_interpreter,file_search,image_generation,mcp,web_search}_call]"],
    # Compression is refused only beside an image, which this model does not take.
    refused=[*RESPONSES_REFUSED, "image.context_compression"],
    no_effect=[
        ACCOUNTING,
        "{access_programs,storage_routing,betas}",
        # These only tune what is refused or left out.
        "{background_options,max_tool_calls,multi_agent.max_concurrent_subagents}",
        # A response has the whole reasoning, and a schema is always enforced or checked.
        "reasoning.{summary,generate_summary}",
        "text.format[json_schema].{name,strict}",
        # Labels of items.
        "input[{message,reasoning,tool_search_call,tool_search_output}].{id,status,agent}",
        "input[{function,custom_tool}_call{,_output}].{id,agent,caller[direct]}",
        "input[{function_call,function_call_output,custom_tool_call_output}].status",
        "input[{additional_tools,agent_message,compaction,compaction_trigger}].{id,agent}",
        "input[{function,custom_tool}_call].async",
        "input[{tool_search_call,tool_search_output}].execution",
        "input[item_reference].agent",
        "input[agent_message].{author,recipient}",
        "input[message].phase",
        "input[message].content[output_text].{annotations,logprobs}",
        # The call with the same `call_id` has them.
        "input[function_call_output].{name,namespace}",
        # Records of OpenAI's own servers, in a session that began there.
        "input[reasoning].encrypted_content",
        "input[mcp_list_tools]",
        # It tunes how the pages of a PDF are shown.
        "input[message].content[input_file].detail",
    ],
    same_as={
        "tools[namespace].tools": "tools",
        "input[additional_tools].tools": "tools",
        "input[tool_search_output].tools": "tools",
        "input[agent_message].content": "input[message].content",
        "input[function_call_output].output": "input[message].content",
        "input[custom_tool_call_output].output": "input[message].content",
    },
)


@pytest.fixture(scope="module")
def client(url):
    return openai.OpenAI(base_url=f"{url}/v1", max_retries=0)


def test_every_field_is_classified():
    assert problems(COMPLETIONS, CompletionCreateParams) == []
    assert problems(EMBEDDINGS, EmbeddingCreateParams) == []
    assert problems(CHAT, ChatCreateParams) == []
    beta = [beta_create.ResponseCreateParams, beta_count.InputTokenCountParams]
    assert problems(RESPONSES, ResponseCreateParams, InputTokenCountParams, *beta) == []


class Text(TypedDict):
    type: Literal["text"]
    text: str
    language: str


class Sound(TypedDict):
    type: Literal["sound"]
    data: str


class Request(TypedDict):
    parts: list[Text | Sound]
    draft: Text | None
    thread: Text


def test_new_and_removed_fields_are_reported():
    table = Table(applied=["parts[text].{text,font}"], refused=["draft"])
    assert problems(table, Request) == [
        "stale: parts[text].font",
        "unclassified: parts[sound]",
        "unclassified: parts[text].language",
        "unclassified: thread",
    ]


def test_refused_fields_are_refused_by_name(client):
    routes = [
        (client.completions.create, {"prompt": "Level?", "max_tokens": 1}, COMPLETIONS_REFUSED),
        (client.chat.completions.create, {"messages": [QUESTION], "max_tokens": 1}, CHAT_REFUSED),
        (client.responses.create, {"input": "Level?", "max_output_tokens": 1}, RESPONSES_REFUSED),
        (client.beta.responses.create, {"input": "Level?", "max_output_tokens": 1}, RESPONSES_REFUSED),
    ]
    for create, request, refused in routes:
        create(model=MODEL, **request)
        for path, fields in refused.items():
            steps = path.replace("]", "").replace("[", ".").split(".")
            with pytest.raises(openai.BadRequestError) as refusal:
                create(model=MODEL, **request, extra_body=fields)
            assert refusal.value.param == steps[0], path
            assert steps[-1] in refusal.value.body["message"], path


def test_counting_refuses_what_it_cannot_count(client):
    for count in (client.responses.input_tokens.count, client.beta.responses.input_tokens.count):
        with pytest.raises(openai.BadRequestError, match="personality"):
            count(model=MODEL, input="Level?", personality="friendly")


def test_values_without_effect_are_served_with_the_same_prompt(client):
    def input_tokens(**fields):
        return client.beta.responses.create(input="Level?", max_output_tokens=1, **fields).usage.input_tokens

    assert input_tokens() == input_tokens(
        context_management=[{"type": "compaction", "compact_threshold": 1000}],
        image={"context_compression": "enabled"},
        multi_agent={"enabled": False},
        reasoning={"mode": "standard", "summary": "auto"},
        text={"verbosity": "medium"},
    )


def test_the_only_model_need_not_be_named(client):
    bodies = {
        "/completions": {"prompt": "Level?", "max_tokens": 1},
        "/chat/completions": {"messages": [QUESTION], "max_tokens": 1},
        "/responses": {"input": "Level?", "max_output_tokens": 1},
        "/messages": {"messages": [QUESTION], "max_tokens": 1},
        "/embeddings": {"input": "Level?"},
    }
    for path, body in bodies.items():
        assert client.post(path, body=body, cast_to=object)["model"] == MODEL, path


def test_running_usage_reports_no_hit_for_a_cold_prompt(client):
    chunks = client.completions.create(
        model=MODEL,
        prompt=list(range(1000, 1200)),
        n=3,
        max_tokens=2,
        stream=True,
        stream_options={"include_usage": True, "continuous_usage_stats": True},
    )
    assert {chunk.usage.prompt_tokens_details.cached_tokens for chunk in chunks} == {0}
