"""The quick-start calls of the OpenAI and Anthropic SDKs."""

import json
from typing import Literal

import anthropic
import openai
import pytest
from conftest import MODEL
from pydantic import BaseModel

QUESTION = [{"role": "user", "content": "What is the capital of France?"}]
ANSWER = "The capital of France is Paris."
WEATHER = [{"role": "user", "content": "What is the weather in Paris?"}]


class Town(BaseModel):
    city: Literal["Paris", "Lyon"]


TOOL = {"name": "weather", "description": "The weather in a city", "parameters": Town.model_json_schema()}


@pytest.fixture
def gpt(url):
    return openai.OpenAI(base_url=f"{url}/v1", max_retries=0, _strict_response_validation=True)


@pytest.fixture
def claude(url):
    return anthropic.Anthropic(base_url=url, api_key="EMPTY", max_retries=0, _strict_response_validation=True)


def test_chat(gpt):
    assert [model.id for model in gpt.models.list()] == [MODEL]
    ask = {"model": MODEL, "messages": QUESTION, "temperature": 0}
    answer = gpt.chat.completions.create(**ask, n=2, logprobs=True, top_logprobs=3)
    assert [choice.message.content for choice in answer.choices] == [ANSWER, ANSWER]
    assert len(answer.choices[1].logprobs.content[0].top_logprobs) == 3
    with gpt.chat.completions.stream(**ask, logprobs=True, stream_options={"include_usage": True}) as stream:
        streamed = stream.get_final_completion()
    assert (streamed.choices[0].message.content, streamed.usage.prompt_tokens) == (ANSWER, 37)
    assert streamed.choices[0].logprobs.content[0].token == "The"
    assert isinstance(gpt.chat.completions.parse(**ask, response_format=Town).choices[0].message.parsed, Town)


def test_cache_diagnostics(gpt, claude):
    ask = {"model": MODEL, "messages": QUESTION, "max_tokens": 1}
    first = claude.beta.messages.create(**ask, system="Be brief.", diagnostics={"previous_message_id": None})
    compared = {**ask, "diagnostics": {"previous_message_id": first.id}}
    assert claude.beta.messages.create(**compared, system="Be brief.").diagnostics is None
    with claude.beta.messages.stream(**compared, system="Be kind.") as stream:
        reason = stream.get_final_message().diagnostics.cache_miss_reason
    assert reason.type == "system_changed" and reason.cache_missed_input_tokens > 0
    assert claude.messages.create(**{**ask, "max_tokens": 0}).content == []

    ask = {"model": MODEL, "input": QUESTION, "instructions": "Be brief."}
    earlier = gpt.responses.create(**ask, max_output_tokens=16)
    assert gpt.responses.input_tokens.count(**ask).input_tokens == earlier.usage.input_tokens
    options = {"prompt_cache_options": {"comparison_response_id": earlier.id}, "max_output_tokens": 16}
    found = gpt.responses.create(**{**ask, "input": WEATHER}, **options).prompt_cache_diagnostics
    assert (found.type, found.reason) == ("cache_miss", "input_changed")


def test_chat_tool_loop(gpt):
    ask = {
        "model": MODEL,
        "temperature": 0,
        "max_tokens": 80,
        "tools": [openai.pydantic_function_tool(Town, name="weather")],
    }
    force = {"messages": WEATHER, "tool_choice": "required", "parallel_tool_calls": False}
    first = gpt.chat.completions.create(**ask, **force).choices[0]
    (call,) = first.message.tool_calls
    assert (first.finish_reason, first.message.content, call.function.name) == ("tool_calls", None, "weather")
    with gpt.chat.completions.stream(**ask, **force) as stream:
        (streamed,) = stream.get_final_completion().choices[0].message.tool_calls
    assert streamed.function.parsed_arguments == Town.model_validate_json(call.function.arguments)
    history = [*WEATHER, first.message, {"role": "tool", "tool_call_id": call.id, "content": "18 degrees"}]
    second = gpt.chat.completions.create(**ask, messages=history, tool_choice="none")
    assert second.choices[0].message.content and not second.choices[0].message.tool_calls


def test_responses(gpt):
    ask = {"model": MODEL, "input": QUESTION[0]["content"], "temperature": 0}
    assert gpt.responses.create(**ask).output_text == ANSWER
    with gpt.responses.stream(**ask) as stream:
        deltas = [event.delta for event in stream if event.type == "response.output_text.delta"]
        assert "".join(deltas) == stream.get_final_response().output_text == ANSWER
    assert isinstance(gpt.responses.parse(**ask, text_format=Town).output_parsed, Town)
    with pytest.raises(openai.BadRequestError, match="whole history"):
        gpt.responses.create(**ask, previous_response_id="resp_1")


def test_responses_tool_loop(gpt):
    ask = {"model": MODEL, "temperature": 0, "max_output_tokens": 80, "tools": [{"type": "function", **TOOL}]}
    with gpt.responses.stream(**ask, input=WEATHER, tool_choice={"type": "function", "name": "weather"}) as stream:
        (call,) = stream.get_final_response().output
    Town.model_validate_json(call.arguments)
    history = [*WEATHER, call, {"type": "function_call_output", "call_id": call.call_id, "output": "18 degrees"}]
    assert gpt.responses.create(**ask, input=history, tool_choice="none").output_text


def test_messages(claude):
    assert [model.id for model in claude.models.list()] == [MODEL]
    ask = {"model": MODEL, "messages": QUESTION, "max_tokens": 64, "extra_body": {"temperature": 0}}
    message = claude.messages.create(**ask)
    assert (message.content[0].text, message.stop_reason) == (ANSWER, "end_turn")
    with claude.messages.stream(**ask) as stream:
        assert "".join(stream.text_stream) == ANSWER
        usage = stream.get_final_message().usage
    assert usage.input_tokens + usage.cache_read_input_tokens == 37 and usage.output_tokens == 8
    assert claude.messages.count_tokens(model=MODEL, messages=QUESTION).input_tokens == 37
    assert isinstance(claude.messages.parse(**ask, output_format=Town).parsed_output, Town)
    ask["messages"] = [*QUESTION, {"role": "assistant", "content": "The capital of France is"}]
    assert claude.messages.create(**ask).content[0].text == " Paris."
    with pytest.raises(anthropic.NotFoundError):
        claude.messages.create(**{**ask, "model": "other"})


def test_messages_tool_loop(claude):
    tools = [{"name": "weather", "input_schema": TOOL["parameters"]}]
    ask = {"model": MODEL, "max_tokens": 80, "tools": tools, "extra_body": {"temperature": 0}}
    with claude.messages.stream(**ask, messages=WEATHER, tool_choice={"type": "tool", "name": "weather"}) as stream:
        first = stream.get_final_message()
    (call,) = first.content
    assert first.stop_reason == "tool_use" and Town.model_validate_json(json.dumps(call.input))
    result = {"type": "tool_result", "tool_use_id": call.id, "content": "18 degrees"}
    history = [*WEATHER, {"role": "assistant", "content": first.content}, {"role": "user", "content": [result]}]
    assert claude.messages.create(**ask, messages=history, tool_choice={"type": "none"}).content[0].text
