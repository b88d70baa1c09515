//! Requests of a tenant whose name is given to a new one.

use super::*;

#[tokio::test]
async fn a_request_does_not_pass_to_a_new_tenant_of_its_name() {
    let mut world = World::new();
    let mut node = world.join("decode-0", Role::Decode, 1);
    let put = |key| Command::PutTenant { name: "acme".into(), key: TenantKey([key; 32]) };
    world.apply(&put(1));
    let spec = RequestSpec { tenant: "acme".into(), tenant_key: Some(TenantKey([1; 32])), ..spec(20) };
    let mut running = world.dispatcher.submit(spec.clone()).unwrap();
    node.ticket().await;
    // The request's task does not run between these two.
    world.apply(&Command::Policy(PolicyCommand::DeleteTenant { name: "acme".into() }));
    world.apply(&put(2));
    assert!(matches!(running.next().await, Some(Output::Failed { kind: FailureKind::TenantGone, .. })));
    assert!(world.dispatcher.submit(spec).is_err(), "it was authenticated before, and its body came late");
    let asked = &world.dispatcher.gateway().models.first().asked;
    assert_eq!((asked.ranked(9).len(), asked.ranked_in(&world.cluster.read(), 9).len()), (1, 0));
}
