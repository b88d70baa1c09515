"""Every field of the Anthropic SDK's requests is applied, refused by name, or has no effect on what the model sees.

When a newer SDK adds a field, make the adapter apply or refuse it, and then add it to the table here.
"""

from __future__ import annotations

import json
import re

import pytest
from anthropic.types import MessageCountTokensParams, MessageCreateParams
from anthropic.types.beta import MessageCountTokensParams as BetaCountTokensParams
from anthropic.types.beta import MessageCreateParams as BetaCreateParams
from client import fetch
from conftest import MODEL
from sdk_fields import Table, expand, problems

BLOCK = "messages[user].content"
CHANGE = f"{BLOCK}[tool_addition].tool"
CLEAR_TOOL_USES = "context_management.edits[clear_tool_uses_20250919]"
QUESTION = {"role": "user", "content": "Level?"}
TOOL = {"name": "level", "input_schema": {"type": "object"}}
CALL = {"type": "tool_use", "id": "a", "name": "level", "input": {}}
RESULT = {"type": "tool_result", "tool_use_id": "a", "content": "3"}
SEARCH_RESULT = {
    "type": "search_result",
    "source": "a",
    "title": "b",
    "content": [{"type": "text", "text": "It is 3."}],
}
DOCUMENT = {"type": "document", "source": {"type": "text", "media_type": "text/plain", "data": "It is 3."}}

# Tools that Anthropic runs, or whose definitions only Anthropic's models know.
BUILT_IN_TOOLS = expand(
    [
        "{advisor_20260301,browser_toolset_20260801,computer_toolset_20260801,mcp_toolset,wait_20261101}",
        "code_execution_{20250522,20250825,20260120,20260521}",
        "computer_{20241022,20250124,20251124}",
        "web_fetch_{20250910,20260209,20260309,20260318}",
        "web_search_{20250305,20260209,20260318}",
    ]
)
CLIENT_TOOLS = expand(
    ["{bash_20241022,bash_20250124,memory_20250818}", "text_editor_{20241022,20250124,20250429,20250728}"]
)
SEARCH_TOOLS = expand(["tool_search_tool_{bm25,bm25_20251119,regex,regex_20251119}"])
SERVER_BLOCKS = expand(
    [
        "{server_tool_use,mcp_tool_use}",
        "{advisor,bash_code_execution,code_execution,mcp,text_editor_code_execution}_tool_result",
        "{tool_search,web_fetch,web_search}_tool_result",
    ]
)


def with_block(block, role="user"):
    return {"messages": [QUESTION, {"role": role, "content": [block]}, QUESTION], "tools": [TOOL]}


def with_change(kind, **tool):
    return with_block({"type": kind, "tool": tool}, "system")


