-- The request history, format 1. Other tools read the view `requests`.
PRAGMA user_version = 1;

-- Each name of a model, node, outcome or phase stands once, and a record has its number.
CREATE TABLE names (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE) STRICT;

-- `owner` tells a tenant from a deleted one of its name. `bytes` is about the space of its records.
CREATE TABLE tenants (id INTEGER PRIMARY KEY, name TEXT NOT NULL, owner INTEGER, bytes INTEGER NOT NULL DEFAULT 0) STRICT;
CREATE INDEX tenants_by_name ON tenants (name);

CREATE TABLE records (
  at_us INTEGER PRIMARY KEY,
  id_prefix INTEGER NOT NULL,
  id BLOB NOT NULL,
  -- Null if it equals `id`.
  trace_id BLOB,
  client_request_id TEXT,
  tenant INTEGER NOT NULL,
  model INTEGER,
  adapter INTEGER,
  outcome INTEGER NOT NULL,
  failed INTEGER NOT NULL,
  troubled INTEGER NOT NULL,
  met_slo INTEGER,
  bottleneck INTEGER,
  prefill INTEGER,
  decode INTEGER,
  miss_cause INTEGER,
  prompt_tokens INTEGER NOT NULL,
  cached_tokens INTEGER NOT NULL,
  output_tokens INTEGER NOT NULL,
  kv_bytes INTEGER NOT NULL,
  retries INTEGER NOT NULL,
  gateway_wait_us INTEGER NOT NULL,
  ttft_us INTEGER,
  itl_us INTEGER,
  total_us INTEGER NOT NULL,
  refusal TEXT,
  -- Waits, phases and attempts: see details.rs.
  details BLOB NOT NULL
) STRICT;

-- The last four bytes are the short id that lists show, and select well enough.
CREATE INDEX records_by_id ON records (substr(id, 13));
CREATE INDEX records_by_trace ON records (substr(trace_id, 13)) WHERE trace_id IS NOT NULL;
CREATE INDEX records_by_client ON records (client_request_id) WHERE client_request_id IS NOT NULL;
CREATE INDEX records_by_tenant ON records (tenant);

CREATE TRIGGER count_added AFTER INSERT ON records BEGIN
  UPDATE tenants SET bytes = bytes + 130 + length(new.details) + coalesce(2 * length(new.client_request_id), 0)
    + coalesce(length(new.refusal), 0)
  WHERE id = new.tenant;
END;
CREATE TRIGGER count_deleted AFTER DELETE ON records BEGIN
  UPDATE tenants SET bytes = bytes - 130 - length(old.details) - coalesce(2 * length(old.client_request_id), 0)
    - coalesce(length(old.refusal), 0)
  WHERE id = old.tenant;
END;

-- The times for which records were lost.
CREATE TABLE gaps (since_ms INTEGER NOT NULL, until_ms INTEGER NOT NULL, records INTEGER, cause TEXT NOT NULL) STRICT;

CREATE VIEW requests AS SELECT
  at_us,
  strftime('%Y-%m-%dT%H:%M:%fZ', at_us / 1e6, 'unixepoch') AS at,
  (SELECT name FROM names WHERE names.id = id_prefix) || lower(hex(records.id)) AS id,
  lower(hex(coalesce(trace_id, records.id))) AS trace_id,
  client_request_id,
  (SELECT name FROM tenants WHERE tenants.id = tenant) AS tenant,
  (SELECT name FROM names WHERE names.id = model) AS model,
  (SELECT name FROM names WHERE names.id = adapter) AS adapter,
  (SELECT name FROM names WHERE names.id = outcome) AS outcome,
  met_slo,
  (SELECT name FROM names WHERE names.id = bottleneck) AS bottleneck,
  refusal,
  (SELECT name FROM names WHERE names.id = prefill) AS prefill,
  (SELECT name FROM names WHERE names.id = decode) AS decode,
  (SELECT name FROM names WHERE names.id = miss_cause) AS miss_cause,
  prompt_tokens, cached_tokens, output_tokens, kv_bytes, retries, gateway_wait_us, ttft_us, itl_us, total_us
FROM records;
