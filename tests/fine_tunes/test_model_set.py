"""Models come and go while another one serves."""

import re
import shutil

from common import DATA, NODE, ClusterTest, client, pressure, reserve_port, serving

EMBEDDING = {"model": "embed", "input": "a"}


class ModelSet(ClusterTest):
    def names(self, url):
        return [model["id"] for model in client.ask(f"{url}/v1/models")["data"]]

    def embeds(self, url):
        return client.fetch(f"{url}/v1/embeddings", EMBEDDING)[0] == 200

    def steady_load(self):
        expected = self.tokens()
        return pressure.repeatedly(lambda: self.assertEqual(self.tokens(), expected), 0.02)

    def test_three_gateways_get_a_model_from_the_log_and_lose_it_again(self):
        gateways = self.cluster.start_coordinators(3, serving(self.base))
        self.cluster.start_node("decode-1", f"{serving(self.base)} {NODE}")
        self.cluster.start_proxy()
        self.cluster.wait_until_ready()
        source = shutil.copytree(DATA / "embedding-qwen3", self.cluster.folder / "source")

        with self.steady_load():
            self.cluster.millctl(f"model add embed={source},dtype=f32")
            self.assertEqual([self.names(url) for url in gateways], [["model", "embed"]] * 3)
            shutil.rmtree(source)
            self.cluster.start_node("decode-2", f"--model={DATA}/embedding-qwen3 --model-name=embed --dtype=f32 {NODE}")
            self.cluster.wait("embeddings", lambda: all(map(self.embeds, gateways)))
        with self.assertRaisesRegex(ChildProcessError, "another model is named"):
            self.cluster.millctl(f"model add embed={self.tuned}")

        self.cluster.stop("coordinator-2")
        self.cluster.restart_stopped()
        self.cluster.wait_until_ready()
        self.cluster.wait("the restarted gateway", lambda: self.embeds(gateways[1]))

        with self.steady_load():
            self.assertIn("would delete: the coordinators' copy", self.cluster.millctl("model remove embed --dry-run"))
            self.assertTrue(self.embeds(gateways[0]))
            self.assertRegex(self.cluster.millctl("model remove embed"), "(?s)kept: its weights.*decode-2")
            self.assertEqual([self.names(url) for url in gateways], [["model"]] * 3)
            self.assertEqual(client.fetch(f"{gateways[2]}/v1/embeddings", EMBEDDING)[0], 404)
        with self.assertRaisesRegex(ChildProcessError, "the only model"):
            self.cluster.millctl("model remove model")

    def test_serve_starts_a_node_for_an_added_model_and_a_machine_joins_with_a_new_one(self):
        pressure.serve(self.cluster, self.base, f"--dtype=f32 --listen=127.0.0.1:{reserve_port()} {NODE}")
        invitation = re.search(r"millctl join \S+ --token \S+", self.cluster.log("millctl"))[0]
        rerank = {"model": "rerank", "query": "a", "documents": ["b"]}

        with self.steady_load():
            self.cluster.millctl(f"model add embed={DATA}/embedding-qwen3")
            self.cluster.wait("embeddings", lambda: self.embeds(self.cluster.url))
            flags = f"--model={DATA}/reranker-qwen3 --served-model-name=rerank --dir={self.cluster.folder}/other"
            self.cluster.spawn("join", f"{invitation} --name=other {flags} {NODE}", self.cluster.admin).ready()
            self.cluster.wait("scores", lambda: client.fetch(f"{self.cluster.url}/v1/rerank", rerank)[0] == 200)

        self.cluster.millctl("model remove model")
        self.cluster.wait("its node to stop", lambda: "decode-1" not in self.nodes_up())
        self.assertEqual(self.names(self.cluster.url), ["embed", "rerank"])
        self.assertTrue(self.embeds(self.cluster.url))

        self.cluster.stop("join")
        self.cluster.stop("millctl")
        pressure.serve(self.cluster, self.base, f"--dtype=f32 {NODE}")
        self.assertEqual(len(self.tokens()), 8)
        self.cluster.wait("the added model", lambda: self.embeds(self.cluster.url))

    def nodes_up(self):
        return [node["name"] for node in self.cluster.query("cluster status")["nodes"] if node["state"] == "up"]
