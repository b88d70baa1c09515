"""An agent loop: the model decides when to call a tool. Usage: python agent.py [http://127.0.0.1:8000]

Needs `pip install openai` and a model that was trained to call tools, such as HuggingFaceTB/SmolLM2-1.7B-Instruct.
"""

from __future__ import annotations

import json
import sys
from typing import Any

from openai import OpenAI

LEVELS = {"north": 3.2, "south": 1.4}
TURNS_MAX = 6
TOOL = {
    "name": "water_level",
    "description": "Returns the current water level at a gate of the mill, in metres.",
    "parameters": {
        "type": "object",
        "properties": {"gate": {"type": "string", "enum": list(LEVELS)}},
        "required": ["gate"],
    },
}


def main(url: str = "http://127.0.0.1:8000") -> None:
    client = OpenAI(base_url=f"{url}/v1", api_key="EMPTY")
    model = client.models.list().data[0].id
    messages: list[Any] = [{"role": "user", "content": "What is the water level at the north gate?"}]
    for _ in range(TURNS_MAX):
        tools = [{"type": "function", "function": TOOL}]
        answer = client.chat.completions.create(model=model, messages=messages, tools=tools, temperature=0)
        message, usage = answer.choices[0].message, answer.usage
        print(f"[{usage.prompt_tokens} prompt tokens, {usage.prompt_tokens_details.cached_tokens} cached]")
        if not message.tool_calls:
            print(message.content)
            return
        messages.append(message)
        for call in message.tool_calls:
            result = json.dumps({"metres": LEVELS.get(json.loads(call.function.arguments).get("gate"))})
            print(f"{call.function.name}({call.function.arguments}) = {result}")
            messages.append({"role": "tool", "tool_call_id": call.id, "content": result})
    sys.exit(f"no answer after {TURNS_MAX} turns")


if __name__ == "__main__":
    main(*sys.argv[1:])
