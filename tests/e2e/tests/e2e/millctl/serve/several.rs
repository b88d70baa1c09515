//! Commands beside two servers, of which one has a self-signed certificate.

use millrace_e2e::process::{address, home};
use millrace_e2e::turns;

use super::{Machine, SERVE, give_model};

#[tokio::test]
async fn commands_reach_the_named_server_also_over_tls_and_a_change_must_name_one() {
    let _turn = turns::shared().await;
    let machine = Machine::new(None);
    give_model(&machine);
    let issued = rcgen::generate_simple_self_signed(["api.example".to_owned()]).unwrap();
    std::fs::write(machine.path("c.pem"), issued.cert.pem()).unwrap();
    std::fs::write(machine.path("k.pem"), issued.signing_key.serialize_pem()).unwrap();
    let plain = machine.start("millctl", &format!("{SERVE} --http {}", address(home()))).await;
    let line = format!("{SERVE} --http {}", address(home()));
    let mut secure = machine.start("millctl", &format!("{line} --ssl-certfile c.pem --ssl-keyfile k.pem")).await;
    let plain_port = plain.address().port();
    let secure_port = secure.address().port();
    let url = format!("https://{}", secure.address());

    for change in ["tenants create acme", "config set auth.required=true", "cache evict --all", "token create", "local down"] {
        machine.fails(change, 2, &format!("port {plain_port}: ")).await;
    }
    machine.fails("tenants list --port 1", 5, &url).await;
    for read in ["doctor", "cluster status", "chat -q Hi --max-tokens 2"] {
        let ended = machine.millctl_with(read, "").await;
        assert!(ended.code == Some(0) && ended.stderr.contains(&url), "{read}: {ended:?}");
    }
    for name in [format!("--port {plain_port}"), format!("--dir serve-{plain_port}"), format!("--context serve-{plain_port}")] {
        assert_eq!(machine.json(&format!("cluster status {name}")).await["http"], plain.ready);
    }
    machine.ok(&format!("config set auth.required=true --port {plain_port}")).await;
    assert_eq!(plain.status_without_key().await, 401);

    assert_eq!(machine.json(&format!("cluster status --port {secure_port}")).await["http"], url);
    assert_eq!(machine.json("local status").await["clusters"][0]["http"], url);
    machine.ok(&format!("chat --url {url}/v1 -q Hi --max-tokens 2")).await;
    machine.ok(&format!("model test m --port {secure_port}")).await;

    // A client trusts only the certificate in the server's file. The server keeps its own, since this one does not match its key.
    let other = rcgen::generate_simple_self_signed(["api.example".to_owned()]).unwrap();
    std::fs::write(machine.path("c.pem"), other.cert.pem()).unwrap();
    machine.fails(&format!("chat --port {secure_port} -q Hi"), 4, "certificate").await;

    machine.ok(&format!("local down --port {secure_port}")).await;
    secure.process.exit().await.ok();
    machine.ok("tenants create acme").await;
    plain.stop().await;
    let again = machine.start("millctl", &line).await;
    assert_eq!(machine.json("local status").await["clusters"][0]["http"], again.ready);
    again.stop().await;
}
