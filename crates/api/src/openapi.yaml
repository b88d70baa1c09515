openapi: 3.1.0
info:
  title: Millrace
  version: 0.9.0
  description: OpenAI- and Anthropic-compatible text generation. A null field counts as absent, and unknown fields are ignored.
security: [{}, {bearer: []}, {apiKey: []}]
paths:
  /v1/completions:
    post:
      operationId: createCompletion
      summary: Continue one or more prompts
      requestBody: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/CompletionRequest"}}}}
      responses:
        "200":
          description: A completion, or with `stream` its chunks and then `[DONE]`
          content:
            application/json: {schema: {$ref: "#/components/schemas/Completion"}}
            text/event-stream: {}
        default: {$ref: "#/components/responses/Error"}
  /v1/chat/completions:
    post:
      operationId: createChatCompletion
      summary: Answer a chat
      requestBody: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/ChatRequest"}}}}
      responses:
        "200":
          description: A chat completion, or with `stream` its chunks and then `[DONE]`
          content:
            application/json: {schema: {$ref: "#/components/schemas/ChatCompletion"}}
            text/event-stream: {}
        default: {$ref: "#/components/responses/Error"}
  /v1/responses:
    post:
      operationId: createResponse
      summary: OpenAI's Responses API
      requestBody: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/ResponseRequest"}}}}
      responses:
        "200":
          description: A response, or with `stream` its `response.*` events
          content:
            application/json: {schema: {$ref: "#/components/schemas/Response"}}
            text/event-stream: {}
        default: {$ref: "#/components/responses/Error"}
  /v1/responses/input_tokens:
    post:
      operationId: countInputTokens
      summary: Count the prompt tokens of a Responses request
      requestBody: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/ResponseRequest"}}}}
      responses:
        "200":
          description: The count
          content:
            application/json:
              schema:
                type: object
                required: [object, input_tokens]
                properties: {object: {const: response.input_tokens}, input_tokens: {$ref: "#/components/schemas/Count"}}
        default: {$ref: "#/components/responses/Error"}
  /v1/responses/{id}:
    parameters: [{name: id, in: path, required: true, schema: {type: string, minLength: 1}}]
    get:
      operationId: getResponse
      summary: A stored response, or with `stream` the events of a background response
      parameters:
        - {name: stream, in: query, schema: {type: boolean}}
        - {name: starting_after, in: query, schema: {type: integer, minimum: 0}}
      responses:
        "200":
          description: The response
          content:
            application/json: {schema: {$ref: "#/components/schemas/Response"}}
            text/event-stream: {}
        default: {$ref: "#/components/responses/Error"}
    delete:
      operationId: deleteResponse
      summary: Delete a stored response
      responses:
        "200":
          description: It is deleted
          content:
            application/json:
              schema:
                type: object
                required: [id, object, deleted]
                properties: {id: {type: string}, object: {const: response.deleted}, deleted: {const: true}}
        default: {$ref: "#/components/responses/Error"}
  /v1/responses/{id}/input_items:
    get:
      operationId: listInputItems
      summary: The input items of a stored response, with those of its chain
      parameters:
        - {name: id, in: path, required: true, schema: {type: string, minLength: 1}}
        - {name: after, in: query, schema: {type: string}}
        - {name: limit, in: query, schema: {type: integer, minimum: 1, maximum: 100, default: 20}}
        - {name: order, in: query, schema: {enum: [asc, desc], default: desc}}
      responses:
        "200":
          description: One page
          content:
            application/json:
              schema:
                type: object
                required: [object, data, first_id, last_id, has_more]
                properties:
                  object: {const: list}
                  data: {type: array, items: {type: object, required: [id, type]}}
                  first_id: {type: string}
                  last_id: {type: string}
                  has_more: {type: boolean}
        default: {$ref: "#/components/responses/Error"}
  /v1/responses/{id}/cancel:
    parameters: [{name: id, in: path, required: true, schema: {type: string, minLength: 1}}]
    post:
      operationId: cancelResponse
      summary: Cancel a background response
      responses:
        "200": {description: Success, content: {application/json: {schema: {$ref: "#/components/schemas/Response"}}}}
        default: {$ref: "#/components/responses/Error"}
  /v1/responses/compact:
    post:
      operationId: compactResponse
      summary: Replace a history with its summary
      requestBody: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/ResponseRequest"}}}}
      responses:
        "200": {description: Success, content: {application/json: {schema: {$ref: "#/components/schemas/Compacted"}}}}
        default: {$ref: "#/components/responses/Error"}
  /v1/conversations:
    post:
      operationId: createConversation
      summary: Create a conversation
      requestBody: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/ConversationRequest"}}}}
      responses:
        "200": {description: Success, content: {application/json: {schema: {$ref: "#/components/schemas/Stored"}}}}
        default: {$ref: "#/components/responses/Error"}
  /v1/conversations/{id}:
    parameters: [{name: id, in: path, required: true, schema: {type: string, minLength: 1}}]
    get:
      operationId: getConversation
      summary: A conversation
      responses:
        "200": {description: Success, content: {application/json: {schema: {$ref: "#/components/schemas/Stored"}}}}
        default: {$ref: "#/components/responses/Error"}
    post:
      operationId: updateConversation
      summary: Replace a conversation's `metadata`
      requestBody: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/ConversationRequest"}}}}
      responses:
        "200": {description: Success, content: {application/json: {schema: {$ref: "#/components/schemas/Stored"}}}}
        default: {$ref: "#/components/responses/Error"}
    delete:
      operationId: deleteConversation
      summary: Delete a conversation
      responses:
        "200": {description: Success, content: {application/json: {schema: {$ref: "#/components/schemas/Stored"}}}}
        default: {$ref: "#/components/responses/Error"}
  /v1/conversations/{id}/items:
    parameters: [{name: id, in: path, required: true, schema: {type: string, minLength: 1}}]
    get:
      operationId: listItems
      summary: A conversation's items
      parameters:
        - {name: after, in: query, schema: {type: string}}
        - {name: limit, in: query, schema: {type: integer, minimum: 1, maximum: 100}}
        - {name: order, in: query, schema: {enum: [asc, desc], default: desc}}
      responses:
        "200": {description: Success, content: {application/json: {schema: {$ref: "#/components/schemas/Page"}}}}
        default: {$ref: "#/components/responses/Error"}
    post:
      operationId: addItems
      summary: Add `items` to a conversation
      requestBody: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/ConversationRequest"}}}}
      responses:
        "200": {description: Success, content: {application/json: {schema: {$ref: "#/components/schemas/Page"}}}}
        default: {$ref: "#/components/responses/Error"}
  /v1/conversations/{id}/items/{item}:
    parameters: [{name: id, in: path, required: true, schema: {type: string, minLength: 1}}, {name: item, in: path, required: true, schema: {type: string, minLength: 1}}]
    get:
      operationId: getItem
      summary: An item of a conversation
      responses:
        "200": {description: Success, content: {application/json: {schema: {$ref: "#/components/schemas/Stored"}}}}
        default: {$ref: "#/components/responses/Error"}
    delete:
      operationId: deleteItem
      summary: Delete an item of a conversation
      responses:
        "200": {description: Success, content: {application/json: {schema: {$ref: "#/components/schemas/Stored"}}}}
        default: {$ref: "#/components/responses/Error"}
  /v1/files:
    get:
      operationId: listFiles
      summary: The tenant's files
      parameters:
        - {name: after, in: query, schema: {type: string}}
        - {name: limit, in: query, schema: {type: integer, minimum: 1, maximum: 10000}}
        - {name: order, in: query, schema: {enum: [asc, desc], default: desc}}
        - {name: purpose, in: query, schema: {type: string}}
      responses:
        "200": {description: Success, content: {application/json: {schema: {$ref: "#/components/schemas/Page"}}}}
        default: {$ref: "#/components/responses/Error"}
    post:
      operationId: uploadFile
      summary: Upload a file of up to 512 MiB
      requestBody: {required: true, content: {multipart/form-data: {schema: {$ref: "#/components/schemas/FileRequest"}}}}
      responses:
        "200": {description: Success, content: {application/json: {schema: {$ref: "#/components/schemas/Stored"}}}}
        default: {$ref: "#/components/responses/Error"}
  /v1/files/{id}:
    parameters: [{name: id, in: path, required: true, schema: {type: string, minLength: 1}}]
    get:
      operationId: getFile
      summary: A file's name, size and purpose
      responses:
        "200": {description: Success, content: {application/json: {schema: {$ref: "#/components/schemas/Stored"}}}}
        default: {$ref: "#/components/responses/Error"}
    delete:
      operationId: deleteFile
      summary: Delete a file
      responses:
        "200": {description: Success, content: {application/json: {schema: {$ref: "#/components/schemas/Stored"}}}}
        default: {$ref: "#/components/responses/Error"}
  /v1/files/{id}/content:
    parameters: [{name: id, in: path, required: true, schema: {type: string, minLength: 1}}]
    get:
      operationId: downloadFile
      summary: A file's bytes
      responses:
        "200": {description: Success, content: {application/octet-stream: {}}}
        default: {$ref: "#/components/responses/Error"}
  /v1/batches:
    get:
      operationId: listBatches
      summary: The tenant's batches
      parameters:
        - {name: after, in: query, schema: {type: string}}
        - {name: limit, in: query, schema: {type: integer, minimum: 1, maximum: 100}}
      responses:
        "200": {description: Success, content: {application/json: {schema: {$ref: "#/components/schemas/Page"}}}}
        default: {$ref: "#/components/responses/Error"}
    post:
      operationId: createBatch
      summary: Answer the lines of a file
      requestBody: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/BatchRequest"}}}}
      responses:
        "200": {description: Success, content: {application/json: {schema: {$ref: "#/components/schemas/Stored"}}}}
        default: {$ref: "#/components/responses/Error"}
  /v1/batches/{id}:
    parameters: [{name: id, in: path, required: true, schema: {type: string, minLength: 1}}]
    get:
      operationId: getBatch
      summary: A batch and its progress
      responses:
        "200": {description: Success, content: {application/json: {schema: {$ref: "#/components/schemas/Stored"}}}}
        default: {$ref: "#/components/responses/Error"}
  /v1/batches/{id}/cancel:
    parameters: [{name: id, in: path, required: true, schema: {type: string, minLength: 1}}]
    post:
      operationId: cancelBatch
      summary: Cancel a batch
      responses:
        "200": {description: Success, content: {application/json: {schema: {$ref: "#/components/schemas/Stored"}}}}
        default: {$ref: "#/components/responses/Error"}
  /v1/messages/batches:
    get:
      operationId: listMessageBatches
      summary: The tenant's message batches
      parameters:
        - {name: after_id, in: query, schema: {type: string}}
        - {name: before_id, in: query, schema: {type: string}}
        - {name: limit, in: query, schema: {type: integer, minimum: 1, maximum: 1000}}
      responses:
        "200": {description: Success, content: {application/json: {schema: {$ref: "#/components/schemas/Page"}}}}
        default: {$ref: "#/components/responses/AnthropicError"}
    post:
      operationId: createMessageBatch
      summary: Answer many requests of the Messages API
      requestBody: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/MessageBatchRequest"}}}}
      responses:
        "200": {description: Success, content: {application/json: {schema: {$ref: "#/components/schemas/Stored"}}}}
        default: {$ref: "#/components/responses/AnthropicError"}
  /v1/messages/batches/{id}:
    parameters: [{name: id, in: path, required: true, schema: {type: string, minLength: 1}}]
    get:
      operationId: getMessageBatch
      summary: A message batch and its progress
      responses:
        "200": {description: Success, content: {application/json: {schema: {$ref: "#/components/schemas/Stored"}}}}
        default: {$ref: "#/components/responses/AnthropicError"}
    delete:
      operationId: deleteMessageBatch
      summary: Delete a message batch that has ended
      responses:
        "200": {description: Success, content: {application/json: {schema: {$ref: "#/components/schemas/Stored"}}}}
        default: {$ref: "#/components/responses/AnthropicError"}
  /v1/messages/batches/{id}/cancel:
    parameters: [{name: id, in: path, required: true, schema: {type: string, minLength: 1}}]
    post:
      operationId: cancelMessageBatch
      summary: Cancel a message batch
      responses:
        "200": {description: Success, content: {application/json: {schema: {$ref: "#/components/schemas/Stored"}}}}
        default: {$ref: "#/components/responses/AnthropicError"}
  /v1/messages/batches/{id}/results:
    parameters: [{name: id, in: path, required: true, schema: {type: string, minLength: 1}}]
    get:
      operationId: getMessageBatchResults
      summary: One line of JSON for each request
      responses:
        "200": {description: Success, content: {application/octet-stream: {}}}
        default: {$ref: "#/components/responses/AnthropicError"}
  /v1/messages:
    post:
      operationId: createMessage
      summary: Anthropic's Messages API
      requestBody: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/MessageRequest"}}}}
      responses:
        "200":
          description: A message, or with `stream` its events from `message_start` to `message_stop`
          content:
            application/json: {schema: {$ref: "#/components/schemas/Message"}}
            text/event-stream: {}
        default: {$ref: "#/components/responses/AnthropicError"}
  /v1/messages/count_tokens:
    post:
      operationId: countTokens
      summary: Count the prompt tokens of a Messages request
      requestBody: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/MessagePrompt"}}}}
      responses:
        "200":
          description: The count
          content:
            application/json:
              schema: {type: object, required: [input_tokens], properties: {input_tokens: {$ref: "#/components/schemas/Count"}}}
        default: {$ref: "#/components/responses/AnthropicError"}
  /v1/embeddings:
    post:
      operationId: createEmbedding
      summary: Embed texts or lists of token ids
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              oneOf: [{required: [input]}, {required: [messages]}]
              properties:
                model: {type: string}
                messages: {type: array, description: A chat or a list of chats}
                prompt_name: {type: string, description: One of the model's prompts}
                truncation_side: {enum: [left, right]}
                input:
                  anyOf:
                    - {type: string}
                    - $ref: "#/components/schemas/TokenIds"
                    - {type: array, maxItems: 2048, items: {anyOf: [{type: string}, {$ref: "#/components/schemas/TokenIds"}]}}
                model_token_ids: {type: boolean, description: "The token ids in `input` are this model's; without it, ids are refused"}
                dimensions: {type: integer, minimum: 1}
                encoding_format: {enum: [float, base64]}
                normalize: {type: boolean}
                add_special_tokens: {type: boolean}
                truncate_prompt_tokens: {type: integer, minimum: -1}
                cache_salt: {type: string, maxLength: 256}
                priority: {type: integer}
      responses:
        "200":
          description: One embedding for each input, in order
          content:
            application/json:
              schema:
                type: object
                required: [object, data, model, usage]
                properties:
                  object: {const: list}
                  model: {type: string}
                  data:
                    type: array
                    items:
                      type: object
                      required: [object, index, embedding]
                      properties:
                        object: {const: embedding}
                        index: {$ref: "#/components/schemas/Count"}
                        embedding: {anyOf: [{type: array, items: {type: number}}, {type: string}]}
                  usage: {type: object, required: [prompt_tokens, total_tokens]}
        default: {$ref: "#/components/responses/Error"}
  /v1/rerank:
    post:
      operationId: rerank
      summary: Sort documents by their relevance to a query; also at /rerank and /v2/rerank
      requestBody: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/RerankRequest"}}}}
      responses:
        "200": {description: The scores, content: {application/json: {schema: {$ref: "#/components/schemas/Rerank"}}}}
        default: {$ref: "#/components/responses/Error"}
  /v1/score:
    post:
      operationId: score
      summary: Score pairs of a query and a document; also at /score
      requestBody: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/ScoreRequest"}}}}
      responses:
        "200": {description: The scores, content: {application/json: {schema: {$ref: "#/components/schemas/Score"}}}}
        default: {$ref: "#/components/responses/Error"}
  /tokenize:
    post:
      operationId: tokenize
      summary: Tokenize a prompt, or a chat as its template renders it
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              properties:
                model: {type: string}
                add_special_tokens: {type: boolean}
                return_token_strs: {type: boolean}
              anyOf:
                - {required: [prompt], properties: {prompt: {type: string}}}
                - $ref: "#/components/schemas/ChatPrompt"
      responses:
        "200":
          description: The tokens
          content:
            application/json:
              schema:
                type: object
                required: [count, max_model_len, tokens]
                properties:
                  count: {$ref: "#/components/schemas/Count"}
                  max_model_len: {$ref: "#/components/schemas/Count"}
                  tokens: {$ref: "#/components/schemas/TokenIds"}
                  token_strs: {type: [array, "null"], items: {type: string}}
        default: {$ref: "#/components/responses/Error"}
  /detokenize:
    post:
      operationId: detokenize
      summary: The text of token ids
      requestBody:
        required: true
        content:
          application/json:
            schema: {type: object, required: [tokens], properties: {model: {type: string}, tokens: {$ref: "#/components/schemas/TokenIds"}}}
      responses:
        "200":
          description: The text
          content: {application/json: {schema: {type: object, required: [prompt], properties: {prompt: {type: string}}}}}
        default: {$ref: "#/components/responses/Error"}
  /tokenizer_info:
    get:
      operationId: getTokenizerInfo
      summary: Special tokens and chat template of the first model
      responses:
        "200":
          description: The tokenizer
          content:
            application/json:
              schema: {type: object, required: [eos_token, bos_token, chat_template], additionalProperties: {type: [string, "null"]}}
        default: {$ref: "#/components/responses/Error"}
  /v1/load_lora_adapter:
    post:
      operationId: loadLoraAdapter
      summary: Add a LoRA adapter for all tenants; needs --allow-runtime-lora-updating
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [lora_name, lora_path]
              properties:
                lora_name: {type: string}
                lora_path: {type: string}
                load_inplace: {type: boolean}
                base_model_name: {type: [string, "null"]}
      responses:
        "200": {description: Every gateway serves the adapter, content: {text/plain: {schema: {type: string}}}}
        default: {$ref: "#/components/responses/Error"}
  /v1/unload_lora_adapter:
    post:
      operationId: unloadLoraAdapter
      summary: Remove a LoRA adapter; needs --allow-runtime-lora-updating
      requestBody:
        required: true
        content:
          application/json:
            schema: {type: object, required: [lora_name], properties: {lora_name: {type: string}}}
      responses:
        "200": {description: No gateway serves the adapter, content: {text/plain: {schema: {type: string}}}}
        default: {$ref: "#/components/responses/Error"}
  /reset_prefix_cache:
    post:
      operationId: resetPrefixCache
      summary: Evict every cached block that is not in use or pinned; needs --allow-prefix-cache-reset
      responses:
        "200":
          description: "`success` is false if a node kept blocks that are in use, or did not answer"
          content: {application/json: {schema: {type: object, required: [success], properties: {success: {type: boolean}}}}}
        default: {$ref: "#/components/responses/Error"}
  /server_info:
    get:
      operationId: getServerInfo
      summary: The parts of vLLM's configuration that trainers read, for the first model
      responses:
        "200": {description: The configuration, content: {application/json: {schema: {type: object, required: [vllm_config]}}}}
        default: {$ref: "#/components/responses/Error"}
  /v1/usage:
    get:
      operationId: getUsage
      summary: The usage of the key's tenant, or with an admin key that of all tenants
      parameters:
        - {name: since, in: query, description: The first day in UTC; by default 29 days before `until`, schema: {type: string, format: date}}
        - {name: until, in: query, description: The last day; by default today, schema: {type: string, format: date}}
        - {name: by, in: query, description: "Some of `day`, `tenant`, `key`, `model` and `tier`, with commas", schema: {type: string}}
        - {name: model, in: query, schema: {type: string}}
        - {name: tenant, in: query, schema: {type: string}}
      responses:
        "200":
          description: A row of sums for each value of the `by` columns
          content:
            application/json:
              schema: {type: object, required: [since, until, rows], properties: {rows: {type: array, items: {type: object}}}}
        default: {$ref: "#/components/responses/Error"}
  /v1/models:
    get:
      operationId: listModels
      summary: The served models
      responses:
        "200":
          description: The list
          content:
            application/json:
              schema:
                type: object
                required: [object, data]
                properties: {object: {const: list}, data: {type: array, items: {$ref: "#/components/schemas/Model"}}}
        default: {$ref: "#/components/responses/Error"}
  /v1/models/{id}:
    get:
      operationId: getModel
      summary: One served model
      parameters: [{name: id, in: path, required: true, schema: {type: string, minLength: 1}}]
      responses:
        "200": {description: The model, content: {application/json: {schema: {$ref: "#/components/schemas/Model"}}}}
        default: {$ref: "#/components/responses/Error"}
components:
  securitySchemes:
    bearer: {type: http, scheme: bearer}
    apiKey: {type: apiKey, in: header, name: x-api-key}
  responses:
    Error:
      description: An error in OpenAI's format
      content:
        application/json:
          schema:
            type: object
            required: [error]
            properties:
              error:
                type: object
                required: [message, type, param, code]
                properties: {message: {type: string}, type: {type: string}, param: {type: [string, "null"]}, code: {type: string}}
    AnthropicError:
      description: An error in Anthropic's format
      content:
        application/json:
          schema:
            type: object
            required: [type, error]
            properties:
              type: {const: error}
              error:
                type: object
                required: [type, message]
                properties:
                  type: {type: string}
                  message: {type: string}
                  code: {type: string}
                  details: {type: object, properties: {error_code: {enum: [thread_not_found, thread_unsupported_request]}}}
  schemas:
    Count: {type: integer, minimum: 0}
    TokenIds: {type: array, items: {$ref: "#/components/schemas/Count"}}
    Top: {type: integer, minimum: 0, maximum: 20}
    Limit: {type: integer, minimum: 1, description: Lowered to the remaining context}
    Name: {type: string, pattern: "^[A-Za-z0-9_.-]{1,64}$"}
    CacheControl: {type: object, required: [type], properties: {type: {const: ephemeral}, ttl: {enum: [5m, 1h]}}}
    Model:
      type: object
      required: [id, object, created, owned_by, max_model_len]
      properties:
        id: {type: string}
        object: {const: model}
        created: {type: integer}
        owned_by: {type: string}
        max_model_len: {type: integer}
        max_tokens: {type: [integer, "null"], description: The output limit of the caller's tenant}
        input_modalities: {type: array, items: {enum: [text, image]}}
        parent: {type: string}

    Texts: {anyOf: [{type: string}, {type: array, minItems: 1, maxItems: 2048, items: {type: string}}]}
    ScoreFields:
      type: object
      properties:
        model: {type: string, description: The first model by default}
        instruction: {type: string, description: The task of a decoder reranker}
        use_activation: {type: boolean, description: False gives a reranker's logit in place of its probability}
        max_tokens_per_query: {$ref: "#/components/schemas/Count"}
        max_tokens_per_doc: {$ref: "#/components/schemas/Count"}
        truncate_prompt_tokens: {type: integer, minimum: -1}
        truncation_side: {enum: [left, right]}
        chat_template_kwargs: {type: object}
        cache_salt: {type: string, maxLength: 256}
        priority: {type: integer}
    ScoreUsage: {type: object, required: [prompt_tokens, total_tokens, prompt_tokens_details]}
    RerankRequest:
      allOf:
        - $ref: "#/components/schemas/ScoreFields"
        - type: object
          required: [query, documents]
          properties:
            query: {type: string}
            documents: {$ref: "#/components/schemas/Texts"}
            top_n: {$ref: "#/components/schemas/Count"}
            return_documents: {type: boolean}
    Rerank:
      type: object
      required: [id, model, usage, results]
      properties:
        usage: {$ref: "#/components/schemas/ScoreUsage"}
        results:
          type: array
          items:
            type: object
            required: [index, relevance_score]
            properties:
              index: {$ref: "#/components/schemas/Count"}
              relevance_score: {type: number}
              document: {type: object, required: [text], properties: {text: {type: string}}}
    ScoreRequest:
      allOf:
        - $ref: "#/components/schemas/ScoreFields"
        - type: object
          description: "The two lists may also be named queries and items, text_1 and text_2, or data_1 and data_2"
          anyOf: [{required: [queries, documents]}, {required: [queries, items]}, {required: [text_1, text_2]}, {required: [data_1, data_2]}]
          properties:
            queries: {$ref: "#/components/schemas/Texts"}
            documents: {$ref: "#/components/schemas/Texts"}
            items: {$ref: "#/components/schemas/Texts"}
            text_1: {$ref: "#/components/schemas/Texts"}
            text_2: {$ref: "#/components/schemas/Texts"}
            data_1: {$ref: "#/components/schemas/Texts"}
            data_2: {$ref: "#/components/schemas/Texts"}
    Score:
      type: object
      required: [id, object, created, model, data, usage]
      properties:
        object: {const: list}
        usage: {$ref: "#/components/schemas/ScoreUsage"}
        data:
          type: array
          items:
            type: object
            required: [index, object, score]
            properties: {index: {$ref: "#/components/schemas/Count"}, object: {const: score}, score: {type: number}}

    Shared:
      description: Fields of every generation request
      type: object
      properties:
        model: {type: string, description: Optional when one model is served}
        stream: {type: boolean}
        temperature: {type: number, minimum: 0, maximum: 2}
        top_p: {type: number, minimum: 0, maximum: 1}
        top_k: {type: integer, minimum: -1, maximum: 1000000}
        min_p: {type: number, minimum: 0, maximum: 1}
        seed: {type: integer, format: int64}
        presence_penalty: {type: number, minimum: -2, maximum: 2}
        frequency_penalty: {type: number, minimum: -2, maximum: 2}
        repetition_penalty: {type: number, minimum: 0.001, maximum: 1000}
        logit_bias: {type: object, maxProperties: 1024, propertyNames: {pattern: "^[0-9]+$"}, additionalProperties: {type: number}}
        allowed_token_ids: {type: array, minItems: 1, items: {$ref: "#/components/schemas/Count"}}
        bad_words: {type: array, maxItems: 1024, items: {type: string, minLength: 1}}
        min_tokens: {$ref: "#/components/schemas/Count"}
        stop_token_ids: {$ref: "#/components/schemas/TokenIds"}
        ignore_eos: {type: boolean}
        include_stop_str_in_output: {type: boolean}
        skip_special_tokens: {type: boolean}
        add_special_tokens: {type: boolean}
        truncate_prompt_tokens: {type: integer, minimum: -1}
        truncation_side: {enum: [left, right]}
        structured_outputs:
          type: object
          maxProperties: 1
          properties:
            json: {type: [object, string]}
            json_object: {type: boolean}
            regex: {type: string}
            choice: {type: array, minItems: 1, items: {type: string}}
            grammar: {type: string}
        thinking_token_budget: {type: integer, minimum: -1, description: Most tokens of reasoning; -1 is no limit}
        priority: {type: integer, minimum: -1000, maximum: 1000}
        service_tier: {description: "With `flex`, the request yields to all other work, and no SLO refuses it."}
        cache_salt: {type: string, maxLength: 256}
        cache_control: {$ref: "#/components/schemas/CacheControl"}
        prompt_cache_key: {type: string}
        prompt_cache_options:
          type: object
          properties:
            mode: {enum: [implicit, explicit]}
            ttl: {enum: [30m, 12h]}
            prewarm: {type: boolean, description: Only in Responses}
            comparison_response_id: {type: string, description: Only in Responses; asks for `prompt_cache_diagnostics`}
        prompt_cache_retention: {enum: [in_memory, in-memory, 24h]}
        millrace_timings: {type: boolean}
    ChoiceFields:
      description: Fields of completions and chat completions
      type: object
      properties:
        n: {type: integer, minimum: 1, maximum: 16384}
        stop: {anyOf: [{type: string, minLength: 1}, {type: array, maxItems: 32, items: {type: string, minLength: 1}}]}
        echo: {type: boolean}
        prompt_logprobs: {$ref: "#/components/schemas/Top"}
        return_token_ids: {type: boolean}
        return_tokens_as_token_ids: {type: boolean}
        stream_options: {type: object, properties: {include_usage: {type: boolean}, continuous_usage_stats: {type: boolean}}}
        response_format:
          type: object
          required: [type]
          properties:
            type: {enum: [text, json_object, json_schema]}
            json_schema: {type: object, required: [schema], properties: {name: {type: string}, schema: {type: object}}}
    Usage:
      type: object
      required: [prompt_tokens, completion_tokens, total_tokens, prompt_tokens_details]
      properties:
        prompt_tokens: {$ref: "#/components/schemas/Count"}
        completion_tokens: {$ref: "#/components/schemas/Count"}
        total_tokens: {$ref: "#/components/schemas/Count"}
        prompt_tokens_details: {type: object, required: [cached_tokens], properties: {cached_tokens: {$ref: "#/components/schemas/Count"}}}
        completion_tokens_details: {type: object, properties: {reasoning_tokens: {$ref: "#/components/schemas/Count"}}}
    Choices:
      type: object
      required: [id, object, created, model, choices, usage]
      properties:
        id: {type: string}
        created: {type: integer}
        model: {type: string}
        usage: {$ref: "#/components/schemas/Usage"}
        millrace: {type: object, description: The latency breakdown}
        choices:
          type: array
          minItems: 1
          items:
            type: object
            required: [index, finish_reason, logprobs]
            properties:
              index: {$ref: "#/components/schemas/Count"}
              finish_reason: {enum: [stop, length, tool_calls]}
              stop_reason: {type: [string, integer, "null"]}
              token_ids: {$ref: "#/components/schemas/TokenIds"}
    PromptLogprobs:
      type: array
      items:
        type: [object, "null"]
        additionalProperties:
          type: object
          required: [logprob, rank, decoded_token]
          properties: {logprob: {type: number}, rank: {type: integer, minimum: 1}, decoded_token: {type: string}}

    CompletionRequest:
      allOf:
        - $ref: "#/components/schemas/Shared"
        - $ref: "#/components/schemas/ChoiceFields"
        - type: object
          required: [prompt]
          properties:
            prompt:
              anyOf:
                - {type: string, minLength: 1}
                - $ref: "#/components/schemas/TokenIds"
                - {type: array, items: {anyOf: [{type: string, minLength: 1}, {$ref: "#/components/schemas/TokenIds"}]}}
            max_tokens: {type: integer, minimum: 0, default: 16, description: 0 only with `echo`}
            logprobs: {$ref: "#/components/schemas/Top"}
    Completion:
      allOf:
        - $ref: "#/components/schemas/Choices"
        - properties:
            object: {const: text_completion}
            choices:
              items:
                required: [text]
                properties:
                  text: {type: string}
                  prompt_token_ids: {$ref: "#/components/schemas/TokenIds"}
                  prompt_logprobs: {$ref: "#/components/schemas/PromptLogprobs"}
                  logprobs:
                    type: [object, "null"]
                    required: [tokens, token_logprobs, top_logprobs, text_offset]
                    properties:
                      tokens: {type: array, items: {type: string}}
                      token_logprobs: {type: array, items: {type: [number, "null"]}}
                      top_logprobs: {type: array, items: {type: [object, "null"], additionalProperties: {type: number}}}
                      text_offset: {type: array, items: {$ref: "#/components/schemas/Count"}}

    TextPart:
      type: object
      required: [type, text]
      properties: {type: {const: text}, text: {type: string}, cache_control: {$ref: "#/components/schemas/CacheControl"}}
    Text: {anyOf: [{type: string}, {type: array, items: {$ref: "#/components/schemas/TextPart"}}]}
    ImagePart:
      type: object
      required: [type, image_url]
      properties:
        type: {const: image_url}
        image_url: {type: object, required: [url], properties: {url: {$ref: "#/components/schemas/ImageUrl"}}}
    ImageUrl: {type: string, description: "A data URL, base64, or an address on a host in --allowed-media-domains"}
    Content:
      anyOf:
        - type: string
        - {type: array, items: {anyOf: [{$ref: "#/components/schemas/TextPart"}, {$ref: "#/components/schemas/ImagePart"}]}}
    Function:
      type: object
      required: [name]
      properties: {name: {$ref: "#/components/schemas/Name"}, description: {type: string}, parameters: {type: object}, strict: {type: boolean}}
    ToolCall:
      type: object
      required: [id, type, function]
      properties:
        id: {type: string}
        type: {const: function}
        function: {type: object, required: [name, arguments], properties: {name: {type: string}, arguments: {type: string}}}
    ChatPrompt:
      type: object
      required: [messages]
      properties:
        messages:
          type: array
          minItems: 1
          items:
            type: object
            required: [role]
            properties:
              role: {enum: [system, developer, user, assistant, tool, function]}
              content: {anyOf: [{$ref: "#/components/schemas/Content"}, {type: "null"}]}
              reasoning_content: {type: string}
              tool_calls: {type: array, items: {$ref: "#/components/schemas/ToolCall"}}
              tool_call_id: {type: string}
        tools:
          type: array
          items: {type: object, required: [type, function], properties: {type: {const: function}, function: {$ref: "#/components/schemas/Function"}}}
        tool_choice:
          anyOf:
            - enum: [auto, none, required]
            - {type: object, required: [type, function], properties: {type: {const: function}, function: {$ref: "#/components/schemas/Function"}}}
            - {type: object, required: [type, allowed_tools], properties: {type: {const: allowed_tools}, allowed_tools: {type: object}}}
        parallel_tool_calls: {type: boolean}
        add_generation_prompt: {type: boolean}
        continue_final_message: {type: boolean}
        chat_template_kwargs: {type: object}
        documents: {type: array, items: {type: object}}
        mm_processor_kwargs: {type: object, description: How images are resized and tiled}
        reasoning_effort: {type: string}
        verbosity: {enum: [low, medium, high]}
    ChatRequest:
      allOf:
        - $ref: "#/components/schemas/Shared"
        - $ref: "#/components/schemas/ChoiceFields"
        - $ref: "#/components/schemas/ChatPrompt"
        - type: object
          properties:
            max_tokens: {$ref: "#/components/schemas/Limit"}
            max_completion_tokens: {$ref: "#/components/schemas/Limit"}
            logprobs: {type: boolean}
            top_logprobs: {$ref: "#/components/schemas/Top"}
            include_reasoning: {type: boolean}
            enable_thinking: {type: boolean, description: "Turns reasoning on or off, as do `think`, `thinking.type` and `reasoning.enabled`"}
    TokenLogprob:
      type: object
      required: [token, logprob, bytes]
      properties:
        token: {type: string}
        logprob: {type: number}
        bytes: {type: array, items: {type: integer}}
        top_logprobs: {type: array, items: {type: object, required: [token, logprob, bytes]}}
    ChatCompletion:
      allOf:
        - $ref: "#/components/schemas/Choices"
        - properties:
            object: {const: chat.completion}
            prompt_token_ids: {$ref: "#/components/schemas/TokenIds"}
            prompt_logprobs: {$ref: "#/components/schemas/PromptLogprobs"}
            choices:
              items:
                required: [message]
                properties:
                  logprobs: {type: [object, "null"], properties: {content: {type: array, items: {$ref: "#/components/schemas/TokenLogprob"}}}}
                  message:
                    type: object
                    required: [role, content]
                    properties:
                      role: {const: assistant}
                      content: {type: [string, "null"]}
                      reasoning: {type: string}
                      reasoning_content: {type: string}
                      tool_calls: {type: array, items: {$ref: "#/components/schemas/ToolCall"}}

    InputText:
      anyOf:
        - type: string
        - type: array
          items:
            type: object
            required: [type, text]
            properties:
              type: {enum: [input_text, output_text]}
              text: {type: string}
              logprobs: {type: array, items: {$ref: "#/components/schemas/TokenLogprob"}}
    InputContent:
      anyOf:
        - $ref: "#/components/schemas/InputText"
        - type: array
          items:
            anyOf:
              - {type: object, required: [type, text], properties: {type: {const: input_text}, text: {type: string}}}
              - type: object
                required: [type, image_url]
                properties: {type: {const: input_image}, image_url: {$ref: "#/components/schemas/ImageUrl"}}
    FunctionCall:
      type: object
      required: [type, call_id, name, arguments]
      properties: {type: {const: function_call}, call_id: {type: string}, namespace: {type: string}, name: {type: string}, arguments: {type: string}}
    CustomToolCall:
      type: object
      required: [type, call_id, name, input]
      properties: {type: {const: custom_tool_call}, call_id: {type: string}, namespace: {type: string}, name: {type: string}, input: {type: string}}
    ToolSearchCall:
      type: object
      required: [type, call_id, arguments]
      properties: {type: {const: tool_search_call}, call_id: {type: string}, arguments: {type: object}}
    CallableTool:
      anyOf:
        - allOf: [{$ref: "#/components/schemas/Function"}, {required: [type], properties: {type: {const: function}}}]
        - type: object
          required: [type, name]
          properties:
            type: {const: custom}
            name: {$ref: "#/components/schemas/Name"}
            description: {type: string}
            format:
              type: object
              required: [type]
              properties: {type: {enum: [text, grammar]}, syntax: {enum: [lark, regex]}, definition: {type: string}}
    ResponseTools:
      type: array
      items:
        anyOf:
          - $ref: "#/components/schemas/CallableTool"
          - type: object
            required: [type, name, tools]
            properties:
              type: {const: namespace}
              name: {$ref: "#/components/schemas/Name"}
              description: {type: string}
              tools: {type: array, items: {$ref: "#/components/schemas/CallableTool"}}
          - type: object
            required: [type, execution]
            properties: {type: {const: tool_search}, execution: {const: client}, description: {type: string}, parameters: {type: object}}
          - type: object
            description: A hosted tool, which is ignored beside other tools
            required: [type]
            properties: {type: {type: string, examples: [web_search, file_search, code_interpreter, image_generation, mcp]}}
    Reasoning:
      type: object
      required: [type]
      properties:
        type: {const: reasoning}
        content: {type: array, items: {type: object, required: [type, text], properties: {type: {const: reasoning_text}, text: {type: string}}}}
    ResponseRequest:
      allOf:
        - $ref: "#/components/schemas/Shared"
        - type: object
          required: [input]
          properties:
            truncation: {enum: [disabled, auto]}
            input:
              anyOf:
                - type: string
                - type: array
                  items:
                    anyOf:
                      - type: object
                        required: [type, content]
                        properties: {type: {const: agent_message}, content: {$ref: "#/components/schemas/InputContent"}}
                      - type: object
                        required: [role, content]
                        properties: {role: {enum: [system, developer, user, assistant]}, content: {$ref: "#/components/schemas/InputContent"}}
                      - $ref: "#/components/schemas/FunctionCall"
                      - $ref: "#/components/schemas/CustomToolCall"
                      - $ref: "#/components/schemas/ToolSearchCall"
                      - type: object
                        required: [type, call_id, output]
                        properties:
                          type: {enum: [function_call_output, custom_tool_call_output]}
                          call_id: {type: string}
                          output: {$ref: "#/components/schemas/InputContent"}
                      - type: object
                        required: [type, tools]
                        properties:
                          type: {enum: [tool_search_output, additional_tools]}
                          call_id: {type: string}
                          tools: {$ref: "#/components/schemas/ResponseTools"}
                      - $ref: "#/components/schemas/Reasoning"
                      - $ref: "#/components/schemas/Compaction"
                      - {type: object, required: [type, id], properties: {type: {const: item_reference}, id: {type: string}}}
            instructions: {type: string}
            store: {type: boolean, default: true}
            previous_response_id: {type: string}
            conversation: {anyOf: [{type: string}, {type: object, required: [id], properties: {id: {type: string}}}]}
            background: {type: boolean}
            context_management:
              type: array
              items: {type: object, required: [type], properties: {type: {const: compaction}, compact_threshold: {type: integer, minimum: 1}}}
            max_output_tokens: {$ref: "#/components/schemas/Limit"}
            include: {type: array, items: {type: string, examples: [message.output_text.logprobs]}}
            top_logprobs: {$ref: "#/components/schemas/Top"}
            tools: {$ref: "#/components/schemas/ResponseTools"}
            tool_choice:
              anyOf:
                - enum: [auto, none, required]
                - {type: object, required: [type], properties: {type: {enum: [function, custom, allowed_tools]}, namespace: {type: string}, name: {type: string}}}
            parallel_tool_calls: {type: boolean}
            reasoning: {type: object, properties: {effort: {type: string}}}
            text:
              type: object
              properties:
                format: {type: object, required: [type], properties: {type: {enum: [text, json_object, json_schema]}, schema: {type: object}}}
                verbosity: {enum: [low, medium, high]}
            metadata: {type: object}
            chat_template_kwargs: {type: object}
    Response:
      type: object
      description: Has every field that the Open Responses schema requires; most repeat the request's settings
      required: [id, object, created_at, completed_at, model, status, incomplete_details, error, output, usage, previous_response_id,
        instructions, tools, tool_choice, parallel_tool_calls, max_tool_calls, truncation, text, reasoning, temperature, top_p,
        presence_penalty, frequency_penalty, top_logprobs, max_output_tokens, store, background, service_tier, metadata,
        safety_identifier, prompt_cache_key]
      properties:
        id: {type: string}
        object: {const: response}
        prompt_cache_diagnostics:
          type: object
          required: [type]
          properties:
            type: {enum: [cache_hit, cache_miss, comparison_response_not_found, unavailable]}
            reason: {type: string}
            cache_missed_tokens: {$ref: "#/components/schemas/Count"}
            comparison_reusable_tokens: {$ref: "#/components/schemas/Count"}
        created_at: {type: integer}
        completed_at: {type: [integer, "null"]}
        model: {type: string}
        status: {enum: [completed, incomplete, queued, in_progress, failed, cancelled]}
        store: {type: boolean, description: Whether it was stored}
        previous_response_id: {type: [string, "null"]}
        millrace_store_error: {type: object, description: Why it could not be stored, required: [code, message]}
        incomplete_details: {type: [object, "null"], properties: {reason: {const: max_output_tokens}}}
        output:
          type: array
          items:
            anyOf:
              - type: object
                required: [id, type, role, content]
                properties: {type: {const: message}, role: {const: assistant}, content: {$ref: "#/components/schemas/InputText"}}
              - $ref: "#/components/schemas/FunctionCall"
              - $ref: "#/components/schemas/CustomToolCall"
              - $ref: "#/components/schemas/ToolSearchCall"
              - $ref: "#/components/schemas/Reasoning"
              - $ref: "#/components/schemas/Compaction"
        usage:
          type: [object, "null"]
          required: [input_tokens, input_tokens_details, output_tokens, output_tokens_details, total_tokens]
          properties:
            input_tokens: {$ref: "#/components/schemas/Count"}
            input_tokens_details: {type: object, required: [cached_tokens], properties: {cached_tokens: {$ref: "#/components/schemas/Count"}}}
            output_tokens: {$ref: "#/components/schemas/Count"}
            output_tokens_details: {type: object, required: [reasoning_tokens]}
            total_tokens: {$ref: "#/components/schemas/Count"}

    Compaction: {type: object, required: [type, encrypted_content], properties: {type: {const: compaction}, encrypted_content: {type: string}}}
    Compacted:
      type: object
      required: [id, object, output, usage]
      properties: {object: {const: response.compaction}, output: {type: array, items: {$ref: "#/components/schemas/Compaction"}}}

    Stored: {type: object, description: It has the fields of the vendor's object, required: [id], properties: {id: {type: string}}}
    Page:
      type: object
      required: [data, has_more]
      properties: {data: {type: array, items: {$ref: "#/components/schemas/Stored"}}, has_more: {type: boolean}}
    Expiry:
      type: object
      required: [anchor, seconds]
      properties: {anchor: {const: created_at}, seconds: {type: integer, minimum: 3600, maximum: 2592000}}
    ConversationRequest:
      type: object
      properties: {items: {type: array, items: {type: object}, description: As in a response's `input`}, metadata: {type: object}}
    FileRequest:
      type: object
      required: [file, purpose]
      properties:
        file: {type: string, format: binary}
        purpose: {enum: [batch, user_data, assistants]}
        "expires_after[anchor]": {const: created_at}
        "expires_after[seconds]": {type: integer, minimum: 3600, maximum: 2592000}
    BatchRequest:
      type: object
      required: [input_file_id, endpoint, completion_window]
      properties:
        input_file_id: {type: string}
        endpoint: {enum: [/v1/chat/completions, /v1/completions, /v1/responses, /v1/messages, /v1/embeddings, /v1/score, /v1/rerank]}
        completion_window: {const: 24h}
        metadata: {type: object}
        output_expires_after: {$ref: "#/components/schemas/Expiry"}
    MessageBatchRequest:
      type: object
      required: [requests]
      properties:
        requests:
          type: array
          maxItems: 100000
          items: {type: object, required: [custom_id, params], properties: {custom_id: {type: string}, params: {type: object}}}

    Block:
      anyOf:
        - {type: object, required: [type, content], properties: {type: {const: compaction}, content: {type: [string, "null"]}}}
        - $ref: "#/components/schemas/TextPart"
        - {type: object, required: [type, thinking], properties: {type: {const: thinking}, thinking: {type: string}, signature: {type: string}}}
        - type: object
          required: [type, id, name, input]
          properties: {type: {const: tool_use}, id: {type: string}, name: {type: string}, input: {type: object}}
    ImageBlock:
      type: object
      required: [type, source]
      properties:
        type: {const: image}
        source:
          anyOf:
            - {type: object, required: [type, data], properties: {type: {const: base64}, media_type: {type: string}, data: {type: string}}}
            - {type: object, required: [type, url], properties: {type: {const: url}, url: {$ref: "#/components/schemas/ImageUrl"}}}
        cache_control: {$ref: "#/components/schemas/CacheControl"}
    MessageTool:
      type: object
      required: [name]
      properties:
        name: {$ref: "#/components/schemas/Name"}
        description: {type: string}
        input_schema: {type: object}
        input_examples: {type: array, items: {type: object}, description: Appended to the description}
        defer_loading: {type: boolean, description: The model gets the tool where a message refers to it}
        cache_control: {$ref: "#/components/schemas/CacheControl"}
    ToolResult:
      type: object
      required: [type, tool_use_id]
      properties:
        type: {const: tool_result}
        tool_use_id: {type: string}
        is_error: {type: boolean}
        status: {enum: [running, completed, failed]}
        content:
          anyOf:
            - type: string
            - type: array
              items:
                anyOf:
                  - $ref: "#/components/schemas/TextPart"
                  - $ref: "#/components/schemas/ImageBlock"
                  - {type: object, required: [type, tool_name], properties: {type: {const: tool_reference}, tool_name: {type: string}}}
    ToolChange:
      type: object
      required: [type, tool]
      properties:
        type: {enum: [tool_addition, tool_removal]}
        tool:
          anyOf:
            - {type: object, required: [type, name], properties: {type: {const: tool_reference}, name: {type: string}}}
            - type: object
              required: [type, definition]
              properties: {type: {const: tool_definition}, definition: {$ref: "#/components/schemas/MessageTool"}}
    MessagePrompt:
      type: object
      required: [messages]
      properties:
        model: {type: string}
        system: {$ref: "#/components/schemas/Text"}
        messages:
          type: array
          minItems: 1
          items:
            type: object
            required: [role, content]
            properties:
              role: {enum: [user, assistant, system]}
              clear_at: {enum: [next_user_message, never], description: When the model stops seeing the text of a system message}
              output_config: {type: object, properties: {effort: {type: string}}, description: A system message overrides the effort of the request}
              content:
                anyOf:
                  - type: string
                  - type: array
                    items:
                      anyOf:
                        - $ref: "#/components/schemas/Block"
                        - $ref: "#/components/schemas/ImageBlock"
                        - $ref: "#/components/schemas/ToolResult"
                        - $ref: "#/components/schemas/ToolChange"
        tools: {type: array, items: {$ref: "#/components/schemas/MessageTool"}}
        tool_choice:
          type: object
          required: [type]
          properties: {type: {enum: [auto, any, tool, none]}, name: {type: string}, disable_parallel_tool_use: {type: boolean}}
        thinking:
          type: object
          required: [type]
          properties: {type: {enum: [enabled, adaptive, disabled, between_tools]}, budget_tokens: {$ref: "#/components/schemas/Count"}}
        output_config:
          type: object
          properties:
            effort: {type: string}
            format: {type: object, required: [type, schema], properties: {type: {const: json_schema}, schema: {type: object}}}
        context_management:
          type: object
          properties:
            edits:
              type: array
              items: {type: object, required: [type], properties: {type: {enum: [clear_thinking_20251015, clear_tool_uses_20250919, compact_20260112]}}}
        compaction: {type: object, required: [type], properties: {type: {const: summarize}, instructions: {type: string}}}
        thread:
          description: Keeps the conversation in the response store
          anyOf:
            - {type: object, required: [type], properties: {type: {const: create}}}
            - {type: object, required: [type, previous_message_id], properties: {type: {const: continue}, previous_message_id: {type: string}}}
        chat_template_kwargs: {type: object}
    MessageRequest:
      allOf:
        - $ref: "#/components/schemas/Shared"
        - $ref: "#/components/schemas/MessagePrompt"
        - type: object
          required: [max_tokens]
          properties:
            max_tokens: {type: integer, minimum: 0, description: 0 only fills the prefix cache}
            diagnostics: {type: object, properties: {previous_message_id: {type: [string, "null"]}}}
            stop_sequences: {type: array, maxItems: 32, items: {type: string, minLength: 1}}
    Message:
      type: object
      required: [id, type, role, model, content, stop_reason, stop_sequence, usage]
      properties:
        id: {type: string}
        type: {const: message}
        role: {const: assistant}
        model: {type: string}
        diagnostics:
          type: [object, "null"]
          properties:
            cache_miss_reason:
              type: object
              required: [type]
              properties: {type: {type: string}, cache_missed_input_tokens: {$ref: "#/components/schemas/Count"}}
        context_management: {type: object, required: [applied_edits], properties: {applied_edits: {type: array, items: {type: object}}}}
        millrace_store_error: {type: object, required: [code, message], description: Why the turn of a thread was not stored}
        content: {type: array, items: {$ref: "#/components/schemas/Block"}}
        stop_reason: {enum: [end_turn, max_tokens, model_context_window_exceeded, stop_sequence, tool_use, compaction]}
        stop_sequence: {type: [string, "null"]}
        usage:
          type: object
          required: [input_tokens, cache_creation_input_tokens, cache_read_input_tokens, output_tokens]
          properties:
            input_tokens: {$ref: "#/components/schemas/Count"}
            cache_creation_input_tokens: {$ref: "#/components/schemas/Count"}
            cache_read_input_tokens: {$ref: "#/components/schemas/Count"}
            output_tokens: {$ref: "#/components/schemas/Count"}
