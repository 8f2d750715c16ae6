//! Changes of routes, certificates and settings while clients are connected.

use allotment_routes::internal::wire::NodeUpdate;

use crate::harness::{TestClient, TestProxy, saying, serve};

#[tokio::test]
async fn one_connection_follows_every_change_of_its_route() {
    let mut test = TestProxy::before(saying("old")).await;
    let mut client = test.client().await;
    assert_eq!(client.get("/").await, (200, "old".into()));
    test.set_ready("one", false);
    assert_eq!(client.get("/").await.0, 503);
    test.add_task("two", serve(saying("new")).await);
    test.route(|_| {}).await;
    assert_eq!(client.get("/").await, (200, "new".into()));
    test.configure(|it| it.idle_timeout_seconds = 100).await;
    test.set("/web", None).await;
    assert_eq!(client.get("/").await.0, 404);
}

#[tokio::test]
async fn a_new_certificate_is_served_at_once_and_closes_nothing() {
    let mut test = TestProxy::before(saying("ok")).await;
    let old = test.renew_certificate().await;
    let mut early = TestClient::on(test.connect_tls(&old, "http/1.1").await.unwrap()).await;
    let new = test.renew_certificate().await;
    assert!(test.connect_tls(&old, "http/1.1").await.is_err());
    let mut late = TestClient::on(test.connect_tls(&new, "http/1.1").await.unwrap()).await;
    assert_eq!((early.get("/").await.0, late.get("/").await.0), (200, 200));
}

#[tokio::test]
async fn a_new_leaders_snapshot_removes_routes_only_at_its_end() {
    let mut test = TestProxy::before(saying("ok")).await;
    for (is_last, status) in [(false, 200), (true, 404)] {
        let part = NodeUpdate {
            is_first: !is_last,
            is_last,
            ..NodeUpdate::default()
        };
        test.proxy.apply(part).await;
        assert_eq!(test.get("/").await.0, status);
    }
}

#[tokio::test]
async fn a_port_that_is_taken_is_reported_and_the_others_serve() {
    let mut test = TestProxy::before(saying("ok")).await;
    let _taken = std::net::TcpListener::bind((test.address, 10_002)).unwrap();
    test.route_as("/other", None, |route| route.listen_port = 10_002)
        .await;
    let report = test.proxy.report();
    assert!(
        report.is_serving && report.problems[0].contains("10002"),
        "{report:?}"
    );
    assert_eq!(test.get("/").await.0, 200);
}
