"""Points generated requests at the served model and bounds their cost."""

from typing import Any

import schemathesis

MODEL = "smollm2-135m-instruct"
LIMITS = {"n": 2, "max_tokens": 4, "max_completion_tokens": 4, "max_output_tokens": 4}


@schemathesis.hook
def before_call(context: Any, case: Any, kwargs: Any) -> None:
    body = case.body
    if not isinstance(body, dict):
        return
    if isinstance(body.get("model"), str):
        body["model"] = MODEL
    # A limit beyond the context is not refused in a chat, and its answer could take minutes.
    for name, limit in LIMITS.items():
        value = body.get(name)
        if value is None or (isinstance(value, (int, float)) and limit < value):
            body[name] = 1 if name == "n" else limit
