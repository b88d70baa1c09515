"""Files, batches, background responses, conversations and compaction, through both SDKs and with a real model."""

import base64
import codecs
import json

import anthropic
import openai
import pytest
from batch_api import CHAT, OPEN_STATUSES, lines_of
from cluster import wait_for
from conftest import MODEL

CAPITALS = {"France": "Paris", "Italy": "Rome", "Japan": "Tokyo"}
GREEDY = {"model": MODEL, "temperature": 0}
PASSWORD = "The password is falcon."
NAME = {"role": "user", "content": "My name is Ada, and I live in Lyon. " * 12}
HISTORY = [NAME, {"role": "assistant", "content": "Hello, Ada."}, {"role": "user", "content": "What is my name?"}]


@pytest.fixture
def gpt(url):
    return openai.OpenAI(base_url=f"{url}/v1", max_retries=0, _strict_response_validation=True)


@pytest.fixture
def claude(url):
    return anthropic.Anthropic(base_url=url, api_key="EMPTY", max_retries=0, _strict_response_validation=True)


def question(country, **fields):
    return {**GREEDY, "messages": [{"role": "user", "content": f"What is the capital of {country}?"}], **fields}


def start(gpt, content, endpoint=CHAT):
    file = gpt.files.create(file=("input.jsonl", content), purpose="batch")
    return gpt.batches.create(input_file_id=file.id, endpoint=endpoint, completion_window="24h", metadata={"a": "b"})


def ended(gpt, batch):
    wait_for("the batch's end", lambda: gpt.batches.retrieve(batch.id).status not in OPEN_STATUSES)
    return gpt.batches.retrieve(batch.id)


def rows(gpt, file):
    return {row["custom_id"]: row for row in map(json.loads, gpt.files.content(file).text.splitlines())}


def test_a_file_is_kept_listed_and_deleted(gpt):
    content = bytes(range(256)) * 40_000
    file = gpt.files.create(file=("données.bin", content), purpose="user_data")
    assert (file.filename, file.bytes) == ("données.bin", len(content))
    assert gpt.files.content(file.id).content == content
    assert gpt.files.retrieve(file.id) == file
    assert file.id in [own.id for own in gpt.files.list(purpose="user_data", limit=1)]
    assert file.id not in [own.id for own in gpt.files.list(purpose="batch")]

    assert gpt.files.delete(file.id).deleted
    with pytest.raises(openai.NotFoundError):
        gpt.files.content(file.id)
    with pytest.raises(openai.BadRequestError, match="purpose"):
        gpt.files.create(file=("a.jsonl", b"{}"), purpose="fine-tune")


def test_a_batch_as_windows_saves_it_is_answered_and_its_bad_lines_fail_alone(gpt):
    lines = lines_of([*(question(country, max_tokens=12) for country in CAPITALS), question("Peru", temperature=-1)])
    content = codecs.BOM_UTF8 + (lines + b"\n{not json\n").replace(b"\n", b"\r\n")
    batch = ended(gpt, start(gpt, content))
    assert (batch.status, batch.metadata) == ("completed", {"a": "b"})
    assert batch.request_counts.to_dict() == {"total": 5, "completed": 3, "failed": 2}
    assert batch.id in [own.id for own in gpt.batches.list(limit=1)]

    answers = [rows(gpt, batch.output_file_id)[str(number)]["response"]["body"] for number in range(3)]
    for answer, capital in zip(answers, CAPITALS.values()):
        assert capital in answer["choices"][0]["message"]["content"]
        assert answer["service_tier"] == "flex"
    assert batch.usage.output_tokens == sum(answer["usage"]["completion_tokens"] for answer in answers)

    errors = gpt.files.content(batch.error_file_id).text
    assert "temperature" in errors
    assert "line 6" in errors


@pytest.mark.parametrize(
    ("endpoint", "body", "field"),
    [
        ("/v1/responses", {"input": "Hi", "max_output_tokens": 2}, "output"),
        ("/v1/completions", {"prompt": "Hi", "max_tokens": 2}, "choices"),
        ("/v1/embeddings", {"input": "Hi"}, "data"),
    ],
)
def test_a_batch_runs_on_each_route(gpt, endpoint, body, field):
    batch = ended(gpt, start(gpt, lines_of([{"model": MODEL, **body}], endpoint), endpoint))
    assert rows(gpt, batch.output_file_id)["0"]["response"]["body"][field]


