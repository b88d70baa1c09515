"""Times one batch in Hugging Face transformers, for `engines.py`. It is called as a library: its server takes no token ids, so lengths would not be exact.

usage: in_transformers.py DIRECTORY DTYPE PROMPT OUTPUT USERS REQUESTS

Prints the mean time to the first token and the median time between two, in milliseconds, where `millload` has them in its result.
"""

import json
import statistics
import sys
import time

import torch
import transformers


@torch.inference_mode()
def steps_ms(model, prompt, output, users):
    """The time of each step of greedy answers to random prompts."""
    tokens, cache, times = torch.randint(model.config.vocab_size, (users, prompt)), None, []
    for _ in range(output):
        begin = time.perf_counter()
        answer = model(tokens, past_key_values=cache, use_cache=True, logits_to_keep=1)
        tokens, cache = answer.logits.argmax(-1), answer.past_key_values
        times.append((time.perf_counter() - begin) * 1e3)
    return times


def main():
    directory, dtype, *sizes = sys.argv[1:]
    prompt, output, users, requests = map(int, sizes)
    model = transformers.AutoModelForCausalLM.from_pretrained(directory, dtype=dtype)
    steps_ms(model, prompt, 2, 1)  # whatever is done the first time
    batches = [steps_ms(model, prompt, output, users) for _ in range(requests // users)]
    times = {"ttft_sent": {"mean": statistics.mean(steps[0] for steps in batches)}}
    if output > 1:
        times["itl"] = {"percentiles": [statistics.median(step for steps in batches for step in steps[1:])]}
    print(json.dumps({"times": times}))


if __name__ == "__main__":
    main()
