//! Every public path of release f7d2599 in the crates whose code has moved. The tests do not compile if one is gone.
#![allow(unused_imports, reason = "resolving the imports is the check")]

use coordinator::App as _;
use coordinator::admin::{Admin as _, MEMBER_WAIT_MAX as _, QUERY_BYTES_MAX as _};
use coordinator::config::{Args as _, Config as _, NAME_BYTES_MAX as _};
use coordinator::ctl::ask::{AskError as _, Asker as _};
use coordinator::ctl::cluster::{Member as _, Refusal as _, Status as _};
use coordinator::ctl::cluster_file::{ClusterFile as _, CoordinatorEntry as _, FILE as _, NodeEntry as _, VERSION as _};
use coordinator::ctl::config::{Wanted as _, read as _};
use coordinator::ctl::exit::Exit as _;
use coordinator::ctl::front::{Gateway as _, serve as _};
use coordinator::ctl::nodes::{Blocks as _, Model as _, Node as _};
use coordinator::ctl::{Cli as _, main as _};
use coordinator::deltas::{
    BATCH_DELTAS_MAX as _, BATCH_OPS_MAX as _, FOLD_WAIT as _, REPORTS_MAX as _, Report as _, Reported as _, must_join_again as _,
    run as _,
};
use coordinator::dispatch::decisions::{
    DECISIONS_MAX as _, DecisionNo as _, Decisions as _, Observed as _, Outcome as _, Record as _,
};
use coordinator::dispatch::registry::{INPUTS_MAX as _, Input as _, Registry as _};
use coordinator::dispatch::request::{
    ANSWER_WAIT_MAX as _, EARLY_TOKENS_MAX as _, Effect as _, Expected as _, FIRST_TOKEN_WAIT_MAX as _, GAP_WAIT_MAX as _,
    NEXT_TOKEN_WAIT_MAX as _, NODES_WAIT_MAX as _, ROOM_WAIT_MAX as _, Request as _, Running as _,
};
use coordinator::dispatch::{
    ATTEMPTS_MAX as _, Asked as _, AskedPrefixes as _, BeliefCounts as _, CACHE_SALT_BYTES_MAX as _, CLIENT_WAIT_MAX as _,
    CachedAt as _, DEFAULT_TENANT as _, Delivered as _, Dispatcher as _, EVENTS_MAX as _, Event as _, Explanation as _,
    FailureKind as _, Prompt as _, REQUEST_BUDGET as _, REQUESTS_MAX as _, Running as _, SubmitError as _, Timings as _,
    Usage as _,
};
use coordinator::http::TTFT_HEADER as _;
use coordinator::http::auth::{API_KEY_BYTES_MAX as _, API_KEY_PREFIX as _, Caller as _, authenticate as _};
use coordinator::http::front::{
    Given as _, HEADER as _, KEPT_TOKENS_MAX as _, NOTED as _, Note as _, Order as _, RESUME_BYTES_MAX as _, Resume as _,
};
use coordinator::http::request::{
    COMPLETION_TOKENS_DEFAULT as _, ChatBody as _, Common as _, CompletionBody as _, PROMPTS_MAX as _, Rules as _,
    STOP_BYTES_MAX as _, STOPS_MAX as _, Shape as _, Wanted as _,
};
use coordinator::http::stop::{Passed as _, StopFilter as _};
use coordinator::saved::{Head as _, Writer as _, read as _};
use coordinator::serve::run as _;
use coordinator::state::{Replicated as _, SharedCluster as _};
use millrace_load::beside::measure as _;
use millrace_load::cluster::{Cluster as _, unique_prompt as _};
use millrace_load::engine::{alone as _, measure as _};
use millrace_load::events::measure as _;
use millrace_load::exposed::measure as _;
use millrace_load::faults::measure as _;
use millrace_load::handover::measure as _;
use millrace_load::index::{filled as _, join as _, measure as _, name as _};
use millrace_load::local::Local as _;
use millrace_load::machine::{cpu_s as _, cpu_s_of as _, describe as _, resident_bytes as _};
use millrace_load::millload::arrivals::{Arrivals as _, Family as _, Window as _, read_windows as _, spread as _};
use millrace_load::millload::cache::{Reuse as _, reuse as _};
use millrace_load::millload::client::body::{Api as _, Writer as _};
use millrace_load::millload::client::pool::{IDLE_MAX as _, Pool as _, Sender as _, Target as _};
use millrace_load::millload::client::sse::{
    Choice as _, Chunk as _, Delta as _, Details as _, EVENT_BYTES_MAX as _, Events as _, Failure as _, Malformed as _, Usage as _,
};
use millrace_load::millload::client::{Answer as _, Listening as _, completions as _, exchange as _, first_model as _};
use millrace_load::millload::clock::{SPIN as _, until as _};
use millrace_load::millload::command::execute::{Once as _, SendArgs as _, execute as _};
use millrace_load::millload::command::{Arguments as _, Verdict as _, main as _};
use millrace_load::millload::compare::{Better as _, Line as _, PAIRS_MIN as _, compare as _};
use millrace_load::millload::experiment::{Ran as _, against as _, table as _, verdict as _};
use millrace_load::millload::faults::{
    Act as _, Done as _, STEPS_MAX as _, Site as _, Step as _, judge as _, parse as _, perform as _,
};
use millrace_load::millload::figures::{BEYOND_MIN as _, Dist as _, PERCENTILES as _, percentile as _, wilson as _};
use millrace_load::millload::golden::{Compared as _, NAMED_MAX as _, compare as _};
use millrace_load::millload::lengths::{Lengths as _, Row as _, read_csv as _};
use millrace_load::millload::live::{Live as _, RECENT_MAX as _, Recent as _};
use millrace_load::millload::network::{Cut as _, RECIPE as _, cut as _, heal as _, inside as _, run_inside as _, shape as _};
use millrace_load::millload::plan::{
    Answers as _, Class as _, Header as _, Namer as _, PROMPT_TOKENS_MAX as _, Piece as _, Plan as _, Planned as _,
    REQUESTS_MAX as _, Role as _, Slo as _, VERSION as _, millis as _, parse_vocabulary as _,
};
use millrace_load::millload::record::{Digest as _, Outcome as _, Record as _, ServerTimes as _};
use millrace_load::millload::report::Results as _;
use millrace_load::millload::report::html::{card as _, document_head as _, page as _};
use millrace_load::millload::report::svg::{
    HEIGHT as _, POINTS_MAX as _, Plot as _, Scale as _, Series as _, WIDTH as _, bars as _, escape as _,
};
use millrace_load::millload::report::text::{LATE as _, TIMES as _, cells as _, ms as _, percent as _, report as _, verdict as _};
use millrace_load::millload::rng::{Draws as _, Stream as _, Zipf as _, mix as _, prf as _};
use millrace_load::millload::run::{GAPS_MAX as _, Options as _, Ran as _, Stop as _, run as _};
use millrace_load::millload::screen::{prometheus as _, show as _};
use millrace_load::millload::search::{Point as _, Search as _};
use millrace_load::millload::server::{MODEL as _, Script as _, Served as _, Server as _};
use millrace_load::millload::summary::{
    About as _, Goodput as _, LAG_MS_MAX as _, LAG_SHARE_MAX as _, Phases as _, Reused as _, Summary as _, VERSION as _,
    Validity as _, good as _, summarise as _,
};
use millrace_load::millload::trace::{TraceArgs as _, TraceRow as _, agrees as _, plan as _, read as _, scaled_tokens as _};
use millrace_load::millload::verify::{Verified as _, verify as _};
use millrace_load::millload::workload::{ArrivalKind as _, ClassShare as _, Common as _, SessionArgs as _, Workload as _};
use millrace_load::raft::measure as _;
use millrace_load::rebuild::measure as _;
use millrace_load::replicas::{Replicas as _, run as _};
use millrace_load::report::{HEAD as _, Row as _, add as _, median as _, percentile as _, short as _};
use millrace_load::route::measure as _;
use millrace_load::wire::end::{Kind as _, Setup as _, run as _};
use millrace_load::wire::{PEERS_PYTHON as _, measure as _};
use millrace_node::cells::{Cell as _, CellsError as _, CellsReader as _, send_cells as _};
use millrace_node::dial::keep_connected as _;
use millrace_node::endpoint::{
    Accepting as _, BindError as _, CONNECTIONS_MAX as _, CONNECTIONS_OF_PEER_MAX as _, CloseCode as _, ConnectError as _,
    Connection as _, Endpoint as _, EndpointConfig as _, Target as _,
};
use millrace_node::frame::{
    Assembler as _, CACHE_SALT_MAX as _, CELLS_HEADER_MAX as _, FRAME_MAX as _, FrameError as _, FrameKind as _, FrameReader as _,
    MAGIC as _, PREAMBLE_BYTES as _, VERSION as _, encode as _, encode_cells_header as _,
};
use millrace_node::lane::{Arriving as _, LANE_TIMEOUT as _, LANES_MAX as _, LANES_OF_ALL_MAX as _, Lane as _};
use millrace_node::link::{
    ClosedKind as _, HELLO_TIMEOUT as _, LINK_QUEUE_BYTES_MAX as _, LINK_QUEUE_MAX as _, Link as _, LinkClosed as _,
    LinkError as _, LinkReceiver as _,
};
use millrace_node::pki::{
    ALPN as _, Authority as _, CA_LIFE as _, Identity as _, KV_ALPN as _, LEAF_LIFE as _, Leaf as _, NAME_MAX as _,
    PeerIdentity as _, PkiError as _, TLS_NAME as _,
};
use millrace_node::renew::{LOOK_INTERVAL as _, keep_renewed as _};
use millrace_node::serve::NodeConfig as _;
use millrace_node::serve::args::{NodeArgs as _, parse_block_tokens as _, parse_replica as _};
use millrace_node::serve::process::{Opened as _, run as _};
use millrace_node::shutdown::Shutdown as _;
use millrace_node::socket::{CappedSocket as _, SOCKET_BUFFER as _, SUPER_PACKET_MAX as _};
use millrace_node::telemetry::{FILTER_VARIABLE as _, LogFormat as _, TelemetryError as _, init as _, tell as _};
use millrace_node::transport::{
    CONTROL_SEND_WINDOW as _, DATAGRAM_MAX as _, FIRST_DATAGRAM_MAX as _, KV_SEND_WINDOW as _, KV_STREAMS_MAX as _,
    RECEIVE_WINDOW as _,
};
