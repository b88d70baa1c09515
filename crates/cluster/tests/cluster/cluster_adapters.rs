//! The replicated list of LoRA adapters.

use millrace_cluster::cluster::{AdapterChange, Answer, Cluster, Command, Entry, PolicyAnswer, PolicyCommand, RegisteredAdapter};
use millrace_types::identity::TenantKey;
use millrace_types::message::{Adapter, AdapterDigest};

#[test]
fn adapters_are_per_tenant_survive_a_snapshot_and_go_with_their_tenant() {
    let (mut cluster, tenant) = (Cluster::new(), || Some("acme".to_owned()));
    let apply = |cluster: &mut Cluster, entry: Entry| {
        let entry = Entry::decode(&entry.encode()).unwrap();
        !matches!(cluster.apply_entry(cluster.applied() + 1, &entry), Answer::Policy(PolicyAnswer::Refused(_)))
    };
    let sql = |tenant, number| {
        RegisteredAdapter::new(tenant, "m".into(), Adapter::new("sql".into(), "p".into(), AdapterDigest([number; 32])))
    };
    let add = |tenant, number| Entry::Adapters(AdapterChange::Add(sql(tenant, number)));
    assert!(!apply(&mut cluster, add(tenant(), 2)), "no such tenant");
    apply(&mut cluster, Entry::Command(Command::PutTenant { name: "acme".into(), key: TenantKey([1; 32]) }));
    assert!([add(None, 1), add(None, 1), add(tenant(), 2)].into_iter().all(|entry| apply(&mut cluster, entry)));
    assert!(!apply(&mut cluster, add(None, 3)) && apply(&mut cluster, Entry::Adapters(AdapterChange::Replace(sql(None, 3)))));
    let mut cluster = Cluster::restore(&cluster.snapshot()).unwrap();
    assert_eq!(["acme", "other"].map(|asker| cluster.adapter(asker, "sql").cloned()), [Some(sql(tenant(), 2)), Some(sql(None, 3))]);
    apply(&mut cluster, Entry::Command(Command::Policy(PolicyCommand::DeleteTenant { name: "acme".into() })));
    assert_eq!(cluster.adapters(), [sql(None, 3)]);
    let remove = || Entry::Adapters(AdapterChange::Remove(None, "sql".into()));
    assert!(apply(&mut cluster, remove()) && !apply(&mut cluster, remove()));
    cluster.check();
}
