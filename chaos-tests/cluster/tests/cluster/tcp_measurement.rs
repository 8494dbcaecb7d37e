//! The plain TCP stream of `ctl cluster validate`, between real agents. These tests need no KVM.

use drover_chaos_cluster::await_some;
use drover_proto::v1::{MeasureTcpRequest, TcpMeasurement};
use drover_proto::{ApiError, Code};

use super::*;

fn measure(cluster: &Cluster, from: &str, to: &str) -> Result<TcpMeasurement, ApiError> {
    let request = MeasureTcpRequest {
        from: from.to_owned(),
        to: to.to_owned(),
    };
    cluster.client.call(&request, |mut client, request| async move {
        client.measure_tcp(request).await
    })
}

#[test]
fn the_stream_crosses_the_senders_link_and_a_dead_sender_leaves_the_receiver_usable() {
    let Some(mut cluster) = Cluster::without_guests_or_skip(&Settings::default()) else {
        return;
    };
    for host in [0, 2] {
        cluster.shape_host(host, 100);
    }
    let sent = || cluster.bytes_sent_by_host(0).expect("the link counts");
    let before = sent();
    let measured = measure(&cluster, "host1", "host2").expect("both agents answer");
    assert!((1..=sent() - before).contains(&measured.bytes), "{measured:?}");

    for (from, to, code, field) in [
        ("host1", "host1", Code::InvalidArgument, "to"),
        ("host1", "host9", Code::HostNotFound, "to"),
        ("", "host2", Code::HostNotFound, "from"),
    ] {
        let fault = measure(&cluster, from, to).expect_err("it needs two hosts");
        assert_eq!((fault.code, fault.field.as_str()), (code, field), "{fault}");
    }

    cluster.kill_agent(0);
    let fault = measure(&cluster, "host1", "host2").expect_err("the sender is dead");
    assert!(
        fault.code == Code::HostUnreachable && fault.message.contains("host1"),
        "{fault}"
    );
    await_some("host2 to take another stream", || {
        measure(&cluster, "host3", "host2").map_err(|fault| fault.to_string())
    });
}
