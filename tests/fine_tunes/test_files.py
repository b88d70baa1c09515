"""A fine-tune's files are applied, or the start names them."""

import os
import shutil
import signal

from common import (
    DATA,
    NODE,
    SMOLLM2,
    ClusterTest,
    client,
    pressure,
    rename_tensors,
    serving,
    update_json,
)


class Files(ClusterTest):
    def test_the_end_token_that_only_the_template_names_ends_a_chat(self):
        model = self.cluster.folder / "smollm2"
        shutil.copytree(SMOLLM2, model)
        for name in ("config.json", "generation_config.json"):
            update_json(model / name, eos_token_id=0)
        update_json(model / "tokenizer_config.json", eos_token="<|endoftext|>")
        pressure.serve(self.cluster, model, NODE)

        chat = {"messages": [{"role": "user", "content": "What is the capital of France?"}], "temperature": 0}
        for fields in ({}, {"structured_outputs": {"regex": "[A-Za-z .]+"}}):
            answer = client.ask(f"{self.cluster.url}/v1/chat/completions", {**chat, **fields, "max_tokens": 30})
            self.assertEqual(answer["choices"][0]["message"]["content"], "The capital of France is Paris.")
            self.assertEqual(answer["choices"][0]["finish_reason"], "stop")

    def test_an_adapter_beside_the_weights_is_refused_until_a_flag_chooses(self):
        bundled = self.copy("bundled")
        shutil.copytree(DATA / "lora/plain", bundled, dirs_exist_ok=True)
        with self.assertRaisesRegex(ChildProcessError, f"--lora-modules NAME={bundled} .* --ignore-bundled-adapter"):
            self.cluster.millctl(f"serve {bundled} --port=0 --host=127.0.0.1")

        pressure.serve(self.cluster, self.base, f"bundled={bundled} --ignore-bundled-adapter {NODE}")
        self.assertEqual(self.tokens("bundled"), self.tokens())

    def test_an_adapter_beside_the_weights_is_served_and_its_own_chat_format_is_named(self):
        adapter = shutil.copytree(DATA / "lora/plain", self.cluster.folder / "adapter")
        shutil.copytree(adapter, self.base, dirs_exist_ok=True)
        (adapter / "chat_template.jinja").write_text("{{ messages[0].content }}")
        (adapter / "tokenizer_config.json").write_text('{"eos_token": "<end>"}')
        pressure.serve(self.cluster, self.base, f"--lora-modules own={adapter} beside={self.base} {NODE}")

        self.assertNotEqual(self.tokens("beside"), self.tokens())
        added = self.cluster.millctl(f"lora add own {adapter}")
        for text in (self.cluster.log("millctl"), self.cluster.log("decode"), added, self.cluster.millctl("lora list")):
            self.assertRegex(text, '"own" is served without its own chat template .* and eos_token')
            self.assertNotIn('"beside" is served without', text)
        with self.assertRaisesRegex(ChildProcessError, "LoRA adapter; serve its base model with --lora-modules"):
            self.cluster.millctl(f"serve {adapter} --port=0 --host=127.0.0.1")

    def test_tensors_under_a_prefix_are_served_or_named(self):
        compiled = self.copy("compiled")
        rename_tensors(compiled / "model.safetensors", lambda name: f"_orig_mod.{name}")
        pressure.serve(self.cluster, self.base, f"compiled={compiled} {NODE}")
        self.assertEqual(self.tokens("compiled"), self.tokens())

        rename_tensors(self.tuned / "model.safetensors", lambda name: name.replace("q_proj.", "q_proj.base_layer."))
        with self.assertRaisesRegex(ChildProcessError, r"q_proj\.base_layer\.weight; merge the adapter"):
            self.cluster.millctl(f"serve {self.tuned} --port=0 --host=127.0.0.1")

    def test_a_tokenizer_that_was_saved_anew_serves_and_another_template_is_refused(self):
        self.cluster.start_coordinators(1, serving(self.base))
        indented = self.copy("indented")
        update_json(indented / "tokenizer.json")
        self.cluster.start_node("decode-1", f"{serving(indented)} {NODE}")
        self.cluster.wait_until_ready()
        self.assertEqual(len(self.tokens()), 8)
        # Only a choice in the log gives a single set of weights a cause.
        self.assertIsNone(self.cluster.query("cluster status")["models"][0]["loaded_weights"][0]["cause"])

        (self.tuned / "chat_template.jinja").write_text("{{ messages[0].content }}")
        refused = self.cluster.start_node("decode-2", f"{serving(self.tuned)} {NODE}")
        self.assertNotEqual(refused.exit_code(), 0)
        self.assertIn("chat template of this node's", refused.log())

    def test_a_refusal_names_the_part_of_a_fine_tune_that_differs(self):
        self.cluster.start_coordinators(1, serving(self.base))
        for name, file, fields, cause in [
            ("decode-1", "config.json", {"rms_norm_eps": 0.01}, "config of this node's.*config.json"),
            ("decode-3", "config.json", {"eos_token_id": 7}, "of this node's.*eos_token_id"),
            ("decode-2", "tokenizer.json", {"normalizer": {"type": "Lowercase"}}, "normalizer of this.*tokenizer"),
        ]:
            model = shutil.copytree(self.tuned, self.cluster.folder / name)
            update_json(model / file, **fields)
            refused = self.cluster.start_node(name, f"{serving(model)} {NODE}")
            self.assertNotEqual(refused.exit_code(), 0)
            self.assertRegex(refused.log(), cause)

    def test_serve_follows_weights_that_were_replaced_when_its_node_restarts(self):
        pressure.serve(self.cluster, self.base, NODE)
        old = self.tokens()
        (self.tuned / "model.safetensors").replace(self.base / "model.safetensors")
        os.kill(self.cluster.query("cluster status")["nodes"][0]["pid"], signal.SIGKILL)

        def is_served():
            return client.fetch(f"{self.cluster.url}/v1/completions", {"prompt": [5], "max_tokens": 1})[0] == 200

        self.cluster.wait("an answer", is_served)
        self.assertNotEqual(self.tokens(), old)
