"""Points generated requests at the served model and bounds their cost."""

from typing import Any

import schemathesis

MODEL = "smollm2-135m-instruct"
# A route refuses another API's name for the output limit.
LIMIT_FIELDS = {
    "/v1/chat/completions": ["max_tokens", "max_completion_tokens"],
    "/v1/responses": ["max_output_tokens"],
    "/v1/responses/input_tokens": ["max_output_tokens"],
}
# These refuse unknown fields, such as a limit.
STORE_ROUTES = ("/v1/conversations", "/v1/files", "/v1/batches", "/v1/messages/batches")


@schemathesis.hook
def before_call(context: Any, case: Any, kwargs: Any) -> None:
    body = case.body
    if not isinstance(body, dict) or case.path.startswith(STORE_ROUTES):
        return
    if isinstance(body.get("model"), str):
        body["model"] = MODEL
    # No field of a request limits a summary's length.
    body.pop("compaction" if case.path.startswith("/v1/messages") else "context_management", None)
    # A limit beyond the context is not refused in a chat, and its answer could take minutes.
    for name, limit in {"n": 2, **dict.fromkeys(LIMIT_FIELDS.get(case.path, ["max_tokens"]), 4)}.items():
        value = body.get(name)
        if value is None or (isinstance(value, (int, float)) and limit < value):
            body[name] = 1 if name == "n" else limit
