// The Vercel AI SDK's tool loop with its default settings, whole and streamed. Arguments: the API's URL and the model.
import { createOpenAI } from "@ai-sdk/openai";
import { generateText, stepCountIs, streamText, tool } from "ai";
import { z } from "zod";

const [baseURL, name] = process.argv.slice(2);
const read = tool({ inputSchema: z.object({ path: z.string() }), execute: async ({ path }) => `${path} is empty` });
const model = createOpenAI({ baseURL, apiKey: "dummy" })(name);
const settings = { model, tools: { read }, prompt: "What does the file say?", stopWhen: stepCountIs(3) };
console.log(JSON.stringify([(await generateText(settings)).text, await streamText(settings).text]));
