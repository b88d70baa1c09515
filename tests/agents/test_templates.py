"""Published chat templates take every reasoning effort, as the nearest level that they have."""

import tempfile
import unittest
from pathlib import Path

import scripted

# isort: split
import client

EFFORTS = ["none", "minimal", "low", "medium", "high", "xhigh", "max"]
LEVELS = {
    "qwen3_8": "low low low medium xhigh xhigh xhigh",
    "mistral_medium_3_5": "none none high high high high high",
    "mistral_large_4": "low low low medium high high high",
    "glm5_2": "high high high high high max max",
    "glm5_3": "low low low high high max max",
    "deepseekv4_1_flash": "low low low medium high max max",
}


def prompt(server, **fields):
    return client.ask(f"{server.url}/tokenize", {"messages": [{"role": "user", "content": "Hi"}], **fields})["tokens"]


class Templates(unittest.TestCase):
    def test_each_effort_gets_the_nearest_level(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        model = scripted.Model(Path(folder, "model"), 4096, None)
        for name, levels in LEVELS.items():
            with model.serving([f"--chat-template={scripted.published_template(name)}"]) as server:
                for effort, level in zip(EFFORTS, levels.split()):
                    with self.subTest(template=name, effort=effort):
                        kwargs = {"reasoning_effort": level, "enable_thinking": effort != "none"}
                        want = prompt(server, chat_template_kwargs=kwargs)
                        self.assertEqual(prompt(server, reasoning_effort=effort), want)
