//! `ctl maintenance schedule`: shows, sets or removes the schedule.

use drover_proto::{rpc, v1};
use drover_views::ScheduledMaintenanceView;
use drover_views::requests::NewMaintenanceSchedule;

use super::args::ScheduleArgs;
use crate::commands::Session;
use crate::failure::Result;
use crate::units::to_ms;
use crate::view::maintenance::schedule_text;

/// `ctl maintenance schedule`
pub async fn run(session: &Session, args: ScheduleArgs) -> Result<()> {
    let new = args.time.map(|time| NewMaintenanceSchedule {
        time,
        days: args.days.map(|ranges| ranges.concat()),
        time_zone: args.time_zone,
        window_ms: args.window.map(to_ms),
        options: Some((&args.options).into()),
    });
    let schedule = if new.is_some() || args.off {
        let request = v1::SetMaintenanceScheduleRequest {
            request_id: String::new(),
            schedule: new.map(Into::into),
        };
        session
            .client
            .ask::<rpc::SetMaintenanceSchedule>(request)
            .await?
            .schedule
    } else {
        super::read(session).await?.schedule
    };
    let view = ScheduledMaintenanceView::from(schedule);
    session.out.done(&view, &schedule_text(&view))
}
