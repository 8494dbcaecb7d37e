//! Lets each host of a Ceph pool take a temporary RBD image from a writer, whose next write must fail.

use drover_proto::ceph::FENCING_TIMEOUT;
use drover_proto::{Code, rpc, v1};
use drover_views::{CheckResult, HostChecksView};

use super::Run;
use super::hosts::{name_of, with_remedy};
use super::report::{Finding, Outcome, skipped};
use crate::client::{CALL_TIMEOUT, RetryPolicy};
use crate::failure::Result;

/// Asks one host at a time, because each check changes Ceph's map.
pub async fn check(run: &Run, pool: &str, hosts: &[&v1::Host]) -> Result<Finding> {
    let (client, timeout) = (&run.session.client, FENCING_TIMEOUT + CALL_TIMEOUT * 2);
    let mut answers = Vec::new();
    for host in hosts.iter().filter(|host| host.is_reachable()) {
        let request = v1::CheckCephFencingRequest {
            pool: pool.to_owned(),
            host: name_of(host).to_owned(),
        };
        let answer = client.ask_with::<rpc::CheckCephFencing>(request, RetryPolicy::default(), timeout);
        match answer.await {
            Err(failure) if answers.is_empty() && failure.code == Code::ProtocolVersion.as_str() => {
                return Err(skipped(format!(
                    "Ceph's own fencing was not tried: {}",
                    failure.message
                )));
            }
            answer => answers.push(HostChecksView::from(answer?)),
        }
    }
    if answers.is_empty() {
        return Err(skipped("no reachable host offers the pool"));
    }
    Ok(judge(&answers))
}

fn judge(answers: &[HostChecksView]) -> Finding {
    let (mut outcome, mut problems) = (Outcome::Warning, Vec::new());
    for HostChecksView { host, checks } in answers {
        if checks.is_empty() {
            problems.push(format!("{host} has reported no result"));
        }
        for check in checks.iter().filter(|check| check.result != CheckResult::Ok) {
            problems.push(format!("{host}: {}", with_remedy(check)));
            if check.result == CheckResult::Failed {
                outcome = Outcome::Failed;
            }
        }
    }
    match problems.is_empty() {
        true => Finding::passed("Ceph fences a lost writer"),
        false => Finding::new(outcome, problems.join("\n")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(host: &str, result: Option<v1::CheckResult>) -> HostChecksView {
        let check = result.map(|result| v1::HostCheck {
            result: result.into(),
            ..Default::default()
        });
        HostChecksView::from(v1::HostChecks {
            host: host.to_owned(),
            checks: check.into_iter().collect(),
        })
    }

    #[test]
    fn the_worst_result_of_any_host_decides() {
        use v1::CheckResult::{Failed, Ok as Fenced, Warning};
        for (first, second, outcome) in [
            (Some(Fenced), Fenced, Outcome::Passed),
            (None, Fenced, Outcome::Warning),
            (Some(Warning), Fenced, Outcome::Warning),
            (Some(Failed), Warning, Outcome::Failed),
        ] {
            let found = judge(&[answer("host1", first), answer("host2", Some(second))]);
            assert_eq!(found.result, outcome);
            assert_eq!(found.message.contains("host1"), outcome != Outcome::Passed);
        }
    }
}
