"""The quick-start calls of agent frameworks and lm-eval."""

import asyncio

import pytest
from conftest import MODEL
from test_sdks import ANSWER, QUESTION, TOOL, WEATHER, Town

PROMPT = QUESTION[0]["content"]


@pytest.mark.parametrize("responses", [False, True])
def test_langchain(url, responses):
    from langchain_openai import ChatOpenAI

    llm = ChatOpenAI(model=MODEL, base_url=f"{url}/v1", temperature=0, use_responses_api=responses)
    assert llm.invoke(PROMPT).text == ANSWER
    assert "".join(chunk.text for chunk in llm.stream(PROMPT)) == ANSWER
    assert isinstance(llm.with_structured_output(Town).invoke(PROMPT), Town)
    (call,) = llm.bind_tools([Town], tool_choice="Town").invoke(WEATHER).tool_calls
    assert Town(**call["args"])


@pytest.mark.parametrize("provider, path", [("openai", "/v1"), ("hosted_vllm", "/v1"), ("anthropic", "")])
def test_litellm(url, provider, path):
    import litellm

    litellm.telemetry = False
    ask = {
        "model": f"{provider}/{MODEL}",
        "api_base": url + path,
        "api_key": "EMPTY",
        "temperature": 0,
        "max_tokens": 80,
    }
    assert litellm.completion(**ask, messages=QUESTION).choices[0].message.content == ANSWER
    chunks = litellm.completion(**ask, messages=QUESTION, stream=True)
    assert "".join(chunk.choices[0].delta.content or "" for chunk in chunks) == ANSWER
    tools, choice = [{"type": "function", "function": TOOL}], {"type": "function", "function": {"name": "weather"}}
    (call,) = litellm.completion(**ask, messages=WEATHER, tools=tools, tool_choice=choice).choices[0].message.tool_calls
    assert Town.model_validate_json(call.function.arguments)


@pytest.mark.parametrize("api", ["chat", "responses", "anthropic"])
def test_pydantic_ai(url, api):
    from pydantic_ai import Agent
    from pydantic_ai.models.anthropic import AnthropicModel
    from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
    from pydantic_ai.providers.anthropic import AnthropicProvider
    from pydantic_ai.providers.openai import OpenAIProvider

    if api == "anthropic":
        model = AnthropicModel(MODEL, provider=AnthropicProvider(base_url=url, api_key="EMPTY"))
    else:
        kind = OpenAIChatModel if api == "chat" else OpenAIResponsesModel
        model = kind(MODEL, provider=OpenAIProvider(base_url=f"{url}/v1"))
    settings = {"temperature": 0, "max_tokens": 80, "parallel_tool_calls": False}
    # With a later version, the Anthropic model does not send `temperature`.
    settings["extra_headers"] = {"anthropic-version": "2023-06-01"}

    async def run():
        assert (await Agent(model, model_settings=settings).run(PROMPT)).output == ANSWER
        assert isinstance((await Agent(model, output_type=Town, model_settings=settings).run(PROMPT)).output, Town)

    asyncio.run(run())


@pytest.mark.parametrize("api", ["chat", "responses"])
def test_openai_agents(url, api):
    from agents import Agent, ModelSettings, OpenAIChatCompletionsModel, OpenAIResponsesModel, Runner, function_tool
    from openai import AsyncOpenAI

    kind = OpenAIChatCompletionsModel if api == "chat" else OpenAIResponsesModel
    settings = ModelSettings(temperature=0, max_tokens=80)
    agent = Agent(name="test", model=kind(MODEL, AsyncOpenAI(base_url=f"{url}/v1")), model_settings=settings)
    asked = []

    @function_tool
    def weather(town: Town) -> str:
        """The weather in a city."""
        asked.append(town)
        return "18 degrees"

    async def run():
        streamed = Runner.run_streamed(agent, PROMPT)
        assert [event async for event in streamed.stream_events()] and streamed.final_output == ANSWER
        assert isinstance((await Runner.run(agent.clone(output_type=Town), PROMPT)).final_output, Town)
        forced = settings.resolve(ModelSettings(tool_choice="weather"))
        result = await Runner.run(agent.clone(tools=[weather], model_settings=forced), WEATHER[0]["content"])
        assert asked and result.final_output

    asyncio.run(run())


def test_lm_eval(url):
    from lm_eval.api.instance import Instance
    from lm_eval.models.openai_completions import LocalCompletionsAPI

    def requests(kind, *arguments):
        return [Instance(kind, {}, pair, index) for index, pair in enumerate(arguments)]

    lm = LocalCompletionsAPI(model=MODEL, base_url=f"{url}/v1/completions", max_retries=1)
    days = "Monday, Tuesday, Wednesday,"
    right, wrong = lm.loglikelihood(requests("loglikelihood", (days, " Thursday"), (days, " banana")))
    assert right[0] > -1 > wrong[0] and (right[1], wrong[1]) == (True, False)
    until = {"until": [" Saturday"], "max_gen_toks": 12, "temperature": 0}
    assert lm.generate_until(requests("generate_until", (days, until))) == [" Thursday, Friday,"]
