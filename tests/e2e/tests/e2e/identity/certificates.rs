//! Role certificates, and certificates in the form that cert-manager and Helm write.

use millrace_e2e::{WAIT_MAX, eventually};

use super::pods::Pods;

fn openssl(pods: &Pods, script: &str) {
    pods.shell(&format!("{}\n{script}", include_str!("secrets.sh")));
}

#[tokio::test]
async fn ci_nodes_share_a_role_certificate_and_all_take_its_rotation() {
    let mut pods = Pods::new(1).await;
    pods.start(&["c-1", "prefill-a", "decode-a", "decode-b"]);
    for name in ["decode-a", "decode-b"] {
        pods.logs(name, "joined").await;
    }
    assert!(pods.ctl("certs rotate decode --dir @certs --wait").await.contains("in use"));
    for name in ["decode-a", "decode-b"] {
        pods.logs(name, "new certificates are in use").await;
        pods.ctl(&format!("nodes cordon {name}")).await;
        pods.assert_serves().await;
        pods.ctl(&format!("nodes uncordon {name}")).await;
    }
}

#[tokio::test]
#[ignore = "needs OpenSSL 3: make test-openssl"]
async fn the_ca_is_rotated_through_a_bundle_in_mounted_secrets() {
    let mut pods = Pods::new(1).await;
    openssl(&pods, r#"authority old "$P256"; authority new "genrsa 2048"; secrets old old.crt"#);
    let names = ["c-1", "prefill-a", "decode-a"];
    pods.start(&names);
    pods.assert_serves().await;
    for (step, secrets) in ["old 'new.crt old.crt'", "new 'old.crt new.crt'", "new new.crt"].into_iter().enumerate() {
        openssl(&pods, &format!("secrets {secrets}"));
        pods.voters(&[1]).await;
        eventually("every process reloads", WAIT_MAX, async || {
            let reloads = names.map(|name| pods.log(name).matches("new certificates are in use").count());
            if reloads.iter().all(|count| *count > step) { Ok(()) } else { Err(format!("{reloads:?}")) }
        })
        .await;
    }
    // This pod trusts only the new CA, on its links and its KV connections.
    pods.kill(&["decode-a"]).await;
    pods.start(&["decode-b"]);
    pods.assert_serves().await;
    openssl(&pods, r#"secret admin old "old.crt new.crt" "$P256" URI:millrace://k/admin"#);
    let refused = pods.try_ctl("members list").await;
    assert!(refused.code != Some(0) && refused.stderr.contains("another authority"), "{refused:?}");
}

#[tokio::test]
#[ignore = "needs OpenSSL 3: make test-openssl"]
async fn a_bad_secret_is_refused_with_its_file_and_cause() {
    let mut pods = Pods::new(1).await;
    openssl(&pods, r#"authority ca "$P256"; authority other "$P256""#);
    let sans = "DNS:millrace,URI:millrace://k/coordinator";
    for (arguments, cause) in [
        (r#"ca.crt "$P256" DNS:millrace"#, "tls.crt: the first certificate has no millrace:// name"),
        (r#"other.crt "$P256" $SANS"#, "tls.crt: signed by another authority than ca.crt"),
        (r#"ca.crt "$P256" $SANS; cp leaf.crt $DIR/tls.crt"#, "an intermediate certificate is missing"),
        (r#"ca.crt "$P256" $SANS serverAuth"#, "both server auth and client auth"),
        (r#"ca.crt "$P256" $SANS clientAuth"#, "both server auth and client auth"),
        ("ca.crt 'ecparam -genkey -name secp521r1' $SANS", "tls.key: unsupported private key"),
        ("ca.crt 'genrsa 1024' $SANS", "tls.key: unsupported private key"),
        (r#"ca.crt "$P256" $SANS; cp ca.key $DIR/tls.key"#, "tls.key: not the key of"),
        (r#"ca.crt "$P256" $SANS; openssl pkey -in ca.key -aes128 -passout pass:test >$DIR/tls.key"#, "key is encrypted"),
        (r#"/dev/null "$P256" $SANS"#, "ca.crt: no certificate"),
        (r#"ca.crt "$P256" $SANS; rm $DIR/ca.crt"#, "ca.crt: No such file"),
        (r#"ca.crt "$P256" URI:millrace://k/coordinator"#, "tls.crt: lacks the DNS SAN"),
    ] {
        openssl(&pods, &format!("SANS={sans}; DIR=certs/coordinator; secret coordinator ca {arguments}"));
        let shown = pods.try_ctl("certs show --dir @certs/coordinator -o json").await;
        assert!(shown.code == Some(3) && shown.stdout.matches(cause).count() == 1, "{arguments}: {shown:?}");
    }
    pods.start(&["c-1"]);
    pods.logs("c-1", "tls.crt: lacks the DNS SAN").await;
}