def test_a_cancelled_batch_has_a_row_for_each_line(gpt):
    batch = start(gpt, lines_of(question(country, max_tokens=2000, ignore_eos=True) for country in CAPITALS))
    assert gpt.batches.cancel(batch.id).status in ("cancelling", "cancelled")
    batch = ended(gpt, batch)
    assert batch.status == "cancelled"
    assert [row["error"]["code"] for row in rows(gpt, batch.error_file_id).values()] == ["batch_cancelled"] * 3


def test_message_batches(claude):
    batches = claude.messages.batches
    requests = [{"custom_id": country, "params": question(country, max_tokens=12)} for country in CAPITALS]
    batch = batches.create(requests=[*requests, {"custom_id": "bad", "params": question("Peru", max_tokens=-1)}])
    endless = batches.create(
        requests=[{"custom_id": "a", "params": question("Peru", max_tokens=2000, ignore_eos=True)}]
    )
    batches.cancel(endless.id)
    wait_for("the ends", lambda: all(batches.retrieve(own.id).processing_status == "ended" for own in (batch, endless)))

    results = {row.custom_id: row.result for row in batches.results(batch.id)}
    assert "max_tokens" in results.pop("bad").error.error.message
    assert {
        country: CAPITALS[country] in own.message.content[0].text for country, own in results.items()
    } == dict.fromkeys(CAPITALS, True)
    assert [row.result.type for row in batches.results(endless.id)] == ["canceled"]
    assert [own.id for own in batches.list(limit=1)][:2] == [endless.id, batch.id]

    batches.delete(batch.id)
    with pytest.raises(anthropic.NotFoundError):
        batches.retrieve(batch.id)
    with pytest.raises(anthropic.BadRequestError, match="custom_id"):
        batches.create(requests=[requests[0], requests[0]])


def test_a_background_response_is_retrieved_and_continued(gpt):
    asked = {**GREEDY, "input": "What is the capital of France?", "max_output_tokens": 12}
    response = gpt.responses.create(**asked, background=True)
    assert response.background
    wait_for("the response", lambda: gpt.responses.retrieve(response.id).status not in ("queued", "in_progress"))
    assert gpt.responses.retrieve(response.id).output_text == gpt.responses.create(**asked).output_text

    following = gpt.responses.create(**asked, previous_response_id=response.id)
    assert following.usage.input_tokens > gpt.responses.retrieve(response.id).usage.total_tokens
    with pytest.raises(openai.BadRequestError, match="temperature"):
        gpt.responses.create(model=MODEL, input="Hi", temperature=-1, background=True)


def test_a_background_stream_resumes_after_an_event(gpt):
    asked = {**GREEDY, "input": "Tell a story.", "max_output_tokens": 24}
    with gpt.responses.create(**asked, background=True, stream=True) as stream:
        events = [next(stream) for _ in range(6)]
    events += gpt.responses.retrieve(events[0].response.id, stream=True, starting_after=events[-1].sequence_number)

    assert [event.sequence_number for event in events] == list(range(len(events)))
    text = "".join(event.delta for event in events if event.type == "response.output_text.delta")
    assert text == events[-1].response.output_text == gpt.responses.create(**asked).output_text


def test_a_background_response_is_cancelled(gpt):
    endless = {"max_output_tokens": 2000, "extra_body": {"ignore_eos": True}}
    response = gpt.responses.create(model=MODEL, input="Hi", background=True, **endless)
    assert gpt.responses.cancel(response.id).status == "cancelled"
    assert gpt.responses.retrieve(response.id).status == "cancelled"


def test_a_conversation_gives_the_prompt_of_its_items(gpt):
    conversation = gpt.conversations.create(items=HISTORY[:2], metadata={"topic": "names"})
    asked = {**GREEDY, "max_output_tokens": 12}
    first = gpt.responses.create(**asked, conversation=conversation.id, input="What is my name?")
    plain = gpt.responses.create(**asked, input=HISTORY)
    assert (first.output_text, first.usage.input_tokens) == (plain.output_text, plain.usage.input_tokens)
    assert first.conversation.id == conversation.id

    second = gpt.responses.create(**asked, conversation={"id": conversation.id}, input="Where do I live?")
    assert second.usage.input_tokens_details.cached_tokens > first.usage.input_tokens / 2
    items = list(gpt.conversations.items.list(conversation.id, order="asc", limit=2))
    assert [item.role for item in items] == ["user", "assistant"] * 3
    assert gpt.conversations.items.retrieve(items[3].id, conversation_id=conversation.id) == items[3]

    gpt.conversations.items.delete(items[0].id, conversation_id=conversation.id)
    added = gpt.conversations.items.create(conversation.id, items=[{"role": "user", "content": "Thanks."}])
    assert list(gpt.conversations.items.list(conversation.id, order="asc")) == [*items[1:], *added.data]
    assert gpt.conversations.update(conversation.id, metadata={"topic": "towns"}).metadata == {"topic": "towns"}

    assert gpt.conversations.delete(conversation.id).deleted
    with pytest.raises(openai.NotFoundError):
        gpt.responses.create(**asked, conversation=conversation.id, input="Hi")


