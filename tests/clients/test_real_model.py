"""pydantic-ai and the Agents SDK on their defaults, with a model that was trained on tools, across a KV transfer.

A scripted answer has only what its author expects, and a grammar's answer is valid JSON even where it is corrupt. So
the oracle is the model itself: each request is sent again without a grammar, and where that answer is valid and in the
permitted form, the answer with the grammar must be the same.
"""

from __future__ import annotations

import asyncio
import copy
import json
import re
from dataclasses import dataclass, field

import httpx2
import jsonschema
import pytest
from conftest import cluster_of
from pydantic import BaseModel, IPvAnyAddress, IPvAnyNetwork

MODEL = "granite-4.0-350m"
SHOWN_SCHEMA = "When you need no more tool calls, answer with JSON that follows this schema: "
CALL = re.compile(r"<tool_call>\n(.*?)\n</tool_call>", re.DOTALL)
TURNS_MAX = 4


class Report(BaseModel):
    city: str
    degrees: int


@dataclass
class Task:
    question: str
    tool: str
    # What the tool must get. The model spells some names in its own way, and then only the oracle judges.
    argument: str | None
    is_typed: bool = False


TASKS = {
    "accents": Task("What is the weather in Tromsø?", "weather", None),
    "more_accents": Task("What is the weather in São Paulo?", "weather", None),
    "chinese": Task("北京的天气怎么样？", "weather", None),
    "address": Task("Ping the address 2001:db8::1", "ping", "2001:db8::1"),
    "network": Task("Block the network 10.20.0.0/16.", "block", "10.20.0.0/16"),
    "typed": Task("What is the weather in Tromsø?", "weather", None, is_typed=True),
}


@dataclass
class Run:
    """What an agent's tools were given, and each request of the agent with its response."""

    arguments: list[str] = field(default_factory=list)
    exchanges: list[tuple[httpx2.Request, dict]] = field(default_factory=list)

    def tool(self, name):
        def weather(city: str) -> str:
            """The weather in a city."""
            self.arguments.append(city)
            return f"It is 18 degrees in {city}."

        def ping(address: IPvAnyAddress) -> str:
            """Pings an IP address."""
            self.arguments.append(str(address))
            return "The host answers."

        def block(network: IPvAnyNetwork) -> str:
            """Blocks a network in the firewall."""
            self.arguments.append(str(network))
            return "The network is blocked."

        return {"weather": weather, "ping": ping, "block": block}[name]

    def client(self):
        async def record(response):
            await response.aread()
            self.exchanges.append((response.request, response.json()))

        return httpx2.AsyncClient(event_hooks={"response": [record]}, timeout=600)


@dataclass
class Answer:
    text: str
    calls: list[tuple[str, dict]]
    prompt_tokens: int


def read_answer(response):
    """A response of any of the three APIs."""
    usage = response["usage"]
    if "choices" in response:
        message = response["choices"][0]["message"]
        functions = [call["function"] for call in message.get("tool_calls") or []]
        calls = [(function["name"], json.loads(function["arguments"])) for function in functions]
        return Answer(message["content"] or "", calls, usage["prompt_tokens"])

    if "output" in response:
        items = response["output"]
        calls = [(item["name"], json.loads(item["arguments"])) for item in items if item["type"] == "function_call"]
        text = "".join(part["text"] for item in items if item["type"] == "message" for part in item["content"])
        return Answer(text, calls, usage["input_tokens"])

    blocks = response["content"]
    calls = [(block["name"], block["input"]) for block in blocks if block["type"] == "tool_use"]
    kinds = ("input_tokens", "cache_read_input_tokens", "cache_creation_input_tokens")
    return Answer("".join(block.get("text", "") for block in blocks), calls, sum(usage.get(kind, 0) for kind in kinds))


def without_grammar(path, body):
    """A request for the same prompt that has no grammar, and the schema that the original's answer must follow."""
    body = copy.deepcopy(body)
    body["tool_choice"] = {"type": "none"} if path.endswith("messages") else "none"
    formats = [
        body.pop("response_format", {}).get("json_schema"),
        body.get("text", {}).pop("format", None),
        body.get("output_config", {}).pop("format", None),
    ]
    found = next((each for each in formats if each and "schema" in each), None)
    if not found:
        return body, None

    lines = [f"The format of your answer: {found['description']}"] if found.get("description") else []
    system = "\n".join([*lines, SHOWN_SCHEMA + json.dumps(found["schema"], ensure_ascii=False)])
    if path.endswith("chat/completions"):
        body["messages"].insert(0, {"role": "system", "content": system})
    else:
        body["system" if path.endswith("messages") else "instructions"] = system
    return body, found["schema"]


def is_valid(value, schema):
    return jsonschema.Draft202012Validator(schema).is_valid(value)


