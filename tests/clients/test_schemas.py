"""Sampled output is valid for its JSON schema, and responses are valid for the OpenAPI document."""

import json
import subprocess
import sys
from pathlib import Path

import jsonschema
import openai
from conftest import MODEL

SHORT = {"type": "string", "maxLength": 12}


def record(**properties):
    return {"type": "object", "properties": properties, "required": list(properties), "additionalProperties": False}


SCHEMAS = [
    record(name=SHORT, age={"type": "integer", "minimum": 0, "maximum": 120}),
    record(tags={"type": "array", "items": {"enum": ["a", "é", 3, None]}, "minItems": 1, "maxItems": 4}),
    record(code={"type": "string", "pattern": "^[A-Z]{2}-[0-9]{3}$"}, ok={"type": "boolean"}),
    record(value={"anyOf": [{"type": "null"}, SHORT, record(x={"const": 1})]}),
    record(day={"type": "string", "format": "date"}),
    {"$defs": {"p": record(x={"type": "integer", "minimum": -9, "maximum": 9})}, **record(a={"$ref": "#/$defs/p"})},
    {"type": "array", "prefixItems": [{"type": "boolean"}, SHORT], "items": False, "minItems": 2},
    {"type": "object", "properties": {"a": SHORT, "b": {"type": "boolean"}}, "additionalProperties": False},
]


def test_200_sampled_answers_are_valid(url):
    client, valid = openai.OpenAI(base_url=f"{url}/v1"), 0
    for seed, schema in enumerate(SCHEMAS):
        answer = client.chat.completions.create(
            model=MODEL,
            messages=[{"role": "user", "content": "Describe a miller as JSON."}],
            response_format={"type": "json_schema", "json_schema": {"name": "answer", "schema": schema}},
            temperature=1.2,
            seed=100 * seed,
            n=25,
            max_tokens=200,
        )
        for choice in answer.choices:
            assert choice.finish_reason == "stop", choice
            jsonschema.validate(json.loads(choice.message.content), schema, format_checker=jsonschema.FormatChecker())
            valid += 1
    assert valid == 200


def test_schemathesis_finds_no_server_error_and_no_schema_violation(url, tmp_path):
    # The hook makes most generated requests reach the model, and keeps them short.
    hooks = Path(__file__).with_name("schemathesis_hooks.py")
    (tmp_path / "schemathesis.toml").write_text(f"hooks = {json.dumps(str(hooks))}\n")
    checks = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance"
    command = [Path(sys.executable).with_name("schemathesis"), "run", f"{url}/openapi.json", "--checks", checks]
    command += [
        "--exclude-path",
        "/v1/responses/compact",
        "--phases",
        "fuzzing",
        "--max-examples",
        "40",
        "--seed",
        "1",
        "--suppress-health-check",
        "all",
        "--request-timeout",
        "60",
    ]
    run = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