# For each refused path, the fields of a request that has it. The error must hold the path's last name.
REFUSED = {
    "container": {"container": "container_1"},
    "mcp_servers": {"mcp_servers": [{"type": "url", "name": "a", "url": "https://mcp.invalid"}]},
    "output_config.task_budget": {"output_config": {"task_budget": {"type": "tokens", "total": 5}}},
    "resumption[enabled].token": {"resumption": {"type": "enabled", "token": "a"}},
    "tools[custom].allowed_callers": {"tools": [{**TOOL, "allowed_callers": ["code_execution_20260120"]}]},
    **{f"tools[{kind}]": {"tools": [{"type": kind, "name": "a"}]} for kind in BUILT_IN_TOOLS},
    "tools[mcp_toolset]": {"tools": [{"type": "mcp_toolset", "mcp_server_name": "a"}]},
    "tools[computer_toolset_20260801]": {"tools": [{"type": "computer_toolset_20260801"}]},
    f"{BLOCK}[container_upload]": with_block({"type": "container_upload"}),
    f"{BLOCK}[search_result].citations": with_block({**SEARCH_RESULT, "citations": {"enabled": True}}),
    f"{BLOCK}[document].citations": with_block({**DOCUMENT, "citations": {"enabled": True}}),
    **{
        f"{BLOCK}[document].source[{kind}]": with_block({"type": "document", "source": {"type": kind}})
        for kind in ("base64", "url", "file")
    },
    f"{BLOCK}[document].source[content].content[image]": with_block(
        {"type": "document", "source": {"type": "content", "content": [{"type": "image"}]}}
    ),
    f"{BLOCK}[tool_use].toolset_name": with_block({**CALL, "toolset_name": "browser"}, "assistant"),
    **{
        f"{BLOCK}[tool_use].caller[{kind}]": with_block({**CALL, "caller": {"type": kind, "tool_id": "b"}}, "assistant")
        for kind in ("code_execution_20250825", "code_execution_20260120")
    },
    f"{BLOCK}[tool_result].toolset_name": with_block({**RESULT, "toolset_name": "browser"}),
    f"{BLOCK}[tool_result].content[browser_state]": with_block({**RESULT, "content": [{"type": "browser_state"}]}),
    **{
        f"{BLOCK}[{change}].tool[{kind}]": with_change(change, type=kind)
        for change in ("tool_addition", "tool_removal")
        for kind in ("mcp_tool_reference", "mcp_toolset_reference")
    },
    **{
        f"{CHANGE}[tool_definition].definition[{kind}]": with_change(
            "tool_addition", type="tool_definition", definition={"type": kind, "name": "a"}
        )
        for kind in SEARCH_TOOLS
    },
}
# Only a model with vision looks at an image's source. test_sdks.py has one.
STORED_IMAGE = f"{BLOCK}[image].source[file]"

TABLE = Table(
    applied=[
        "{model,max_tokens,stop_sequences,stream,diagnostics.previous_message_id,cache_control[ephemeral].ttl}",
        "thread{[create],[continue].previous_message_id}",
        "thinking{[adaptive],[between_tools],[disabled],[enabled].budget_tokens}",
        "output_config.{effort,format[json_schema].schema}",
        "tool_choice{[none],[tool].name}",
        "tool_choice[{any,auto,tool}].disable_parallel_tool_use",
        "tools[custom].{name,description,input_examples,strict,defer_loading,cache_control}",
        "tools[custom].input_schema[object].{properties,required}",
        "context_management.edits[clear_thinking_20251015].keep{[all],[thinking_turns].value}",
        CLEAR_TOOL_USES + ".{clear_tool_inputs,exclude_tools}",
        CLEAR_TOOL_USES + ".{clear_at_least[input_tokens],keep[tool_uses]}.value",
        CLEAR_TOOL_USES + ".trigger[{input_tokens,tool_uses}].value",
        "compaction[summarize].instructions",
        "context_management.edits[compact_20260112].{instructions,pause_after_compaction,trigger[input_tokens].value}",
        "messages[system].{clear_at,output_config.effort}",
        BLOCK + "[text].text",
        BLOCK + "[thinking].thinking",
        BLOCK + "[image].{source[base64].data,source[url].url,transformations.oversized_image}",
        BLOCK + "[document].{title,context,source[text].data}",
        BLOCK + "[search_result].{title,source}",
        BLOCK + "[compaction].content",
        BLOCK + "[tool_use].{id,name,input,caller[direct]}",
        BLOCK + "[tool_result].{tool_use_id,is_error,status,content[tool_reference].tool_name}",
        BLOCK + "[{tool_addition,tool_removal}].tool[tool_reference].name",
    ],
    as_text=[f"{BLOCK}[{kind}]" for kind in SERVER_BLOCKS],
    refused=[*REFUSED, STORED_IMAGE],
    no_effect=[
        # Headers, billing and capacity.
        "{betas,user_profile_id,workspace_id,metadata,billing_policy,service_tier,speed,inference_geo}",
        "server_timeout_minutes",
        # They follow a refusal for policy reasons, which this server never makes.
        "{fallbacks,fallback_credit_token}",
        # The form of the response.
        "{resumption[disabled],tools[custom].eager_input_streaming}",
        "thinking[{adaptive,enabled}].display",
        # Only Anthropic can verify or decrypt them.
        "thinking[{adaptive,enabled}].block_binding",
        BLOCK + "{[thinking].signature,[redacted_thinking]}",
        BLOCK + "[compaction].{encrypted_content,signature}",
        # Notes on an earlier answer.
        BLOCK + "{[text].citations,[fallback],[mcp_tool_listing]}",
        # The client applies it to what its tool returns.
        "tools[text_editor_20250728].max_characters",
        # The bytes say what they are.
        BLOCK + "{[image].source[base64],[document].source[text]}.media_type",
        # With a search tool, the model gets all deferred tools in its place.
        *(f"tools[{kind}]" for kind in SEARCH_TOOLS),
    ],
    same_as={
        "system": BLOCK,
        "messages[assistant]": "messages[user]",
        "messages[system].content": BLOCK,
        f"{BLOCK}[tool_result].content": BLOCK,
        f"{BLOCK}[document].source[content].content": BLOCK,
        f"{CHANGE}[tool_definition].definition": "tools",
        f"{BLOCK}[search_result].content": BLOCK,
        f"{BLOCK}[compaction].tool_changes": BLOCK,
        **{f"tools[{kind}]": "tools[custom]" for kind in CLIENT_TOOLS},
        "tools[custom].cache_control": "cache_control",
        f"{BLOCK}[tool_result].content[tool_reference].cache_control": "cache_control",
        **{
            f"{BLOCK}[{kind}].cache_control": "cache_control"
            for kind in expand(["{text,image,document,search_result,compaction}", "tool_{use,result,addition,removal}"])
        },
    },
)