def test_a_compacted_history_continues_without_its_beginning(gpt):
    long = [{"role": "user", "content": "The mill grinds wheat. " * 200}, *HISTORY[1:]]
    before = gpt.responses.create(**GREEDY, input=long, max_output_tokens=1).usage.input_tokens
    compacted = gpt.responses.compact(model=MODEL, input=long, extra_body={"temperature": 0, "max_output_tokens": 40})
    assert compacted.output[-1].type == "compaction"
    assert compacted.usage.input_tokens_details.cached_tokens > 0.9 * before

    history = [item.to_dict() for item in compacted.output]
    assert gpt.responses.create(**GREEDY, input=history, max_output_tokens=1).usage.input_tokens < before / 2


def test_a_response_is_compacted_above_its_threshold(gpt):
    asked = {**GREEDY, "input": HISTORY, "max_output_tokens": 8}
    for threshold, types in (1000, ["message"]), (100, ["compaction", "message"]):
        management = [{"type": "compaction", "compact_threshold": threshold}]
        with gpt.responses.stream(**asked, context_management=management) as stream:
            events = list(stream)
        assert [event.item.type for event in events if event.type == "response.output_item.done"] == types
        assert [item.type for item in events[-1].response.output] == types


def test_a_message_is_compacted_above_its_trigger(claude):
    messages = claude.beta.messages
    edit = {"type": "compact_20260112", "trigger": {"type": "input_tokens", "value": 100}, "instructions": "Who am I?"}
    asked = {"model": MODEL, "max_tokens": 8, "messages": HISTORY, "extra_body": {"temperature": 0}}
    with messages.stream(**asked, context_management={"edits": [edit]}) as stream:
        answer = stream.get_final_message()
    assert [block.type for block in answer.content] == ["compaction", "text"]

    paused = messages.create(**asked, context_management={"edits": [{**edit, "pause_after_compaction": True}]})
    assert (paused.stop_reason, [block.content for block in paused.content]) == (
        "compaction",
        [answer.content[0].content],
    )

    rest = [{"role": "assistant", "content": answer.content}, {"role": "user", "content": "And where do I live?"}]
    counts = [messages.count_tokens(model=MODEL, messages=history) for history in (rest, HISTORY + rest)]
    assert counts[0] == counts[1]


def test_a_text_file_is_read_and_a_pdf_is_refused(gpt):
    def ask(**file):
        content = [{"type": "input_file", **file}, {"type": "input_text", "text": "What is the password?"}]
        return gpt.responses.create(**GREEDY, input=[{"role": "user", "content": content}], max_output_tokens=16)

    def inline(content):
        return "data:text/plain;base64," + base64.b64encode(content).decode()

    uploaded = gpt.files.create(file=("note.txt", PASSWORD.encode("utf-8-sig")), purpose="user_data")
    answer = ask(file_id=uploaded.id).output_text
    assert "falcon" in answer
    assert ask(filename="note.txt", file_data=inline(PASSWORD.encode())).output_text == answer
    with pytest.raises(openai.BadRequestError, match="PDF"):
        ask(filename="note.pdf", file_data=inline(b"%PDF-1.7"))


def test_search_results_and_the_clients_own_tools_reach_the_model(claude):
    result = {
        "type": "search_result",
        "source": "wiki",
        "title": "Doors",
        "content": [{"type": "text", "text": PASSWORD}],
    }
    messages = [{"role": "user", "content": [result, {"type": "text", "text": "What is the password?"}]}]
    answer = claude.messages.create(model=MODEL, max_tokens=16, messages=messages, extra_body={"temperature": 0})
    assert "falcon" in answer.content[0].text

    editor = {"type": "text_editor_20250728", "name": "str_replace_based_edit_tool"}
    asked = {"model": MODEL, "max_tokens": 200, "messages": [{"role": "user", "content": "View /etc/hosts."}]}
    call = claude.messages.create(**asked, tools=[editor], tool_choice={"type": "any"}, extra_body={"temperature": 0})
    assert call.content[0].name == editor["name"]
    assert call.content[0].input["command"] in ("view", "create", "str_replace", "insert")