def permitted(text, body, schema):
    """The free answer as text and calls, or None if it is invalid or has a form that the grammar does not permit."""
    functions = [tool.get("function", tool) for tool in body["tools"]]
    parameters = {each["name"]: each.get("parameters") or each.get("input_schema") for each in functions}
    prose = CALL.sub("", text).strip()
    try:
        calls = [json.loads(call) for call in CALL.findall(text)]
        value = json.loads(text) if schema and not calls else None
    except ValueError:
        return None

    if not all(is_valid(call["arguments"], parameters.get(call["name"], False)) for call in calls):
        return None
    must_call = body.get("tool_choice") in ("required", {"type": "any"})
    if prose and (must_call or calls and schema):
        return None
    if schema and not calls:
        is_in_order = is_valid(value, schema) and list(value) == [key for key in schema["properties"] if key in value]
        if not is_in_order or "\n" in text:
            return None
    return prose, [(call["name"], call["arguments"]) for call in calls]


def check(run, task, compared):
    """Holds each answer of a run against the model's free one."""
    for request, response in run.exchanges:
        body = json.loads(request.content)
        assert body.get("temperature") == 0, "the framework did not ask for a greedy answer"
        free_body, schema = without_grammar(request.url.path, body)
        headers = {"anthropic-version": "2023-06-01"}
        free = read_answer(httpx2.post(request.url, json=free_body, headers=headers, timeout=600).json())
        answer = read_answer(response)
        assert free.prompt_tokens == answer.prompt_tokens, "the oracle has another prompt"

        expected = permitted(free.text, body, schema)
        if answer.calls:
            compared.append(expected is not None)
        if expected is not None:
            assert (answer.text.strip(), answer.calls) == expected

    assert run.arguments and all(argument.isprintable() for argument in run.arguments)
    assert task.argument in (None, run.arguments[0])


@pytest.fixture(scope="module")
def url():
    for address in cluster_of(MODEL, "--batch-invariant"):
        yield address
        metrics = httpx2.get(f"{address}/metrics").text
        sent = re.findall(r"^millrace_kv_moved_bytes_total\S* (\S+)", metrics, re.MULTILINE)
        assert sum(map(float, sent)) > 0, "no KV was transferred"


@pytest.fixture(scope="module")
def compared():
    """Whether the oracle could judge each call. It cannot where the model writes its arguments as a string."""
    calls = []
    yield calls
    assert 2 * sum(calls) > len(calls), "most free calls are not valid, so these tasks show nothing"


@pytest.mark.parametrize("task", TASKS)
@pytest.mark.parametrize("api", ["chat", "responses", "messages"])
def test_pydantic_ai_with_granite(url, compared, api, task):
    from pydantic_ai import Agent, NativeOutput, UsageLimits
    from pydantic_ai.models.anthropic import AnthropicModel
    from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
    from pydantic_ai.providers.anthropic import AnthropicProvider
    from pydantic_ai.providers.openai import OpenAIProvider

    run, task = Run(), TASKS[task]
    if api == "messages":
        provider = AnthropicProvider(base_url=url, api_key="EMPTY", http_client=run.client())
        # It sends `strict` and a schema only to models that it knows.
        # It has two reasons to leave the temperature out for this one, and the oracle needs greedy answers.
        profile = {
            **provider.model_profile("claude-sonnet-5-5"),
            "anthropic_disallows_sampling_settings": False,
            "anthropic_restricts_sampling_with_thinking": False,
        }
        model = AnthropicModel(MODEL, provider=provider, profile=profile)
    else:
        kind = OpenAIChatModel if api == "chat" else OpenAIResponsesModel
        model = kind(MODEL, provider=OpenAIProvider(base_url=f"{url}/v1", http_client=run.client()))
    settings = {"temperature": 0, "max_tokens": 100, "extra_headers": {"anthropic-version": "2023-06-01"}}
    output = NativeOutput(Report) if task.is_typed else str
    agent = Agent(model, tools=[run.tool(task.tool)], output_type=output, model_settings=settings)

    result = asyncio.run(agent.run(task.question, usage_limits=UsageLimits(request_limit=TURNS_MAX)))
    assert not task.is_typed or result.output.degrees == 18
    check(run, task, compared)


@pytest.mark.parametrize("task", TASKS)
@pytest.mark.parametrize("api", ["chat", "responses"])
def test_agents_sdk_with_granite(url, compared, api, task):
    from agents import Agent, ModelSettings, OpenAIChatCompletionsModel, OpenAIResponsesModel, Runner, function_tool
    from openai import AsyncOpenAI

    run, task = Run(), TASKS[task]
    kind = OpenAIChatCompletionsModel if api == "chat" else OpenAIResponsesModel
    agent = Agent(
        name="test",
        model=kind(MODEL, AsyncOpenAI(base_url=f"{url}/v1", http_client=run.client())),
        tools=[function_tool(run.tool(task.tool))],
        output_type=Report if task.is_typed else None,
        model_settings=ModelSettings(temperature=0, max_tokens=100),
    )

    result = asyncio.run(Runner.run(agent, task.question, max_turns=TURNS_MAX))
    assert not task.is_typed or result.final_output.degrees == 18
    check(run, task, compared)