def post(url, path, fields):
    status, text = fetch(url + path, {"model": MODEL, "max_tokens": 1, "messages": [QUESTION], **fields})
    return status, json.loads(text)


def test_every_field_is_classified():
    requests = [MessageCreateParams, MessageCountTokensParams, BetaCreateParams, BetaCountTokensParams]
    assert problems(TABLE, *requests) == []


@pytest.mark.parametrize("path", REFUSED)
def test_a_refused_field_is_named(url, path):
    name = "caller" if ".caller[" in path else re.findall(r"\w+", path)[-1]
    changes_only_the_answer = name in ("task_budget", "citations")
    for route in ["/v1/messages"] if changes_only_the_answer else ["/v1/messages", "/v1/messages/count_tokens"]:
        status, reply = post(url, route, REFUSED[path])
        assert (status, reply["error"]["code"]) == (400, "unsupported_parameter"), reply
        assert name in reply["error"]["message"]


def test_fields_without_effect_leave_the_prompt_as_it_is(url):
    plain = {"messages": [QUESTION, {"role": "assistant", "content": "3"}, QUESTION], "tools": [TOOL]}
    answer = [{"type": "redacted_thinking", "data": "a"}, {"type": "text", "text": "3", "citations": []}]
    decorated = {
        "messages": [QUESTION, {"role": "assistant", "content": answer}, QUESTION],
        "tools": [{**TOOL, "eager_input_streaming": True, "allowed_callers": ["direct"]}],
        "metadata": {"user_id": "a"},
        "billing_policy": {"type": "billing_policy"},
        "service_tier": "auto",
        "speed": "fast",
        "inference_geo": "us",
        "server_timeout_minutes": 15,
        "fallbacks": "default",
        "resumption": {"type": "enabled"},
        "context_management": {"edits": [{"type": "compact_20260112"}]},
        "output_config": {"task_budget": {"type": "tokens", "total": 20000}},
        "compaction": None,
        "thread": None,
    }
    assert post(url, "/v1/messages", decorated)[0] == 200
    assert post(url, "/v1/messages/count_tokens", decorated) == post(url, "/v1/messages/count_tokens", plain)
