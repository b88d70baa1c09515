//! A node's exit code does not depend on how long the exit handlers of its libraries take.

use std::fs;
use std::path::Path;
use std::process::Command;

use millrace_e2e::launch::{Launch, Process};
use millrace_e2e::testbed::Testbed;
use millrace_e2e::tiny_model;
use millrace_types::message::Role;

const HANGING_LIBRARY: &str = r#"
#include <stdio.h>
#include <unistd.h>

__attribute__((destructor)) static void hang(void) {
    fputs("an exit handler hangs\n", stderr);
    for (;;) pause();
}
"#;

fn start_node(bed: &Testbed, name: &str, model: &Path) -> Process {
    let launch = Launch::new("decode-node").env([("LD_PRELOAD", bed.path("hang.so"))]);
    let launch = bed.member(launch, Role::Decode, name).words("--coordinators 1=127.0.0.1:1 --kv-blocks 16");
    bed.start(name, launch.flag("--model", model)).unwrap()
}

#[tokio::test]
async fn ci_a_node_keeps_its_exit_code_when_an_exit_handler_hangs() {
    let bed = Testbed::new().await;
    fs::write(bed.path("hang.c"), HANGING_LIBRARY).unwrap();
    let compiled = Command::new("cc").args(["-shared", "-fPIC", "hang.c", "-o", "hang.so"]).current_dir(bed.dir()).status();
    assert!(compiled.unwrap().success());

    let mut stopped = start_node(&bed, "stopped", &tiny_model());
    let mut failed = start_node(&bed, "failed", &bed.path("missing"));
    stopped.ready().await;
    stopped.signal("TERM");

    for (node, code) in [(&mut stopped, 0), (&mut failed, 1)] {
        assert_eq!(node.exit().await.code, Some(code));
        assert!(node.log().contains("an exit handler hangs"));
    }
}
