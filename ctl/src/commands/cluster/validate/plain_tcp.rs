//! Compares a migration with a plain TCP stream between the same hosts.

use drover_proto::{rpc, v1};

use super::Run;
use super::report::Finding;
use crate::client::{CHECK_TIMEOUT, RetryPolicy};
use crate::failure::Result;

/// Adds the stream's throughput to the finding of a migration, or the reason why it is missing. Neither changes the result.
pub async fn compare(run: &Run, from: &str, to: &str, migration: Finding) -> Finding {
    let request = v1::MeasureTcpRequest {
        from: from.to_owned(),
        to: to.to_owned(),
    };
    let client = &run.session.client;
    let measuring = client.ask_with::<rpc::MeasureTcp>(request, RetryPolicy::default(), CHECK_TIMEOUT);
    beside(migration, measuring).await
}

async fn beside(
    mut migration: Finding,
    measuring: impl Future<Output = Result<v1::TcpMeasurement>>,
) -> Finding {
    if migration.is_limited {
        return migration.noting("plain TCP was not measured, because it would ignore that limit");
    }
    match measuring.await {
        Ok(stream) => {
            let rate = stream.bytes.saturating_mul(1_000_000) / stream.duration_us.max(1);
            migration.figures.tcp_bytes_per_s = Some(rate);
            migration
        }
        Err(failure) => migration.noting(&format!("plain TCP was not measured: {}", failure.message)),
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use drover_proto::{ApiError, Code};

    use super::*;
    use crate::commands::cluster::validate::report::{Figures, Outcome};

    #[tokio::test]
    async fn no_stream_is_sent_under_a_bandwidth_limit() {
        for (mib_s, is_expected) in [(0, true), (100, false)] {
            let mut is_sent = false;
            let measuring = async {
                is_sent = true;
                Ok(v1::TcpMeasurement::default())
            };
            let found = beside(Finding::passed("").within_limits(&[("host1", mib_s)]), measuring).await;
            assert_eq!(is_sent, is_expected);
            assert_eq!(found.figures.tcp_bytes_per_s.is_some(), is_expected);
            assert_eq!(found.message.contains("not measured"), !is_expected);
        }
    }

    #[tokio::test]
    async fn a_migration_keeps_its_result_with_and_without_the_comparison() {
        let figures = Figures::of_copy(1 << 30, 1_000, 7);
        let migration = || Finding::passed("").with(figures);
        let stream = v1::TcpMeasurement {
            bytes: 3 << 30,
            duration_us: 500_000,
        };
        let expected = Figures {
            tcp_bytes_per_s: Some(6 << 30),
            ..figures
        };
        assert_eq!(beside(migration(), ready(Ok(stream))).await.figures, expected);

        let too_old = ApiError::new(Code::ProtocolVersion, "the agent is too old");
        let alone = beside(migration(), ready(Err(too_old.into()))).await;
        assert_eq!((alone.result, alone.figures), (Outcome::Passed, figures));
        assert_eq!(alone.message, "plain TCP was not measured: the agent is too old");
    }
}
