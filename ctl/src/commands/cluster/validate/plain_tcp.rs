//! Compares a migration with a plain TCP stream between the same hosts.

use drover_proto::{rpc, v1};

use super::Run;
use super::report::Finding;
use crate::client::{CHECK_TIMEOUT, RetryPolicy};
use crate::failure::Result;

/// Adds the stream's throughput to the finding of a migration, or the reason why it is missing. Neither changes the result.
pub async fn compare(run: &Run, from: &str, to: &str, migration: Finding) -> Finding {
    if migration.is_limited {
        return migration.noting("plain TCP was not measured, because it would ignore that limit");
    }
    let request = v1::MeasureTcpRequest {
        from: from.to_owned(),
        to: to.to_owned(),
    };
    let client = &run.session.client;
    let measured = client.ask_with::<rpc::MeasureTcp>(request, RetryPolicy::default(), CHECK_TIMEOUT);
    beside(migration, measured.await)
}

fn beside(mut migration: Finding, measured: Result<v1::TcpMeasurement>) -> Finding {
    match measured {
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
    use drover_proto::{ApiError, Code};

    use super::*;
    use crate::commands::cluster::validate::report::{Figures, Outcome};

    #[test]
    fn a_migration_keeps_its_result_with_and_without_the_comparison() {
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
        assert_eq!(beside(migration(), Ok(stream)).figures, expected);

        let too_old = ApiError::new(Code::ProtocolVersion, "the agent is too old");
        let alone = beside(migration(), Err(too_old.into()));
        assert_eq!((alone.result, alone.figures), (Outcome::Passed, figures));
        assert_eq!(alone.message, "plain TCP was not measured: the agent is too old");
    }
}
